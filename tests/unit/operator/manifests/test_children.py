"""Tests the Service, claim and event manifests, and the parsing helpers that they share."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract import labels
from disttrain_operator.core.actions import Event
from disttrain_operator.manifests import claim, event, meta, quantity, raw, service
from support.raw_objects import NOW, make_parsed_job


def test_service_is_headless_and_publishes_unready_pods() -> None:
    manifest = service.build_service(make_parsed_job())
    assert manifest["spec"]["clusterIP"] == "None" and manifest["spec"]["publishNotReadyAddresses"] is True
    assert manifest["spec"]["selector"] == {labels.JOB: "mnist"}
    assert manifest["metadata"]["labels"]["velero.io/exclude-from-backup"] == "true"
    assert manifest["metadata"]["name"] == "mnist" and meta.controller_uid(manifest) == "job-uid"


def test_claim_has_no_owner() -> None:
    job = make_parsed_job(
        checkpoint={"volume": {"size": "2Gi", "storageClassName": "fast", "accessModes": ["ReadWriteOnce"]}}
    )
    assert job.spec.claim is not None
    manifest = claim.build_claim(job, job.spec.claim)
    assert "ownerReferences" not in manifest["metadata"]
    assert manifest["metadata"]["name"] == "mnist-checkpoints" and manifest["metadata"]["labels"][labels.JOB] == "mnist"
    assert manifest["spec"] == {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "2Gi"}},
        "storageClassName": "fast",
    }


def test_claim_defaults_to_read_write_many() -> None:
    job = make_parsed_job(checkpoint={"volume": {"size": "1Gi"}})
    assert job.spec.claim is not None
    assert claim.build_claim(job, job.spec.claim)["spec"]["accessModes"] == ["ReadWriteMany"]


def make_event(message: str = "rank 0 died", transition: str = "7", reason: str = "CodeError") -> dict[str, Any]:
    warning = Event(reason, message, warning=True)
    return event.build_event(make_parsed_job(), warning, transition=transition, reporter="operator-0", now=NOW)


def test_event_name_is_deterministic() -> None:
    assert make_event()["metadata"]["name"] == make_event()["metadata"]["name"]
    assert (
        len(
            {
                make_event()["metadata"]["name"],
                make_event(transition="8")["metadata"]["name"],
                make_event("x")["metadata"]["name"],
            }
        )
        == 3
    )


def test_event_references_job_and_is_truncated() -> None:
    manifest = make_event("ü" * 2000)
    assert manifest["involvedObject"]["uid"] == "job-uid" and manifest["type"] == "Warning"
    assert len(manifest["message"].encode()) <= 1024 and manifest["message"].endswith("…")
    assert manifest["eventTime"] == "2030-01-01T00:00:00.000000Z"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("500m", "0.5"),
        ("2", "2"),
        (2, "2"),
        ("4Gi", str(4 << 30)),
        ("1.5Ki", "1536"),
        ("1e3", "1000"),
        ("2k", "2000"),
        ("9n", "9E-9"),
    ],
)
def test_quantities(text: object, value: str) -> None:
    assert quantity.parse(text) == Decimal(value)


@given(st.one_of(st.text(), st.none(), st.lists(st.integers()), st.floats(), st.booleans()))
def test_invalid_quantity_does_not_raise(junk: object) -> None:
    found = quantity.parse(junk)
    assert found is None or isinstance(found, Decimal)


def test_timestamps_round_trip_to_milliseconds() -> None:
    moment = datetime(2030, 1, 2, 3, 4, 5, 678000, tzinfo=UTC)
    assert meta.parse_time(meta.rfc3339(moment, fraction=True)) == moment
    assert meta.rfc3339(moment) == "2030-01-02T03:04:05Z"
    assert meta.parse_time("yesterday") is None and meta.parse_time(7) is None


def test_boolean_is_not_a_number() -> None:
    assert raw.integer({"n": True}, "n") is None and raw.number({"n": False}, "n") is None


@pytest.mark.parametrize("references", [None, [], {}, [{"uid": "x"}], [7], "x"])
def test_controller_uid_without_controller(references: Any) -> None:
    assert meta.controller_uid({"metadata": {"ownerReferences": references}}) is None
