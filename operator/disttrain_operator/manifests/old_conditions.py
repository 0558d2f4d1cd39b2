"""Reads the conditions of version 0.3.0 that have become warnings or fields, so that an upgrade loses none."""

from __future__ import annotations

from typing import Any

from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import PreflightState
from disttrain_operator.manifests import raw

_WARNINGS = {
    ("Learning", "False"): WarningType.LEARNING,
    ("Stuck", "True"): WarningType.STUCK,
    ("FilesConsistent", "False"): WarningType.FILES,
    ("SameImage", "False"): WarningType.IMAGE,
    ("Restarting", "StartedOver"): WarningType.RESTART,
    ("RestoreSourceValid", "False"): WarningType.RESTORE,
    ("RestoreSourceValid", "SkippedCorrupt"): WarningType.RESTORE,
    ("Checkpointed", "False"): WarningType.CHECKPOINT,
    ("RemoteCopied", "False"): WarningType.REMOTE_COPY,
    ("PreflightPassed", "SlowNodeKept"): WarningType.PREFLIGHT,
    ("PreflightPassed", "PreflightInconclusive"): WarningType.PREFLIGHT,
}
"""By the type of a condition and its status or reason. The planner finds all other problems again."""


def convert_old_conditions(status: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON of a status with the warnings and fields that its old conditions stand for."""
    fields: dict[str, Any] = {}
    for condition in raw.objects(status, "conditions"):
        kind, value, reason = (str(condition.get(key)) for key in ("type", "status", "reason"))
        since = condition.get("lastTransitionTime")
        if warning := _WARNINGS.get((kind, value)) or _WARNINGS.get((kind, reason)):
            fields.setdefault("warnings", []).append({**condition, "type": warning.value, "since": since})
        if kind == "PreflightPassed" and reason not in ("PreflightRunning", "PreflightFailed"):
            fields |= {"preflight": PreflightState.FINISHED.value, "preflightTime": since}
    return fields | status
