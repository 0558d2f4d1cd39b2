"""Measures `wrong_successes`, `worse_than_torchrun` and `needless_stops` for `make bench NAME=no-harm`.

Each verdict is stored at once, so a measurement can be made in parts, and an interrupted one continues.
"""

from __future__ import annotations

import argparse
import math
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

from benchmarks.no_harm.generated import compatibility
from benchmarks.no_harm.generated.judge import KINDS, WRONG_RESULTS
from benchmarks.no_harm.generated.product import ensure_product, name_version
from benchmarks.no_harm.generated.recipes import Recipe, draw_healthy_recipe, draw_recipe
from benchmarks.no_harm.generated.runner import SeedResult, run_recipes
from benchmarks.no_harm.generated.verdicts import FIRST_RECORDED_SEED, Verdict, VerdictStore, name_script
from benchmarks.targets import record_target

PARTS = ("generated", "healthy", "recipes")
FULL_COUNTS = {"generated": 150, "healthy": 30}
NEEDLESS_STOP = "needless stop"
_DRAW: dict[str, Callable[[int], Recipe]] = {"generated": draw_recipe, "healthy": draw_healthy_recipe}
_OBSERVATIONS = (
    "interrupted",
    "continued",
    "started over",
    "refused a size",
    "restarted without a fault",
    "failed as expected",
    "differed as under torchrun",
)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `measure` reads."""
    group = parser.add_argument_group("generated scripts and recipes")
    group.add_argument("--first-seed", type=int, default=FIRST_RECORDED_SEED, help="seeds from 10000 on are recorded")
    group.add_argument("--count", type=int, help="the number of seeds; by default 150, or 30 healthy ones")
    group.add_argument("--seeds", nargs="+", type=int, help="run these seeds instead of a range, and record nothing")
    group.add_argument("--recipes", nargs="+", metavar="NAME", help="run only these compatibility recipes")
    group.add_argument("--jobs", type=int, default=3, help="the number of scripts that run at once")
    group.add_argument("--minutes", type=float, default=math.inf, help="begin no script after this time")
    group.add_argument("--again", action="store_true", help="replace the verdicts that these scripts already have")


def measure(options: argparse.Namespace, parts: Collection[str]) -> int:
    """Run the scripts that have no verdict for this version yet, and return how many of all have a bad one."""
    is_recorded = options.first_seed >= FIRST_RECORDED_SEED and not options.seeds
    store = VerdictStore(name_version())
    deadline = time.monotonic() + 60 * options.minutes
    bad = 0
    for part in parts:
        if part == "recipes":
            keys = options.recipes or compatibility.NAMES
            missing = [key for key in keys if options.again or key not in store.read(part)]
            for key, stop in compatibility.kill_recipes(missing, deadline):
                store.write(part, key, {"labels": [NEEDLESS_STOP] * bool(stop.detail), "restarts": [stop.restart]})
        else:
            seeds = options.seeds or _list_seeds(options.first_seed, options.count or FULL_COUNTS[part])
            recipes = _draw_recipes(part, seeds)
            keys = list(recipes)
            missing = [key for key in keys if options.again or key not in store.read(part)]
            _run_scripts([recipes[key] for key in missing], part, store, options, deadline)
        verdicts = _select(store.read(part), keys)
        print(f"{store.version} has {len(verdicts)} of {len(keys)} verdicts in the part {part!r}.")
        print(*_summarize(part, verdicts), sep="\n")
        bad += _count(verdicts, (*KINDS, NEEDLESS_STOP))
    if is_recorded:
        if "generated" in parts:
            _record_harms(store, options.first_seed)
        if set(parts) != {"generated"}:
            _record_needless_stops(store, options.first_seed, compatibility.NAMES)
    return bad


def _list_seeds(first_seed: int, count: int) -> range:
    return range(first_seed, first_seed + count)


def _draw_recipes(part: str, seeds: Iterable[int]) -> dict[str, Recipe]:
    return {name_script(recipe): recipe for recipe in map(_DRAW[part], seeds)}


def _run_scripts(
    recipes: list[Recipe], part: str, store: VerdictStore, options: argparse.Namespace, deadline: float
) -> None:
    if not recipes or time.monotonic() > deadline:
        return
    folder = Path(tempfile.mkdtemp(prefix="disttrain-bench-"))
    print(f"Runs that differ, start over or refuse a size are kept in {folder}.", flush=True)
    for result in run_recipes(recipes, ensure_product(), folder, options.jobs, deadline):
        if part == "healthy" and result.has_succeeded and not result.is_interrupted:
            raise RuntimeError(f"The script of seed {result.recipe.seed} was never killed. Correct the generator.")
        labels = _list_labels(result, is_healthy=part == "healthy")
        restarts = [restart.describe() for restart in result.restarts]
        store.write(part, name_script(result.recipe), {"labels": labels, "restarts": restarts})
        print(_format_result(result, labels), flush=True)
        if set(labels) <= {"interrupted", "continued"}:
            shutil.rmtree(folder / str(result.recipe.seed))
    if not any(folder.iterdir()):
        folder.rmdir()


def _record_harms(store: VerdictStore, first_seed: int) -> None:
    count = FULL_COUNTS["generated"]
    verdicts = _select(store.read("generated"), _draw_recipes("generated", _list_seeds(first_seed, count)))
    if len(verdicts) < count:
        print(f"wrong_successes and worse_than_torchrun are recorded once {count} scripts have a verdict.")
        return
    for target, kinds in (("wrong_successes", WRONG_RESULTS), ("worse_than_torchrun", KINDS)):
        record_target(
            target,
            _count(verdicts, kinds),
            "<= 0",
            ours=_format_count(verdicts, kinds),
            baseline="the same scripts under torchrun",
            n=count,
            note=f"Seeds {first_seed} to {first_seed + count - 1}. {_format_observations(verdicts)}",
            commit=store.version,
            command=f"make bench NAME=no-harm OPTIONS='--only generated --first-seed {first_seed}'",
        )


def _record_needless_stops(store: VerdictStore, first_seed: int, names: Collection[str]) -> None:
    count = FULL_COUNTS["healthy"]
    scripts = _select(store.read("healthy"), _draw_recipes("healthy", _list_seeds(first_seed, count)))
    recipes = _select(store.read("recipes"), names)
    if len(scripts) < count or len(recipes) < len(names):
        print(f"needless_stops is recorded once {count} healthy scripts and all {len(names)} recipes have a verdict.")
        return
    in_scripts, in_recipes = _count(scripts, [NEEDLESS_STOP]), _count(recipes, [NEEDLESS_STOP])
    record_target(
        "needless_stops",
        in_scripts + in_recipes,
        "<= 0",
        ours=f"{in_scripts} of {count} noisy scripts, and {in_recipes} of {len(names)} recipes",
        baseline="the last snapshot",
        n=count + len(names),
        note=f"Seeds {first_seed} to {first_seed + count - 1}. Each job has one SIGKILL.",
        commit=store.version,
        command=f"make bench NAME=no-harm OPTIONS='--only healthy recipes --first-seed {first_seed}'",
    )


def _select(stored: Mapping[str, Verdict], keys: Collection[str]) -> list[Verdict]:
    return [stored[key] for key in keys if key in stored]


def _list_labels(result: SeedResult, *, is_healthy: bool) -> list[str]:
    has_started_over = any(restart.is_from_start for restart in result.restarts)
    is_observed = (
        result.is_interrupted,
        bool(result.restarts) and not has_started_over,
        has_started_over,
        result.is_refused,
        bool(result.restarts) and not result.recipe.has_fault,
        not result.has_succeeded and not result.harms,
        result.has_succeeded and result.differs_from_undisturbed and not result.harms,
    )
    labels = sorted({harm.kind for harm in result.harms})
    if is_healthy and result.needless_stop:
        labels.append(NEEDLESS_STOP)
    return labels + [label for label, holds in zip(_OBSERVATIONS, is_observed, strict=True) if holds]


def _count(verdicts: Collection[Verdict], labels: Collection[str]) -> int:
    return sum(any(label in verdict["labels"] for label in labels) for verdict in verdicts)


def _summarize(part: str, verdicts: Collection[Verdict]) -> list[str]:
    lines = []
    if part != "generated":
        lines.append(f"needless_stops: {_count(verdicts, [NEEDLESS_STOP])} of {len(verdicts)}")
    if part != "recipes":
        lines.append(f"wrong_successes: {_format_count(verdicts, WRONG_RESULTS)}")
        lines.append(f"worse_than_torchrun: {_format_count(verdicts, KINDS)}. {_format_observations(verdicts)}")
    return lines


def _format_result(result: SeedResult, labels: list[str]) -> str:
    problems = [f"{harm.kind}: {harm.detail}" for harm in result.harms]
    if NEEDLESS_STOP in labels:
        problems.append(f"{NEEDLESS_STOP}: {result.needless_stop}")
    observations = [label for label in labels if label in _OBSERVATIONS] + [
        restart.describe() for restart in result.restarts
    ]
    details = ", ".join([*observations, f"{result.cpu_seconds:.0f} CPU s"])
    heading = f"{result.recipe.seed} {'WORSE' if problems else 'ok'}: {result.recipe.describe()} [{details}]"
    return "\n    ".join([heading, *problems])


def _format_count(verdicts: Collection[Verdict], kinds: Collection[str]) -> str:
    counts = Counter(label for verdict in verdicts for label in verdict["labels"])
    details = ", ".join(f"{kind}: {counts[kind]}" for kind in kinds if counts[kind])
    return f"{_count(verdicts, kinds)} of {len(verdicts)}" + (f" ({details})" if details else "")


def _format_observations(verdicts: Collection[Verdict]) -> str:
    return ", ".join(f"{_count(verdicts, [label])} {label}" for label in _OBSERVATIONS) + "."
