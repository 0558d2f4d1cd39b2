"""Runs a local job from start to end: starts the workers, runs the operator, handles signals and records the state."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from disttrain.local.adapt import LocalJob
from disttrain.local.api_server import LocalApiServer
from disttrain.local.directory import OutputDirectory, get_volumes_path
from disttrain.local.environment import LOOPBACK, WorkerEnvironment, assign_gpus, count_shared_gpus
from disttrain.local.history import add_history
from disttrain.local.interpreter import link_packages, select_interpreter
from disttrain.local.kubelet import Kubelet, PodLauncher
from disttrain.local.mount_paths import create_link
from disttrain.local.source import hash_scripts
from disttrain.sdk.check import with_defaults
from disttrain.sdk.errors import BadInput
from disttrain_operator.core.wording import format_count
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.timing.clock import SteadyClock

Manifest = dict[str, Any]

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
PUBLISH_SECONDS = 0.1
"""The delay between a change and its publication, which keeps the files and the display out of a recovery's way."""


class RunListener(Protocol):
    """Shows a local run to the user. Methods may be called on any thread."""

    def show_notice(self, text: str) -> None:
        """Show a message about the run itself."""

    def show_output(self, worker: int, lines: bytes) -> None:
        """Show complete lines of a worker's output. Blocking slows down that worker."""

    def show_state(self, job: Manifest, new_events: Sequence[Manifest]) -> None:
        """Show the current job and the events since the last call."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The final job object, and the signal that stopped the run, if any."""

    job: Manifest
    stop_signal: int | None


def run_job(job: LocalJob, output_dir: Path, listener: RunListener, timeout: float | None = None) -> RunResult:
    """Run a job until it has finished or a signal has stopped it. Call this on the main thread.

    After `timeout` seconds, the job is suspended.

    Raises:
        BadInput: The job cannot run on this machine, or the output directory is unusable.
    """
    manifest = add_history(with_defaults(job.manifest), output_dir)
    with ExitStack() as stack:
        directory = stack.enter_context(closing(OutputDirectory(output_dir)))
        directory.write_volumes(job.files)
        if job.link is not None:
            create_link(job.link, output_dir)
            listener.show_notice(f"the command reaches the output directory through {job.link}, which needs no quotes")
        kubelet = stack.enter_context(closing(Kubelet(_build_launcher(job, directory, listener))))
        # Agents that connect before the server has started wait in the socket's backlog.
        server_socket = stack.enter_context(socket.create_server((LOOPBACK, 0)))
        endpoint = AgentEndpoint(url=f"ws://{LOOPBACK}:{server_socket.getsockname()[1]}")
        clock = SteadyClock()
        api = LocalApiServer(manifest, kubelet, clock)
        early_signals = stack.enter_context(_record_signals())
        _start_first_pods(api, endpoint)

        # The workers are now importing torch, which hides the time that the operator's own imports take.
        from disttrain.local.controller import LocalController

        async def run() -> int | None:
            controller = LocalController(api, kubelet, endpoint, clock)
            publisher = StatePublisher(api, directory, listener)
            stopper = SignalHandler(api, kubelet, listener)
            api.on_change = _call_all(controller.request_reconcile, publisher.notify)
            stopper.install(early_signals)
            if timeout is not None:
                asyncio.get_running_loop().call_later(timeout, api.suspend_job)
            async with publisher:
                await controller.run(server_socket)
            return stopper.first_signal

        stop_signal = asyncio.run(run())
    return RunResult(api.job, stop_signal)


def _build_launcher(job: LocalJob, directory: OutputDirectory, listener: RunListener) -> PodLauncher:
    spec = job.manifest["spec"]
    requested = {variable["name"] for variable in spec.get("env") or ()}
    gpus = assign_gpus(spec, os.environ)
    if shared := count_shared_gpus(gpus):
        listener.show_notice(
            f"the {len(gpus)} workers share {format_count(shared, 'GPU')}, so their models must fit together, "
            "and training is slower than on separate GPUs"
        )
    interpreter = select_interpreter(os.environ)
    prefixes = {}
    if interpreter.notice:
        listener.show_notice(interpreter.notice)
    if interpreter.notice or "PATH" in requested:
        prefixes["PATH"] = interpreter.python.parent
    if interpreter.packages or "PYTHONPATH" in requested:
        prefixes["PYTHONPATH"] = get_volumes_path(directory.path) / ".python"
        link_packages(prefixes["PYTHONPATH"], interpreter.packages)
    if os.pathsep in str(directory.path) and ("PYTHONPATH" in prefixes or spec.get("source") or spec.get("pip")):
        raise BadInput(
            f"the workers import code from the output directory {directory.path}, but PYTHONPATH cannot hold its ':'",
            hint="choose another --output-dir",
        )
    environment = WorkerEnvironment(
        job=job,
        output_dir=directory.path,
        first_output_dir=directory.first_path,
        user=os.environ,
        gpus=gpus,
        prefixes=prefixes,
    )
    return PodLauncher(
        python=str(interpreter.python),
        environment=environment,
        source_digest=hash_scripts(spec),
        lock=directory.lock,
        on_output=listener.show_output,
    )


def _start_first_pods(api: LocalApiServer, endpoint: AgentEndpoint) -> None:
    """Create the pods of the first incarnation before the operator runs. It finds them as it would after a restart."""
    job = next(api.cache.jobs()).job
    if job.invalid is not None:
        raise BadInput(job.invalid)
    for index in range(job.spec.workers):
        api.create_pod(build_pod(job, index, 1, endpoint))


@contextmanager
def _record_signals() -> Iterator[list[int]]:
    """Record the stop signals that arrive before the event loop handles them. An ignored SIGHUP (nohup) stays so."""
    received: list[int] = []
    numbers = _list_stop_signals()
    previous = [signal.signal(number, lambda number, _: received.append(number)) for number in numbers]
    try:
        yield received
    finally:
        for number, handler in zip(numbers, previous, strict=True):
            signal.signal(number, handler)


def _list_stop_signals() -> list[signal.Signals]:
    return [n for n in STOP_SIGNALS if n != signal.SIGHUP or signal.getsignal(n) != signal.SIG_IGN]


def _call_all(*callbacks: Callable[[], None]) -> Callable[[], None]:
    def call() -> None:
        for callback in callbacks:
            callback()

    return call


class SignalHandler:
    """Suspends the job at the first stop signal, kills its workers at a further Ctrl-C, and notices their exits."""

    def __init__(self, api: LocalApiServer, kubelet: Kubelet, listener: RunListener) -> None:
        self._api = api
        self._kubelet = kubelet
        self._listener = listener
        self.first_signal: int | None = None

    def install(self, early_signals: Sequence[int]) -> None:
        """Handle signals on the running event loop, starting with the signals that have arrived already."""
        loop = asyncio.get_running_loop()
        loop.add_signal_handler(signal.SIGCHLD, self._api.record_exits)
        for number in _list_stop_signals():
            loop.add_signal_handler(number, self._stop, number)
        self._api.record_exits()
        for early in early_signals:
            self._stop(early)

    def _stop(self, number: int) -> None:
        if self.first_signal is None:
            self.first_signal = number
            self._api.suspend_job()
            notice = "stopping: the workers may save first; press Ctrl-C again to kill them"
        elif number == signal.SIGINT:
            self._kubelet.kill_all()
            notice = "killing the workers"
        else:
            return
        asyncio.get_running_loop().run_in_executor(None, self._listener.show_notice, notice)


class StatePublisher:
    """Writes the job's state to the output directory and shows it, while it is used as an async context manager.

    Both happen on another thread, because a slow disk or a blocked terminal must not delay the operator.
    """

    def __init__(self, api: LocalApiServer, directory: OutputDirectory, listener: RunListener) -> None:
        self._api = api
        self._directory = directory
        self._listener = listener
        self._changed = asyncio.Event()
        self._is_closing = False
        self._has_warned = False

    def notify(self) -> None:
        """Publish the state soon."""
        self._changed.set()

    async def __aenter__(self) -> None:
        self._task = asyncio.create_task(self._run())

    async def __aexit__(self, *_: object) -> None:
        self._is_closing = True
        self.notify()
        await self._task

    async def _run(self) -> None:
        is_last = False
        while not is_last:
            await self._changed.wait()
            if not self._is_closing:
                await asyncio.sleep(PUBLISH_SECONDS)
            self._changed.clear()
            is_last = self._is_closing
            await asyncio.to_thread(self._publish, self._api.job, self._api.pods, self._api.take_events())

    def _publish(self, job: Manifest, pods: list[Manifest], new_events: list[Manifest]) -> None:
        try:
            self._directory.write_state(job, pods, new_events)
        except OSError as error:  # Training continues without these files, for example on a full disk.
            if not self._has_warned:
                self._listener.show_notice(f"cannot write the status to {self._directory.path}: {error.strerror}")
            self._has_warned = True
        self._listener.show_state(job, new_events)
