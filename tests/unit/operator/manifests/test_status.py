"""Tests the conversion of the status to and from JSON."""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Mapping
from dataclasses import is_dataclass, replace
from datetime import UTC, datetime, timedelta
from enum import Enum
from types import UnionType
from typing import Any, get_args, get_origin, get_type_hints

import jsonschema
import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_api import DistTrainJobStatus
from disttrain_api.crd import crd
from disttrain_api.schema import MAX_WORKERS
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import BestMetric, Checkpoint, EarlyTermination, Progress
from disttrain_operator.core.conditions import Condition, ConditionType, WarningType
from disttrain_operator.core.diagnosis import faults, findings
from disttrain_operator.core.model import (
    MAX_EARLIER_FAILURES,
    MAX_TIMELINE_ENTRIES,
    GoodputLedger,
    NodeFailure,
    Recovery,
    Runtime,
    RuntimeRef,
    StandbyFailures,
    Status,
    TimeBucket,
    WorkerCounts,
)
from disttrain_operator.core.workers import node_health
from disttrain_operator.manifests.codec import round_measurement
from disttrain_operator.manifests.status import from_wire, to_wire
from disttrain_operator.parsing.status_limits import shorten_status

TIMES = st.datetimes(min_value=datetime(2020, 1, 1), max_value=datetime(2090, 1, 1), timezones=st.just(UTC))  # noqa: DTZ001 - hypothesis adds the zone
INTEGERS = st.integers(min_value=0, max_value=2**53 - 1)
NUMBERS = st.floats()
TEXT = st.text(min_size=1, max_size=40)


def maybe(strategy: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.none() | strategy


CONDITIONS = st.lists(
    st.builds(
        Condition, type=st.sampled_from(ConditionType), status=st.sampled_from(["True", "False"]), reason=TEXT,
        message=st.text(max_size=40), since=TIMES, observed_generation=INTEGERS,
    ),
    unique_by=lambda c: c.type,
).map(lambda found: tuple(sorted(found, key=lambda c: list(ConditionType).index(c.type))))  # fmt: skip
STATUSES = st.builds(
    Status,
    conditions=CONDITIONS,
    state=maybe(TEXT),
    observed_generation=maybe(INTEGERS),
    incarnation=INTEGERS,
    attempts=INTEGERS,
    charges=st.lists(TIMES, max_size=3).map(tuple),
    charged_step=INTEGERS,
    without_progress=INTEGERS,
    goodput=st.builds(
        GoodputLedger,
        current=st.sampled_from(TimeBucket),
        since=TIMES,
        seconds=st.dictionaries(st.sampled_from(TimeBucket), st.floats(0, 1e9)),
    ),
    start_time=maybe(TIMES),
    completion_time=maybe(TIMES),
    restart_after=maybe(TIMES),
    replacing=st.lists(st.uuids().map(str), max_size=3).map(tuple),
    workers=st.builds(
        WorkerCounts,
        desired=INTEGERS,
        ready=INTEGERS,
        active=INTEGERS,
        standby=maybe(INTEGERS),
    ),
    members=st.lists(INTEGERS, max_size=5, unique=True).map(tuple),
    standby_failures=maybe(st.builds(StandbyFailures, failures=INTEGERS, failed_at=TIMES, cause=TEXT)),
    progress=maybe(
        st.builds(
            Progress,
            step=INTEGERS,
            total_steps=maybe(INTEGERS),
            epoch=maybe(INTEGERS),
            loss=maybe(NUMBERS),
            samples_per_second=maybe(NUMBERS),
            metrics=st.dictionaries(TEXT, NUMBERS, max_size=40),
            best=maybe(st.builds(BestMetric, metric=TEXT, value=NUMBERS, step=INTEGERS)),
            ended=maybe(st.builds(EarlyTermination, reason=TEXT, message=TEXT)),
        )
    ),
    checkpoint=maybe(
        st.builds(
            Checkpoint,
            step=INTEGERS,
            digest=TEXT,
            path=TEXT,
            incarnation=INTEGERS,
            time=TEXT,
            bytes=INTEGERS,
            seconds=NUMBERS,
        )
    ),
    inherited_step=maybe(INTEGERS),
    lost_steps=maybe(INTEGERS),
    resized_at_step=maybe(INTEGERS),
    node_failures=st.lists(st.builds(NodeFailure, TEXT, st.sampled_from(FailureClass), TIMES), max_size=3).map(tuple),
    recoveries=INTEGERS,
    last_recovery=maybe(
        st.builds(
            Recovery,
            incarnation=INTEGERS,
            cause=TEXT,
            failure_class=st.sampled_from(FailureClass),
            failed_at=TIMES,
            rank=maybe(INTEGERS),
            pod=maybe(TEXT),
            node=maybe(TEXT),
            exit_code=maybe(INTEGERS),
            traceback=maybe(TEXT),
            step=maybe(INTEGERS),
            restored_step=maybe(INTEGERS),
            source=maybe(TEXT),
            recover_seconds=maybe(NUMBERS),
            lost_steps=maybe(INTEGERS),
        )
    ),
)


@given(STATUSES)
def test_round_trip_is_stable(status: Status) -> None:
    """An idle job causes no writes only because of this property."""
    wire = json.loads(json.dumps(to_wire(status), allow_nan=False))
    assert to_wire(from_wire(wire)) == wire


SCHEMA = crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]
ALLOWED = jsonschema.Draft202012Validator(SCHEMA)
NOW = datetime(2030, 1, 1, tzinfo=UTC)


@given(STATUSES)
def test_status_matches_crd_schema(status: Status) -> None:
    wire = to_wire(status, eta_seconds=3)
    ALLOWED.validate(wire)
    DistTrainJobStatus.model_validate(wire)


def list_unbounded(schema: dict[str, Any], path: str) -> Iterator[str]:
    is_open_map = "additionalProperties" in schema and "maxProperties" not in schema
    if is_open_map or (schema["type"] == "array" and "maxItems" not in schema):
        yield path
    for name, child in schema.get("items", schema).get("properties", {}).items():
        yield from list_unbounded(child, f"{path}.{name}")


def test_every_list_is_bounded() -> None:
    assert list(list_unbounded(SCHEMA, "status")) == []


def fill(hint: Any, *, is_oversized: bool = True) -> Any:
    """Return a value with all fields set. Its strings and the last entry of each list exceed every limit."""
    if isinstance(hint, UnionType):
        return fill(get_args(hint)[0], is_oversized=is_oversized)
    if hint is GoodputLedger:
        seconds = dict.fromkeys(TimeBucket, 1.0)
        return GoodputLedger(TimeBucket.QUEUED, NOW, seconds, ((TimeBucket.QUEUED, NOW),) * 5000, NOW)
    if hint is Runtime:  # The CRD of the runtime bounds it.
        return Runtime(ref=RuntimeRef("TrainRuntime", "a"), generation=1, template="{}", allowed_overrides=("env",))
    if get_origin(hint) is tuple:
        item = get_args(hint)[0]
        earlier = [fill(item, is_oversized=False)] * 5000 if is_oversized else []
        return (*earlier, fill(item, is_oversized=is_oversized))
    if get_origin(hint) is Mapping:
        return {str(number): 1.0 for number in range(5000)}
    if is_dataclass(hint):
        values = {name: fill(each, is_oversized=is_oversized) for name, each in get_type_hints(hint).items()}
        return hint(**values | {"status": "True"} if hint is Condition else values)
    if issubclass(hint, Enum):
        return list(hint)[-1]
    return {str: "x" * (40_000 if is_oversized else 1), datetime: NOW, int: 1, float: 1.0, bool: True}[hint]


def list_missing(schema: dict[str, Any], wire: dict[str, Any], path: str) -> Iterator[str]:
    for name, child in schema.get("items", schema).get("properties", {}).items():
        if name not in wire:
            yield f"{path}.{name}"
        else:
            yield from list_missing(child, wire[name][-1] if "items" in child else wire[name], f"{path}.{name}")


def test_oversized_status_is_shortened_to_the_schema() -> None:
    wire = shorten_status(to_wire(fill(Status), eta_seconds=3))
    ALLOWED.validate(wire)
    assert wire["recovery"]["history"][-1]["cause"].startswith("xx"), "the newest entries are kept"
    # These are written only for other values than those of `fill`.
    absent = [
        "status.selector",  # The reconciler adds it.
        "status.workers.ready",
        "status.workers.active",
        "status.instrumentation.canResize",
        "status.goodput.ratio",
    ]
    assert list(list_missing(SCHEMA, wire, "status")) == absent


@pytest.mark.parametrize(
    ("path", "limit"),
    [
        ("conditions", len(ConditionType)),
        ("warnings", len(WarningType)),
        ("members", MAX_WORKERS),
        ("goodput.timeline", MAX_TIMELINE_ENTRIES),
        ("recovery.history", MAX_EARLIER_FAILURES),
        ("recovery.occurrences", faults.MAX_OCCURRENCES),
        ("recovery.tolerances", findings.MAX_TOLERANCES),
        ("recovery.nodeFailures", node_health.MAX_RECORDED),
    ],
)
def test_schema_has_room_for_what_the_planner_keeps(path: str, limit: int) -> None:
    schema = SCHEMA
    for name in path.split("."):
        schema = schema["properties"][name]
    assert limit <= schema["maxItems"]


LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.text()
KEYS = st.sampled_from(
    [
        "conditions",
        "progress",
        "recovery",
        "last",
        "step",
        "metrics",
        "checkpoint",
        "lastCommitted",
        "workers",
        "type",
        "class",
    ]
)


@given(st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner), max_leaves=20))
def test_arbitrary_input_does_not_raise(junk: Any) -> None:
    assert isinstance(from_wire(junk), Status)


def test_list_in_place_of_an_enum_is_dropped() -> None:
    assert from_wire({"goodput": {"current": []}}) == Status()


def test_timestamps_keep_milliseconds() -> None:
    failed_at = datetime(2030, 1, 1, 0, 0, 0, 250000, tzinfo=UTC)
    last = Recovery(incarnation=1, cause="x", failure_class=FailureClass.CODE, failed_at=failed_at)
    restart_after = failed_at + timedelta(milliseconds=1500)
    back = from_wire(to_wire(Status(last_recovery=last, restart_after=restart_after)))
    assert back.last_recovery == last and back.restart_after == restart_after


def test_unknown_fields_and_values_are_ignored() -> None:
    wire = to_wire(Status(incarnation=3, attempts=2, last_recovery=None)) | {"invented": {"a": 1}}
    wire["conditions"] = [{"type": "Invented", "status": "True", "lastTransitionTime": "2030-01-01T00:00:00Z"}]
    wire["recovery"]["last"] = {"incarnation": 2, "class": "Invented", "failedAt": "2030-01-01T00:00:00Z"}
    back = from_wire(wire)
    assert (back.incarnation, back.attempts, back.conditions, back.last_recovery) == (3, 2, (), None)


@pytest.mark.parametrize("loss", [math.nan, math.inf, -math.inf, "0.5", True])
def test_non_finite_loss_is_omitted(loss: Any) -> None:
    assert "loss" not in to_wire(Status(progress=Progress(step=1, loss=loss)))["progress"]


def test_measurements_are_rounded() -> None:
    assert round_measurement(0.123456789) == 0.123457 and round_measurement(1234567.0) == 1234570.0


def test_zero_lost_steps_are_written_without_checkpoint() -> None:
    assert to_wire(Status(lost_steps=0))["checkpoint"] == {"lostSteps": 0}
    assert "checkpoint" not in to_wire(Status())


@pytest.mark.parametrize("members", [[0, "1"], [0, 0], [0, -1], [True, 0], "01", None])
def test_invalid_members_are_discarded_together(members: Any) -> None:
    assert from_wire({"members": members}).members == ()
    assert from_wire({"members": [0, 3, 2]}).members == (0, 3, 2)


def test_malformed_progress_is_sanitized() -> None:
    nonsense: Any = Progress(step="ten", total_steps=2**70, epoch=1.5, metrics={"a": "b", "c": 1.0})  # type: ignore[arg-type]
    assert to_wire(Status(progress=nonsense))["progress"] == {"step": 0, "metrics": {"c": 1.0}}


def test_summary_counts_finished_workers() -> None:
    done = Status(workers=WorkerCounts(desired=3, ready=1), finished=(0, 2))
    assert to_wire(done)["workers"] == {"desired": 3, "ready": 1, "active": 0, "summary": "3/3"}
    ended = Status(workers=WorkerCounts(desired=3, ready=1), finished=(0, 1, 2), completion_time=NOW)
    assert to_wire(ended)["workers"] == {"desired": 3, "summary": "3/3"}


def test_checkpoint_and_replacing_round_trip() -> None:
    saved = Checkpoint(
        step=5, digest="sha256:a", path="p", incarnation=2, time="2030-01-01T00:00:00Z", bytes=1 << 40, seconds=1.5
    )
    assert from_wire(to_wire(Status(checkpoint=saved))).checkpoint == saved
    assert from_wire(to_wire(replace(Status(), replacing=("a", "b")))).replacing == ("a", "b")
