"""Tests the default time between snapshots."""

import pytest

from disttrain_runtime.recovery.snapshots.schedule import SnapshotHistory, choose_interval


@pytest.mark.parametrize(
    ("fields", "seconds"),
    [
        ({}, 50),
        ({"pauses": (0.5, 9.0, 0.5)}, 50),
        ({"failures": 1, "trained_seconds": 86400}, 50),
        ({"failures": 10, "trained_seconds": 940}, 10),
        ({"transfer_seconds": 4}, 80),
        ({"pauses": ()}, 0),
    ],
    ids=["one percent", "outlier", "rare failures", "frequent failures", "slow transfer", "first"],
)
def test_interval(fields: dict, seconds: float) -> None:
    assert choose_interval(SnapshotHistory(**{"pauses": (0.5, 0.5), **fields})) == pytest.approx(seconds)
