"""Runs a real agent in a subprocess, with its token, termination message and output in a test's directory."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.agent_protocol import Assignment, Membership, Report
from disttrain_contract.env import RunConfig, WorkerEnv
from disttrain_contract.truncation import decode_report
from support.harness.warm_python import WarmProcess, start_python

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT_SECONDS = 60.0
"""The default timeout for waiting, which is generous so that a busy machine causes no failures."""
DRIVER = """
import os, sys
from pathlib import PurePosixPath as P
from disttrain_runtime.agent.app import PodPaths
from disttrain_runtime.agent.entry import run_agent
paths = PodPaths(P(sys.argv[1]) / "token", P(sys.argv[1]) / "termination-log")
from disttrain_runtime.agent.reporting import output
output.STDOUT_LEVEL = 0  # Tests also wait for debug records.
os._exit(run_agent(os.environ, paths, eval(sys.argv[2])))
"""

PORT = 29501 + 100 * int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
"""The port of the group's store. It differs between xdist workers."""


def python(program: str) -> RunConfig:
    """Return a configuration in which two ranks run this Python code."""
    return RunConfig(command=(sys.executable, "-c", program), processes_per_worker=2, grace_seconds=6.0)


def members(incarnation: int, processes: int = 2, workers: int = 1) -> Membership:
    return Membership(
        incarnation=incarnation,
        workers=workers,
        processes_per_worker=processes,
        master_addr="127.0.0.1",
        master_port=PORT,
    )


def make_assignment(incarnation: int, processes: int = 2) -> Assignment:
    return Assignment(job_uid="job-uid", incarnation=incarnation, membership=members(incarnation, processes))


def is_alive(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0] != "Z"
    except OSError:
        return False


def children(pid: int) -> list[int]:
    """Return the PIDs of a process's children, including zombies."""
    return [int(p) for p in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


async def until(condition: Callable[[], object], what: str = "", seconds: float = TIMEOUT_SECONDS) -> None:
    """Poll until the condition is true. On a timeout, fail with a message that names `what`."""
    try:
        async with asyncio.timeout(seconds):
            while not condition():
                await asyncio.sleep(0.01)
    except TimeoutError:
        raise AssertionError(f"waited {seconds} s for {what or condition}") from None


@contextmanager
def memory_cgroup(limit: int) -> Iterator[Path]:
    """Create a top-level memory cgroup, v1 or v2, with a limit in bytes."""
    v1 = Path("/sys/fs/cgroup/memory/memory.limit_in_bytes").exists()
    path = Path("/sys/fs/cgroup/memory" if v1 else "/sys/fs/cgroup") / f"disttrain-test-{os.getpid()}"
    try:
        path.mkdir()
        (path / ("memory.limit_in_bytes" if v1 else "memory.max")).write_text(str(limit))
    except OSError:
        pytest.skip("cannot make a memory cgroup: not root here")
    try:
        yield path
    finally:
        path.rmdir()


class AgentProcess:
    """One agent process. Its ranks find `folder` in the variable FOLDER."""

    def __init__(self, folder: Path, run: RunConfig, url: str = "", ca: str = "", volume: Path | None = None) -> None:
        self.folder = folder
        self.out = folder / "stdout"
        self.termination_log = folder / "termination-log"
        self.worker = WorkerEnv(
            job="mnist",
            job_uid="job-uid",
            namespace="team",
            pod_name="mnist-0",
            pod_uid="uid-of-a",
            pod_ip="127.0.0.1",
            node_name="here",
            worker_index=0,
            workers=1,
            operator_url=url,
            operator_ca=ca,
            checkpoint_mount=str(volume) if volume else "",
            run=run,
        )
        self.write_token("token-of-a")
        self.termination_log.touch()
        self._process: WarmProcess | subprocess.Popen[bytes] | None = None

    def write_token(self, text: str) -> None:
        """Write the service account token, as the kubelet does."""
        (self.folder / "token").write_text(text)

    def configure(self, **changes: object) -> AgentProcess:
        """Replace fields of the agent's `WorkerEnv`. Call this before `start`."""
        self.worker = replace(self.worker, **changes)  # type: ignore[arg-type]
        return self

    def start(
        self, early: str = "()", stdout: int | None = None, wrap: tuple[str, ...] = (), before: str = ""
    ) -> AgentProcess:
        """Start the agent.

        Args:
            early: A Python expression for the signals that arrived during startup.
            stdout: A descriptor to write to instead of the output file.
            wrap: A prefix for the command line.
            before: Python code to run in the agent's process first.
        """
        argv, env = self._build_command(early, before), self._build_environment()
        with self.out.open("wb") as out:
            self._process = subprocess.Popen(
                [*wrap, *argv], env=env, stdin=subprocess.DEVNULL, stdout=out if stdout is None else stdout
            )
        return self

    def start_warm(self) -> AgentProcess:
        """Start the agent so that its fork server shares the imports of torch and a framework with other agents."""
        argv, env = self._build_command("()", ""), self._build_environment()
        scripts = map(Path, self.worker.run.command)
        with self.out.open("w") as out:
            self._process = start_python(argv, env=env, cwd=Path.cwd(), stdout=out, stderr=sys.stderr, scripts=scripts)
        return self

    def _build_command(self, early: str, before: str) -> list[str]:
        set_port = f"from disttrain_contract import topology; topology.MASTER_PORT_BASE = {PORT - 1}\n"
        return [sys.executable, "-c", set_port + before + DRIVER, str(self.folder), early]

    def _build_environment(self) -> dict[str, str]:
        path = ":".join(map(str, (ROOT / "trainer_image", ROOT, ROOT / "tests")))
        return dict(os.environ) | {"PYTHONPATH": path, "FOLDER": str(self.folder)} | self.worker.to_env()

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def ranks(self) -> list[int]:
        """The PIDs of its children, excluding zombies."""
        return [pid for pid in children(self.pid) if is_alive(pid)]

    @property
    def output(self) -> str:
        return self.out.read_text()

    @property
    def termination_report(self) -> Report:
        """The report in the termination message."""
        return decode_report(self.termination_log.read_text())

    def signal(self, number: int) -> None:
        os.kill(self.pid, number)

    async def wait_for_exit(self) -> int:
        """Wait for the agent to exit and return its exit code."""
        process = self._process
        assert process is not None
        await until(lambda: process.poll() is not None, "the agent to end")
        assert process.returncode is not None
        return process.returncode

    def cleanup(self) -> None:
        """Kill the agent if it is still running. Its ranks die with it."""
        if self._process is not None and self._process.poll() is None:
            self._process.send_signal(signal.SIGKILL)
            self._process.wait()
