"""Judges one kill and one stop of each recipe of `make compatibility`, for `needless_stops`.

`disttrain verify` places the kill a known number of steps after a snapshot, and its ranks record which steps they make.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from benchmarks.compatibility.__main__ import read_current_results, verify_recipes
from benchmarks.compatibility.catalog import RECIPES

NAMES = [recipe.name for recipe in RECIPES]
_FAULTS = ("kill-rank-0", "sigterm")
_STEPS_SINCE_SNAPSHOT = 4
"""The kill follows the snapshot by three steps, or by four if the script does not call `backward` itself."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """Where a recipe has continued after each fault, and why that is a needless stop, if it is one."""

    restarts: list[str]
    detail: str


def judge_cells(cells: Sequence[Mapping[str, Any]]) -> Outcome:
    """Judge the cells of one recipe in the table of tested libraries."""
    restarts = [f"0:{cell['afterStep']}->0:{cell['afterStep'] - cell['lostSteps']}" for cell in cells]
    return Outcome(restarts, next(filter(None, map(_find_problem, cells)), ""))


def _find_problem(row: Mapping[str, Any]) -> str:
    if row["verdict"] == "Failed":
        return str(row["detail"])
    is_kill = row["fault"] != "sigterm"
    if row["lostSteps"] > _STEPS_SINCE_SNAPSHOT * is_kill or (is_kill and row["method"] != "Memory"):
        return f"it has repeated {row['lostSteps']} steps after {row['fault']}, with the method {row['method']}"
    # The command continues from an incomplete state, from which a job would go back. All recipes are seeded.
    return str(row["recoveryMessage"]) if row["recoveryExact"] == "False" else ""


def interrupt_recipes(names: Sequence[str], *, again: bool) -> Iterator[tuple[str, Outcome]]:
    """Yield the outcome of each named recipe that can be run. Results of this version are used again by default."""
    if unknown := set(names) - set(NAMES):
        raise SystemExit(f"There is no recipe {min(unknown)}. Choose from {', '.join(NAMES)}.")
    verify_recipes(set(names) if again else set(names) - read_current_results().keys())
    for name, result in read_current_results().items():
        if name not in names:
            continue
        cells = [cell for cell in result["faults"] if cell["fault"] in _FAULTS]
        if not all("afterStep" in cell for cell in cells):
            print(f"{name} has ended before one of its faults.", file=sys.stderr)
            continue
        outcome = judge_cells(cells)
        print(name, f"WORSE: {outcome.detail}" if outcome.detail else "ok", outcome.restarts, flush=True)
        yield name, outcome
