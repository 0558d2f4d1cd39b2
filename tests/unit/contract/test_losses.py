"""Tests how the comparison of repeated steps tells rounding from lost state."""

from __future__ import annotations

import math

import pytest

from disttrain_contract.losses import Precision, StepComparison, StepOutcome

DETERMINISTIC, FULL, REDUCED = Precision


def compare(earlier, repeated, precision=FULL):
    """Return the number of equal steps, and the steps of the difference and of the drift."""
    result = StepComparison(StepOutcome(step, (loss,), (), precision) for step, loss in enumerate(earlier, 1))
    for step, loss in enumerate(repeated, 1):
        result.add(StepOutcome(step, (loss,), (), precision))
    assert result.is_finished
    return result.num_equal, result.difference and result.difference.step, result.drift and result.drift.step


@pytest.mark.parametrize(
    ("precision", "sizes", "expected"),
    [
        pytest.param(FULL, [0] * 100, (100, None, None), id="identical"),
        pytest.param(FULL, [0] * 99 + [1e-5], (99, 100, None), id="late-difference"),
        pytest.param(FULL, [1e-7, 0, 3e-7], (3, None, None), id="rounding"),
        pytest.param(FULL, [1e-7, 1e-4], (1, 2, None), id="jump"),
        pytest.param(FULL, [0, 2e-7, 5e-6, 1e-4], (2, None, 3), id="drift"),
        pytest.param(FULL, [1e-7] * 5 + [1e-4, 1e-3, 8e-3], (5, None, None), id="late-drift"),
        pytest.param(REDUCED, [1e-4] * 7 + [0.1], (7, 8, None), id="late-jump"),
        pytest.param(REDUCED, [1e-3, 3e-3], (2, None, None), id="bfloat16"),
        pytest.param(DETERMINISTIC, [0, 1e-5], (1, 2, None), id="deterministic"),
        pytest.param(DETERMINISTIC, [0, 1e-7], (1, None, 2), id="deterministic-last-bit"),
        pytest.param(REDUCED, [4e-3] * 6 + [0.3], (6, None, 7), id="late-jump-after-noise"),
    ],
)
def test_relative_differences(precision, sizes, expected):
    assert compare([2.3] * len(sizes), [2.3 * (1 + size) for size in sizes], precision) == expected


@pytest.mark.parametrize(
    ("earlier", "repeated", "expected"),
    [
        pytest.param([0.0, 0.0, math.nan], [0.0, 0.0, math.nan], (0, None, None), id="no-information"),
        pytest.param([1.1, math.nan, 5.1], [1.1, 1.1, 1.1], (1, None, None), id="nan-was-the-fault"),
        pytest.param([1.1, 1.1], [1.1, math.nan], (1, 2, None), id="new-nan"),
        pytest.param([1.1, 1e-9], [1.1, -1e-9], (2, None, None), id="near-zero"),
        pytest.param([2e-8, 1e-9], [-7e-9, 0.0], (0, None, 1), id="terms-cancel"),
        pytest.param([1.0, 1.0], [1.0, 1.0078125], (2, None, None), id="last-bit-of-bfloat16"),
    ],
)
def test_special_losses(earlier, repeated, expected):
    assert compare(earlier, repeated, REDUCED) == expected


def test_other_learning_rate_is_named():
    comparison = StepComparison([StepOutcome(4, (1.0,), (0.1,))])
    comparison.add(StepOutcome(4, (9.0, 1.0), (0.2,)))
    assert comparison.difference.describe(3) == (
        "repeated step 4 on rank 3 has the learning rate 0.2 instead of 0.1 (relative difference 1.0e+00)"
    )


def test_missing_backward_pass_is_not_equal():
    comparison = StepComparison([StepOutcome(1, (1.0,)), StepOutcome(2, (5.0, 1.0))])
    for step in (1, 2):
        comparison.add(StepOutcome(step, (1.0,)))
    assert (comparison.num_equal, comparison.drift.step) == (1, 2)
