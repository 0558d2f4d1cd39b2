"""Runs a program on torchft, tuned for fast recovery.

The lighthouse has a heartbeat timeout of 0.3 s (default 5 s), a quorum tick of 10 ms (default 100 ms) and a join
timeout of 0.3 s, or 5 s from 400 MB (default 60 s). The heartbeat timeout dominates recovery, but below 0.3 s a busy
machine declares live ranks dead. Each rank is its own replica group and is restarted as soon as it exits.

torchft is not a dependency of this project, so it has its own virtual environment (see README.md).
"""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from benchmarks.recovery.systems.base import Run, run_python, stop_process_group

ENVIRONMENT = Path.home() / ".cache" / "disttrain-bench" / "torchft"
PYTHON = ENVIRONMENT / "bin" / "python"
LIGHTHOUSE = """
import sys, time
from torchft.coordination import LighthouseServer
server = LighthouseServer(
    bind="127.0.0.1:0", min_replicas=1, join_timeout_ms=int(sys.argv[1]), quorum_tick_ms=10, heartbeat_timeout_ms=300
)
print(server.address(), flush=True)
sys.stdin.read()
"""


class Torchft:
    """torchft. The survivors continue without the failed rank, which rejoins with the state of a peer."""

    name = "torchft"

    def __init__(self, program: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self._program = program
        self._environment = dict(environment or {})

    def find_missing_requirement(self) -> str | None:
        return None if PYTHON.exists() else f"{PYTHON} is missing; see benchmarks/recovery/README.md"

    @contextmanager
    def train(self, run: Run) -> Iterator[_RunningJob]:
        """Start a lighthouse and one replica group per rank."""
        with lighthouse(run) as address, ExitStack() as stack:
            job = _RunningJob(self._program)
            stack.callback(job.close)
            environment = (
                run.environment() | self._environment | {"BENCH_LIGHTHOUSE": address, "BENCH_RANKS": str(run.ranks)}
            )
            for rank in range(run.ranks):
                threading.Thread(target=job.supervise, args=(rank, environment, run.folder), daemon=True).start()
            yield job


@contextmanager
def lighthouse(run: Run) -> Iterator[str]:
    """Run a lighthouse and yield its address."""
    # If the join timeout is shorter than a state transfer, two replicas can miss every other quorum indefinitely.
    join_ms = 300 if run.megabytes < 400 else 5000
    with (run.folder / "lighthouse.log").open("wb") as log:
        child = subprocess.Popen(
            [PYTHON, "-c", LIGHTHOUSE, str(join_ms)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log,
            start_new_session=True,
        )  # fmt: skip
    try:
        assert child.stdout is not None
        yield child.stdout.readline().decode().strip()
    finally:
        stop_process_group(child)


class _RunningJob:
    def __init__(self, program: Sequence[str]) -> None:
        self._program = program
        self._closed = threading.Event()
        self._running: dict[int, subprocess.Popen[bytes]] = {}
        self._lock = threading.Lock()

    def supervise(self, rank: int, environment: Mapping[str, str], folder: Path) -> None:
        """Run a rank and restart it immediately whenever it exits."""
        while not self._closed.is_set():
            log = folder / f"rank-{rank}.log"
            with run_python(self._program, {**environment, "BENCH_RANK": str(rank)}, log, str(PYTHON)) as child:
                with self._lock:
                    self._running[rank] = child
                if self._closed.is_set():
                    return
                child.wait()

    def close(self) -> None:
        """Kill all ranks."""
        self._closed.set()
        with self._lock:
            running = list(self._running.values())
        for child in running:
            child.kill()
            child.wait()

    def last_recovery(self) -> Mapping[str, Any]:
        return {}

    def is_alive(self) -> bool:
        return True
