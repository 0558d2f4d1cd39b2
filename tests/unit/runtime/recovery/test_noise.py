"""Tests that a second repetition tells lost state from noise."""

import random

import pytest

from disttrain_contract.losses import EMPTY_SAMPLE, Quantity, StepOutcome
from disttrain_contract.rollback import Repetition
from disttrain_runtime.recovery.repeats import noise
from disttrain_runtime.recovery.sync.stop import has_time_for_steps

pytestmark = pytest.mark.torch


STEPS = 1 + noise.EXTRA_STEPS


def build_steps(losses, rates=()):
    return [StepOutcome(n, (loss,), rates) for n, loss in enumerate(losses, 1)]


def build_repetition(quantity=Quantity.LOSS, **fields):
    fields = {"size": 0.0, **fields}
    return Repetition(call="1", attempt="a", step=1, last_step=STEPS, quantity=quantity, description="", **fields)


def is_lost(original, first, second=None, quantity=Quantity.LOSS, rates=()):
    """Without a second repetition, the noise is of a kind that repeats."""
    repetition, first, original = build_repetition(quantity), build_steps(first, rates), build_steps(original, rates)
    size = noise.measure_size(noise.list_gaps(repetition, first, original, EMPTY_SAMPLE))
    if second is None:
        return noise.is_beyond_noise(size, [noise.list_changes(repetition, first, original)])
    return noise.is_beyond_noise(size, [noise.list_gaps(repetition, first, build_steps(second, rates), EMPTY_SAMPLE)])


NOISY_LOSSES = {
    "kernels": lambda draw, _: 1 + draw.gauss(0, 1e-4),
    "augmentation": lambda draw, _: 1 + draw.gauss(0, 0.2),
    "falling": lambda draw, step: 0.5**step * draw.uniform(0.9, 1.1),
    "near zero": lambda draw, _: draw.gauss(0, 0.01) ** 2,
    "around zero": lambda draw, _: draw.gauss(0, 1),
    "heavy tail": lambda draw, _: draw.lognormvariate(0, 1),
    "rare spikes": lambda draw, _: draw.gauss(1, 0.02) * (50 if draw.random() < 0.005 else 1),
}


@pytest.mark.parametrize("kind", NOISY_LOSSES)
@pytest.mark.parametrize("num_original", [2, STEPS])
def test_noise_is_not_taken_for_lost_state(kind, num_original):
    draw = random.Random(0)
    for _ in range(1000):
        original, first, second = ([NOISY_LOSSES[kind](draw, step) for step in range(STEPS)] for _ in range(3))
        assert not is_lost(original[:num_original], first, second)
        assert not is_lost(original[:num_original], first)


def test_lost_state_shows_although_noisy_losses_return_to_zero():
    draw = random.Random(0)

    def run(error):
        return [(error * 0.4**step + draw.gauss(0.03, 0.0015)) ** 2 for step in range(STEPS)]

    assert all(is_lost(run(0)[:2], run(-0.75), run(-0.75)) for _ in range(1000))


def test_noise_that_repeats_does_not_hide_a_jump():
    assert is_lost([1.0, 1.02], [3.0, 3.02, 2.98, 3.01, 3.0])
    assert not is_lost([1.0, 1.02], [1.1, 1.12, 1.08, 1.11, 1.1])


def test_known_noise_covers_only_similar_differences():
    earlier = build_repetition(size=0.01, is_noise=True)
    assert noise.is_known_noise(0.03, earlier) and not noise.is_known_noise(0.5, earlier)
    assert not noise.is_known_noise(0.01, build_repetition(size=0.01))


@pytest.mark.parametrize("scale", [0, 1e-6, 1e-3])
def test_lost_state_shows_through_noise(scale):
    draw = random.Random(0)
    first, second = ([2 + draw.gauss(0, scale) for _ in range(1 + noise.EXTRA_STEPS)] for _ in range(2))
    assert is_lost([1.0, 1.0], first, second)


def test_sparse_losses_are_noise():
    assert not is_lost([1e-6], [0.3, 0.0, 0.8, 0.1], [0.5, 0.2, 0.0, 0.4])


def test_one_close_step_is_not_enough():
    assert not is_lost([1.0], [2.0], [2.02])
    assert is_lost([1.0], [2.0], [2.0])


def test_rate_that_follows_noisy_losses_is_noise():
    assert not is_lost([1.0], [1.5, 1.2], [1.4, 1.3], Quantity.RATE, (0.1,))
    assert is_lost([1.0], [1.5, 1.2], [1.5, 1.2], Quantity.RATE, (0.1,))


@pytest.mark.parametrize(
    ("seconds_left", "save_seconds", "step_seconds", "has_time"),
    [(30, 1, 1, True), (30, 1, 10, False), (30, 12, 1, False), (600, 1, 60, False), (float("inf"), 1, 1, False)],
)
def test_stop_leaves_steps_only_with_time(seconds_left, save_seconds, step_seconds, has_time):
    assert has_time_for_steps(seconds_left, save_seconds, step_seconds) == has_time
