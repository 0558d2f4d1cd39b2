"""Measures `first_try_share`: public programs that disttrain has never run, each with a kill and with a stop.

Each folder has a program in `src/`, and the fields of `Program` in `about.json`. Each outcome is stored at once and is
never replaced, so an interrupted run continues. Delete `results/first_tries.json` to begin with new programs.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from benchmarks.checkout import name_version
from benchmarks.compatibility.public_runs import SNAPSHOT_STEPS, Program, Run, run_control, run_job
from benchmarks.targets import TARGETS, record_target, replace_block

RESULTS = TARGETS.with_name("first_tries.json")
PAGE = Path(__file__).with_name("public-programs.md")
PROGRAM_COUNT = 10
FAULTS = {"kill": 2 * SNAPSHOT_STEPS, "stop": 2}
"""How many steps a job may repeat. A kill can tear the newest snapshot, and two steps follow the save of a stop."""
CONTINUED, WRONG = "Continued", "Succeeded wrongly"


def judge_job(job: Run, control: Run, fault: str) -> str:
    """Return the outcome of a job, from what the program has computed. The job's status excuses nothing."""
    if not job.has_succeeded:
        return "Failed"
    if job.weights != control.weights:
        return WRONG
    if len(job.steps) < 2:
        return "Not interrupted"
    repeated = job.steps[0] + job.steps[-1] - control.steps[0]
    return CONTINUED if repeated <= FAULTS[fault] else "Went back"


def load_control(program: Program, folder: Path) -> Run:
    """Return the program's run under torchrun, which is made only once. Exits if it cannot serve as a reference."""
    stored = folder / "control.json"
    if not stored.exists():
        run = run_control(program, folder / "control")
        if not run.has_succeeded or sum(run.steps) <= program.fault:
            raise SystemExit(f"{program.name} fails or ends before its fault under torchrun. See {folder}/control.")
        stored.write_text(json.dumps(asdict(run)))
    return Run(**json.loads(stored.read_text()))


def try_fault(program: Program, folder: Path, fault: str) -> dict[str, Any]:
    """Run the program's job with one fault, and return its row of the results."""
    control = load_control(program, folder)
    job = run_job(program, folder / fault, fault)
    outcome = judge_job(job, control, fault)
    if outcome == WRONG and run_control(program, folder / "second-control").weights != control.weights:
        outcome = "Not reproducible under torchrun"
    return {
        "outcome": outcome,
        "steps": control.steps[0],
        "stepsOfEachStart": job.steps,
        "recoveryExact": job.recovery_exact,
        "commit": name_version(),
    }


def format_table(results: Mapping[str, Any]) -> str:
    """Format the outcomes of each program."""
    lines = ["| Program | Changes | Ranks | Kill | Stop |", "|---" * 5 + "|"]
    for name, result in results.items():
        cells = [f"{name} ({result['version']})", result["changes"], result["ranks"]]
        for row in (result[fault] for fault in FAULTS):
            outcome = row["outcome"] if row["outcome"] == CONTINUED else f"**{row['outcome']}**"
            cells.append(f"{outcome} (`{row['recoveryExact'] or 'unset'}`)")
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n" + "\n".join(lines) + "\n\n"


def publish(results: Mapping[str, Any]) -> None:
    """Write the table and the targets."""
    replace_block(PAGE, "first tries", format_table(results))
    outcomes = [{result[fault]["outcome"] for fault in FAULTS} for result in results.values()]
    passed, wrong = outcomes.count({CONTINUED}), sum(WRONG in each for each in outcomes)
    details = {
        "baseline": "torchrun",
        "n": len(results),
        "commit": ", ".join(sorted({result[fault]["commit"] for result in results.values() for fault in FAULTS})),
        "command": "make bench NAME=first-try",
    }
    record_target("first_try_share", passed / len(results), ">= 0.9", ours=f"{passed} of {len(results)}", **details)
    record_target("first_try_wrong_successes", wrong, "<= 0", ours=f"{wrong} of {len(results)}", **details)


def main() -> None:
    """Make the runs that have no result yet, and publish the results once all programs have them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folders", nargs="+", type=Path, metavar="FOLDER")
    parser.add_argument("--control", action="store_true", help="run only torchrun, to prepare a program")
    options = parser.parse_args()
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for folder in map(Path.resolve, options.folders):
        program = Program(**json.loads((folder / "about.json").read_text()))
        if options.control:
            control = load_control(program, folder)
            print(f"{program.name}: {control.steps[0]} steps and {len(control.weights)} digests", flush=True)
            continue
        result = results.setdefault(program.name, asdict(program))
        for fault in FAULTS:
            if fault not in result:
                result[fault] = try_fault(program, folder, fault)
                RESULTS.write_text(json.dumps(results, indent=1) + "\n")
            print(program.name, fault, json.dumps(result[fault]), flush=True)
    if sum(all(fault in result for fault in FAULTS) for result in results.values()) == PROGRAM_COUNT:
        publish(results)


if __name__ == "__main__":
    main()
