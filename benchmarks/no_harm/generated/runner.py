"""Runs a script under disttrain, makes the runs under torchrun that its verdict needs, and asks the judge."""

from __future__ import annotations

import multiprocessing
import os
import resource
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

from benchmarks.no_harm.generated.judge import ROUNDING, Harm, Restart, find_needless_stop, list_harms
from benchmarks.no_harm.generated.launchers import launch_disttrain, launch_torchrun, run_script
from benchmarks.no_harm.generated.recipes import Recipe

_NOISY_CONTROLS = 6
_LIBRARIES = {"trainer": "transformers.trainer", "lightning": "lightning"}


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedResult:
    """The verdict on one script, and the facts that show whether it has tested anything.

    Attributes:
        needless_stop: What the fault has cost, if that would be too much for a healthy script.
        is_interrupted: Whether the fault has happened.
        is_refused: Whether the job has refused its new size.
        differs_from_undisturbed: Whether only a run with the same fault under torchrun could excuse the result.
    """

    recipe: Recipe
    harms: Sequence[Harm]
    needless_stop: str
    restarts: Sequence[Restart]
    has_succeeded: bool
    is_interrupted: bool
    is_refused: bool
    differs_from_undisturbed: bool
    cpu_seconds: float


def run_recipes(
    recipes: Sequence[Recipe], product: Path, folder: Path, jobs: int, deadline: float = float("inf")
) -> Iterator[SeedResult]:
    """Yield each result as it comes. The files of a recipe are in `folder/SEED`.

    No script is begun after the deadline, which is a time of `time.monotonic`.
    """
    libraries = sorted({_LIBRARIES[recipe.client] for recipe in recipes if recipe.client in _LIBRARIES})
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch.distributed.run", "torch._dynamo", *libraries])
    pool = ProcessPoolExecutor(jobs, context, initializer=_set_environment, initargs=(dict(os.environ),))
    try:
        futures = [pool.submit(_compare, recipe, product, folder / str(recipe.seed), deadline) for recipe in recipes]
        for future in as_completed(futures):
            if result := future.result():
                yield result
    finally:
        pool.shutdown(cancel_futures=True)


def _set_environment(variables: dict[str, str]) -> None:
    """Replace the variables of the fork server, which are those of its first caller and of the libraries."""
    os.environ.clear()
    os.environ.update(variables)


def _compare(recipe: Recipe, product: Path, folder: Path, deadline: float) -> SeedResult | None:
    if time.monotonic() > deadline:
        return None
    start = _read_cpu_seconds()
    undisturbed = [
        run_script(launch_torchrun, recipe.remove_faults(), product, folder / f"undisturbed-{index}")
        for index in range(_NOISY_CONTROLS if recipe.noise else 1)
    ]
    if any(run.has_succeeded == (recipe.uneven == "broken") for run in undisturbed):
        raise RuntimeError(f"The script in {folder} does not end as planned under torchrun. Correct the generator.")
    ours = run_script(launch_disttrain, recipe, product, folder / "disttrain")
    rounding = 0 if recipe.is_exact else ROUNDING
    harms = first_harms = list_harms(ours, undisturbed[0], undisturbed, rounding)
    # torchrun would start over with another batch or length, and that is not the training that the user has begun.
    if harms and recipe.has_fault and not recipe.sizing:
        torchrun = run_script(launch_torchrun, recipe, product, folder / "torchrun")
        harms = list_harms(ours, torchrun, undisturbed, rounding)
    events = folder / "disttrain/events"
    return SeedResult(
        recipe=recipe,
        harms=harms,
        needless_stop=find_needless_stop(ours, recipe.snapshot_steps),
        restarts=ours.restarts,
        has_succeeded=ours.has_succeeded,
        is_interrupted=(events / "kill-once").exists() or (events / "stop-once").exists(),
        is_refused=(events / "refused").exists(),
        differs_from_undisturbed=bool(first_harms),
        cpu_seconds=_read_cpu_seconds() - start,
    )


def _read_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
