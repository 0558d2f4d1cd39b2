"""Kills and stops each recipe of `benchmarks/compatibility` once, for `needless_stops`.

`disttrain verify` places the kill a known number of steps after a snapshot, and its ranks record which steps they make.
"""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.compatibility.catalog import RECIPES, RecipeError, verify_recipe

NAMES = [recipe.name for recipe in RECIPES]
_FAULTS = ("kill-rank-0", "sigterm")
_STEPS_SINCE_SNAPSHOT = 4
"""The kill follows the snapshot by three steps, or by four if the script does not call `backward` itself."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Where a recipe has continued after each fault, and why that is a needless stop, if it is one."""

    restarts: list[str]
    detail: str


def judge_report(report: Mapping[str, Any]) -> Outcome:
    """Judge the report of `disttrain verify`."""
    restarts = [f"0:{row['afterStep']}->0:{row['afterStep'] - row['lostSteps']}" for row in report["faults"]]
    problems = list(map(_find_problem, report["faults"]))
    # The command continues from an incomplete state, from which a job would go back. All recipes are seeded.
    problems.append(report["recoveryMessage"] if report["recoveryExact"] == "False" else "")
    return Outcome(restarts, next(filter(None, problems), ""))


def _find_problem(row: Mapping[str, Any]) -> str:
    if row["verdict"] == "Failed":
        return str(row["detail"])
    is_kill = row["fault"] != "sigterm"
    if row["lostSteps"] > _STEPS_SINCE_SNAPSHOT * is_kill or (is_kill and row["method"] != "Memory"):
        return f"it has repeated {row['lostSteps']} steps after {row['fault']}, with the method {row['method']}"
    return ""


def interrupt_recipes(names: Sequence[str], deadline: float) -> Iterator[tuple[str, Outcome]]:
    """Yield the outcome of each named recipe that can be run, and begin none after a time of `time.monotonic`."""
    if unknown := set(names) - set(NAMES):
        raise SystemExit(f"There is no recipe {min(unknown)}. Choose from {', '.join(NAMES)}.")
    for recipe in RECIPES:
        if recipe.name not in names or time.monotonic() > deadline:
            continue
        folder = Path(tempfile.mkdtemp(prefix=f"disttrain-bench-{recipe.name}-"))
        try:
            report = verify_recipe(recipe, folder, ["--baseline", *(f"--fault={fault}" for fault in _FAULTS)])
        except RecipeError as error:
            print(error, file=sys.stderr)
            continue
        if len(report["faults"]) < len(_FAULTS):
            print(f"{recipe.name} has ended before one of its faults. See {report['directory']}.", file=sys.stderr)
            continue
        outcome = judge_report(report)
        restarts = ", ".join(outcome.restarts)
        if outcome.detail:
            print(f"{recipe.name} WORSE: {outcome.detail} [{restarts}, {report['directory']}]", flush=True)
        else:
            print(f"{recipe.name} ok [{restarts}]", flush=True)
            shutil.rmtree(folder)
        yield recipe.name, outcome
