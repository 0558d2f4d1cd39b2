"""Tests how often a loop follows the script's saves, and how far apart its sync points are."""

import pytest

from disttrain_runtime.training_calls.loop_common.pacing import SaveFollower, choose_gap, find_next_multiple

pytestmark = pytest.mark.torch


def test_first_save_is_followed_at_once():
    follower = SaveFollower()
    assert not follower.pop_checkpoint(0)
    follower.note_script_save()
    assert [follower.pop_checkpoint(0), follower.pop_checkpoint(0)] == [True, False]


@pytest.mark.parametrize(("cost", "checkpoint_at"), [(0.1, 10), (3, 60)])
def test_frequent_saves_are_followed_later(cost, checkpoint_at):
    follower = SaveFollower()
    follower.note_checkpoint(0, cost)
    follower.note_script_save()
    assert list(filter(follower.pop_checkpoint, range(100))) == [checkpoint_at]


@pytest.mark.parametrize(
    ("steps", "seconds", "iterations", "gap"),
    [(8, 0.1, 4, 1), (1000, 10, 2, 1), (1000, 50, 500, 20), (1000, 2, 500, 64), (100, 200, 5000, 1)],
    ids=["first steps", "long epochs", "short epochs", "short steps", "long steps"],
)
def test_gap_between_sync_points(steps, seconds, iterations, gap):
    assert choose_gap(steps, seconds, iterations, 0.01) == gap


def test_fixed_intervals_stay_sync_points():
    assert [find_next_multiple(step, [8, 0, 5]) for step in (5, 6, 9, 11)] == [5, 8, 10, 15]
