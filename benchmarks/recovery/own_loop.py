"""Measure the target `own_loop_recovery`: `make bench NAME=own-loop`.

Rank 1 of three is killed in a `TrainingContext` loop with 40 MB of state, in the same loop under torchrun with its own
resume code, and under torchft. README.md in this directory describes the method. The results go to
benchmarks/results/own_loop.json and .md, and to the table of targets.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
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
from benchmarks.report import RESULTS
from benchmarks.targets import record_target
from dev.cluster.progress import print_line, step
from disttrain_runtime.agent.spares import SPARE_DELAY_SECONDS

MEGABYTES = 40
KILLED_RANK = 1
TARGET_TRIALS = 20
SYSTEMS: dict[str, System] = {
    "disttrain": OwnLoop(),
    "no-spares": OwnLoop(spares=False),
    "torchrun": Torchrun(),
    "torchft": Torchft(),
}
SPARE_SECONDS = SPARE_DELAY_SECONDS + 1.0
"""The pause before each fault in disttrain, in which a new spare starts. The other systems have nothing to replace."""


def main() -> None:
    """Run the benchmark, and record the target if it was measured in full."""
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
    print(table := report.table(samples))
    results = {system: row for (_, _, system), row in report.summary(samples).items()}
    if args.trials >= TARGET_TRIALS and {"disttrain", "torchrun"} <= results.keys():
        (RESULTS / "own_loop.json").write_text(json.dumps({"samples": samples}, indent=1) + "\n")
        (RESULTS / "own_loop.md").write_text(table + "\n")
        _record(results, [sample for sample in samples if sample["arm"] == "disttrain"])


def _run_round(system: System, scratch: Path, number: int, trials: int) -> list[dict[str, Any]]:
    every_steps = EVERY_STEPS[MEGABYTES]
    run = Run(folder=scratch / f"{number}-{system.name}", megabytes=MEGABYTES, every_steps=every_steps)
    faults = draw_faults(number, [KILLED_RANK] * trials, every_steps)
    pause = SPARE_SECONDS if system is SYSTEMS["disttrain"] else 0.0
    with step(f"round {number + 1}, {system.name}: {trials} faults"):
        outcome = run_session(system, run, faults, settle=pause, warm_up=pause)
    audit = audit_run(outcome.step_log.records, STEPS_PER_EPOCH, SAMPLES)
    if isinstance(system, OwnLoop) and (audit.doubled or audit.missed or audit.changed or audit.replicas_differ):
        raise SystemExit(f"the run was not exact ({audit}); its logs are in {run.folder}")
    shutil.rmtree(run.folder, ignore_errors=True)
    return outcome.samples


def _record(results: dict[str, dict[str, float]], our_samples: list[dict[str, Any]]) -> None:
    ours = results["disttrain"]
    baseline = results["torchrun"]
    in_process = sum(sample["facts"]["source"] == "survivor" for sample in our_samples)
    repeated = sum(sample["recomputed"] for sample in our_samples)
    notes = [
        f"Medians, with `disttrain run --local`. {in_process} were in process, and {repeated} steps were repeated."
    ]
    if torchft := results.get("torchft"):
        notes.append(f"torchft: {torchft['p50']:.2f} s with two ranks, and {torchft['full']:.2f} s with all three.")
    if cold := results.get(SYSTEMS["no-spares"].name):
        notes.append(f"Without spares: {cold['p50']:.2f} s.")
    record_target(
        "own_loop_recovery",
        ours["p50"] / baseline["p50"],
        "<= 0.04",
        ours=f"{ours['p50']:.3f} s",
        baseline=f"{baseline['p50']:.2f} s (torchrun)",
        note=" ".join(notes),
        n=int(ours["n"]),
        commit=subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], text=True).strip(),
        command="make bench NAME=own-loop",
    )


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery.own_loop", description=__doc__)
    parser.add_argument(
        "--trials", type=int, default=TARGET_TRIALS, help="faults per system; with fewer than 20, nothing is recorded"
    )
    parser.add_argument("--rounds", type=int, default=2, help="rounds over which the trials are divided")
    parser.add_argument("--systems", nargs="+", default=["disttrain", "torchrun", "torchft"], choices=SYSTEMS)
    return parser.parse_args()


if __name__ == "__main__":
    main()
