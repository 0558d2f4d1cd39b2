"""Compare the recovery of a script's own loop with torchrun and torchft: `make bench NAME=own-loop`.

Rank 1 of three is killed in a loop with 40 MB of state and its own resume code, under disttrain with `resumeLoops` and
under torchrun, and in the same loop under torchft. README.md in this directory describes the method. The results are
only printed, because `make bench NAME=loop-recovery` measures the target.
"""

from __future__ import annotations

import argparse
import shutil
import tempfile
from pathlib import Path
from typing import Any

from benchmarks.recovery import report
from benchmarks.recovery.session import EVERY_STEPS, draw_faults, rotate, run_session
from benchmarks.recovery.step_log import audit_run
from benchmarks.recovery.systems.base import Run, System
from benchmarks.recovery.systems.own_loop import OwnLoop
from benchmarks.recovery.systems.torchft import Torchft
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.recovery.workload import SAMPLES, STEPS_PER_EPOCH
from dev.cluster.progress import print_line, step

MEGABYTES = 40
KILLED_RANK = 1
SYSTEMS: dict[str, System] = {
    "disttrain": OwnLoop(),
    "torchrun": Torchrun(),
    "torchft": Torchft(),
}


def main() -> None:
    """Run the benchmark, and print its results."""
    args = _parse_args()
    systems = []
    for system in (SYSTEMS[name] for name in args.systems):
        if reason := system.find_missing_requirement():
            print_line(f"skipping {system.name}: {reason}")
        else:
            systems.append(system)
    scratch = Path(tempfile.mkdtemp(prefix="own-loop-"))
    samples = list[dict[str, Any]]()
    for number in range(min(args.rounds, args.trials)):
        for system in rotate(systems, number):
            samples += _run_round(system, scratch, number, len(range(number, args.trials, args.rounds)))
    shutil.rmtree(scratch)  # After an error, the directory remains with the logs of the failed run.
    print(report.table(samples))


def _run_round(system: System, scratch: Path, number: int, trials: int) -> list[dict[str, Any]]:
    every_steps = EVERY_STEPS[MEGABYTES]
    run = Run(folder=scratch / f"{number}-{system.name}", megabytes=MEGABYTES, every_steps=every_steps)
    faults = draw_faults(number, [KILLED_RANK] * trials, every_steps)
    with step(f"round {number + 1}, {system.name}: {trials} faults"):
        outcome = run_session(system, run, faults, settle=0.0)
    audit = audit_run(outcome.step_log.records, STEPS_PER_EPOCH, SAMPLES)
    if isinstance(system, OwnLoop) and (audit.doubled or audit.missed or audit.changed or audit.replicas_differ):
        raise SystemExit(f"the run was not exact ({audit}); its logs are in {run.folder}")
    shutil.rmtree(run.folder, ignore_errors=True)
    return outcome.samples


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.own_loop", description=__doc__)
    parser.add_argument("--trials", type=int, default=20, help="faults per system")
    parser.add_argument("--rounds", type=int, default=2, help="rounds over which the trials are divided")
    parser.add_argument("--systems", nargs="+", default=["disttrain", "torchrun", "torchft"], choices=SYSTEMS)
    return parser.parse_args()


if __name__ == "__main__":
    main()
