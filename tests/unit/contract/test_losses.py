"""Tests how the comparison of repeated steps tells rounding from lost state."""

from __future__ import annotations

import math

import pytest

from disttrain_contract.losses import Precision, Sample, StepComparison, StepInputs, StepOutcome, find_other_input

DETERMINISTIC, FULL, REDUCED = Precision


def fill(value):
    return Sample(1, (value,) * 32)


def judge(earlier, repeated):
    """Return the number of equal steps, and the steps of the difference and of the doubt."""
    result = StepComparison(earlier, fill(0.0))
    for outcome in repeated:
        result.add(outcome)
    assert result.is_finished
    return result.num_equal, result.difference and result.difference.step, result.doubt and result.doubt.step


def compare(earlier, repeated, precision=FULL, noise=0.0):
    def build(losses, gradient):
        return [StepOutcome(n, (loss,), (), precision, gradients=fill(gradient)) for n, loss in enumerate(losses, 1)]

    return judge(build(earlier, 1.0), build(repeated, 1 + noise))


@pytest.mark.parametrize(
    ("precision", "noise", "sizes", "expected"),
    [
        pytest.param(FULL, 0, [0] * 100, (100, None, None), id="identical"),
        pytest.param(FULL, 0, [0] * 99 + [1e-5], (99, 100, 100), id="late-difference"),
        pytest.param(FULL, 2e-7, [0, 1e-7, 3e-7], (3, None, None), id="backward-noise"),
        pytest.param(FULL, 2e-7, [1e-7, 0, 0], (0, None, 1), id="forward-noise"),
        pytest.param(FULL, 2e-7, [0, 1e-4], (1, 2, 2), id="jump"),
        pytest.param(FULL, 2e-7, [0, 2e-7, 5e-6, 1e-4], (2, 3, 3), id="growth"),
        pytest.param(FULL, 2e-7, [0] + [1e-7] * 5 + [1e-4, 1e-3, 8e-3], (6, None, None), id="late-growth"),
        pytest.param(REDUCED, 4e-3, [0, 1e-3, 3e-3], (3, None, None), id="bfloat16-backward-noise"),
        pytest.param(REDUCED, 4e-3, [4e-3, 4e-3], (0, None, 1), id="bfloat16-forward-noise"),
        pytest.param(REDUCED, 0, [0, 0, 1e-5], (2, None, 3), id="bfloat16-without-noise"),
        pytest.param(REDUCED, 0, [0, 2e-3, 8e-3, 2e-2], (1, 4, 2), id="bfloat16-growth"),
        pytest.param(REDUCED, 1e-2, [0, 2e-2], (1, None, 2), id="large-difference-despite-noise"),
        pytest.param(REDUCED, 0.1, [0, 1e-4], (0, None, 1), id="other-gradients"),
        pytest.param(REDUCED, 4e-3, [0] + [1e-4] * 7 + [0.1], (6, 9, 9), id="late-jump"),
        pytest.param(REDUCED, 4e-3, [0] + [4e-3] * 6 + [0.3], (6, None, 8), id="late-jump-after-noise"),
        pytest.param(DETERMINISTIC, 0, [0, 1e-5], (1, 2, 2), id="deterministic"),
        pytest.param(DETERMINISTIC, 2e-7, [0, 0], (0, None, 1), id="deterministic-last-bit"),
    ],
)
def test_relative_differences(precision, noise, sizes, expected):
    assert compare([2.3] * len(sizes), [2.3 * (1 + size) for size in sizes], precision, noise) == expected


@pytest.mark.parametrize(("num_later", "expected"), [(0, (0, None, 1)), (1, (1, None, None))])
def test_only_losses_before_the_first_update_must_be_identical(num_later, expected):
    earlier = StepOutcome(1, (1.0, 1.0), (), REDUCED, num_later, fill(1.0))
    repeated = StepOutcome(1, (1.0, 1.001), (), REDUCED, num_later, fill(1.004))
    assert judge([earlier], [repeated]) == expected


@pytest.mark.parametrize(
    ("noise", "weights", "expected"),
    [
        pytest.param(0, fill(1.0), (None, None), id="identical"),
        pytest.param(0, fill(1.001), (None, 1), id="without-noise"),
        pytest.param(4e-3, fill(1.001), (None, None), id="noise"),
        pytest.param(4e-3, fill(1.5), (1, 1), id="other-update"),
        pytest.param(4e-3, Sample(1, (1.0,) * 24 + (2.0,) * 8), (None, 1), id="one-tensor"),
        pytest.param(5, fill(0.0), (1, 1), id="frozen-despite-other-gradients"),
        pytest.param(0, fill(math.nan), (1, 1), id="new-nan"),
        pytest.param(0, Sample(2, fill(5.0).values), (None, None), id="other-positions"),
    ],
)
def test_update_is_compared_on_a_rank_without_a_loss(noise, weights, expected):
    earlier = StepOutcome(1, (), gradients=fill(1.0), weights=fill(1.0))
    assert judge([earlier], [StepOutcome(1, (), gradients=fill(1.0 + noise), weights=weights)]) == (0, *expected)


@pytest.mark.parametrize(
    ("earlier", "repeated", "expected"),
    [
        pytest.param([0.0, 0.0, math.nan], [0.0, 0.0, math.nan], (0, None, None), id="no-information"),
        pytest.param([1.1, math.nan, 5.1], [1.1, 1.1, 1.1], (1, None, None), id="nan-was-the-fault"),
        pytest.param([1.1, 1.1], [1.1, math.nan], (1, 2, 2), id="new-nan"),
        pytest.param([1.1, 1e-9], [1.1, -1e-9], (2, None, None), id="near-zero"),
        pytest.param([2e-8, 1e-9], [-7e-9, 0.0], (0, None, 1), id="terms-cancel"),
        pytest.param([1.0, 1.0], [1.0, 1.0078125], (1, None, 2), id="last-bit-of-bfloat16"),
    ],
)
def test_special_losses(earlier, repeated, expected):
    assert compare(earlier, repeated, REDUCED, noise=4e-3) == expected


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
    assert (comparison.num_equal, comparison.doubt.step) == (1, 2)


SAME = StepInputs(device=1, random_before=1, random_after=1, batches=1, num_batches=1)
DRAWN = {"random_after": 2}
MOVED = {"random_before": 2, "random_after": 2}


@pytest.mark.parametrize(
    ("changes", "last_step", "has_timer", "expected"),
    [
        pytest.param([{}, {}], 1, True, "", id="hidden counter"),
        pytest.param([{"device": 2}], 1, False, "the kind of device", id="other device"),
        pytest.param([{}, MOVED], 2, False, "the random numbers from step 2 on", id="draws between steps"),
        pytest.param([{}, MOVED], 1, True, "", id="draws after the difference"),
        pytest.param([DRAWN, MOVED], 2, False, "", id="lost state decides the draws"),
        pytest.param([DRAWN, MOVED], 1, True, "the random numbers from step 1 on", id="timer inside a step"),
        pytest.param([{}, {"batches": 2}, {}], 2, False, "the batch of step 2", id="one read has failed"),
        pytest.param([{}, {"batches": 2}, {"batches": 2}], 2, False, "", id="lost position"),
        pytest.param([{}, {"batches": 2}], 2, False, "", id="no later batch"),
        pytest.param([{"batches": 2, "num_batches": 2}, {}], 1, False, "", id="batch was loaded earlier"),
        pytest.param([StepInputs()._asdict()] * 2, 2, True, "", id="no record"),
    ],
)
def test_first_other_input_is_named(changes, last_step, has_timer, expected):
    earlier = [StepOutcome(step, (), inputs=SAME._replace(**each)) for step, each in enumerate(changes, 1)]
    repeated = [StepOutcome(step, (), inputs=SAME) for step in range(1, 9)]
    assert find_other_input(earlier, repeated, last_step, has_timer=has_timer) == expected
