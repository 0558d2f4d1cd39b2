"""Tests reading the conditions that version 0.3.0 wrote."""

from __future__ import annotations

from disttrain_operator.core.model import PreflightState
from disttrain_operator.manifests.old_status import adapt_to_old_crd
from disttrain_operator.manifests.status import from_wire, to_wire
from support.api_objects import condition


def test_upgrade_keeps_problems_and_preflight_result() -> None:
    conditions = [
        condition("SameImage", "False", "ImagesDiffer"),
        condition("PreflightPassed", "True"),
        condition("Running", "True"),
        condition("Restarting", "False", "StartedOver"),
        condition("Checkpointed", "True", "Committed"),
    ]
    status = from_wire({"conditions": conditions})
    assert [c.type for c in status.conditions] == ["Running"]
    assert [(w.type, w.reason) for w in status.warnings] == [("Image", "ImagesDiffer"), ("Restart", "StartedOver")]
    assert status.preflight is PreflightState.FINISHED
    assert from_wire(to_wire(status)) == status


def test_preflight_result_survives_old_crd() -> None:
    status = from_wire({"conditions": [condition("PreflightPassed", "True"), condition("Running", "True")]})
    stored = adapt_to_old_crd(to_wire(status))
    del stored["preflight"], stored["preflightTime"]
    assert from_wire(stored) == status
