"""Runs the pods of a local job as processes, and reports their state as a kubelet would.

A pod is a `shim` process with the agent as its child. The agent's token and its termination message are anonymous
files, which only the same user can open, through /proc.
"""

from __future__ import annotations

import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from threading import Thread
from typing import IO, Any

from disttrain.local import shim
from disttrain.local.environment import LOOPBACK, WorkerEnvironment
from disttrain_contract import env, labels, names, paths

Manifest = dict[str, Any]
AGENT_MODULE = "disttrain_runtime.agent"
_ID_SCHEME = "process://"
_READ_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class PodLauncher:
    """Starts the processes of pods.

    Attributes:
        python: The interpreter of the agents.
        environment: Builds the environment of a pod.
        source_digest: Stands for the image digest in the pods' status.
        lock: The locked descriptor of the output directory.
        on_output: Receives a worker's index and complete lines of its output. It is called on one thread per pod, and
            may block.
    """

    python: str
    environment: WorkerEnvironment
    source_digest: str
    lock: int
    on_output: Callable[[int, bytes], None]

    def start(self, pod: Manifest) -> PodProcess:
        """Start the agent of a pod, which must have a UID. Raises OSError."""
        index = int(pod["metadata"]["labels"][labels.WORKER_INDEX])
        command = (self.python, "-m", AGENT_MODULE)
        environment = self.environment.build(pod)
        if (mount := self.environment.get_private_mount(pod)) is not None:
            shutil.rmtree(mount, ignore_errors=True)
            mount.mkdir(parents=True)
        return PodProcess(command, environment, self.lock, lambda x: self.on_output(index, x))


class PodProcess:
    """The processes of one pod. The constructor starts them."""

    def __init__(
        self,
        command: Sequence[str],
        environment: Mapping[str, str],
        lock: int,
        on_output: Callable[[bytes], None],
    ) -> None:
        self.token = secrets.token_urlsafe(32)
        self._token_file = _create_anonymous_file(self.token.encode())
        self._termination_log = _create_anonymous_file(b"")
        files = {env.TOKEN_FILE: _get_path(self._token_file), env.TERMINATION_LOG: _get_path(self._termination_log)}
        # In its own session, the pod does not receive the terminal's Ctrl-C, which the CLI turns into an orderly stop.
        self._shim = subprocess.Popen(
            [sys.executable, "-I", "-S", shim.__file__, *command],
            env={**environment, **files},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            pass_fds=(lock,),
            start_new_session=True,
            bufsize=0,
        )
        self.pid = self._shim.pid
        self._last_output = b""
        self._reader = Thread(target=self._read_output, args=(on_output,), name="pod output", daemon=True)
        self._reader.start()

    def terminate(self) -> None:
        """Send SIGTERM to the agent."""
        self._shim.terminate()

    def kill(self) -> None:
        """Make the shim kill all processes of the pod."""
        assert self._shim.stdin is not None
        self._shim.stdin.close()

    def poll(self) -> int | None:
        """Return the exit code as a shell reports it, or None while the pod is running."""
        code = self._shim.poll()
        return code if code is None or code >= 0 else 128 - code

    @property
    def is_shim_killed(self) -> bool:
        """Whether the shim died of a signal, and so could not kill the pod's other processes."""
        return (self._shim.returncode or 0) < 0

    @property
    def has_output(self) -> bool:
        """Whether output may remain to be passed on."""
        return self._reader.is_alive()

    def wait(self) -> None:
        """Block until the shim has exited."""
        self._shim.wait()

    def drain_output(self, timeout: float | None) -> None:
        """Block until the output of the exited pod has been passed on."""
        self._reader.join(timeout)

    def close(self) -> str:
        """Release the files of the exited pod, and return its termination message or else the end of its output."""
        self.kill()
        with self._token_file, self._termination_log:
            message = os.pread(self._termination_log.fileno(), paths.TERMINATION_LOG_BYTES, 0)
        if not message and self.poll() not in (0, 128 + signal.SIGKILL):
            self.drain_output(1.0)
            message = self._last_output
        return message.decode(errors="replace")

    def _read_output(self, on_output: Callable[[bytes], None]) -> None:
        assert self._shim.stdout is not None
        pending = b""
        with self._shim.stdout as pipe:
            while data := pipe.read(_READ_BYTES):
                self._last_output = (self._last_output + data)[-paths.TERMINATION_LOG_BYTES :]
                lines, newline, pending = (pending + data).rpartition(b"\n")
                if newline:
                    on_output(lines + newline)
        if pending:
            on_output(pending + b"\n")


def build_running_status(pid: int, image_id: str) -> Manifest:
    """Return the status of a pod whose shim has this PID."""
    container: Manifest = {"name": names.CONTAINER, "containerID": f"{_ID_SCHEME}{pid}", "imageID": image_id}
    container |= {"state": {"running": {}}}
    return {"phase": "Running", "podIP": LOOPBACK, "containerStatuses": [container]}


def get_pod_pid(pod: Manifest) -> int | None:
    """Return the PID of a running pod's shim. A signal to it has the same effect as one to the agent."""
    container_id = pod["status"]["containerStatuses"][0].get("containerID")
    return int(container_id.removeprefix(_ID_SCHEME)) if container_id else None


def build_terminated_status(code: int, message: str, reason: str = "") -> Manifest:
    """Return the status of a pod whose agent has exited."""
    terminated = {"exitCode": code, "reason": reason or ("Error" if code else "Completed"), "message": message}
    container = {"name": names.CONTAINER, "state": {"terminated": terminated}}
    return {"phase": "Failed" if code else "Succeeded", "podIP": LOOPBACK, "containerStatuses": [container]}


def _create_anonymous_file(content: bytes) -> IO[bytes]:
    file = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
    file.write(content)
    return file


def _get_path(file: IO[bytes]) -> str:
    return f"/proc/{os.getpid()}/fd/{file.fileno()}"


class Kubelet:
    """Tracks the processes of all pods, by pod UID. Only one may exist in a process, because it adopts orphans."""

    def __init__(self, launcher: PodLauncher) -> None:
        self._launcher = launcher
        self._running: dict[str, PodProcess] = {}
        self._draining: list[PodProcess] = []
        self._identities: dict[str, Manifest] = {}
        shim.become_subreaper()

    @property
    def is_idle(self) -> bool:
        """Whether no pod is running."""
        return not self._running

    def has_room(self, pod: Manifest) -> bool:
        """Return whether a pod is one of those among which the GPUs are divided, or needs none."""
        gpus = self._launcher.environment.gpus
        index = int(pod["metadata"]["labels"][labels.WORKER_INDEX])
        return not gpus or index < len(gpus) or index == names.UPLOAD_INDEX

    def start(self, pod: Manifest) -> Manifest:
        """Start a pod, which must have a UID, and return its status."""
        try:
            process = self._running[pod["metadata"]["uid"]] = self._launcher.start(pod)
        except (OSError, ValueError) as error:
            return build_terminated_status(128, f"cannot start the worker: {error}", "StartError")
        self._identities[process.token] = pod["metadata"]
        return build_running_status(process.pid, self._launcher.source_digest)

    def find_pod(self, token: str) -> Manifest | None:
        """Return the metadata of the running pod that has this token, or None."""
        return self._identities.get(token)

    def terminate(self, uid: str) -> None:
        """Ask a pod to stop, if it is running."""
        if uid in self._running:
            self._running[uid].terminate()

    def kill(self, uid: str) -> None:
        """Kill the processes of a pod, if it is running."""
        if uid in self._running:
            self._running[uid].kill()

    def kill_all(self) -> None:
        """Kill the processes of all pods, without waiting for them."""
        for process in self._running.values():
            process.kill()

    def collect_exits(self) -> list[tuple[str, int, str]]:
        """Return the UID, the exit code and the termination message of each pod that has ended since the last call."""
        exited = {uid: code for uid, process in self._running.items() if (code := process.poll()) is not None}
        processes = {uid: self._running.pop(uid) for uid in exited}
        if any(process.is_shim_killed for process in processes.values()):
            shim.kill_descendants(except_children={process.pid for process in self._running.values()})
        for process in processes.values():
            del self._identities[process.token]
        self._draining = [process for process in (*self._draining, *processes.values()) if process.has_output]
        return [(uid, code, processes[uid].close()) for uid, code in exited.items()]

    def close(self) -> None:
        """Kill all pods, and wait until their processes have ended and their output has been passed on."""
        self.kill_all()
        for process in self._running.values():
            process.wait()
        self.collect_exits()
        with suppress(KeyboardInterrupt):  # The reader of the output may never continue.
            for process in self._draining:
                process.drain_output(None)
