"""`device_waits`: how many more times a step waits for the simulated GPU under disttrain than under torchrun.

The simulator counts whatever blocks the host on CUDA: synchronizing, reading a value, a blocking copy in either
direction, and operators whose output size depends on the data. Waits are compared by source line, so that one which
disttrain removes hides none that it adds. A `Task` does not run under torchrun, so all of its waits count.

The result is the most in any step without a snapshot, a save or one of the first reviews of a process.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Any

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from disttrain_runtime.recovery.sync.points import FIRST_REVIEWS
from support.gpu.waits import find_added_waits, select_ordinary

Sample = dict[str, Any]
LOOPS = ("trainer", "lightning", "own_loop", "loop_without_waits", "task")
STEPS = 400


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Return the result of the worst ordinary step of all loops and ranks."""
    ordinary = [count for sample in samples for count in select_ordinary(sample["waits"], sample["snapshots"])]
    return TargetResult(
        value=max(ordinary),
        ours=f"0 in {ordinary.count(0)} of {len(ordinary)} steps",
        baseline="the same script under torchrun",
        n=1,
        note="The most in one step on the simulated GPU, for Trainer, Lightning, two loops and a Task. "
        "Snapshots, saves and the reviews after steps 1, 2, 4 and 8 are excluded. "
        "Apart from its protection, a Task waits to check the divisor of a cross-entropy loss, or to call on_step.",
        command="make bench NAME=device-waits",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the added waits of each loop and rank."""
    groups = {}
    rows = []
    for sample in samples:
        name = f"{sample['loop']} {sample['rank']}"
        waits = sample["waits"]
        ordinary = groups[name] = select_ordinary(waits, sample["snapshots"])
        snapshot = waits[sample["snapshots"][-2] - 1]
        rows.append([name, len(ordinary), max(ordinary), waits[FIRST_REVIEWS[-1] - 1], snapshot, waits[-1]])
    columns = ("loop and rank", "ordinary steps", "most in one", "with a review", "with a snapshot", "with a save")
    return Report(columns=columns, rows=rows, groups=groups, label="added waits per step")


def main() -> None:
    """Run the benchmark."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    with create_work_directory() as directory:
        samples = [
            {"loop": loop, "rank": rank, "waits": [step.total() for step in waits], "snapshots": snapshots}
            for loop in LOOPS
            for rank, (waits, snapshots) in enumerate(find_added_waits(loop, STEPS, directory / loop))
        ]
    publish("device_waits", samples, build_report(samples), summarize(samples), is_full_run=True)


if __name__ == "__main__":
    main()
