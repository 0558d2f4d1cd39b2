"""The updates after a resize differ only if they leave the noise of the updates before it."""

import math
import random

import pytest

from disttrain_runtime.checkpoint.continuation import follows_size
from disttrain_runtime.recovery.checks.resize_evidence import WINDOW, Update, has_rate_jumped, judge_updates


def judge(draw, factor):
    before, after = [draw(1) for _ in range(WINDOW)], []
    while True:
        after.append(draw(factor))
        verdict = judge_updates(before, after, 2, begins_epoch=False, is_scheduled=True, is_last=False)
        if verdict.is_final:
            return verdict


def count_refusals(noise, factor, outliers=0.0):
    rng = random.Random(0)

    def draw(scale):
        scale *= 5 if rng.random() < outliers else 1
        return Update(scale * rng.lognormvariate(0, noise), scale * rng.lognormvariate(0, 3 * noise), 0.1)

    return sum(bool(judge(draw, factor).difference) for _ in range(500))


@pytest.mark.parametrize("noise", [0, 0.02, 0.2, 1])
def test_healthy_updates_pass(noise):
    assert count_refusals(noise, 1, outliers=0.02) == 0


@pytest.mark.parametrize("factor", [2, 0.5])
@pytest.mark.parametrize("noise", [0, 0.05])
def test_other_scale_is_found(noise, factor):
    assert count_refusals(noise, factor) == 500


@pytest.mark.parametrize(("norm", "differs"), [(2.05, True), (0.5, True), (4, True), (3, False), (20, False)])
def test_spike_before_a_save_is_no_other_scale(norm, differs):
    before = [Update(1.0, 1.0, 0.1)] * WINDOW
    verdict = judge_updates(before, [Update(1.0, norm, 0.1)], 2, begins_epoch=False, is_scheduled=True, is_last=True)
    assert bool(verdict.difference) == differs and "gradient norm" not in verdict.compared


def test_only_what_could_have_shown_a_change_counts_as_compared():
    before = [Update(1.0, 1.0 + index % 2, 0.1) for index in range(WINDOW)]
    options = {"begins_epoch": False, "is_scheduled": True, "is_last": False}
    assert judge_updates(before, [Update(1.0, 1.0, 0.1)], 2, **options).compared == ("learning rate", "loss")
    assert judge_updates([], [Update(-1.0, math.nan, 0.1)], 2, **options).compared == ("learning rate",)


@pytest.mark.parametrize(
    ("before", "rate", "has_jumped"),
    [
        ([0.1, 0.2, 0.3], 0.4, False),
        ([0.5, 0.6, 0.7], 0.4, True),
        ([0.1, 0.2, 0.3], 0.2, True),
        ([0.1, 0.2], 0.15, True),
        ([0.3, 0.4, 0.5], 0.4, False),
        ([0.2, 0.1], 0.0, False),
        ([1, 1], 0.1, False),
        ([1, 1], 21 / 32, True),
    ],
)
def test_rate_that_the_script_sets(before, rate, has_jumped):
    assert has_rate_jumped(before, rate, 2, begins_epoch=False) == has_jumped


@pytest.mark.parametrize(
    ("old", "new", "follows"),
    [(40, 80, True), (333, 667, True), (1e-3, 5e-4, True), (1e-3, 1e-4, False), (3, 4, False)],
)
def test_setting_follows_size(old, new, follows):
    assert follows_size(old, new, 2) == follows
