"""Ranks forked from a parent that has torch imported: the agent's end.

The parent is started with the agent, so that the import overlaps with waiting for the group, and every later start of
a rank costs milliseconds. It is a convenience, never a condition: whatever goes wrong with it, the rank is executed as
a program of its own, `Warm.error` gives the reason, and a new parent is started with a back-off. Of commands only `python file.py` and
`python -m module` are forked (`launch.preload`); others are executed.
"""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import partial

from disttrain_contract.exits import describe, from_signal
from disttrain_runtime.agent.execute import Ends, disowned, execute
from disttrain_runtime.agent.forkserver.protocol import PRELOAD, ask
from disttrain_runtime.agent.launch import RankSpec, settled
from disttrain_runtime.agent.lines import LineBuffer
from disttrain_runtime.system import blas_threads
from disttrain_runtime.system import process as kernel

PARENT_MODULE = "disttrain_runtime.agent.forkserver.server"
READY_SECONDS = 60.0
"""How long ranks wait for the import. An executed rank would have to import the same: as long as the parent makes
progress, waiting is never slower. A minute is what a cold image on a slow disk takes; beyond that it may hang."""
START_TIMEOUT_SECONDS = 600.0
"""A fork server that is still importing after this long is replaced. Until then it may only be on a busy node."""
ANSWER_SECONDS = 2.0
"""For one fork, which takes milliseconds: what an import costs at best, so waiting longer could gain nothing, and well
below the six seconds of silence after which the operator gives this agent up (it does nothing else meanwhile)."""
RETRY_SECONDS = (0.0, 1.0, 10.0, 60.0, 300.0)
"""Delays before a new fork server is started, by the number of consecutive failures. The last one repeats. Each
attempt takes CPU time from training to import torch."""
IMPORT_RETRY_SECONDS = 10.0
"""The shortest delay after a fork server has failed to start by itself, which is likely to happen again."""
STABLE_SECONDS = 600.0
"""A fork server that has run for this long resets the back-off."""


def compute_retry_delay(failures: int, *, import_failed: bool) -> float:
    """Return the seconds to wait before starting a fork server, given the number of consecutive failures (from 1)."""
    delay = RETRY_SECONDS[min(failures, len(RETRY_SECONDS)) - 1]
    return max(delay, IMPORT_RETRY_SECONDS) if import_failed else delay


@dataclass
class _Parent:
    """One process, as far as it goes."""

    pid: int
    line: socket.socket
    output: int
    since: float
    ready: bool = False
    unwanted: bool = False
    """We have killed it."""
    lines: LineBuffer = field(default_factory=LineBuffer)
    last_line: str = ""


class Warm:
    """Runs on the event loop. `launch` is a `Launch`; `say` hears what happens; `on_killed` that somebody killed it."""

    def __init__(
        self,
        modules: Sequence[str],
        environment: Mapping[str, str],
        say: Callable[[str], None],
        on_killed: Callable[[], None],
    ) -> None:
        self._modules = modules
        self._environment = environment
        self._settled = settled(environment)
        self._say = say
        self.on_killed = on_killed
        self._loop = asyncio.get_running_loop()
        self.error: str | None = None
        """Why ranks cannot be forked. Set at a failure, and cleared when a fork server is ready."""
        self.on_change: Callable[[], None] = lambda: None
        """Called when `error` changes or a fork server becomes ready."""
        self._failures = 0
        self._closed = False
        self._timer: asyncio.TimerHandle | None = None
        self.decided: asyncio.Future[None] = self._loop.create_future()
        """Done when there is nothing to wait for: the parent is ready, late, or gone."""
        self._parent: _Parent | None = None

    def start(self) -> None:
        """Make the parent. Called by the supervisor, once it would notice its end."""
        try:
            self._parent = self._make()
        except OSError as error:
            self._set_error(f"the fork server could not be started: {error}")
            self._decide()
            self._retry(import_failed=True)

    @property
    def pid(self) -> int | None:
        """The parent's, until it is reaped."""
        return self._parent.pid if self._parent else None

    @property
    def ready(self) -> bool:
        """A rank can be forked now."""
        return self._parent is not None and self._parent.ready and not self._parent.unwanted

    def launch(self, spec: RankSpec, ends: Ends) -> int:
        """Fork the rank if that can be done now, else execute it."""
        pid = self._fork(spec, ends)
        return execute(spec, ends) if pid is None else pid

    def ended(self, status: int) -> None:
        """The parent is reaped. Start a new one, now or after a back-off."""
        parent, self._parent = self._parent, None
        if parent is None:
            return
        self._hear(parent)
        for fd in (parent.line.fileno(), parent.output):
            self._loop.remove_reader(fd)
        parent.line.close()
        os.close(parent.output)
        self._decide()
        if self._closed:
            return
        if status == -signal.SIGKILL and not parent.unwanted:
            self.on_killed()
        if not parent.unwanted:
            detail = f": {parent.last_line}" if status > 0 and parent.last_line else ""
            self._set_error(
                f"the fork server ended with {describe(from_signal(-status) if status < 0 else status)}{detail}"
            )
        if parent.ready and self._loop.time() - parent.since >= STABLE_SECONDS:
            self._failures = 0
        delay = self._retry(import_failed=not parent.ready and status >= 0, wait=parent.ready)
        self._say(f"the warm parent ended ({status}); {'ranks will be executed' if delay else 'making a new one'}")

    def close(self) -> None:
        """No more ranks will be started."""
        self._closed = True
        self._cancel_timer()
        self._kill()

    def _retry(self, *, import_failed: bool, wait: bool = False) -> float:
        """Schedule a new fork server and return the delay in seconds. With `wait`, ranks wait for an immediate one."""
        self._failures += 1
        delay = compute_retry_delay(self._failures, import_failed=import_failed)
        if delay:
            self._say(f"starting a new fork server in {delay:g} s")
            self._timer = self._loop.call_later(delay, self.start)
            return delay
        if wait:
            self.decided = self._loop.create_future()
        self.start()
        return delay

    def _set_error(self, error: str | None) -> None:
        if error is not None and error != self.error:
            self._say(f"fast restarts are off: {error}")
        self.error = error
        self.on_change()

    def _fork(self, spec: RankSpec, ends: Ends) -> int | None:
        parent = self._parent
        if parent is None or not self.ready:
            return None
        if settled(spec.environment) != self._settled:
            self._say(f"rank {spec.rank} is executed: its environment is not the one that the warm parent started with")
            return None
        try:
            return ask(parent.line, spec, ends, ANSWER_SECONDS)
        except (OSError, ValueError) as error:
            self._say(f"the warm parent did not fork rank {spec.rank}: {error}; it is executed instead")
            reason = f"took more than {ANSWER_SECONDS:g} s" if isinstance(error, TimeoutError) else f"failed ({error})"
            self._set_error(f"the fork server {reason} to start a rank")
            self._kill()
            return None

    def _make(self) -> _Parent:
        with ExitStack() as on_error, ExitStack() as child_ends:
            ours, theirs = socket.socketpair()
            on_error.enter_context(ours)
            child_ends.enter_context(theirs)
            reading, writing = os.pipe()
            on_error.callback(os.close, reading)
            child_ends.callback(os.close, writing)
            pid = self._execute(theirs.fileno(), writing)
            on_error.pop_all()
        os.set_blocking(reading, False)
        parent = _Parent(pid, ours, reading, self._loop.time())
        self._loop.add_reader(ours.fileno(), self._spoken, parent)
        self._loop.add_reader(reading, self._hear, parent)
        self._timer = self._loop.call_later(READY_SECONDS, self._too_late)
        return parent

    def _execute(self, line: int, output: int) -> int:
        return disowned(
            subprocess.Popen(
                [sys.executable, "-m", PARENT_MODULE, str(line)],
                env={**self._environment, **blas_threads.ALONE, PRELOAD: ",".join(self._modules)},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=(line,),
                start_new_session=True,
                preexec_fn=partial(kernel.kill_on_parent_exit, os.getpid()),
            )
        )

    def _spoken(self, parent: _Parent) -> None:
        """It says one thing only: that it is ready. Its end is seen by the supervisor, which reaps it."""
        self._loop.remove_reader(parent.line.fileno())
        with suppress(OSError):
            parent.ready = bool(parent.line.recv(64))
        if self.ready:
            self._say(
                f"{self._modules[0]} is imported, in {self._loop.time() - parent.since:.1f} s: ranks are forked from it"
            )
            self._decide()
            self._set_error(None)

    def _hear(self, parent: _Parent) -> None:
        """What it prints is about its imports, or about what it cannot do."""
        try:
            data = os.read(parent.output, 64 * 1024)
        except BlockingIOError:
            return
        if not data:
            self._loop.remove_reader(parent.output)
        for line in parent.lines.feed(data) if data else parent.lines.flush():
            parent.last_line = line.decode(errors="replace")
            self._say(f"warm parent: {parent.last_line}")

    def _too_late(self) -> None:
        """Stop waiting, but let the import go on: on a busy node a new fork server would be just as slow."""
        self._set_error(f"the fork server was not ready within {READY_SECONDS:g} s")
        self._decide()
        self._timer = self._loop.call_later(START_TIMEOUT_SECONDS - READY_SECONDS, self._kill)

    def _decide(self) -> None:
        self._cancel_timer()
        if not self.decided.done():
            self.decided.set_result(None)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _kill(self) -> None:
        if self._parent is not None:  # so it is not reaped, and its number is its own
            self._parent.unwanted = True
            with suppress(ProcessLookupError):
                os.kill(self._parent.pid, signal.SIGKILL)
