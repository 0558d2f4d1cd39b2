"""Tests the heartbeat page, as the rank writes it and the agent reads it."""

from __future__ import annotations

import pytest

from disttrain_contract.env import HEARTBEAT_FILE
from disttrain_contract.stall import Phase
from disttrain_runtime.rank.heartbeat import PAGE, RING_SIZE, Heartbeat, HeartbeatPage, read_heartbeat

STEP = (Phase.SYNCHRONIZING, Phase.FORWARD, Phase.BACKWARD, Phase.UPDATING)


class SimulatedRank:
    """A rank that trains on a simulated clock."""

    def __init__(self) -> None:
        self.now = 100.0
        self.page = bytearray(PAGE)
        self.heartbeat = Heartbeat(self.page, lambda: self.now)
        self.heartbeat.enter(Phase.LOADING, 500)

    def step(self, seconds: float, evaluation: float = 0.0) -> None:
        done = self.heartbeat.step + 1
        for phase in STEP:
            self.heartbeat.enter(phase)
            self.now += seconds / len(STEP)
        self.heartbeat.enter(Phase.COORDINATING, done)
        if evaluation:
            self.heartbeat.enter(Phase.EVALUATING)
            self.now += evaluation
        self.heartbeat.enter(Phase.LOADING)


def test_records_step_phase_and_start_time() -> None:
    rank = SimulatedRank()
    rank.step(0.5)
    rank.now = 107.0
    rank.heartbeat.enter(Phase.FORWARD)
    record = read_heartbeat(rank.page)
    assert record is not None and (record.step, record.phase, record.since) == (501, Phase.FORWARD, 107.0)


def test_first_step_and_evaluation_are_not_timed() -> None:
    rank = SimulatedRank()
    rank.step(60.0)
    rank.step(0.5)
    rank.step(0.7, evaluation=30.0)
    record = read_heartbeat(rank.page)
    assert record is not None and record.timed == 2
    assert record.durations == pytest.approx((0.5, 0.7))


def test_only_recent_durations_are_kept() -> None:
    rank = SimulatedRank()
    for i in range(RING_SIZE + 11):
        rank.step(1.0 + i)
    record = read_heartbeat(rank.page)
    assert record is not None and record.timed == RING_SIZE + 10 and len(record.durations) == RING_SIZE
    assert max(record.durations) == pytest.approx(RING_SIZE + 11) and min(record.durations) == pytest.approx(12.0)


def test_new_group_keeps_durations() -> None:
    rank = SimulatedRank()
    for _ in range(30):
        rank.step(1.0)
    rank.heartbeat.begin()
    record = read_heartbeat(rank.page)
    assert record is not None and (record.step, record.phase, record.timed) == (0, Phase.STARTING, 29)
    rank.heartbeat.enter(Phase.LOADING, 530)
    rank.step(60.0)
    rank.step(2.0)
    record = read_heartbeat(rank.page)
    assert record is not None and record.timed == 30 and max(record.durations) == pytest.approx(2.0)


def test_later_program_sees_that_a_call_has_ended() -> None:
    page = bytearray(PAGE)
    assert Heartbeat(page).ended_calls == 0
    Heartbeat(page).mark_ended_call()
    later = Heartbeat(page)
    later.begin()
    assert later.ended_calls == 1


def test_empty_or_invalid_page() -> None:
    assert read_heartbeat(bytearray(PAGE)) is None
    assert read_heartbeat(bytearray(b"\xff" * PAGE)) is None
    assert read_heartbeat(bytearray(b"\x40" * PAGE)) is None


def test_page_is_shared_by_path() -> None:
    heartbeat_page = HeartbeatPage()
    assert heartbeat_page.read() is None
    heartbeat = Heartbeat.from_env({HEARTBEAT_FILE: heartbeat_page.path})
    heartbeat.enter(Phase.BACKWARD, 7)
    record = heartbeat_page.read()
    assert record is not None and (record.step, record.phase, heartbeat_page.can_dump_stack) == (
        7,
        Phase.BACKWARD,
        True,
    )
    heartbeat_page.close()
    heartbeat.enter(Phase.LOADING, 8)  # The rank is unaffected when the agent closes the page.


def test_works_without_agent() -> None:
    for env in ({}, {HEARTBEAT_FILE: "/proc/1/fd/no-such-file"}):
        Heartbeat.from_env(env).enter(Phase.FORWARD, 1)
