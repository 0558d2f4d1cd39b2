"""Verify the recipes that have no result for the current commit, or the named ones, and write the table."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from pathlib import Path

from benchmarks.compatibility.catalog import RECIPES, Recipe, RecipeError, list_cells, read_versions, verify_recipe
from benchmarks.compatibility.table import Result, count_cells, format_page
from benchmarks.targets import record_target

REPOSITORY = Path(__file__).resolve().parents[2]
RESULTS = REPOSITORY / "benchmarks/results/compatibility.json"
PROGRAMS = REPOSITORY / "benchmarks/results/loop_programs.json"
PAGE = REPOSITORY / "docs/compatibility.md"
LOGS = REPOSITORY / "build/compatibility"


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
    PAGE.write_text(format_page(results, json.loads(PROGRAMS.read_text()) if PROGRAMS.exists() else {}))
    if len(results) < len(RECIPES):
        return
    counts = count_cells(results)
    commits = ", ".join(sorted({result["commit"] for result in results.values()}))
    details = {"baseline": "an undisturbed run", "n": 1, "commit": commits, "command": "make compatibility"}
    cells = f"of {counts.total} cells"
    record_target("silent_differences", counts.silent, "<= 0", ours=f"{counts.silent} {cells}", **details)
    share = counts.identical / counts.total
    record_target("exact_share", share, ">= 0.9", ours=f"{counts.identical} {cells}", **details)


def main() -> int:
    """Return 1 if a recipe could not be verified. Each result is stored at once, so an interrupted run can resume."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compatibility", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="RECIPE")
    parser.add_argument("--jobs", type=int, default=2, help="recipes that run at the same time")
    parser.add_argument("--missing", action="store_true", help="keep the results of other commits")
    options = parser.parse_args()
    if unknown := set(options.names) - {recipe.name for recipe in RECIPES}:
        parser.error(f"there is no recipe {min(unknown)}; choose from {', '.join(recipe.name for recipe in RECIPES)}")
    commit = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=REPOSITORY, text=True).strip()
    stored = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    current = {name for name, result in stored.items() if options.missing or result["commit"] == commit}
    names = options.names or {recipe.name for recipe in RECIPES} - current
    has_failed = False
    pool = ThreadPoolExecutor(options.jobs)
    try:
        futures = {pool.submit(measure_recipe, recipe, commit): recipe for recipe in RECIPES if recipe.name in names}
        for future in as_completed(futures):
            recipe = futures[future]
            try:
                stored[recipe.name] = future.result()
            except RecipeError as error:
                print(error, file=sys.stderr)
                has_failed = True
            write_results(stored)
    finally:
        pool.shutdown(cancel_futures=True)
    write_results(stored)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
