"""Runs a program on torchrun, tuned to poll its workers ten times per second and to allow 1,000 restarts.

Each restart gets a new store. By default, torch 2.15 shares one store across restarts. The new group then reads the
addresses of the old one, and most gloo restarts fail with "Connection refused", often repeatedly.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from benchmarks.recovery.systems.base import LaunchedJob, Run, run_python

SEPARATE_STORES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}


class Torchrun:
    """torchrun. After a failure, all ranks restart from the latest checkpoint.

    Args:
        program: The script, or `-m` and a module.
        environment: Further variables for the ranks.
    """

    name = "torchrun"

    def __init__(self, program: Sequence[str], environment: Mapping[str, str] | None = None) -> None:
        self._program = program
        self._environment = SEPARATE_STORES | dict(environment or {})

    def find_missing_requirement(self) -> str | None:
        return None

    @contextmanager
    def train(self, run: Run) -> Iterator[LaunchedJob]:
        """Start one torchrun agent for all ranks."""
        argv = [
            "-m", "torch.distributed.run", "--standalone", "--rdzv-backend=c10d", f"--nproc-per-node={run.ranks}",
            "--max-restarts=1000", "--monitor-interval=0.1", *self._program,
        ]  # fmt: skip
        with run_python(argv, run.environment() | self._environment, run.folder / "torchrun.log") as child:
            yield LaunchedJob(child)
