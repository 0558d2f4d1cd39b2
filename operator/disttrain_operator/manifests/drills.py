"""Fire drills ↔ their JSON in the status."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_contract.drill import Fault
from disttrain_operator.core.model import Drilled
from disttrain_operator.manifests import raw

MAX_TEXT = 1000
"""Cut when it is read: what is written comes back the same, and is not taken for another drill."""


def to_wire(drill: Drilled) -> dict[str, Any]:
    """Nothing that is None."""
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
        "incarnation": drill.incarnation,
        "pod": drill.pod,
        "rank": drill.rank,
        "injected": drill.injected,
    }
    return {name: value for name, value in fields.items() if value is not None}


def from_wire(wire: Mapping[str, Any]) -> Drilled | None:
    """None for a fault that this operator does not know."""
    if wire.get("fault") not in set(Fault):
        return None
    return Drilled(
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
        incarnation=raw.integer(wire, "incarnation"),
        pod=raw.text(wire, "pod"),
        rank=raw.integer(wire, "rank"),
        injected=injected if isinstance(injected := wire.get("injected"), bool) else None,
    )


def all_of(status: Mapping[str, Any]) -> Iterator[Drilled]:
    """Those that a status holds."""
    for wire in raw.objects(status, "drills"):
        if (drill := from_wire(wire)) is not None:
            yield drill
