"""The per-strategy measurements. Each launches ranks and returns plain values for strategies.json."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.strategies import rank_functions, workload
from benchmarks.strategies.launcher import run_on_ranks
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


def accuracy(row: Row, steps: int, seeds: list[int]) -> list[float]:
    """Return the test accuracy for each seed."""
    return [
        run_on_ranks(
            row.accuracy_ranks, rank_functions.train_and_evaluate, row.name, steps, seed, per_worker=row.per_worker
        )[0]
        for seed in seeds
    ]
