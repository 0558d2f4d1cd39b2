"""A stop leaves out its checkpoint only if that would not finish, and the snapshot has another place."""

import math

import pytest

from disttrain_runtime.recovery.sync.stop import plan_stop


@pytest.mark.parametrize(
    ("pod_seconds", "save_seconds", "has_volume", "is_drain", "writes"),
    [
        pytest.param([None, 27], 10, True, True, True, id="drain"),
        pytest.param([None, 27], 100, False, True, False, id="slow drain"),
        pytest.param([None, None], 100, True, False, True, id="resize"),
        pytest.param([None, 27, 27], 100, True, False, False, id="pod and buddy"),
        pytest.param([None, 27, 27], 100, False, False, True, id="pod and buddy with a bucket"),
        pytest.param([27], 100, True, False, False, id="only pod"),
        pytest.param([27, 27], 100, False, False, True, id="all pods with a bucket"),
    ],
)
def test_plan(pod_seconds, save_seconds, has_volume, is_drain, writes):
    plan = plan_stop(pod_seconds, save_seconds, has_volume=has_volume)
    assert (plan.is_drain, plan.writes_checkpoint) == (is_drain, writes)


@pytest.mark.parametrize(
    ("left", "save_seconds", "transfer_seconds"),
    [(28, 0, 14), (28, 20, 3), (28, 27, 0), (28, 99, 14), (None, 99, math.inf)],
)
def test_transfer_leaves_time_for_the_checkpoint(left, save_seconds, transfer_seconds):
    assert plan_stop([None, left], save_seconds, has_volume=True).transfer_seconds == transfer_seconds


@pytest.mark.parametrize(
    ("save_seconds", "has_volume", "takes"), [(10, True, False), (99, True, True), (0, False, True)]
)
def test_checkpoint_does_not_wait_for_a_link_that_is_too_slow(save_seconds, has_volume, takes):
    plan = plan_stop([None, 27], save_seconds, 40, has_volume=has_volume)
    assert (plan.transfer_seconds, plan.takes_snapshot) == (0, takes)
