"""Tests the `InputBound` warning."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState, encode
from disttrain_contract.input_wait import InputWait, SlowLine
from disttrain_contract.messages import Progress
from disttrain_contract.truncation import decode_report
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.warnings import find_warning
from support.snapshots import make_job, make_pod, make_report, run_plan, running, warning

WAIT = InputWait(rank=0, share=0.97, lines=(SlowLine(location="data.py:21 in __getitem__", share=0.9),), cpus=4)


def pods(*waits: InputWait | None):
    report = make_report(1, AgentState.RUNNING)
    reports = (replace(report, progress=None if i else Progress(step=9), input_wait=w) for i, w in enumerate(waits))
    return [make_pod(index, each) for index, each in enumerate(reports)]


def test_warning_has_the_share_and_the_line() -> None:
    decision = run_plan(make_job(status=running()), *pods(WAIT, None, WAIT))
    found = warning(decision, WarningType.INPUT)
    assert "rank 0 waits for data for 97% of a step, at data.py:21 in __getitem__ (90%)" in found.message
    assert [e.warning for e in decision.events if e.reason == "InputBound"] == [True] and decision.actions == ()


def test_loader_workers_take_the_place_of_the_line() -> None:
    wait = replace(WAIT, lines=(), loader_workers=2, cpus=1.5)
    message = warning(run_plan(make_job(status=running()), *pods(wait, wait, wait)), WarningType.INPUT).message
    assert "has 2 workers, and its pod may use 1.5 CPUs" in message


@pytest.mark.parametrize("waits", [(WAIT, None, None), (replace(WAIT, pod_fraction=0.5),) * 3])
def test_half_of_the_ranks_are_too_few(waits) -> None:
    assert find_warning(run_plan(make_job(status=running()), *pods(*waits)).status, WarningType.INPUT) is None


def test_warning_ends_with_the_wait() -> None:
    status = run_plan(make_job(status=running()), *pods(WAIT, WAIT, WAIT)).status
    assert run_plan(make_job(status=status), *pods(WAIT, WAIT, WAIT)).events == ()
    ended = run_plan(make_job(status=status), *pods(None, None, None))
    assert not ended.status.warnings and [event.reason for event in ended.events] == ["Resolved"]


def test_lines_of_an_agent_are_limited() -> None:
    wait = replace(WAIT, lines=(SlowLine(location="x" * 5000, share=1),) * 9)
    received = decode_report(encode(replace(make_report(1, AgentState.RUNNING), input_wait=wait))).input_wait
    assert [len(line.location) for line in received.lines] == [200] * 3
