"""Tests that a second repetition tells lost state from noise."""

import random

import pytest

from disttrain_contract.losses import EMPTY_SAMPLE, Quantity, StepOutcome
from disttrain_contract.rollback import Repetition
from disttrain_runtime.recovery.repeats import noise
from disttrain_runtime.recovery.stop import has_time_for_steps

pytestmark = pytest.mark.torch


def is_lost(original, first, second, quantity=Quantity.LOSS, rates=()):
    size = abs(first[0] - original) / original
    repetition = Repetition(
        call="1", attempt="a", step=1, last_step=len(first), quantity=quantity, size=size, description=""
    )
    steps = ([StepOutcome(n, (loss,), rates) for n, loss in enumerate(each, 1)] for each in (first, second))
    return noise.is_reproduced(repetition, [noise.list_gaps(repetition, *steps, EMPTY_SAMPLE)])


@pytest.mark.parametrize("scale", [1e-4, 1e-2, 0.2])
def test_noise_is_never_taken_for_lost_state(scale):
    draw = random.Random(0)

    def run():
        return [1 + draw.gauss(0, scale) for _ in range(1 + noise.EXTRA_STEPS)]

    assert not any(is_lost(run()[0], run(), run()) for _ in range(2000))


@pytest.mark.parametrize("scale", [0, 1e-6, 1e-3])
def test_lost_state_shows_through_noise(scale):
    draw = random.Random(0)
    first, second = ([2 + draw.gauss(0, scale) for _ in range(1 + noise.EXTRA_STEPS)] for _ in range(2))
    assert is_lost(1.0, first, second)


def test_sparse_losses_are_noise():
    assert not is_lost(1e-6, [0.3, 0.0, 0.8, 0.1], [0.5, 0.2, 0.0, 0.4])


def test_one_close_step_is_not_enough():
    assert not is_lost(1.0, [2.0], [2.02])
    assert is_lost(1.0, [2.0], [2.0])


def test_rate_that_follows_noisy_losses_is_noise():
    assert not is_lost(1.0, [1.5, 1.2], [1.4, 1.3], Quantity.RATE, (0.1,))
    assert is_lost(1.0, [1.5, 1.2], [1.5, 1.2], Quantity.RATE, (0.1,))


@pytest.mark.parametrize(
    ("seconds_left", "save_seconds", "step_seconds", "has_time"),
    [(30, 1, 1, True), (30, 1, 10, False), (30, 12, 1, False), (600, 1, 60, False), (float("inf"), 1, 1, False)],
)
def test_stop_leaves_steps_only_with_time(seconds_left, save_seconds, step_seconds, has_time):
    assert has_time_for_steps(seconds_left, save_seconds, step_seconds) == has_time
