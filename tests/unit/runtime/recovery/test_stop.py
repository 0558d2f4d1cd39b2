"""A stop leaves out its checkpoint only if that would not finish, and the snapshot has another place."""

import pytest

from disttrain_runtime.recovery.stop import plan_stop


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
