"""`device_waits`: how many more times a step waits for the simulated GPU under disttrain than under torchrun.

The simulator counts whatever blocks the host on CUDA: synchronizing, reading a value, a blocking copy in either
direction, and operators whose output size depends on the data. Waits are compared by source line, so that one which
disttrain removes hides none that it adds. A `Task` does not run under torchrun, so all of its waits count.

The result is the most in any step without a snapshot, a save or one of the first reviews of a process.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from disttrain_runtime.recovery.sync import FIRST_REVIEWS
from tests.support.gpu.simulator import build_simulator_environment
from tests.support.harness.local_run import LocalRun, build_environment

Sample = dict[str, Any]
LOOPS = ("trainer", "lightning", "own_loop", "loop_without_waits", "task")
PROGRAM = Path(__file__).with_name("device_waits_program.py")
STEPS = 400


def find_added_waits(
    loop: str, steps: int, folder: Path, snapshot_every_steps: int | None = None
) -> list[tuple[list[Counter[str]], list[int]]]:
    """Return for each rank the added waits of each step by line, and the steps with a snapshot. The last one saves."""
    gpus = build_simulator_environment()
    program = [str(PROGRAM), loop, str(steps), str(folder)]
    spec: dict[str, Any] = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": steps}}
    if loop == "task":
        spec["entrypoint"] = f"benchmarks.scripts.{PROGRAM.stem}:build_task"
        spec["args"] = [f"--steps={steps}", f"--folder={folder}"]
    else:
        spec["command"] = ["python", *program]
        spec["recovery"] = {"resumeLoops": loop in ("own_loop", "loop_without_waits")}
    with LocalRun(folder, env=gpus, snapshot_steps=snapshot_every_steps, **spec) as run:
        if run.wait(600)["status"]["state"] != "Succeeded":
            raise RuntimeError(f"the job has failed:\n{run.log}")
    ours = _read_waits(folder)
    if loop == "task":
        return ours
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run(
        [*torchrun, *program], env=build_environment(gpus), cwd=folder, stdout=subprocess.DEVNULL, check=True
    )
    return [
        ([a - b for a, b in zip(waits, plain, strict=True)], snapshots)
        for (waits, snapshots), (plain, _) in zip(ours, _read_waits(folder), strict=True)
    ]


def _read_waits(folder: Path) -> list[tuple[list[Counter[str]], list[int]]]:
    ranks = [json.loads((folder / f"waits-{rank}.json").read_text()) for rank in range(2)]
    return [([Counter(step) for step in rank["waits"]], rank["snapshots"]) for rank in ranks]


def select_ordinary(waits: Sequence[Any], snapshots: Sequence[int]) -> list[Any]:
    """Return the waits of the steps that have neither a snapshot nor one of the first reviews."""
    return [each for step, each in enumerate(waits, 1) if step not in (*snapshots, *FIRST_REVIEWS)]


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Return the result of the worst ordinary step of all loops and ranks."""
    ordinary = [count for sample in samples for count in select_ordinary(sample["waits"], sample["snapshots"])]
    return TargetResult(
        value=max(ordinary),
        target="<= 0",
        met=not any(ordinary),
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
