"""`healed_share` and `false_actions`: faults and healthy programs with default settings."""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict
from fnmatch import fnmatch

from benchmarks.faults import jobs
from benchmarks.faults.cases import CASES
from benchmarks.faults.outcomes import compute_targets, format_page
from benchmarks.faults.runner import OUTPUT, OutcomeStore, run_cases
from benchmarks.report import RESULTS
from benchmarks.scripts.results import record_result


def parse_options() -> argparse.Namespace:
    """Parse the command line, and expand the patterns of `cases`."""
    parser = argparse.ArgumentParser(description=__doc__, epilog=f"The cases are {', '.join(CASES)}.")
    parser.add_argument("cases", nargs="*", default=["*"], help="names or patterns, such as 'loop/*'")
    parser.add_argument("--resume", action="store_true", help="run only the jobs that the last run did not finish")
    parser.add_argument("--jobs", type=int, default=6, help="how many jobs with long waits run at the same time")
    parser.add_argument("--stagger", type=float, default=30, help="the least number of seconds between their starts")
    options = parser.parse_args()
    for pattern in options.cases:
        if not any(fnmatch(name, pattern) for name in CASES):
            parser.error(f"No case matches {pattern!r}. --help lists the cases.")
    options.cases = [name for name in CASES if any(fnmatch(name, pattern) for pattern in options.cases)]
    return options


def main() -> None:
    """Run the jobs, and record the targets after a full run."""
    options = parse_options()
    order = sorted(options.cases, key=lambda name: -CASES[name].minutes)
    store = OutcomeStore(OUTPUT / "faults.json", resume=options.resume)
    runs = store.select_missing({name: (jobs.Disttrain(), CASES[name]) for name in order})
    run_cases(runs, options.jobs, options.stagger, store)
    outcomes = {name: store.outcomes[name] for name in options.cases}
    targets = compute_targets(outcomes)
    for name, result in targets.items():
        print(f"{name}: {result.value:.3g} (target {result.target}), {result.ours}. {result.note}")
    print(f"The status, the events and the logs of each job are in {OUTPUT}.")
    if outcomes.keys() != CASES.keys():
        print("This was not a full run, so nothing was recorded.")
        return
    (RESULTS / "faults.json").write_text(json.dumps(outcomes, default=asdict, indent=1) + "\n")
    (RESULTS / "faults.md").write_text(format_page(outcomes))
    for name, result in targets.items():
        record_result(name, result)


if __name__ == "__main__":
    main()
