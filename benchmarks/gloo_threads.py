"""What it is worth that gloo's threads wait for their turn (docs/design/0029): steps of bare torch code, with either policy in turns.

python -m benchmarks.gloo_threads      prints a table; writes it, JSON and a plot
"""

from __future__ import annotations

import os
import statistics
import time
from contextlib import nullcontext
from typing import Any

import torch.distributed as dist

from benchmarks import report
from benchmarks.strategies.crew import together
from benchmarks.strategies.ratio import ratio
from benchmarks.strategies.rows import named
from benchmarks.strategies.stories import default_threads, make_bare
from disttrain_runtime.config import RankInfo
from disttrain_runtime.distributed.rendezvous import form_group
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads

CASES = (("allReduce", 2), ("allReduce", 3), ("fsdp", 2), ("tensor", 2), ("pipeline 1f1b", 2))
"""Rows of `bench-strategies`, and ranks."""
POLICIES = ("default", "patient")
TURNS, STEPS = 40, 2


def in_turns(name: str) -> dict[str, list[float]]:
    """On one rank: seconds a step, by policy and turn, but for the first turn."""
    form_group(RankInfo.from_env(os.environ), lambda: False)
    with batch_scheduled_threads():
        bare = make_bare(named(name), named(name).width)
    found: dict[str, list[float]] = {arm: [] for arm in POLICIES}
    for arm in POLICIES * (1 + TURNS):
        with default_threads() if arm == "default" else nullcontext():
            dist.barrier()
            began = time.perf_counter()
            for _ in range(STEPS):
                bare.step()
            found[arm].append((time.perf_counter() - began) / STEPS)
    dist.barrier()
    return {arm: seconds[1:] for arm, seconds in found.items()}


def shown(found: dict[str, Any]) -> report.Shown:
    """Ratios are of turns that followed each other."""
    rows, groups = [], {}
    for case, seconds in found["seconds"].items():
        faster = "{median:.2f} ({low:.2f}–{high:.2f})".format_map(ratio(seconds["default"], seconds["patient"]))
        rows.append((case, *(f"{1000 * statistics.median(seconds[arm]):.1f} ms" for arm in POLICIES), faster))
        groups[case] = [d / p for d, p in zip(seconds["default"], seconds["patient"], strict=True)]
    columns = (f"on {found['cores']} cores", *POLICIES, "times as fast (quartiles)")
    return report.Shown(columns=columns, rows=rows, groups=groups, label="step with the default, times that of patient")


def main() -> None:
    """Measure, print, write."""
    seconds = {f"{name}, {ranks} ranks": together(ranks, in_turns, name)[0] for name, ranks in CASES}
    found = {"cores": os.cpu_count(), "load": os.getloadavg()[0], "seconds": seconds}
    print(report.table(shown(found)))
    report.write("gloo_threads", found, shown(found))


if __name__ == "__main__":
    main()
