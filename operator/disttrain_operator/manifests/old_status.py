"""Reads a status that version 0.3.0 wrote, so that a job can run through an upgrade."""

from __future__ import annotations

from collections.abc import Mapping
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


_RENAMED = {"survivor": "memory", "buddy": "memory", "SurvivorCheckpoint": "Checkpoint"}
_PLAIN_RESUME = "only the framework's own resume is used"
_OOM_KILLS = ("out of memory: killed by the kernel", "was killed for lack of memory (OOMKilled)")
"""Version 0.3.0 recorded these facts only as text. Its agents still do so after the upgrade."""


def convert_old_status(status: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON of an unpacked status with the current fields and values in place of those of 0.3.0."""
    recovery = dict(raw.obj(status, "recovery"))
    if last := raw.obj(recovery, "last"):
        recovery["last"] = _convert_failure(last)
        recovery["history"] = [_convert_failure(failure) for failure in raw.objects(recovery, "history")]
    instrumentation = _rename_values(raw.obj(status, "instrumentation"), "recovery")
    return _convert_conditions(status) | {"recovery": recovery, "instrumentation": instrumentation}


def adapt_to_old_crd(status: dict[str, Any]) -> dict[str, Any]:
    """Record a finished preflight check as a condition. The CRD of 0.3.0 prunes the field, so it would never end."""
    if status.get("preflight") != PreflightState.FINISHED:
        return status
    condition = {
        "type": "PreflightPassed",
        "status": "Unknown",
        "reason": "Finished",
        "message": "the check has ended, and the job's events have its result",
        "lastTransitionTime": status["preflightTime"],
    }
    return status | {"conditions": [*status.get("conditions", ()), condition]}


def _convert_failure(failure: Mapping[str, Any]) -> dict[str, Any]:
    fields = _rename_values(failure, "source", "method")
    if _PLAIN_RESUME in (raw.text(failure, "fallback") or ""):
        fields["plainResume"] = True
    if any(text in (raw.text(failure, "cause") or "") for text in _OOM_KILLS):
        fields["oomKill"] = True
    return fields


def _rename_values(fields: Mapping[str, Any], *keys: str) -> dict[str, Any]:
    return {**fields, **{key: _RENAMED[old] for key in keys if (old := raw.text(fields, key) or "") in _RENAMED}}


def _convert_conditions(status: dict[str, Any]) -> dict[str, Any]:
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
