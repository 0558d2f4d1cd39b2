"""Measure the time from a force-deleted pod to the first new step: `make bench NAME=pods`.

disttrain, with and without a standby, is compared with JobSet and a plain Indexed Job on the same API server and
simulated kubelet. The results go to pods.json, .md and .png.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.recovery import report
from benchmarks.recovery.session import EVERY_STEPS, draw_faults, rotate, run_session
from benchmarks.recovery.systems.base import Run, System
from benchmarks.recovery.systems.disttrain import Disttrain
from benchmarks.recovery.systems.jobs import Job, JobSet
from benchmarks.report import RESULTS
from dev.cluster.progress import print_line, step

SYSTEMS: dict[str, System] = {system.name: system for system in (JobSet(), Job(), Disttrain(), Disttrain(standby=1))}
RANK = 1
ONE_FAULT = frozenset({Job.name})
"""Systems that get one fault per round. A Job's back-off doubles with each failed pod, so its first is its best."""
SETTLE_SECONDS = 7.0
"""Time between deletions. A new standby needs about 4 s to start and import torch."""


def main() -> None:
    """Run the benchmark and write the results."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.pods", description=__doc__)
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--megabytes", type=int, default=4, choices=sorted(EVERY_STEPS))
    parser.add_argument("--systems", "--arms", nargs="+", default=list(SYSTEMS), choices=SYSTEMS)
    parser.add_argument("--out", type=Path, default=RESULTS)
    args = parser.parse_args()
    systems = []
    for name in args.systems:
        if reason := SYSTEMS[name].find_missing_requirement():
            print_line(f"skipping {name}: {reason}")
        else:
            systems.append(SYSTEMS[name])
    every = EVERY_STEPS[args.megabytes]
    results: dict[str, Any] = {"samples": []}
    scratch = Path(tempfile.mkdtemp(prefix="pods-"))
    for number in range(args.rounds):
        faults = draw_faults(number, [RANK] * len(range(number, args.trials, args.rounds)), every, target="pod")
        for system in rotate(systems, number):
            system_faults = faults[:1] if system.name in ONE_FAULT else faults
            run = Run(folder=scratch / f"{number}-{system.name}", megabytes=args.megabytes, every_steps=every)
            with step(
                f"round {number + 1} of {args.rounds}, {system.name}: {len(system_faults)} pods deleted"
            ) as current:
                outcome = run_session(system, run, system_faults, settle=SETTLE_SECONDS)
                current.note = ", ".join(f"{s['new_at']:.1f} s" for s in outcome.samples)
            results["samples"] += outcome.samples
            shutil.rmtree(run.folder, ignore_errors=True)
            report.write(results, args.out, "pods")
    scratch.rmdir()
    print(report.table(results["samples"]))


if __name__ == "__main__":
    main()
