"""`planner_mutants_caught`: the share of random mutants of the planner's decisions that its unit tests notice."""

from __future__ import annotations

import argparse
import json
import secrets
from pathlib import Path
from typing import Any

from benchmarks.mutants.draw import draw_mutants
from benchmarks.mutants.runner import SOURCE_ROOT, find_survivors
from benchmarks.report import RESULTS
from benchmarks.scripts.results import read_commit
from benchmarks.targets import record_target

COUNT = 100
PACKAGES = ("disttrain_operator/core/diagnosis", "disttrain_operator/core/recovery")
TESTS = ("tests/unit/operator/core", "--ignore=tests/unit/operator/core/test_simulation.py")
RESULT = RESULTS / "mutants.json"
EQUIVALENT = Path(__file__).with_name("equivalent.json")
"""The mutants that cannot change any result, each with the reason."""


def measure(count: int, seed: int) -> dict[str, Any]:
    """Run the tests on each mutant, and return the descriptions of those that were caught and of the others."""
    paths = [path for package in PACKAGES for path in (SOURCE_ROOT / package).rglob("*.py")]
    commit = read_commit()
    mutants = draw_mutants(paths, count, seed)
    survivors = find_survivors(mutants, TESTS)
    caught = [each.describe() for each in mutants if each not in survivors]
    return {"seed": seed, "commit": commit, "caught": caught, "survived": [each.describe() for each in survivors]}


def publish(result: dict[str, Any]) -> None:
    """Print the counts, and record them if the draw had the full size."""
    reasons = json.loads(EQUIVALENT.read_text())
    caught, survived = len(result["caught"]), len(result["survived"])
    equivalent = sum(each in reasons for each in result["survived"])
    summary = f"{caught} of {caught + survived - equivalent}, besides {equivalent} equivalent ones"
    print(f"Caught with seed {result['seed']}: {summary}.")
    if caught + survived != COUNT:
        print("This was not a full run, so nothing was recorded.")
        return
    RESULT.write_text(json.dumps(result, indent=1) + "\n")
    record_target(
        "planner_mutants_caught",
        caught / (COUNT - equivalent),
        ">= 0.9",
        ours=summary,
        baseline="none",
        note="Only the planner's unit tests run, without its simulation. The equivalent mutants are model-labelled.",
        n=COUNT,
        commit=result["commit"],
        command=f"make bench NAME=mutants OPTIONS='--seed {result['seed']}'",
    )


def main() -> None:
    """Run the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=secrets.randbelow(10**9), help="by default a fresh one")
    parser.add_argument("--count", type=int, default=COUNT, help="only the default number is recorded")
    parser.add_argument("--recount", action="store_true", help="record the last draw after an edit of equivalent.json")
    options = parser.parse_args()
    publish(json.loads(RESULT.read_text()) if options.recount else measure(options.count, options.seed))


if __name__ == "__main__":
    main()
