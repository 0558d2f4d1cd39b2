"""The parts of the benchmark: each gives plain values for the JSON."""

from __future__ import annotations

import os
import statistics
import time
from typing import Any

from benchmarks.strategies import stories, workload
from benchmarks.strategies.crew import together
from benchmarks.strategies.ratio import sure_ratio
from benchmarks.strategies.report import RATIO
from benchmarks.strategies.rows import Row


def counts(row: Row) -> dict[str, Any]:
    """Bytes beside the formula, memory beside the bare loop's."""
    formula = row.bytes(workload.sizes(row))
    ours, bare = (
        together(row.ranks, stories.counted, row.name, mine, per_worker=row.per_worker) for mine in (True, False)
    )
    return {
        "ranks": row.ranks, "formula_bytes": formula,
        **{f"{arm}_{what}": fold([one[what] for one in found])
           for arm, found in (("ours", ours), ("bare", bare)) for what, fold in (("bytes", statistics.fmean), ("megabytes", max))},
    }  # fmt: skip


LONG = 4
"""As many samples in a batch make steps that are nearer to those of real models; what we add to a step does not grow with it."""
RACES = 5
"""Where a process has its memory makes one loop or the other a few percent faster, for as long as the process lives."""
MORE_BLOCKS = 10
"""In each further group: its start takes as long as some of them."""


def race(row: Row, blocks: int, patience: float, batch: int = workload.BATCH) -> dict[str, Any]:
    """Seconds a step, by medians; the ratio is that of two blocks that came one after the other. In several groups of processes.

    More groups follow as long as it is in doubt on which side of the aim the ratio lies, and `patience` seconds are not over.
    """
    found: dict[str, list[float]] = {}
    end = time.monotonic() + patience

    def group(some: int) -> None:
        one = together(row.race_ranks, stories.raced, row.name, some, batch, per_worker=row.per_worker)[0]
        for arm, times in one.items():
            found.setdefault(arm, []).extend(times)

    def in_doubt() -> bool:
        ratio = sure_ratio(found["bare"], found["ours"])
        return ratio["low"] < RATIO <= ratio["high"]

    for _ in range(RACES):
        group(-(-blocks // RACES))
    while in_doubt() and time.monotonic() < end:
        group(MORE_BLOCKS)
    return {
        "ranks": row.race_ranks, "batch": batch, "blocks": len(found["ours"]), "load": os.getloadavg()[0],
        **{f"{arm}_seconds": statistics.median(times) for arm, times in found.items()},
        "ratio": sure_ratio(found["bare"], found["ours"]), "cpu_ratio": sure_ratio(found["bare_cpu"], found["ours_cpu"]),
        "samples": found,
    }  # fmt: skip


def accuracy(row: Row, steps: int, seeds: list[int]) -> list[float]:
    """On test images, by seed."""
    return [
        together(row.race_ranks, stories.learnt, row.name, steps, seed, per_worker=row.per_worker)[0] for seed in seeds
    ]
