"""`faults_matched_share`: a loop under each fault, on disttrain and on JobSet."""

from __future__ import annotations

import argparse
import json
from collections import deque
from dataclasses import asdict, replace

from benchmarks.faults.cases import FAULTS
from benchmarks.faults.comparison import (
    HEADLINE_FAULTS,
    INVALID,
    compute_matched_share,
    format_summary,
    format_table,
    judge_outcome,
)
from benchmarks.faults.jobs import Disttrain, System
from benchmarks.faults.outcomes import Outcome
from benchmarks.faults.rivals import SHORT_TOLERATION_SECONDS, JobSet, install_rivals
from benchmarks.faults.runner import OUTPUT, OutcomeStore, run_cases
from benchmarks.report import RESULTS
from benchmarks.scripts.results import read_commit, record_result
from benchmarks.targets import FRONT_PAGE, PAGE, format_version, replace_block

SYSTEMS: dict[str, System] = {
    "disttrain": Disttrain(),
    "torchrun": JobSet(toleration_seconds=SHORT_TOLERATION_SECONDS),
    "nvrx": JobSet(uses_nvrx=True, toleration_seconds=SHORT_TOLERATION_SECONDS),
}
TRIALS = 3
TABLE_FILE = RESULTS / "rivals.json"


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--trials", type=int, default=TRIALS, help="the jobs for each cell of the table")
    parser.add_argument("--resume", action="store_true", help="run only the jobs that the last table did not finish")
    parser.add_argument("--jobs", type=int, default=6, help="how many jobs with long waits run at the same time")
    # By then, the previous job has had its fault.
    parser.add_argument("--stagger", type=float, default=50, help="the least number of seconds between their starts")
    options = parser.parse_args()
    OUTPUT.mkdir(parents=True, exist_ok=True)
    compare_faults(options, read_commit())


def run_trial(trial: int, options: argparse.Namespace, store: OutcomeStore) -> dict[str, dict[str, Outcome]]:
    """Run each fault once on each system, and return the outcomes by fault and then by system."""
    runs, systems = {}, deque(SYSTEMS)
    systems.rotate(trial)
    for fault in sorted(options.faults, key=lambda name: -FAULTS[name].minutes):
        for name in systems:
            case = FAULTS[fault]
            if fault == "throttled-node" and name != "disttrain":  # A rival has no response whose time would count.
                case = replace(case, runs_alone=False)
            runs[f"{name}/{fault}-{trial}"] = SYSTEMS[name], case
        systems.rotate()  # No system is always the first.
    if missing := store.select_missing(runs):
        run_cases(missing, options.jobs, options.stagger, store)
    finished = store.outcomes
    if invalid := {name: run for name, run in runs.items() if judge_outcome(finished[name]) == INVALID}:
        print(f"These jobs never had their fault, and run once more: {', '.join(invalid)}.")
        run_cases(invalid, options.jobs, options.stagger, store)
        if any(judge_outcome(finished[name]) == INVALID for name in invalid):
            raise SystemExit(f"This trial was not recorded, because a job has had no fault twice. See {OUTPUT}.")
    return {fault: {name: finished[f"{name}/{fault}-{trial}"] for name in SYSTEMS} for fault in options.faults}


def compare_faults(options: argparse.Namespace, commit: str) -> None:
    """Run the trials. If they have all faults, record the table after each trial, and the target after the last."""
    is_recorded = options.faults == list(FAULTS)
    store = OutcomeStore(OUTPUT / "rivals.json", resume=options.resume)
    outcomes: dict[str, dict[str, list[Outcome]]] = {fault: {name: [] for name in SYSTEMS} for fault in options.faults}
    with install_rivals(OUTPUT / "jobset.log"):
        for trial in range(options.trials):
            for fault, by_system in run_trial(trial, options, store).items():
                for name, outcome in by_system.items():
                    outcomes[fault][name].append(outcome)
            print(format_table(outcomes))
            if is_recorded:
                TABLE_FILE.write_text(json.dumps(outcomes, default=asdict, indent=1) + "\n")
                replace_block(PAGE, "rivals", format_summary(outcomes) + format_version())
                replace_block(FRONT_PAGE, "rivals", format_summary(outcomes, HEADLINE_FAULTS) + format_version())
    print(f"The status, the events and the logs of each job are in {OUTPUT}.")
    if is_recorded:
        record_result("faults_matched_share", compute_matched_share(outcomes), commit)


if __name__ == "__main__":
    main()
