"""`fault_cost_vs_jobset`: a loop under twelve faults, on disttrain and on JobSet with torchrun or NVRx."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict

from benchmarks.faults.cases import FAULTS
from benchmarks.faults.comparison import INVALID, compute_target, format_table, judge_outcome
from benchmarks.faults.jobs import Disttrain, System
from benchmarks.faults.rivals import JobSet, install_rivals
from benchmarks.faults.runner import OUTPUT, run_cases
from benchmarks.report import RESULTS
from benchmarks.scripts.results import read_commit, record_result
from benchmarks.targets import PAGE, replace_block

SYSTEMS: dict[str, System] = {"disttrain": Disttrain(), "torchrun": JobSet(), "nvrx": JobSet(uses_nvrx=True)}


def main() -> None:
    """Run each fault on each system, and record the table after a full run."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--jobs", type=int, default=8, help="how many jobs run at the same time")
    # By then, the previous job has had its fault.
    parser.add_argument("--stagger", type=float, default=38, help="the least number of seconds between two starts")
    options = parser.parse_args()
    commit, names, runs = read_commit(), list(SYSTEMS), {}
    for fault in sorted(options.faults, key=lambda name: -FAULTS[name].minutes):
        runs |= {f"{name}/{fault}": (SYSTEMS[name], FAULTS[fault]) for name in names}
        names.append(names.pop(0))  # No system is always the first.
    OUTPUT.mkdir(parents=True, exist_ok=True)
    with install_rivals(OUTPUT / "jobset.log"):
        finished = run_cases(runs, options.jobs, options.stagger)
    outcomes = {fault: {name: finished[f"{name}/{fault}"] for name in SYSTEMS} for fault in options.faults}
    print(f"{format_table(outcomes)}\nThe status, the events and the logs of each job are in {OUTPUT}.")
    if outcomes.keys() != FAULTS.keys():
        print("This was not a full run, so nothing was recorded.")
        return
    if invalid := [name for name, outcome in finished.items() if judge_outcome(outcome) == INVALID]:
        raise SystemExit(f"Nothing was recorded, because these jobs never had their fault: {', '.join(invalid)}.")
    (RESULTS / "rivals.json").write_text(json.dumps(outcomes, default=asdict, indent=1) + "\n")
    record_result("fault_cost_vs_jobset", compute_target(outcomes), commit)
    replace_block(PAGE, "rivals", f"\n{format_table(outcomes)}\n")


if __name__ == "__main__":
    main()
