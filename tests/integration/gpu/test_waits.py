"""A step without a snapshot or a save adds no wait for the GPU."""

from __future__ import annotations

import pytest

from support.gpu.jobs import simulator_only
from support.gpu.waits import find_added_waits, select_ordinary

pytestmark = [pytest.mark.torch, simulator_only]

REVIEWS_AFTER_OVERFLOW = {"trainer": [3], "lightning": [3]}
"""If a review finds that `GradScaler` has skipped an update, the next step is reviewed too. The programs are seeded."""


@pytest.mark.parametrize("loop", ["loop_without_waits", "task", "trainer", "lightning"])
def test_ordinary_step_adds_no_wait(tmp_path, loop):
    for waits, snapshots in find_added_waits(loop, 30, tmp_path, snapshot_every_steps=12):
        assert snapshots == [12, 24, 30]
        reviews = REVIEWS_AFTER_OVERFLOW.get(loop, [])
        assert all(waits[step - 1] for step in snapshots + reviews)
        assert select_ordinary(waits, snapshots + reviews) == [{}] * (23 - len(reviews))
