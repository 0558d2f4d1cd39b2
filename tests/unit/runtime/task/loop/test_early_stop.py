"""Tests ranking evaluations and early stopping."""

from __future__ import annotations

import math

from disttrain_contract.env import EvaluationConfig
from disttrain_contract.messages import BestMetric
from disttrain_runtime.task.loop.early_stop import check_early_stop, find_best, rank_evaluations

ACCURACY = EvaluationConfig(every_steps=10, metric="accuracy", mode="max", patience=2, min_delta=0.01)

ALL = range(1000).__contains__
"""Every step has a checkpoint."""


def make_results(*values: float, metric: str = "accuracy") -> dict[int, dict[str, float]]:
    return {10 * (i + 1): {metric: value} for i, value in enumerate(values)}


def test_mode_selects_minimum_or_maximum() -> None:
    assert find_best(make_results(0.5, 0.9, 0.7), ACCURACY, ALL) == BestMetric(metric="accuracy", value=0.9, step=20)
    assert find_best(make_results(0.5, 0.9, 0.4), EvaluationConfig(metric="accuracy"), ALL) == BestMetric(
        metric="accuracy", value=0.4, step=30
    )


def test_best_needs_a_checkpoint() -> None:
    assert find_best(make_results(0.5, 0.9, 0.7), ACCURACY, {10, 30}.__contains__) == BestMetric(
        metric="accuracy", value=0.7, step=30
    )


def test_tie_goes_to_earlier_step() -> None:
    assert [b.step for b in rank_evaluations(make_results(0.5, 0.9, 0.9, math.nan), ACCURACY)] == [20, 30, 10]


def test_no_metric_means_no_best_and_no_stop() -> None:
    assert find_best(make_results(1.0), EvaluationConfig(), ALL) is None
    assert check_early_stop(make_results(1.0, 1.0, 1.0), EvaluationConfig(patience=1)) is None


def test_stops_after_patience_without_improvement() -> None:
    assert check_early_stop(make_results(0.5, 0.6, 0.605), ACCURACY) is None, "one has gained too little"
    ended = check_early_stop(make_results(0.5, 0.6, 0.605, 0.609), ACCURACY)
    assert ended is not None
    assert (ended.reason, ended.message) == (
        "EarlyStop",
        "accuracy was no better for 2 evaluations (best 0.609 at step 40)",
    )


def test_improvement_resets_patience() -> None:
    assert check_early_stop(make_results(0.5, 0.5, 0.6, 0.6), ACCURACY) is None
    assert check_early_stop(make_results(0.5, 0.5, 0.6, 0.6, 0.6), ACCURACY) is not None


def test_nan_is_never_an_improvement() -> None:
    ended = check_early_stop(make_results(math.nan, math.nan), ACCURACY)
    assert ended is not None
    assert "none was a number" in ended.message


def test_results_without_the_metric_are_ignored() -> None:
    results = {4: {"f1": 1.0}, **make_results(0.5), 15: {"f1": 1.0}, 20: {"accuracy": 0.5}}
    assert find_best(results, ACCURACY, ALL) == BestMetric(metric="accuracy", value=0.5, step=10)
    assert check_early_stop(results, ACCURACY) is None
    assert check_early_stop(results | {30: {"accuracy": 0.5}}, ACCURACY) is not None
