"""Measure the time from SIGKILL of a rank to the first new step: `make bench NAME=recovery`.

All systems are measured in the same run. The results go to benchmarks/results/recovery.json, .md and .png. README.md in
this directory describes the method.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.recovery import limits, report
from benchmarks.recovery.session import SessionResult, draw_faults, run_session
from benchmarks.recovery.step_log import Audit, audit_run
from benchmarks.recovery.systems.base import Run, System
from benchmarks.recovery.systems.disttrain import Disttrain
from benchmarks.recovery.systems.torchft import Torchft
from benchmarks.recovery.systems.torchrun import Torchrun
from benchmarks.recovery.workload import SAMPLES, STEPS_PER_EPOCH
from dev.access import REPOSITORY
from dev.cluster.progress import print_line, step

OUT = REPOSITORY / "benchmarks" / "results"
EVERY_STEPS = {4: 50, 40: 20, 400: 10}
"""Checkpoint interval by state size in MB. It is the same for all systems, about one checkpoint per second."""
DISTTRAIN = "disttrain"
SYSTEM_NAMES = ("torchrun", "torchft", DISTTRAIN)
ROUNDS = 5
"""How often each system is started per size. The trials are divided among the rounds."""
KILLED_RANKS = (1, 0)
"""Ranks to kill: an ordinary one, and rank zero, which hosts the store and writes the checkpoints."""


def main() -> None:
    """Run the benchmark, check exactness and write the results."""
    args = _parse_args()
    systems = list(available_systems(args.systems))
    with step("the machine's limits"):
        machine = limits.measure(args.sizes)
    results = _load_other_sizes(args)
    for megabytes in map(str, args.sizes):
        results["options"][megabytes] = {"trials": args.trials, "rounds": args.rounds, "brief": args.brief}
        results["limits"][megabytes] = {**machine, "by_megabytes": machine["by_megabytes"][megabytes]}
    scratch = Path(tempfile.mkdtemp(prefix="recovery-", dir=args.scratch))
    for megabytes in args.sizes:
        disttrain_sessions = []
        for number in range(args.rounds):
            for system in rotate(systems, number):
                outcome = _run_round(system, scratch, megabytes, number, args)
                results["samples"] += outcome.samples
                disttrain_sessions += [outcome] if system.name == DISTTRAIN else []
                report.write(results, args.out)
        if disttrain_sessions:
            results["exactness"][str(megabytes)] = _check_exactness(disttrain_sessions, scratch, megabytes)
            report.write(results, args.out)
    scratch.rmdir()  # After an error, the directory remains with the logs of the failed run.
    print(report.table(results["samples"]))
    for megabytes, verdict in results["exactness"].items():
        print_line(f"{megabytes} MB: {verdict}")


def _load_other_sizes(args: argparse.Namespace) -> dict[str, Any]:
    """Return the earlier results for other sizes if --add is given. One size never mixes samples of two runs."""
    file = args.out / "recovery.json"
    old = json.loads(file.read_text()) if args.add and file.exists() else {}
    remeasured = set(map(str, args.sizes))
    retained = {section: {k: v for k, v in old.get(section, {}).items() if k not in remeasured} for section in _BY_SIZE}
    samples = [s for s in old.get("samples", []) if str(s["megabytes"]) not in remeasured]
    return {"platform": platform.platform(), **retained, "samples": samples}


_BY_SIZE = ("options", "limits", "exactness")


def _parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.recovery", description=__doc__)
    parser.add_argument("--trials", type=int, default=20, help="faults of each kind per system and size")
    parser.add_argument("--rounds", type=int, default=ROUNDS, help="rounds over which the trials are divided")
    parser.add_argument(
        "--sizes", type=int, nargs="+", default=[4, 40, 400], choices=sorted(EVERY_STEPS), help="MB of state"
    )
    parser.add_argument("--systems", "--arms", nargs="+", default=list(SYSTEM_NAMES), choices=SYSTEM_NAMES)
    parser.add_argument(
        "--brief", nargs="+", default=[], choices=SYSTEM_NAMES, help="systems in which only rank 1 is killed"
    )
    parser.add_argument("--add", action="store_true", help="keep earlier results for other sizes")
    parser.add_argument("--quick", action="store_true", help="smoke test: 3 trials at 4 MB in one round")
    parser.add_argument("--out", type=Path, default=OUT)
    parser.add_argument("--scratch", type=Path, help="directory for checkpoints and logs (default: $TMPDIR)")
    args = parser.parse_args()
    if args.quick:
        args.trials = 3
        args.rounds = 1
        args.sizes = [4]
    return args


def available_systems(names: list[str]) -> Iterator[System]:
    """Yield the named systems that can run on this machine, and print why any other is skipped."""
    known: dict[str, System] = {system.name: system for system in (Torchrun(), Torchft(), Disttrain())}
    for name in names:
        if reason := known[name].find_missing_requirement():
            print_line(f"skipping {name}: {reason}")
        else:
            yield known[name]


def rotate(systems: list[System], by: int) -> list[System]:
    """Rotate the list so that no system always runs first."""
    by %= len(systems)
    return systems[by:] + systems[:by]


def _run_round(system: System, scratch: Path, megabytes: int, number: int, args: argparse.Namespace) -> SessionResult:
    trials = len(range(number, args.trials, args.rounds))
    faults = draw_faults(1000 * megabytes + number, list(KILLED_RANKS) * trials, EVERY_STEPS[megabytes])
    faults = [fault for fault in faults if fault.rank or system.name not in args.brief]
    run = Run(
        folder=scratch / f"{megabytes}-{number}-{system.name}", megabytes=megabytes, every_steps=EVERY_STEPS[megabytes]
    )
    with step(f"{megabytes} MB, round {number + 1} of {args.rounds}, {system.name}: {len(faults)} faults") as current:
        outcome = run_session(system, run, faults)
        median = report.summary(outcome.samples)
        current.note = ", ".join(f"{fault} {f['p50']:.2f} s" for (_, fault, _), f in median.items())
    _discard(run)
    return outcome


def _check_exactness(disttrain_sessions: list[SessionResult], scratch: Path, megabytes: int) -> dict[str, Any]:
    """Compare the runs with a fault-free reference, and count duplicated and missed samples."""
    audits = [audit_run(o.step_log.records, STEPS_PER_EPOCH, SAMPLES) for o in disttrain_sessions]
    run = Run(folder=scratch / f"{megabytes}-quiet", megabytes=megabytes, every_steps=EVERY_STEPS[megabytes])
    with step(f"{megabytes} MB: reference run without faults"):
        fault_free = run_session(Disttrain(), run, (), max(max(audit.digests) for audit in audits))
    _discard(run)
    reference = audit_run(fault_free.step_log.records, STEPS_PER_EPOCH, SAMPLES).digests
    return {
        "faults": sum(len(o.samples) for o in disttrain_sessions), "steps": sum(b.steps for b in audits),
        "step_seconds": fault_free.step_seconds,
        "digests_compared": sum(len(audit.digests) for audit in audits),
        "digests_different": sum(reference[at] != digest for audit in audits for at, digest in audit.digests.items()),
        **{name: sum(getattr(b, name) for b in audits) for name in _AUDIT_COUNTERS},
    }  # fmt: skip


_AUDIT_COUNTERS = [f for f in Audit.__dataclass_fields__ if f not in ("steps", "digests")]


def _discard(run: Run) -> None:
    """Delete the run's directory, which can hold gigabytes of checkpoints."""
    shutil.rmtree(run.folder, ignore_errors=True)


if __name__ == "__main__":
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    main()
