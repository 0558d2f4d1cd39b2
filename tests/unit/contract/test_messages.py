"""Tests for encoding, validating and truncating protocol messages."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract import agent_protocol, rank_protocol, truncation
from disttrain_contract import messages as m
from disttrain_contract.failures import FailureClass

PROGRESS = m.Progress(step=7, total_steps=100, epoch=1, loss=0.5, samples_per_second=9.0, metrics={"accuracy": 0.9})
CHECKPOINT = m.Checkpoint(step=5, digest="ab", path="/c/step-5", incarnation=2, time="2030-01-01T00:00:00Z", bytes=4)
PROBLEM = m.CheckpointProblem(step=6, reason="DiskFull", message="no space left")
COPY = m.RemoteCopy(step=5, url="s3://bucket/job", reason="RemoteDenied", message="no")
RESTORE = m.Restore(step=5, source="volume", digest="ab", skipped=("step 6: torn",))
FAILURE = m.Failure(
    rank=3,
    local_rank=1,
    exit_code=1,
    failure_class=FailureClass.CODE,
    message="ValueError: no",
    traceback="Traceback…",
    step=7,
    seconds_ago=0.5,
)
FULL = agent_protocol.Report(
    incarnation=2,
    state=agent_protocol.AgentState.FAILED,
    processes=2,
    progress=PROGRESS,
    checkpoint=CHECKPOINT,
    checkpoint_problem=PROBLEM,
    remote_copy=COPY,
    restore=RESTORE,
    failure=FAILURE,
)
MEMBERS = agent_protocol.Membership(
    incarnation=2, workers=3, processes_per_worker=1, master_addr="10.0.0.1", master_port=29502
)


def report(**changes: Any) -> str:
    """Return a valid report as JSON, with the given top-level keys replaced."""
    return json.dumps(json.loads(agent_protocol.encode(FULL)) | changes)


def test_report_round_trip() -> None:
    assert truncation.decode_report(agent_protocol.encode(FULL)) == FULL
    small = agent_protocol.Report(incarnation=0, state=agent_protocol.AgentState.IDLE)
    assert truncation.decode_report(agent_protocol.encode(small)) == small


@pytest.mark.parametrize("members", [None, MEMBERS])
@pytest.mark.parametrize("stop", [None, "suspended"])
def test_assignment_round_trip(members: agent_protocol.Membership | None, stop: str | None) -> None:
    sent = agent_protocol.Assignment(job_uid="u", incarnation=2, membership=members, stop=stop)
    assert agent_protocol.decode_assignment(agent_protocol.encode(sent)) == sent


@pytest.mark.parametrize(
    ("event", "body"),
    [
        (rank_protocol.RankEvent.PROGRESS, PROGRESS),
        (rank_protocol.RankEvent.METRICS, m.LoggedMetrics(step=3, values={"accuracy": 0.5})),
        (rank_protocol.RankEvent.CHECKPOINT, CHECKPOINT),
        (rank_protocol.RankEvent.CHECKPOINT_PROBLEM, PROBLEM),
        (rank_protocol.RankEvent.REMOTE_COPY, COPY),
        (rank_protocol.RankEvent.RESTORE, RESTORE),
        (rank_protocol.RankEvent.FAILURE, FAILURE),
    ],
)
def test_rank_message_round_trip(event: rank_protocol.RankEvent, body: rank_protocol.RankBody) -> None:
    line = rank_protocol.encode_rank_message(event, body)
    assert line.count(b"\n") == 1 and line.endswith(b"\n")
    assert rank_protocol.decode_rank_message(line) == (event, body)


def test_unknown_keys_are_ignored() -> None:
    raw = json.loads(agent_protocol.encode(FULL))
    raw["shoe_size"], raw["failure"]["weather"] = 43, "rain"
    assert truncation.decode_report(json.dumps(raw)) == FULL


@pytest.mark.parametrize(
    "text",
    [
        "",
        "[]",
        "7",
        "null",
        "{",
        "{}",
        "[" * 60_000,
        report(incarnation="2"),
        report(incarnation=2.5),
        report(incarnation=True),
        report(incarnation=None),
        report(incarnation=2**63),
        report(state="asleep"),
        report(state=["failed"]),
        report(progress=[]),
        report(progress={"step": "x"}),
        report(progress={"loss": 1.0}),
        report(progress={"step": 1, "metrics": {"a": "b"}}),
        report(progress={"step": 1, "metrics": [1]}),
        report(restore={"step": 1, "source": "volume", "skipped": "all"}),
        report(restore={"step": 1, "source": "volume", "skipped": [1]}),
        report(failure={"rank": 1}),
        report(failure=json.loads(agent_protocol.encode(FULL))["failure"] | {"failure_class": 7}),
        report(failure=json.loads(agent_protocol.encode(FULL))["failure"] | {"seconds_ago": float("inf")}),
        '{"incarnation": ' + "9" * 5000 + ', "state": "idle"}',
    ],
)
def test_malformed_report_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError):
        truncation.decode_report(text)


ANY_TEXT = st.text(st.sampled_from("ab \0\ud800\u00e9\U0001f600"), max_size=8)
json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | ANY_TEXT,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(ANY_TEXT, inner, max_size=4),
    max_leaves=12,
)
fields_of_a_report = st.dictionaries(
    st.sampled_from(sorted(json.loads(agent_protocol.encode(FULL)))), json_values, max_size=4
)


@given(fields_of_a_report)
def test_decoded_report_is_strict_json(changes: dict[str, Any]) -> None:
    try:
        decoded = truncation.decode_report(report(**changes))
    except ValueError:
        return
    text = json.dumps(json.loads(agent_protocol.encode(decoded)), allow_nan=False)
    assert truncation.decode_report(text) == decoded
    for part in (decoded.failure and decoded.failure.message, decoded.checkpoint and decoded.checkpoint.path):
        (part or "").encode()


def test_non_finite_values_are_dropped() -> None:
    decoded = truncation.decode_report(
        report(progress={"step": 1, "loss": float("nan"), "metrics": {"a": float("inf"), "b": 1}})
    )
    assert decoded.progress == m.Progress(step=1, loss=None, metrics={"b": 1.0})


def test_oversized_report_is_truncated() -> None:
    raw = json.loads(agent_protocol.encode(FULL))
    raw["progress"]["metrics"] = {f"{'m' * 100}{i}": 1.0 for i in range(100)} | {str(i): 1.0 for i in range(100)}
    raw["failure"] |= {"message": "x" * 9000, "traceback": "a" * 9000 + "END"}
    raw["restore"]["skipped"] = ["y" * 5000] * 50
    raw["stall"] = raw["pause"] = {"step": 1, "phase": 8, "seconds": 2.0, "traceback": "a" * 9000 + "END"}
    decoded = truncation.decode_report(json.dumps(raw))
    assert decoded.progress and decoded.failure and decoded.restore and decoded.stall
    assert len(decoded.stall.traceback) == m.MAX_TRACEBACK and decoded.stall.traceback.endswith("END")
    assert decoded.pause == decoded.stall
    assert len(decoded.progress.metrics) <= m.MAX_METRICS
    assert all(len(name) <= m.MAX_METRIC_NAME for name in decoded.progress.metrics)
    assert len(decoded.failure.message) == m.MAX_TEXT
    assert len(decoded.failure.traceback) == m.MAX_TRACEBACK and decoded.failure.traceback.endswith("END")
    assert len(decoded.restore.skipped) == m.MAX_SKIPPED
    assert truncation.truncate_report(decoded) == decoded


@given(st.integers(0, 9000), st.integers(0, 2000), st.integers(0, 40), st.sampled_from("a\u00e9\U0001f600\n"))
def test_termination_message_fits_limit(tb: int, text: int, count: int, char: str) -> None:
    big = agent_protocol.Report(
        incarnation=3,
        state=agent_protocol.AgentState.FAILED,
        progress=m.Progress(step=1, metrics={f"metric {i} {char * 40}": 0.1 for i in range(count)}),
        restore=m.Restore(step=1, source="volume", skipped=(char * text,) * count),
        failure=m.Failure(
            rank=1,
            local_rank=0,
            exit_code=9,
            failure_class=FailureClass.OOM,
            message="killed " + char * text,
            traceback=char * tb,
        ),
    )
    encoded = truncation.encode_within(big, 4096)
    assert len(encoded.encode()) <= 4096
    decoded = truncation.decode_report(encoded)
    assert (decoded.incarnation, decoded.state) == (3, agent_protocol.AgentState.FAILED)
    assert decoded.failure and decoded.failure.exit_code == 9 and decoded.failure.message.startswith("killed ")


def test_truncation_keeps_end_of_traceback() -> None:
    long = replace(FULL, failure=replace(FAILURE, traceback="x" * 5000 + "ValueError: no"))
    decoded = truncation.decode_report(truncation.encode_within(long, 4096))
    assert decoded.failure and decoded.failure.traceback.endswith("ValueError: no")
    assert decoded.progress == PROGRESS


def test_deep_nesting_raises_value_error() -> None:
    """At some depth, parsing succeeds but formatting the error message exceeds the recursion limit."""
    for depth in range(700, 1000):
        nested = "[" * depth + "]" * depth
        text = f'{{"failure": {{"rank": 0, "stall": {{"phase": {nested}}}}}}}'
        with pytest.raises(ValueError):
            truncation.decode_report(text)


def test_unknown_mode_and_phase_are_accepted() -> None:
    decoded = truncation.decode_report(
        '{"incarnation": 1, "state": "running", "stall": {"step": 1, "phase": 99, "seconds": 1},'
        ' "instrumentation": {"integration": "Trainer", "recovery": "InProcess"}}'
    )
    assert decoded.instrumentation is not None and decoded.instrumentation.recovery is m.RecoveryMode.CHECKPOINT
    assert decoded.stall is not None and decoded.stall.phase.label == "between_steps"


def test_unknown_failure_class_becomes_outage() -> None:
    decoded = truncation.decode_report(agent_protocol.encode(FULL).replace("CodeError", "FromTomorrow"))
    assert decoded.failure is not None and decoded.failure.failure_class is FailureClass.OUTAGE
