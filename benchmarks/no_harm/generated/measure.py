"""Runs a range of seeds for `make bench NAME=no-harm`, and collects the verdicts of each version of the code."""

from __future__ import annotations

import argparse
import hashlib
import json
import shutil
import tempfile
from collections import Counter
from collections.abc import Collection
from pathlib import Path
from typing import Any

from benchmarks.no_harm.generated.judge import KINDS
from benchmarks.no_harm.generated.product import export_product, name_version
from benchmarks.no_harm.generated.recipes import draw_recipe
from benchmarks.no_harm.generated.runner import SeedResult, run_seeds
from benchmarks.no_harm.generated.source import render_script
from benchmarks.targets import TARGETS, record_target

VERDICTS = TARGETS.with_name("no_harm_generated.json")
"""The labels of each script, by version. A script's key has its digest, so a changed script runs again."""
BASELINE = "baa05df8"
FIRST_RECORDED_SEED, FULL_COUNT = 10_000, 100
_LABELS = ("protected", "killed", "failed under torchrun", "restarted without a fault", "differed with a warning")


def add_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that `measure` reads."""
    group = parser.add_argument_group("generated scripts")
    group.add_argument("--first-seed", type=int, default=FIRST_RECORDED_SEED, help="seeds from 10000 on are recorded")
    group.add_argument("--count", type=int, default=FULL_COUNT, help="the number of seeds")
    group.add_argument("--jobs", type=int, default=4, help="the number of seeds that run at once")
    group.add_argument("--commit", help="run the disttrain of this commit instead of the working tree's")


def measure(options: argparse.Namespace) -> int:
    """Run the seeds that have no verdict for this version yet, and return on how many of all it was worse."""
    version = name_version(options.commit)
    keys = {seed: _name_script(seed) for seed in range(options.first_seed, options.first_seed + options.count)}
    known = _read_verdicts().get(version, {})
    labels = {seed: known[key] for seed, key in keys.items() if key in known}
    folder = Path(tempfile.mkdtemp(prefix="disttrain-bench-"))
    print(f"{version} has {len(labels)} of {len(keys)} verdicts. Runs that differ are kept in {folder}.", flush=True)
    product = export_product(options.commit, folder / "product")
    for result in run_seeds([seed for seed in keys if seed not in labels], product, folder, options.jobs):
        seed = result.recipe.seed
        labels[seed] = _list_labels(result)
        print(_format_result(result), flush=True)
        if not result.harms:
            shutil.rmtree(folder / str(seed))
        if seed >= FIRST_RECORDED_SEED:
            verdicts = _read_verdicts()
            verdicts.setdefault(version, {})[keys[seed]] = labels[seed]
            VERDICTS.write_text(json.dumps(verdicts) + "\n")
    if list(folder.iterdir()) == [product]:
        shutil.rmtree(folder)
    print(f"worse_than_torchrun: {_format_harms(labels.values())}. {_format_labels(labels.values())}")
    if options.first_seed >= FIRST_RECORDED_SEED and options.count >= FULL_COUNT and version != BASELINE:
        _record(version, labels)
    else:
        print("This was not a full run, so the target was not recorded.")
    return _count_worse(labels.values())


def _record(version: str, labels: dict[int, list[str]]) -> None:
    stored = _read_verdicts().get(BASELINE, {})
    baseline = [each for key, each in stored.items() if key == _name_script(int(key.split("-")[0]))]
    record_target(
        "worse_than_torchrun",
        _count_worse(labels.values()),
        "<= 0",
        ours=_format_harms(labels.values()),
        baseline=f"{_format_harms(baseline)} at {BASELINE}" if baseline else "not measured",
        n=len(labels),
        note=f"Seeds {min(labels)} to {max(labels)}. {_format_labels(labels.values())}",
        commit=version,
        command=f"make bench NAME=no-harm OPTIONS='--only generated --first-seed {min(labels)}'",
    )


def _name_script(seed: int) -> str:
    return f"{seed}-{hashlib.sha256(render_script(draw_recipe(seed)).encode()).hexdigest()[:8]}"


def _read_verdicts() -> Any:
    return json.loads(VERDICTS.read_text()) if VERDICTS.exists() else {}


def _list_labels(result: SeedResult) -> list[str]:
    details = (
        result.is_protected,
        result.is_killed,
        result.has_torchrun_failed,
        result.restarts > 0 and not result.recipe.has_fault,
        bool(result.harms) and not result.worse_kinds,
    )
    return [*result.worse_kinds, *(label for label, holds in zip(_LABELS, details, strict=True) if holds)]


def _count_worse(scripts: Collection[list[str]]) -> int:
    return sum(any(kind in labels for kind in KINDS) for labels in scripts)


def _format_result(result: SeedResult) -> str:
    verdict = "WORSE" if result.worse_kinds else "ok"
    details = ", ".join([*_list_labels(result), f"restarts: {result.restarts}", f"{result.seconds:.0f} s"])
    harms = (f"\n    {harm.kind}: {harm.detail}{' (with a warning)' * harm.has_warning}" for harm in result.harms)
    return f"{result.recipe.seed} {verdict}: {result.recipe.describe()} [{details}]{''.join(harms)}"


def _format_harms(scripts: Collection[list[str]]) -> str:
    counts = Counter(label for labels in scripts for label in labels)
    kinds = ", ".join(f"{kind}: {counts[kind]}" for kind in KINDS if counts[kind])
    return f"{_count_worse(scripts)} of {len(scripts)}" + (f" ({kinds})" if kinds else "")


def _format_labels(scripts: Collection[list[str]]) -> str:
    return ", ".join(f"{sum(label in labels for labels in scripts)} {label}" for label in _LABELS) + "."
