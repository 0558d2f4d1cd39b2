"""Damages 100,000 checkpoints at random, and checks that no restore accepts a wrong one. It takes a few minutes."""

from __future__ import annotations

import argparse
import json
import logging
import random
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.report import RESULTS
from support.scenarios.corruption import KINDS, run


def main() -> None:
    """Run the benchmark and write the results. Exit with 1 if any trial failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=100_000)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(2**32))
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # Every restore by a model with other frozen parameters warns.
    print(f"seed {options.seed}", flush=True)
    start = time.monotonic()
    with tempfile.TemporaryDirectory() as folder:
        candidate = {kind: run(Path(folder) / kind, options.count // len(KINDS), options.seed, kind) for kind in KINDS}
    elapsed = time.monotonic() - start
    invalid = 0
    print(f"{'checkpoint':<14}{'damage':<18}   tried  rejected  none usable  unchanged  accepted")
    for kind, outcomes in candidate.items():
        for name, counts in outcomes.items():
            accepted = counts.total() - counts["rejected"] - counts["none usable"] - counts["unchanged"]
            invalid += accepted
            columns = f"{counts.total():>8}{counts['rejected']:>10}{counts['none usable']:>13}"
            columns += f"{counts['unchanged']:>11}{accepted:>10}"
            print(f"{kind:<14}{name:<18}{columns}")
    print(f"{options.count} trials in {elapsed:.0f} s: {invalid} accepted or mishandled")
    RESULTS.mkdir(exist_ok=True)
    result = {
        "count": options.count,
        "seed": options.seed,
        "seconds": round(elapsed, 1),
        "wrong": invalid,
        "outcomes": candidate,
    }
    (RESULTS / "corruption.json").write_text(json.dumps(result, indent=1) + "\n")
    sys.exit(1 if invalid else 0)


if __name__ == "__main__":
    main()
