"""The per-strategy measurements. Each launches ranks and returns plain values for strategies.json."""

from __future__ import annotations

import os
import statistics
import time
from typing import Any

from benchmarks.strategies import rank_functions, workload
from benchmarks.strategies.launcher import run_on_ranks
from benchmarks.strategies.ratio import ratio_with_confidence
from benchmarks.strategies.report import RATIO
from benchmarks.strategies.rows import Row


def counts(row: Row) -> dict[str, Any]:
    """Measure bytes per step and peak memory of disttrain and of the baseline."""
    formula = row.bytes(workload.sizes(row))
    result: dict[str, Any] = {"ranks": row.ranks, "formula_bytes": formula}
    for side in ("ours", "bare"):
        by_rank = run_on_ranks(
            row.ranks, rank_functions.count_bytes_and_memory, row.name, side == "ours", per_worker=row.per_worker
        )
        result[f"{side}_bytes"] = statistics.fmean(rank["bytes"] for rank in by_rank)
        result[f"{side}_megabytes"] = max(rank["megabytes"] for rank in by_rank)
    return result


LONG = 4
"""Batch multiplier of the "long" part. Its steps are closer to real models', and disttrain's overhead is constant."""
MIN_GROUPS = 5
"""Process groups per measurement. A process's memory layout favors one loop by a few percent for its lifetime."""
MORE_BLOCKS = 10
"""Blocks in each additional group, enough to amortize its start."""


def step_times(row: Row, blocks: int, timeout: float, batch: int = workload.BATCH) -> dict[str, Any]:
    """Measure the median step times, and the ratio between consecutive blocks of the baseline and disttrain.

    Process groups are added for up to `timeout` seconds while the ratio's confidence interval contains the target.
    """
    samples: dict[str, list[float]] = {}
    deadline = time.monotonic() + timeout

    def run_group(num_blocks: int) -> None:
        timings = run_on_ranks(
            row.timing_ranks, rank_functions.time_blocks, row.name, num_blocks, batch, per_worker=row.per_worker
        )[0]
        for side, times in timings.items():
            samples.setdefault(side, []).extend(times)

    def is_inconclusive() -> bool:
        ratio = ratio_with_confidence(samples["bare"], samples["ours"])
        return ratio["low"] < RATIO <= ratio["high"]

    for _ in range(MIN_GROUPS):
        run_group(-(-blocks // MIN_GROUPS))
    while is_inconclusive() and time.monotonic() < deadline:
        run_group(MORE_BLOCKS)
    return {
        "ranks": row.timing_ranks, "batch": batch, "blocks": len(samples["ours"]), "load": os.getloadavg()[0],
        **{f"{side}_seconds": statistics.median(times) for side, times in samples.items()},
        "ratio": ratio_with_confidence(samples["bare"], samples["ours"]),
        "cpu_ratio": ratio_with_confidence(samples["bare_cpu"], samples["ours_cpu"]),
        "samples": samples,
    }  # fmt: skip


def accuracy(row: Row, steps: int, seeds: list[int]) -> list[float]:
    """Return the test accuracy for each seed."""
    return [
        run_on_ranks(
            row.timing_ranks, rank_functions.train_and_evaluate, row.name, steps, seed, per_worker=row.per_worker
        )[0]
        for seed in seeds
    ]
