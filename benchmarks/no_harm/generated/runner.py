"""Runs a script under disttrain, makes the runs under torchrun that its verdict needs, and asks the judge."""

from __future__ import annotations

import itertools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

from benchmarks.no_harm.generated.judge import ROUNDING, Harm, Restart, RunRecord, find_going_back, list_harms
from benchmarks.no_harm.generated.launchers import build_disttrain, build_torchrun, run_script
from benchmarks.no_harm.generated.recipes import Recipe

_NOISY_CONTROLS = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedResult:
    """The verdict on one script, and the facts that show whether it has tested anything.

    Attributes:
        going_back: The result of `find_going_back`.
        is_interrupted: Whether the fault has happened.
        is_refused: Whether the job has refused its new size.
        differs_from_undisturbed: Whether only a run with the same fault under torchrun could excuse the result.
    """

    recipe: Recipe
    harms: Sequence[Harm]
    going_back: str
    restarts: Sequence[Restart]
    has_succeeded: bool
    is_interrupted: bool
    is_refused: bool
    differs_from_undisturbed: bool


def run_recipes(
    recipes: Sequence[Recipe], folder: Path, jobs: int, deadline: float = float("inf")
) -> Iterator[list[SeedResult]]:
    """Yield the results of each script as they come, one for each of its faults. Its files are in `folder/SEED`.

    No script is begun after the deadline, which is a time of `time.monotonic`.
    """
    scripts = [list(group) for _, group in itertools.groupby(recipes, lambda recipe: recipe.seed)]
    pool = ThreadPoolExecutor(jobs)
    try:
        futures = [pool.submit(_run_faults, each, folder / str(each[0].seed), deadline) for each in scripts]
        yield from filter(None, (future.result() for future in as_completed(futures)))
    finally:
        pool.shutdown(cancel_futures=True)


def _run_faults(recipes: Sequence[Recipe], folder: Path, deadline: float) -> list[SeedResult]:
    if time.monotonic() > deadline:
        return []
    script = recipes[0].remove_faults()
    undisturbed = [
        run_script(build_torchrun, script, folder / f"undisturbed-{index}")
        for index in range(_NOISY_CONTROLS if script.is_noisy else 1)
    ]
    if any(run.has_succeeded == (script.uneven == "broken") for run in undisturbed):
        raise RuntimeError(f"The script in {folder} does not end as planned under torchrun. Correct the generator.")
    return [_compare(recipe, undisturbed, folder / (recipe.fault.action if recipe.fault else "")) for recipe in recipes]


def _compare(recipe: Recipe, undisturbed: Sequence[RunRecord], folder: Path) -> SeedResult:
    ours = run_script(build_disttrain, recipe, folder / "disttrain")
    rounding = 0 if recipe.is_exact else ROUNDING
    harms = first_harms = list_harms(ours, undisturbed[0], undisturbed, rounding)
    # torchrun would start over with another batch or length, and that is not the training that the user has begun.
    if harms and recipe.has_fault and not recipe.sizing:
        torchrun = run_script(build_torchrun, recipe, folder / "torchrun")
        harms = list_harms(ours, torchrun, undisturbed, rounding)
    events = folder / "disttrain/events"
    return SeedResult(
        recipe=recipe,
        harms=harms,
        going_back=find_going_back(ours, recipe.snapshot_steps),
        restarts=ours.restarts,
        has_succeeded=ours.has_succeeded,
        is_interrupted=(events / "kill-once").exists() or (events / "stop-once").exists(),
        is_refused=(events / "refused").exists(),
        differs_from_undisturbed=bool(first_harms),
    )
