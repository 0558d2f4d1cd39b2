"""Stores the bookkeeping of a status as one line of JSON in `status.controller`.

`kubectl describe` prints a line for every field, so only what a person looks for is stored in fields of its own. The
reconciler calls `pack_status` just before a write, and every reader begins with `unpack_status`.

The CRD also accepts each packed field at its own path. Version 0.3.0 stored it there, and the API server would prune it
from a running job before the new operator could read it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from disttrain_operator.core.model import TimeBucket

CONTROLLER = "controller"

PACKED_FIELDS: Mapping[str, tuple[str, ...]] = {
    # A new field that only the planner needs is an ordinary field of the status, and is listed here.
    "status": (
        "attempts",
        "startTime",
        "firstRunTime",
        "restartAfter",
        "replacing",
        "finished",
        "image",
        "preflight",
        "preflightTime",
        "remoteRecoveryTime",
        "lacksReference",
    ),
    "status.workers": ("desired", "active", "succeeded", "failed"),
    "status.progress": ("epoch", "samplesPerSecond", "stepTimes"),
    "status.source": ("digest",),
    "status.instrumentation": ("canResize",),
    "status.checkpoint": ("resizedAtStep",),
    "status.checkpoint.lastCommitted": ("digest", "path", "time", "incarnation", "bytes", "seconds", "stalledSeconds"),
    "status.recovery": (
        "history",
        "checks",
        "restoreReason",
        "restoreMessage",
        "snapshotUse",
        "training",
        "startupSeconds",
        "charged",
        "chargedStep",
        "waiver",
        "withoutProgress",
        "occurrences",
        "replacement",
    ),
    "status.recovery.last": (
        "incarnation",
        "pod",
        "node",
        "step",
        "detectSeconds",
        "plainResume",
        "oomKill",
    ),
    "status.recovery.snapshot": ("everySteps", "everySeconds", "pauseSeconds", "transferSeconds", "bytes"),
    "status.goodput": ("current", "since", "lastStepTime", "timeline", *(f"{bucket}Seconds" for bucket in TimeBucket)),
}
"""The names of the packed fields, by the path of their object."""
RESULT_FIELDS = frozenset(
    {"status.startTime", "status.checkpoint.lastCommitted.path", "status.checkpoint.lastCommitted.digest"}
)
"""The packed fields that a finished job has at their own path, where the next step of a pipeline can read them."""


def pack_status(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON of a status with its bookkeeping moved into `controller`."""
    shown, packed = _split(status, "status", RESULT_FIELDS if status.get("completionTime") else frozenset())
    members = shown.get("members")
    # Any other group is worth showing, and an older operator needs it after a rollback.
    if members and len(members) == status["workers"]["desired"] and members == list(range(len(members))):
        packed["members"] = shown.pop("members")
    return shown | {CONTROLLER: json.dumps(packed, separators=(",", ":"))}


def unpack_status(status: object) -> dict[str, Any]:
    """Return the JSON of a status with every field at its own path. A malformed `controller` counts as empty."""
    shown = dict(status) if isinstance(status, Mapping) else {}
    try:
        packed = json.loads(shown.pop(CONTROLLER, "{}"))
    except (TypeError, ValueError, RecursionError):
        return shown
    return _merge(shown, packed) if isinstance(packed, dict) else shown


def unpack_job(job: Mapping[str, Any]) -> dict[str, Any]:
    """Return the JSON of a job with its status unpacked."""
    return {key: unpack_status(value) if key == "status" else value for key, value in job.items()}


def _split(fields: Mapping[str, Any], path: str, kept: frozenset[str]) -> tuple[dict[str, Any], dict[str, Any]]:
    shown, packed = {}, {}
    for name, value in fields.items():
        if name in PACKED_FIELDS[path] and f"{path}.{name}" not in kept:
            packed[name] = value
        elif f"{path}.{name}" in PACKED_FIELDS and value:
            inner_shown, inner_packed = _split(value, f"{path}.{name}", kept)
            if inner_shown:
                shown[name] = inner_shown
            if inner_packed:
                packed[name] = inner_packed
        else:
            shown[name] = value
    return shown, packed


def _merge(shown: dict[str, Any], packed: dict[str, Any]) -> dict[str, Any]:
    merged = dict(shown)
    for name, value in packed.items():
        if name not in shown:
            merged[name] = value
        elif isinstance(value, dict) and isinstance(shown[name], dict):
            merged[name] = _merge(shown[name], value)
    return merged
