"""Measures `wrong_splits` and `split_share` on generated tasks that couple samples, features or parameters.

Each task trains for three steps on four ranks, under one parallel plan or a pair of them. Its reference is a plain loop
in which each data-parallel rank has its own loss, as under DDP, and so has each microbatch that the job asks for.
"""

from __future__ import annotations

import argparse
import multiprocessing
import secrets
import subprocess
from collections import Counter

from benchmarks.targets import record_target
from dev.access import REPOSITORY
from support.splits.ranks import Verdict, run_cases
from support.splits.tasks import PLANS, WORLD_SIZE, generate_case

_TARGET_TASKS = 200


def main() -> None:
    """Run the tasks, print those that do not match, and record the targets if there are enough of them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=_TARGET_TASKS, help="fewer than the default are not recorded")
    parser.add_argument("--seed", type=int, help="the first seed, to repeat a run without recording it")
    options = parser.parse_args()
    first = secrets.randbelow(10**9) if options.seed is None else options.seed
    cases = [generate_case(seed) for seed in range(first, first + options.tasks)]
    outcomes = run_cases(cases, multiprocessing.get_context("fork"))
    for case, outcome in zip(cases, outcomes, strict=True):
        if outcome.verdict is not Verdict.MATCHED:
            print(f"{outcome.verdict.name}: {case}\n    {outcome.detail[:300]}")
    counts = Counter(outcome.verdict for outcome in outcomes)
    plain = [outcome.verdict for case, outcome in zip(cases, outcomes, strict=True) if not case.is_coupled]
    matched = plain.count(Verdict.MATCHED)
    summary = ", ".join(f"{counts[verdict]} {verdict.name.lower()}" for verdict in Verdict)
    print(f"Seeds from {first}: {summary}. Without coupling, {matched} of {len(plain)} matched.")
    if options.seed is not None or options.tasks < _TARGET_TASKS:
        return
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip()
    common = {"baseline": "a plain loop", "n": 1, "commit": commit, "command": "make bench NAME=splits"}
    note = f"Seeds from {first}, under {len(PLANS)} plans and pairs of plans on {WORLD_SIZE} CPU ranks: {summary}."
    wrong = counts[Verdict.WRONG]
    record_target("wrong_splits", wrong, "<= 0", ours=f"{wrong} of {len(cases)} tasks", note=note, **common)
    record_target("split_share", matched / len(plain), ">= 0.95", ours=f"{matched} of {len(plain)} tasks", **common)


if __name__ == "__main__":
    main()
