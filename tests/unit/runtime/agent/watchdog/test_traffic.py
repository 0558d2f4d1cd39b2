"""Tests which traffic counts as a transfer."""

from __future__ import annotations

import pytest

from disttrain_runtime.agent.watchdog.traffic import TrafficMeter


@pytest.mark.parametrize(("connections", "rate", "pieces"), [(1, 30_000, 11), (1, 0, 0), (100, 10_000, 0)])
def test_only_one_busy_connection_is_progress(connections: int, rate: int, pieces: int) -> None:
    meter = TrafficMeter()
    assert sum(meter.update(dict.fromkeys(range(connections), 10**9 + rate * at), at) for at in range(100)) == pieces
