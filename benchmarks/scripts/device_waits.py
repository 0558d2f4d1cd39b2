"""`device_waits`: how many more times a step waits for the simulated GPU under disttrain than under torchrun.

The simulator counts whatever blocks the host on CUDA: synchronizing, reading a value, a blocking copy in either
direction, and operators whose output size depends on the data. The result is the mean of the worst loop and rank over
256 steps, which include one full check of the tracked state. The first steps and a save are reported separately.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.report import Report
from benchmarks.scripts.results import TargetResult, create_work_directory, publish
from tests.support.gpu.simulator import build_simulator_environment
from tests.support.harness.local_run import LocalRun, build_environment

Sample = dict[str, Any]
LOOPS = ("trainer", "lightning", "own_loop")
PROGRAM = Path(__file__).with_name("device_waits_program.py")
MEASURED = slice(130, 386)
"""Full checks are more frequent in the steps before these."""


def count_added_waits(loop: str, steps: int, folder: Path) -> list[list[int]]:
    """Return the added waits of each rank in each step. The last step saves a checkpoint."""
    gpus = build_simulator_environment()
    program = [str(PROGRAM), loop, str(steps), str(folder)]
    spec: dict[str, Any] = {"workers": 1, "processesPerWorker": 2, "checkpoint": {"everySteps": steps}}
    with LocalRun(folder, ["python", *program], env=gpus, **spec) as run:
        if run.wait(600)["status"]["state"] != "Succeeded":
            raise RuntimeError(f"the job has failed:\n{run.log}")
    ours = _read_waits(folder)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    subprocess.run(
        [*torchrun, *program], env=build_environment(gpus), cwd=folder, stdout=subprocess.DEVNULL, check=True
    )
    return [[a - b for a, b in zip(*pair, strict=True)] for pair in zip(ours, _read_waits(folder), strict=True)]


def _read_waits(folder: Path) -> list[list[int]]:
    ranks = [json.loads((folder / f"waits-{rank}.json").read_text()) for rank in range(2)]
    return [[sum(step.values()) for step in steps] for steps in ranks]


def summarize(samples: Sequence[Sample]) -> TargetResult:
    """Return the result of the worst loop and rank."""
    worst = max((sample["waits"][MEASURED] for sample in samples), key=sum)
    mean, usual = statistics.mean(worst), statistics.mode(worst)
    return TargetResult(
        value=mean,
        target="<= 1",
        met=mean <= 1,
        ours=f"{usual} in {worst.count(usual)} of {len(worst)} steps",
        baseline="the same script under torchrun",
        n=1,
        note=f"The mean on the simulated GPU. A step with a periodic check has up to {max(worst)}. Saves are excluded.",
        command="make bench NAME=device-waits",
    )


def build_report(samples: Sequence[Sample]) -> Report:
    """Present the added waits of each loop and rank."""
    groups = {}
    rows = []
    for sample in samples:
        name = f"{sample['loop']} {sample['rank']}"
        waits = sample["waits"]
        groups[name] = waits[MEASURED]
        means = [f"{statistics.mean(part):.3f}" for part in (waits[MEASURED], waits[: MEASURED.start])]
        rows.append([name, statistics.median(waits[MEASURED]), *means, waits[-1]])
    columns = ("loop and rank", "median", "mean", f"mean of the first {MEASURED.start} steps", "step with a save")
    return Report(columns=columns, rows=rows, groups=groups, label="added waits per step")


def main() -> None:
    """Run the benchmark."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    with create_work_directory() as directory:
        samples = [
            {"loop": loop, "rank": rank, "waits": waits}
            for loop in LOOPS
            for rank, waits in enumerate(count_added_waits(loop, MEASURED.stop + 1, directory / loop))
        ]
    publish("device_waits", samples, build_report(samples), summarize(samples), is_full_run=True)


if __name__ == "__main__":
    main()
