"""Converts the entries of `status.drills` to and from JSON, for `status` and for the drill annotation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_contract.drill import Fault
from disttrain_operator.core.model import DrillRecord
from disttrain_operator.manifests import raw

MAX_TEXT = 1000
"""Text is truncated when it is read, so that a record stays equal after a write and is not taken for a new one."""


def to_wire(drill: DrillRecord) -> dict[str, Any]:
    """Return the JSON of a record, without fields that are None."""
    fields = {
        "fault": str(drill.fault),
        "where": drill.where,
        "step": drill.step,
        "recovered": drill.recovered,
        "class": drill.failure_class,
        "cause": drill.cause,
        "detectSeconds": drill.detect_seconds,
        "recoverSeconds": drill.recover_seconds,
        "source": drill.source,
        "lostSteps": drill.lost_steps,
    }
    return {name: value for name, value in fields.items() if value is not None}


def from_wire(wire: Mapping[str, Any]) -> DrillRecord | None:
    """Parse a record. Return None if its fault is unknown to this operator."""
    if wire.get("fault") not in set(Fault):
        return None
    return DrillRecord(
        fault=Fault(wire["fault"]),
        where=(raw.text(wire, "where") or "")[:MAX_TEXT],
        step=raw.integer(wire, "step") or 0,
        recovered=wire.get("recovered") is True,
        failure_class=raw.text(wire, "class"),
        cause=(raw.text(wire, "cause") or "")[:MAX_TEXT] or None,
        detect_seconds=raw.number(wire, "detectSeconds"),
        recover_seconds=raw.number(wire, "recoverSeconds"),
        source=raw.text(wire, "source"),
        lost_steps=raw.integer(wire, "lostSteps"),
    )


def parse_records(status: Mapping[str, Any]) -> Iterator[DrillRecord]:
    """Yield the records of a status in JSON form that can be parsed."""
    for wire in raw.objects(status, "drills"):
        if (drill := from_wire(wire)) is not None:
            yield drill
