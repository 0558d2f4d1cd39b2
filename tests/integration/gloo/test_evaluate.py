"""Tests that a counted metric covers the evaluation data of all ranks."""

from __future__ import annotations

import math

import pytest

pytest.importorskip("torch")

from support.harness.gloo_group import run_on_ranks
from support.tasks.counted import evaluate_class_counts, evaluate_f1

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(("samples", "accuracy", "f1"), [(7, 4 / 7, 4 / 7), (1, 1.0, 1.0)])
def test_counted_metric_uses_counts_of_all_ranks(samples: int, accuracy: float, f1: float) -> None:
    """Seven samples give 2 true positives, 2 false positives and 1 false negative in total.

    The mean of the per-rank scores would be 0.583. With a single sample, one rank has none.
    """
    first, second = run_on_ranks(2, evaluate_f1, samples)
    assert first == second
    assert (first["accuracy"], first["f1"]) == (pytest.approx(accuracy), pytest.approx(f1))


def test_counts_of_unequal_length_are_refused() -> None:
    """Broadcasting would add the single count of a one-class batch to the counts of every class."""
    with pytest.raises(
        Exception, match="counts of metric 'classes' returned 1 numbers for one batch and 2 for another"
    ):
        run_on_ranks(1, evaluate_class_counts, False)


def test_division_by_zero_gives_nan() -> None:
    (metrics,) = run_on_ranks(1, evaluate_class_counts, True)
    assert math.isnan(metrics["classes"])
