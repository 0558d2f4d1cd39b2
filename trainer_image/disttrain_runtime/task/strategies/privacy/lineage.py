"""The lineage of a private model: which runs trained it, with how many ranks, and from which step on. Pure.

A step's result depends on the configuration, the world size and the weights that it starts from, and the weights depend
on all earlier steps. The lineage and the step together therefore identify a release, and noise keys are derived from
both. If a job returns to an earlier world size with different weights, it draws new noise. Reusing the old noise would
let an observer subtract the two results and obtain a difference of gradients without any noise.

The lineage is part of the training state, so it is in every checkpoint and every snapshot.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import asdict, replace
from hashlib import blake2b
from typing import Any

from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies.privacy.accountant import Span, merge_spans
from disttrain_runtime.task.strategies.privacy.noise import NOISE_SCHEME

Lineage = tuple[tuple[str, int, int], ...]
"""Entries of (run name, world size, first step), oldest first."""
_OPENING_SEPARATOR = "/opening "


def make_run_name(
    config: WorkerConfig, processors: str | None, opening: int, layout: Mapping[str, Any] | None = None
) -> str:
    """Return a name for everything, except the world size and the weights, that determines a step's result.

    Args:
        config: The job's identity and configuration.
        processors: The hardware that the rounding depends on, or None if a repeated step may differ even so. Each group
            then counts as a separate run, with its own noise.
        opening: The number that the ledger drew for this group. The incarnation would not be unique, because a run
            that is restarted by hand always has the first one.
        layout: How the model is sharded, which affects rounding; None if it is not.
    """
    # These fields can be edited while the job runs, so the pods of one group may disagree on them.
    run = replace(config.run, hang_timeout_seconds=None, snapshot_every_steps=None, elastic=False)
    # The job's UID already stands for its inputs, and its outputs can be edited and do not affect a step.
    settings = {name: value for name, value in asdict(run).items() if name not in ("inputs", "outputs")}
    text = f"{config.identity.job_uid}/{NOISE_SCHEME}/{json.dumps(settings, sort_keys=True)}"
    name = blake2b(text.encode(), digest_size=12).hexdigest()
    name = f"{name}{_OPENING_SEPARATOR}{opening if processors is None else processors}"
    return name if layout is None else f"{name}/{json.dumps(layout, sort_keys=True)}"


def extend_lineage(lineage: Lineage, run: str, world_size: int, step: int) -> Lineage:
    """Return the lineage of a model that this run trains from `step` on.

    Entries that start at or after `step` are dropped, because they did not contribute to the current weights.

    Raises:
        EntrypointError: The model was trained without privacy.
    """
    past = _truncate(lineage, step)
    if step > 0 and not past:
        raise EntrypointError(
            f"The model was trained up to step {step} without strategy.privacy, so no privacy guarantee can hold for "
            "it. Give the job another name to start from scratch."
        )
    return past if past and past[-1][:2] == (run, world_size) else (*past, (run, world_size, step))


def add_lineage_releases(
    spans: tuple[Span, ...],
    lineage: Lineage,
    step: int,
    count_releases: Callable[[int], int] = int,
    run: str | None = None,
) -> tuple[Span, ...]:
    """Extend the ledger's spans to cover every release that went into the model.

    The ledger can be older than the model if it was restored from a backup, or copied before the newest checkpoint.

    Args:
        spans: The contents of the ledger.
        lineage: The model's lineage.
        step: Number of steps that the model has been trained for.
        count_releases: Maps a number of completed steps to the number of releases in them.
        run: The run for which `count_releases` is valid; None if it is valid for all runs.

    Raises:
        EntrypointError: The ledger lacks releases whose number or parameters cannot be reconstructed.
    """
    past = _truncate(lineage, step)
    ends = [*(first for *_, first in past[1:]), step][: len(past)]
    for length, ((entry_run, _, first), end) in enumerate(zip(past, ends, strict=True), start=1):
        recorded = [span for span in spans if span.run == hash_lineage(past[:length])]
        if recorded and (run is None or _strip_opening(entry_run) == _strip_opening(run)):
            required = replace(recorded[0], first=count_releases(first), end=count_releases(end))
        elif any(span.reach >= end for span in recorded):
            # Fill the gaps that arise if the ledger was restored while that run was training.
            required = replace(recorded[0], first=min(s.first for s in recorded), end=max(s.end for s in recorded))
        else:
            raise EntrypointError(
                f"privacy.json is older than the model: it does not record all training from step {first} on, so the "
                "spent privacy budget is unknown. Restore a newer copy, or give the job another name."
            )
        spans = merge_spans([*spans, required])
    return spans


def hash_lineage(lineage: Lineage) -> str:
    """Return the hash that identifies a lineage in the ledger and in noise keys."""
    return blake2b(json.dumps(lineage).encode(), digest_size=12).hexdigest()


def _truncate(lineage: Lineage, step: int) -> Lineage:
    return tuple(entry for entry in lineage if entry[2] < step)


def _strip_opening(run: str) -> str:
    return run.split(_OPENING_SEPARATOR)[0]
