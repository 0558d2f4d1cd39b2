"""`stale_snapshots`: makes random changes to the state, and compares planned snapshots with full walks."""

from __future__ import annotations

import argparse
import random
import secrets

from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target

JOBS, CHANGES_PER_JOB = 100, 5


def main() -> None:
    """Record the number of wrong snapshots."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first-seed", type=int, default=secrets.randbelow(10**9), help="by default a fresh one")
    first = parser.parse_args().first_seed
    from support.scenarios.state_changes import CHANGES, find_stale_snapshots

    stale = [
        (seed, name)
        for seed in range(first, first + JOBS)
        for name in find_stale_snapshots(random.Random(seed).choices(list(CHANGES), k=CHANGES_PER_JOB), seed)
    ]
    print(f"stale_snapshots: {len(stale)}", *stale)
    record_target(
        "stale_snapshots",
        len(stale),
        "<= 0",
        ours=f"{len(stale)} of {JOBS * CHANGES_PER_JOB} snapshots",
        baseline="a full walk of the same state",
        note=f"{len(CHANGES)} kinds of change, {CHANGES_PER_JOB} in a row.",
        n=JOBS * CHANGES_PER_JOB,
        commit=read_commit(),
        command=f"make bench NAME=stale-snapshots OPTIONS='--first-seed {first}'",
    )


if __name__ == "__main__":
    main()
