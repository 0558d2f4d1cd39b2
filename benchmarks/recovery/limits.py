"""Measure the machine's lower bounds for recovery: process start, torch import, memory copy and collectives."""

from __future__ import annotations

import json
import os
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from benchmarks.recovery.systems.base import RANK_ENV, RANKS, source_path
from dev.access import REPOSITORY

REPEATS = 3


def measure(sizes: Sequence[int]) -> dict[str, Any]:
    """Return the medians, in seconds or GB/s, for the given state sizes in MB."""
    environment = {**os.environ, **RANK_ENV, "PYTHONPATH": source_path()}

    def run(*argv: str) -> str:
        return subprocess.run(
            [sys.executable, *argv], env=environment, cwd=REPOSITORY, capture_output=True, text=True, check=True
        ).stdout

    start = _median_seconds(lambda: run("-c", "pass"))
    imported = _median_seconds(lambda: run("-c", "import torch, torch._dynamo"))
    script = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={RANKS}", "-m", __name__]
    by_size = json.loads(run(*script, *map(str, sizes)).strip().splitlines()[-1])
    return {
        "cores": os.cpu_count(), "python_start": start, "torch_import": imported - start, "by_megabytes": by_size,
    }  # fmt: skip


def _median_seconds(action: Callable[[], object]) -> float:
    times = []
    for _ in range(REPEATS):
        start = time.monotonic()
        action()
        times.append(time.monotonic() - start)
    return statistics.median(times)


def run_rank(sizes: Sequence[int]) -> None:
    """Time a copy, a broadcast and an all-reduce of the state on one rank. Rank 0 prints the results."""
    import torch
    import torch.distributed as dist

    dist.init_process_group("gloo")
    results: dict[int, dict[str, float]] = {}
    for megabytes in sizes:
        state = torch.ones(megabytes * 250_000)
        copy = state.clone()
        copy_seconds = _median_seconds(lambda s=state, c=copy: c.copy_(s)) if dist.get_rank() == 0 else 0.0  # type: ignore[misc]
        dist.barrier()
        results[megabytes] = {
            "memcpy_gb_per_second": megabytes / 1000 / copy_seconds if copy_seconds else 0.0,
            "broadcast": _median_seconds(lambda s=state: dist.broadcast(s, 0)),  # type: ignore[misc]
            "all_reduce": _median_seconds(lambda s=state: dist.all_reduce(s, dist.ReduceOp.MAX)),  # type: ignore[misc]
        }
    if dist.get_rank() == 0:
        print(json.dumps(results), flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    run_rank([int(a) for a in sys.argv[1:]])
