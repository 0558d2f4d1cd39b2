"""Which evaluation was the best, and whether it is time to stop. Pure functions of the evaluations so far."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.messages import BestMetric, EarlyTermination
from disttrain_runtime.metrics.history import Line

MIN = "min"


def ranking(lines: Sequence[Line], config: EvaluationConfig) -> list[BestMetric]:
    """The best first; of two that are equal the earlier one. What is not a number is never good."""
    metric = config.metric
    if metric is None:
        return []
    found = [
        BestMetric(metric=metric, value=line.evaluation[metric], step=line.step)
        for line in lines
        if metric in line.evaluation
    ]
    sign = 1 if config.mode == MIN else -1
    return sorted((b for b in found if math.isfinite(b.value)), key=lambda b: (sign * b.value, b.step))


def best(lines: Sequence[Line], config: EvaluationConfig, holds: Callable[[int], bool]) -> BestMetric | None:
    """Of the steps whose state somebody `holds`: what nobody can have any more is no result. None before the first."""
    return next((found for found in ranking(lines, config) if holds(found.step)), None)


def verdict(lines: Sequence[Line], config: EvaluationConfig) -> EarlyTermination | None:
    """Stop when so many evaluations in a row were no better, by at least `min_delta`, than the best one before them."""
    patience, metric = config.patience, config.metric
    if patience is None or metric is None:
        return None
    sign = -1.0 if config.mode == MIN else 1.0
    record: float | None = None
    waited = 0
    for line in lines:
        if metric not in line.evaluation:
            continue
        value = sign * line.evaluation[metric]
        if math.isfinite(value) and (record is None or value > record + config.min_delta):
            record, waited = value, 0
        else:
            waited += 1
    if waited < patience:
        return None
    top = next(iter(ranking(lines, config)), None)  # whose checkpoint is kept, however little it has gained
    since = f"{top.value:.6g} at step {top.step}" if top is not None else "none was a number"
    return EarlyTermination(
        reason="EarlyStop", message=f"{metric} was no better for {patience} evaluations (best {since})"
    )
