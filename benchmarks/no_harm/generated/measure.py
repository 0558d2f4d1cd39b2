"""Measures `wrong_successes`, `worse_than_torchrun`, `continued_share` and `needless_stops`.

Each verdict is stored at once, so a measurement can be made in parts, and an interrupted one continues.
"""

from __future__ import annotations

import argparse
import math
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

from benchmarks.checkout import name_version
from benchmarks.no_harm.generated import compatibility
from benchmarks.no_harm.generated.judge import KINDS, WRONG_RESULTS
from benchmarks.no_harm.generated.recipes import HEALTHY_ACTIONS, Recipe, draw_healthy_recipe, draw_recipe
from benchmarks.no_harm.generated.runner import SeedResult, run_recipes
from benchmarks.no_harm.generated.verdicts import FIRST_RECORDED_SEED, Verdict, VerdictStore, name_script
from benchmarks.targets import record_target

PARTS = ("generated", "healthy", "recipes")
FULL_COUNTS = {"generated": 150, "healthy": 60}
NEEDLESS_STOP = "needless stop"
WENT_BACK = "went back"
_OBSERVATIONS = (
    "interrupted",
    "continued",
    WENT_BACK,
    "refused a size",
    "restarted without a fault",
    "failed as expected",
    "differed as under torchrun",
)


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `measure` reads."""
    group = parser.add_argument_group("generated scripts and recipes")
    group.add_argument("--first-seed", type=int, default=FIRST_RECORDED_SEED, help="seeds from 10000 on are recorded")
    group.add_argument("--count", type=int, help="the number of seeds; by default 150, or 60 healthy ones")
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
            for key, stop in compatibility.interrupt_recipes(keys, again=options.again):
                store.write(part, key, {"labels": [NEEDLESS_STOP] * bool(stop.detail), "restarts": stop.restarts})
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
    healthy = (draw_healthy_recipe(seed, action) for seed in seeds for action in HEALTHY_ACTIONS)
    return {name_script(recipe): recipe for recipe in (healthy if part == "healthy" else map(draw_recipe, seeds))}


def _run_scripts(
    recipes: list[Recipe], part: str, store: VerdictStore, options: argparse.Namespace, deadline: float
) -> None:
    if not recipes or time.monotonic() > deadline:
        return
    folder = Path(tempfile.mkdtemp(prefix="disttrain-bench-"))
    print(f"Runs that differ, go back or refuse a size are kept in {folder}.", flush=True)
    for results in run_recipes(recipes, folder, options.jobs, deadline):
        if name_version() != store.version:
            raise SystemExit("The checkout has changed during the measurement. Repeat it in a separate worktree.")
        labels = [label for result in results for label in _store_result(result, part, store)]
        if set(labels) <= {"interrupted", "continued"}:
            shutil.rmtree(folder / str(results[0].recipe.seed))
    if not any(folder.iterdir()):
        folder.rmdir()


def _store_result(result: SeedResult, part: str, store: VerdictStore) -> list[str]:
    if part == "healthy" and result.has_succeeded and not result.is_interrupted:
        raise RuntimeError(f"The script of seed {result.recipe.seed} was never interrupted. Correct the generator.")
    labels = _list_labels(result, is_healthy=part == "healthy")
    restarts = [restart.describe() for restart in result.restarts]
    store.write(part, name_script(result.recipe), {"labels": labels, "restarts": restarts})
    print(_format_result(result, labels), flush=True)
    return labels


def _record_harms(store: VerdictStore, first_seed: int) -> None:
    count = FULL_COUNTS["generated"]
    verdicts = _select(store.read("generated"), _draw_recipes("generated", _list_seeds(first_seed, count)))
    if len(verdicts) < count:
        print(f"The targets of the generated scripts are recorded once {count} of them have a verdict.")
        return
    details = {
        "baseline": "the same scripts under torchrun",
        "n": count,
        "note": f"Seeds {first_seed} to {first_seed + count - 1}. {_format_observations(verdicts)}",
        "commit": store.version,
        "command": f"make bench NAME=no-harm OPTIONS='--only generated --first-seed {first_seed}'",
    }
    for target, kinds in (("wrong_successes", WRONG_RESULTS), ("worse_than_torchrun", KINDS)):
        record_target(target, _count(verdicts, kinds), "<= 0", ours=_format_count(verdicts, kinds), **details)
    continued = _count_continued(verdicts)
    record_target("continued_share", continued / count, ">= 0.95", ours=f"{continued} of {count}", **details)


def _record_needless_stops(store: VerdictStore, first_seed: int, names: Collection[str]) -> None:
    count = FULL_COUNTS["healthy"]
    scripts = _select(store.read("healthy"), _draw_recipes("healthy", _list_seeds(first_seed, count)))
    recipes = _select(store.read("recipes"), names)
    if len(scripts) < count * len(HEALTHY_ACTIONS) or len(recipes) < len(names):
        print(f"needless_stops is recorded once {count} healthy scripts and all {len(names)} recipes have a verdict.")
        return
    in_scripts, in_recipes = _count(scripts, [NEEDLESS_STOP]), _count(recipes, [NEEDLESS_STOP])
    record_target(
        "needless_stops",
        in_scripts + in_recipes,
        "<= 0",
        ours=f"{in_scripts} of {len(scripts)} generated jobs, and {in_recipes} of {len(names)} recipes",
        baseline="the last snapshot",
        n=len(scripts) + len(names),
        note=f"Seeds {first_seed} to {first_seed + count - 1}. Each program is killed once and stopped once.",
        commit=store.version,
        command=f"make bench NAME=no-harm OPTIONS='--only healthy recipes --first-seed {first_seed}'",
    )


def _select(stored: Mapping[str, Verdict], keys: Collection[str]) -> list[Verdict]:
    return [stored[key] for key in keys if key in stored]


def _list_labels(result: SeedResult, *, is_healthy: bool) -> list[str]:
    is_observed = (
        result.is_interrupted,
        bool(result.restarts) and not result.going_back,
        bool(result.going_back),
        result.is_refused,
        bool(result.restarts) and not result.recipe.has_fault,
        not result.has_succeeded and not result.harms,
        result.has_succeeded and result.differs_from_undisturbed and not result.harms,
    )
    labels = sorted({harm.kind for harm in result.harms})
    if is_healthy and (result.going_back or not result.has_succeeded):
        labels.append(NEEDLESS_STOP)
    return labels + [label for label, holds in zip(_OBSERVATIONS, is_observed, strict=True) if holds]


def _count(verdicts: Collection[Verdict], labels: Collection[str]) -> int:
    return sum(any(label in verdict["labels"] for label in labels) for verdict in verdicts)


def _count_continued(verdicts: Collection[Verdict]) -> int:
    """Return how many scripts have ended right without going back."""
    return len(verdicts) - _count(verdicts, (*KINDS, WENT_BACK))


def _summarize(part: str, verdicts: Collection[Verdict]) -> list[str]:
    lines = []
    if part != "generated":
        lines.append(f"needless_stops: {_count(verdicts, [NEEDLESS_STOP])} of {len(verdicts)}")
    if part != "recipes":
        lines.append(f"wrong_successes: {_format_count(verdicts, WRONG_RESULTS)}")
        lines.append(f"continued_share: {_count_continued(verdicts)} of {len(verdicts)}")
        lines.append(f"worse_than_torchrun: {_format_count(verdicts, KINDS)}. {_format_observations(verdicts)}")
    return lines


def _format_result(result: SeedResult, labels: list[str]) -> str:
    problems = [f"{harm.kind}: {harm.detail}" for harm in result.harms]
    if result.going_back or NEEDLESS_STOP in labels:
        problems.append(result.going_back or "the job has not succeeded")
    observations = [label for label in labels if label in _OBSERVATIONS] + [
        restart.describe() for restart in result.restarts
    ]
    details = ", ".join(observations)
    heading = f"{result.recipe.seed} {'WORSE' if problems else 'ok'}: {result.recipe.describe()} [{details}]"
    return "\n    ".join([heading, *problems])


def _format_count(verdicts: Collection[Verdict], kinds: Collection[str]) -> str:
    counts = Counter(label for verdict in verdicts for label in verdict["labels"])
    details = ", ".join(f"{kind}: {counts[kind]}" for kind in kinds if counts[kind])
    return f"{_count(verdicts, kinds)} of {len(verdicts)}" + (f" ({details})" if details else "")


def _format_observations(verdicts: Collection[Verdict]) -> str:
    return ", ".join(f"{_count(verdicts, [label])} {label}" for label in _OBSERVATIONS) + "."
