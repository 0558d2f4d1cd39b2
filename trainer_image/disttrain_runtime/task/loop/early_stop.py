"""Ranks evaluations and decides on early stopping, as pure functions of their results."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.messages import BestMetric, EarlyTermination

MIN = "min"
Results = Mapping[int, Mapping[str, float]]
"""The metrics of each evaluated step, ordered by step."""


def rank_evaluations(results: Results, config: EvaluationConfig) -> list[BestMetric]:
    """Return the evaluations from best to worst. Ties go to the earlier step, and non-finite values are left out."""
    metric = config.metric
    if metric is None:
        return []
    candidate = [
        BestMetric(metric=metric, value=values[metric], step=step)
        for step, values in results.items()
        if metric in values
    ]
    sign = 1 if config.mode == MIN else -1
    return sorted((b for b in candidate if math.isfinite(b.value)), key=lambda b: (sign * b.value, b.step))


def find_best(results: Results, config: EvaluationConfig, has_checkpoint: Callable[[int], bool]) -> BestMetric | None:
    """Return the best evaluation among the steps that still have a checkpoint, or None."""
    return next((candidate for candidate in rank_evaluations(results, config) if has_checkpoint(candidate.step)), None)


def check_early_stop(results: Results, config: EvaluationConfig) -> EarlyTermination | None:
    """Return why training should stop, if `patience` evaluations in a row did not improve by more than `min_delta`."""
    patience = config.patience
    metric = config.metric
    if patience is None or metric is None:
        return None
    sign = -1.0 if config.mode == MIN else 1.0
    best_value: float | None = None
    bad_evaluations = 0
    for values in results.values():
        if metric not in values:
            continue
        value = sign * values[metric]
        if math.isfinite(value) and (best_value is None or value > best_value + config.min_delta):
            best_value = value
            bad_evaluations = 0
        else:
            bad_evaluations += 1
    if bad_evaluations < patience:
        return None
    top = next(iter(rank_evaluations(results, config)), None)  # Its checkpoint is kept, however small the gain.
    description = f"{top.value:.6g} at step {top.step}" if top is not None else "none was a number"
    return EarlyTermination(
        reason="EarlyStop", message=f"{metric} was no better for {patience} evaluations (best {description})"
    )
