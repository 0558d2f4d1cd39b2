"""Verify the recipes that have no result for the current commit, or the named ones, and write the table."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Collection
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from benchmarks.checkout import name_version
from benchmarks.compatibility.catalog import RECIPES, Recipe, RecipeError, list_cells, read_versions, verify_recipe
from benchmarks.compatibility.table import Result, count_cells, format_page
from benchmarks.targets import record_target

REPOSITORY = Path(__file__).resolve().parents[2]
RESULTS = REPOSITORY / "benchmarks/results/compatibility.json"
PAGE = REPOSITORY / "docs/compatibility.md"
LOGS = REPOSITORY / "build/compatibility"
JOBS = 2


def measure_recipe(recipe: Recipe, commit: str) -> Result:
    """Verify a recipe, print the outcome and return the result. Raises `RecipeError`."""
    began = time.monotonic()
    report = verify_recipe(recipe, LOGS / recipe.name)
    lines = [f"{recipe.name}: {report['verdict']} in {time.monotonic() - began:.0f} s, logs in {report['directory']}"]
    faults = list_cells(report)
    for cell in faults:
        if (cell["verdict"], cell["recoveryExact"]) != ("Identical", "True"):
            lines.append("  {fault}: {verdict} {detail} ({method}; {recoveryExact}: {recoveryMessage})".format(**cell))
    losses = (cell["recoverableMessage"] for cell in faults if cell["recoverable"] == "False")
    lines += [f"  not recoverable: {message}" for message in dict.fromkeys(losses)]
    print("\n".join(lines), flush=True)
    return {"commit": commit, "versions": read_versions(recipe), "faults": faults}


def write_results(stored: dict[str, Result]) -> None:
    """Write the results and the page, and the targets if every recipe has a result."""
    results = {recipe: stored[recipe.name] for recipe in RECIPES if recipe.name in stored}
    RESULTS.write_text(json.dumps({recipe.name: result for recipe, result in results.items()}, indent=1) + "\n")
    PAGE.write_text(format_page(results))
    if len(results) < len(RECIPES):
        return
    counts = count_cells(results)
    commits = ", ".join(sorted({result["commit"] for result in results.values()}))
    details = {"baseline": "an undisturbed run", "n": 1, "commit": commits, "command": "make compatibility"}
    cells = f"of {counts.total} cells"
    record_target("silent_differences", counts.silent, "<= 0", ours=f"{counts.silent} {cells}", **details)
    share = counts.identical / counts.total
    record_target("exact_share", share, ">= 0.9", ours=f"{counts.identical} {cells}", **details)


def read_results() -> dict[str, Result]:
    """Return the stored result of each recipe."""
    return json.loads(RESULTS.read_text()) if RESULTS.exists() else {}


def read_current_results() -> dict[str, Result]:
    """Return the stored results that describe this version of the code."""
    commit = name_version()
    return {name: result for name, result in read_results().items() if result["commit"] == commit}


def verify_recipes(names: Collection[str], jobs: int = JOBS) -> bool:
    """Return whether all recipes could be verified. Each result is stored at once, so an interrupted run can resume."""
    commit, stored = name_version(), read_results()
    has_failed = False
    pool = ThreadPoolExecutor(jobs)
    try:
        futures = {pool.submit(measure_recipe, recipe, commit): recipe for recipe in RECIPES if recipe.name in names}
        for future in as_completed(futures):
            try:
                stored[futures[future].name] = future.result()
            except RecipeError as error:
                print(error, file=sys.stderr)
                has_failed = True
            write_results(stored)
    finally:
        pool.shutdown(cancel_futures=True)
    return not has_failed


def main() -> int:
    """Return 1 if a recipe could not be verified."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compatibility", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="RECIPE")
    parser.add_argument("--jobs", type=int, default=JOBS, help="recipes that run at the same time")
    parser.add_argument("--missing", action="store_true", help="keep the results of other commits")
    options = parser.parse_args()
    if unknown := set(options.names) - {recipe.name for recipe in RECIPES}:
        parser.error(f"there is no recipe {min(unknown)}; choose from {', '.join(recipe.name for recipe in RECIPES)}")
    kept = read_results() if options.missing else read_current_results()
    is_complete = verify_recipes(options.names or {recipe.name for recipe in RECIPES} - kept.keys(), options.jobs)
    write_results(read_results())
    return int(not is_complete)


if __name__ == "__main__":
    sys.exit(main())
