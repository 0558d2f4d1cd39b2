"""Kills each recipe of `benchmarks/compatibility` once, for `needless_stops`.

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
_STEPS = 12
"""The length of the shortest recipes. Without it, the kill would be planned after their end."""
_STEPS_SINCE_SNAPSHOT = 4
"""The kill follows the snapshot by three steps, or by four if the script does not call `backward` itself."""


@dataclass(frozen=True, slots=True)
class KillOutcome:
    """Where a recipe has continued, and why that is a needless stop, if it is one."""

    restart: str
    detail: str


def judge_kill(row: Mapping[str, Any]) -> KillOutcome:
    """Judge the row of a kill in the report of `disttrain verify`."""
    restart = f"0:{row['afterStep']}->0:{row['afterStep'] - row['lostSteps']}"
    if row["verdict"] == "Failed":
        return KillOutcome(restart, row["detail"])
    if row["method"] != "Memory" or row["lostSteps"] > _STEPS_SINCE_SNAPSHOT:
        return KillOutcome(restart, f"it has repeated {row['lostSteps']} steps, with the method {row['method']}")
    return KillOutcome(restart, "")


def kill_recipes(names: Sequence[str], deadline: float) -> Iterator[tuple[str, KillOutcome]]:
    """Yield the outcome of each named recipe that can be run, and begin none after a time of `time.monotonic`."""
    if unknown := set(names) - set(NAMES):
        raise SystemExit(f"There is no recipe {min(unknown)}. Choose from {', '.join(NAMES)}.")
    for recipe in RECIPES:
        if recipe.name not in names or time.monotonic() > deadline:
            continue
        folder = Path(tempfile.mkdtemp(prefix=f"disttrain-bench-{recipe.name}-"))
        try:
            report = verify_recipe(recipe, folder, ["--fault=kill-rank-0", f"--steps={_STEPS}"])
        except RecipeError as error:
            print(error, file=sys.stderr)
            continue
        if not report["faults"]:
            print(f"{recipe.name} has ended before its kill. See {report['directory']}.", file=sys.stderr)
            continue
        outcome = judge_kill(report["faults"][0])
        if outcome.detail:
            print(f"{recipe.name} WORSE: {outcome.detail} [{outcome.restart}, {report['directory']}]", flush=True)
        else:
            print(f"{recipe.name} ok [{outcome.restart}, {report['faults'][0]['verdict']}]", flush=True)
            shutil.rmtree(folder)
        yield recipe.name, outcome
