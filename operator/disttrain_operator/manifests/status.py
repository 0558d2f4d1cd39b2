"""Converts the planner's `Status` to and from the JSON of a DistTrainJob's status.

A status that is read back serializes to the same JSON, which is why an idle job causes no writes. Values that cannot be
parsed or represented are omitted and never raise, because they may come from another operator version or a faulty
agent.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from types import MappingProxyType
from typing import Any

from disttrain_contract.messages import MAX_METRICS, Checkpoint, EarlyTermination, Instrumentation, Progress, Training
from disttrain_contract.rollback import Repetition, Rollback
from disttrain_operator.core.conditions import Condition, Conditions, ConditionType, JobWarning
from disttrain_operator.core.model import (
    GangStatus,
    GoodputLedger,
    ImageVersion,
    NodeFailure,
    Occurrence,
    Recovery,
    Replacement,
    RestartSafety,
    RevisionState,
    StandbyFailures,
    Status,
    TimeBucket,
    Tolerance,
    WorkerCounts,
)
from disttrain_operator.core.reporting.summary import list_problems
from disttrain_operator.manifests import raw, runtime
from disttrain_operator.manifests.codec import MAX_TEXT, Field, Layouts, derive_codec, round_measurement
from disttrain_operator.manifests.meta import rfc3339

Wire = dict[str, Any]

FORMAT_VERSION = 1
"""Increase it when this operator can no longer continue a job from the status that the last release has written."""


def to_wire(status: Status, *, eta_seconds: int | None = None) -> Wire:
    """Return the JSON of a status, including the values that are computed for display and never read back."""
    wire: Wire = {"formatVersion": FORMAT_VERSION} | _STATUS.write(status)
    workers = wire["workers"]
    if status.completion_time is not None:
        del workers["ready"], workers["active"]
    workers["summary"] = f"{workers.get('ready', 0) + len(status.finished)}/{status.workers.desired}"
    if problems := list_problems(status):
        wire["problems"] = ",".join(problems)
    if "progress" in wire:
        if eta_seconds is not None:
            wire["progress"]["etaSeconds"] = eta_seconds
        # An open bucket is not in the sums yet.
        if status.goodput.current is None and (ratio := status.goodput.ratio) is not None:
            wire["goodput"]["ratio"] = ratio
    return wire


def from_wire(wire: object) -> Status:
    """Parse the JSON of a status, ignoring unknown and malformed fields."""
    return _STATUS.read(wire) or Status()


def has_other_format(wire: Mapping[str, Any]) -> bool:
    """Return whether the JSON is the status of a job that an operator with another `FORMAT_VERSION` has started."""
    return bool(wire.get("incarnation")) and wire.get("formatVersion") != FORMAT_VERSION


def _read_conditions(wire: object) -> Conditions:
    """Return the first condition of each type, in the order of `ConditionType`."""
    by_type = {condition.type: condition for condition in reversed(_CONDITIONS.read(wire) or ())}
    return tuple(by_type[kind] for kind in ConditionType if kind in by_type)


def _read_indices(wire: object) -> tuple[int, ...]:
    """Parse distinct worker indices. One bad entry discards the list, since skipping it would shift the group ranks."""
    if not isinstance(wire, list) or not all(type(index) is int and index >= 0 for index in wire):
        return ()
    return tuple(wire) if len(set(wire)) == len(wire) else ()


def _read_metrics(wire: object) -> dict[str, float]:
    return {k: v for k, v in wire.items() if type(v) in (int, float)} if isinstance(wire, dict) else {}


def _write_metrics(metrics: dict[str, float]) -> Wire | None:
    finite = {str(k): m for k, v in metrics.items() if (m := round_measurement(v)) is not None}
    return dict(sorted(finite.items())[:MAX_METRICS]) or None


def _read_goodput(wire: object) -> GoodputLedger | None:
    if not isinstance(wire, dict):
        return None
    ledger: GoodputLedger = _LEDGER.read(wire)
    seconds = {b: s for b in TimeBucket if (s := raw.number(wire, f"{b}Seconds")) is not None}
    entries = ((_BUCKET.read(e.get("category")), _TIME.read(e.get("start"))) for e in raw.objects(wire, "timeline"))
    return replace(
        ledger if ledger.current and ledger.since else GoodputLedger(),
        seconds=MappingProxyType(seconds),
        timeline=tuple(filter(all, entries)),
    )


def _write_goodput(ledger: GoodputLedger) -> Wire:
    wire: Wire = _LEDGER.write(ledger) or {}
    wire |= {f"{bucket}Seconds": ledger.seconds[bucket] for bucket in TimeBucket if bucket in ledger.seconds}
    if ledger.timeline:
        wire["timeline"] = [{"category": str(b), "start": _TIME.write(start)} for b, start in ledger.timeline]
    return wire


_ALWAYS = Field(always=True)
_MAY_BE_EMPTY = Field(fallback="")
_IN_CHECKPOINT = Field(parent="checkpoint")
_IN_RECOVERY = Field(parent="recovery")
_LAYOUTS: Layouts = {
    Status: {
        "conditions": Field(always=True, read=_read_conditions),
        "incarnation": _ALWAYS,
        "attempts": _ALWAYS,
        "workers": _ALWAYS,
        "first_run": Field("firstRunTime"),
        "members": Field(read=_read_indices, write=list),
        "finished": Field(read=_read_indices, write=list),
        "standby_failures": Field("standby"),
        "runtime": Field(read=lambda v: runtime.from_wire(v) if isinstance(v, dict) else None, write=runtime.to_wire),
        "goodput": Field(read=_read_goodput, write=_write_goodput),
        "first_spike_step": Field(parent="progress"),
        "checkpoint": Field("lastCommitted", parent="checkpoint"),
        "is_uploaded": Field("uploaded", parent="checkpoint"),
        "stored_snapshot_step": _IN_CHECKPOINT,
        "inherited_step": _IN_CHECKPOINT,
        "inherited_path": _IN_CHECKPOINT,
        "lost_steps": _IN_CHECKPOINT,
        "resized_at_step": _IN_CHECKPOINT,
        "recoveries": Field("count", parent="recovery", always=True),
        "last_recovery": Field("last", parent="recovery"),
        "earlier_recoveries": Field("history", parent="recovery"),
        "charges": Field("charged", parent="recovery"),
        "charged_step": Field(parent="recovery", write=int),  # Dropping a huge step would refill the budget.
        "remote_copy": _IN_CHECKPOINT,
        "restore_reason": _IN_RECOVERY,
        "restore_message": _IN_RECOVERY,
        "checks": _IN_RECOVERY,
        "snapshot": _IN_RECOVERY,
        "snapshot_use": _IN_RECOVERY,
        "training": _IN_RECOVERY,
        "startup_seconds": _IN_RECOVERY,
        "without_progress": _IN_RECOVERY,
        "waiver": _IN_RECOVERY,
        "node_failures": _IN_RECOVERY,
        "occurrences": _IN_RECOVERY,
        "replacement": _IN_RECOVERY,
        "tolerances": _IN_RECOVERY,
        "has_finite_trial": Field("finiteTrial", parent="recovery"),
        "restart_safety": _IN_RECOVERY,
        "torchrun_fallback": _IN_RECOVERY,
        "rollbacks": _IN_RECOVERY,
        "repetition": _IN_RECOVERY,
    },
    Condition: {
        "status": Field(read=lambda v: v if v in ("True", "False", "Unknown") else None),
        "reason": Field(fallback="Unknown"),
        "message": _MAY_BE_EMPTY,
        "since": Field("lastTransitionTime", write=rfc3339),
        "observed_generation": Field(fallback=0),
    },
    JobWarning: {"message": _MAY_BE_EMPTY, "since": Field(write=rfc3339)},
    WorkerCounts: dict.fromkeys(("desired", "ready", "active"), _ALWAYS),
    StandbyFailures: {"cause": _MAY_BE_EMPTY},
    GangStatus: {"releases": Field(read=lambda v: max(0, v) if type(v) is int else None)},
    ImageVersion: {"name": _MAY_BE_EMPTY, "is_pinned": Field("pinned"), "is_local_id": Field("local")},
    Progress: {
        "loss_spike": None,
        "metrics": Field(read=_read_metrics, write=_write_metrics),
        **dict.fromkeys(("straggler", "unchanged_since", "parameters_changed", "evaluated", "snapshot"), None),
        **dict.fromkeys(("is_balanced", "verified_step", "has_equal_replicas"), None),
    },
    Instrumentation: dict.fromkeys(
        ("not_recoverable", "is_incomplete", "is_unprotected", "restart_obstacle", "own_resume_step", "awaits_workers"),
        None,
    )
    | {"reads_own_files": None},
    Repetition: {"is_retry": Field("retry"), "is_noise": Field("noise")},
    Rollback: {"is_unnamed": Field("unnamed"), "cause": _MAY_BE_EMPTY},
    RevisionState: {"number": _ALWAYS, "is_pending": Field("pending")},
    RestartSafety: {"is_safe": Field("safe", always=True)},
    Training: {"script": _MAY_BE_EMPTY, "key": _MAY_BE_EMPTY},
    EarlyTermination: {"message": _MAY_BE_EMPTY},
    Checkpoint: {
        "path": _MAY_BE_EMPTY,
        "incarnation": Field(fallback=0),
        "time": Field(fallback="", write=lambda v: str(v)[:64]),
        **dict.fromkeys(("bytes", "seconds", "stalled_seconds"), _ALWAYS),
    },
    Recovery: {
        "cause": _MAY_BE_EMPTY,
        "failure_class": Field("class"),
        "traceback": Field(write=lambda v: v[-MAX_TEXT:] or None),
    },
    NodeFailure: {"failure_class": Field("class")},
    Replacement: {"failure_class": Field("class"), "is_working": Field("working")},
    Occurrence: {
        "failure_class": Field("class"),
        "is_ambiguous": Field("ambiguous"),
        "is_unrestored": Field("unrestored"),
    },
    Tolerance: {"failure_class": Field("class")},
    GoodputLedger: {"seconds": None, "timeline": None, "last_step_at": Field("lastStepTime")},
}
_STATUS = derive_codec(Status, _LAYOUTS)
_CONDITIONS = derive_codec(Conditions, _LAYOUTS)
_LEDGER = derive_codec(GoodputLedger, _LAYOUTS)
_BUCKET = derive_codec(TimeBucket, _LAYOUTS)
_TIME = derive_codec(datetime, _LAYOUTS)
