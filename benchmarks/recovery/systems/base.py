"""The interface between the recovery benchmarks and the systems that they compare, and process helpers."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from dev.access import REPOSITORY
from disttrain_runtime.agent.launching.launch import MALLOC_ENV

RANKS = 3
START_SECONDS = 180.0
POLL_SECONDS = 0.05
STOP_SECONDS = 30
"""Long enough for a job with a large state to save on SIGTERM."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The workload size and working directory of one training run."""

    folder: Path
    megabytes: int
    every_steps: int
    """Steps between checkpoints."""
    ranks: int = RANKS

    @property
    def step_log(self) -> Path:
        """The file in which the ranks log completed steps."""
        return self.folder / "steps.log"

    def environment(self) -> dict[str, str]:
        """Return the environment variables that the ranks of every system get."""
        settings = {
            "FOLDER": self.folder, "MEGABYTES": self.megabytes, "EVERY_STEPS": self.every_steps,
            "STEP_LOG": self.step_log,
        }  # fmt: skip
        return RANK_ENV | {"PYTHONPATH": source_path()} | {f"BENCH_{k}": str(v) for k, v in settings.items()}


RANK_ENV = {"OMP_NUM_THREADS": "1", "MKL_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"} | MALLOC_ENV


class RunningJob(Protocol):
    """A training job that a system has started."""

    def last_recovery(self) -> Mapping[str, Any]:
        """Return what the system itself reports about its latest recovery."""

    def is_alive(self) -> bool:
        """Return False if the system has given up on the job."""


class LaunchedJob:
    """A job that lasts as long as the process that has launched it."""

    def __init__(self, launcher: subprocess.Popen[bytes]) -> None:
        self._launcher = launcher

    def last_recovery(self) -> Mapping[str, Any]:
        return {}

    def is_alive(self) -> bool:
        return self._launcher.poll() is None

    def wait(self, seconds: float) -> int | None:
        """Return the launcher's exit code, or None if it still runs after this time."""
        with suppress(subprocess.TimeoutExpired):
            self._launcher.wait(seconds)
        return self._launcher.returncode


class System(Protocol):
    """A fault-tolerant way to run training."""

    name: str

    def find_missing_requirement(self) -> str | None:
        """Return why the system cannot run on this machine, or None if it can."""

    def train(self, run: Run) -> AbstractContextManager[RunningJob]:
        """Start a job, and stop all of its processes on exit."""


def wait_until(
    condition: Callable[[], bool], seconds: float, job: RunningJob, run: Run, every: float = POLL_SECONDS
) -> None:
    """Poll `condition`, and exit if it times out or the job has failed."""
    end = time.monotonic() + seconds
    last_check = time.monotonic()
    while not condition():
        now = time.monotonic()
        if now > end or (now - last_check > 10 and not job.is_alive()):
            raise SystemExit(f"the job stopped training; its logs are in {run.folder}")
        last_check = now if now - last_check > 10 else last_check
        time.sleep(every)


def source_path() -> str:
    """Return a PYTHONPATH with everything that a rank may import."""
    return ":".join(str(REPOSITORY / part) for part in ("", "operator", "trainer_image"))


@contextmanager
def run_python(
    argv: Sequence[str], environment: Mapping[str, str], log: Path, python: str = sys.executable
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python with `argv` in a new session, and stop its process group on exit."""
    with log.open("ab") as out:
        child = subprocess.Popen(
            [python, *argv], env={**os.environ, **environment}, stdin=subprocess.DEVNULL, stdout=out, stderr=out,
            start_new_session=True, cwd=REPOSITORY,
        )  # fmt: skip
    try:
        yield child
    finally:
        stop_process_group(child)


def stop_process_group(child: subprocess.Popen[bytes]) -> None:
    """Send SIGTERM to a process group, then SIGKILL once its leader has exited or `STOP_SECONDS` have passed."""
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGTERM)
    with suppress(subprocess.TimeoutExpired):
        child.wait(STOP_SECONDS)
    with suppress(ProcessLookupError):
        os.killpg(child.pid, signal.SIGKILL)
    child.wait(STOP_SECONDS)
