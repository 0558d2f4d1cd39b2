"""Tests which traffic counts as a transfer."""

from __future__ import annotations

import pytest

from disttrain_contract.stall import Phase
from disttrain_runtime.agent.watchdog.timers import RankSample, StallTimer
from disttrain_runtime.agent.watchdog.traffic import TrafficMeter, may_be_transferring
from disttrain_runtime.rank.heartbeat import HeartbeatRecord


@pytest.mark.parametrize(("connections", "rate", "pieces"), [(1, 30_000, 11), (1, 0, 0), (100, 10_000, 0)])
def test_only_one_busy_connection_is_progress(connections: int, rate: int, pieces: int) -> None:
    meter = TrafficMeter()
    assert sum(meter.update(dict.fromkeys(range(connections), 10**9 + rate * at), at) for at in range(100)) == pieces


@pytest.mark.parametrize(("phase", "is_measured"), [(Phase.STATE_TRANSFER, True), (Phase.RENDEZVOUS, False)])
def test_rendezvous_is_no_transfer(phase: Phase, is_measured: bool) -> None:
    heartbeat = HeartbeatRecord(step=0, phase=phase, since=0.0, is_observed=True)
    sample = RankSample(heartbeat=heartbeat, state="S", cpu_seconds=0.0, starved_seconds=0.0)
    assert may_be_transferring(StallTimer(sample=sample, cpu_before=0.0, stalled_seconds=20.0)) is is_measured
