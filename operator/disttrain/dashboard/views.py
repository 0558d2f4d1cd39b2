"""Builds the JSON that the page shows. This module does no I/O.

A figure that is unknown is None, and the page leaves it out. Of the spec, only the image and the command are included,
because its environment may contain credentials.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from disttrain.dashboard.text import clean_json
from disttrain.sdk.job import Job, Worker
from disttrain_api.status import Condition, format_result_problems
from disttrain_contract import names
from disttrain_contract.failures import FailureClass
from disttrain_contract.history import CurveBuilder
from disttrain_operator.core.conditions import is_problem
from disttrain_operator.core.reporting.goodput import switch_bucket
from disttrain_operator.manifests import status as status_manifest
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.manifests.template import fill_short_fields

Json = dict[str, Any]


@dataclass(frozen=True, slots=True, kw_only=True)
class JobEntry:
    """A job and where it runs.

    Attributes:
        id: Identifies the job within its source.
        location: The namespace, or the output directory of a local run.
        is_abandoned: Whether the processes of a local run are gone although it has not ended.
        exited_at: For a local run whose processes are gone, the time of its last status.
    """

    id: str
    job: Job
    location: str
    is_local: bool = False
    is_abandoned: bool = False
    exited_at: datetime | None = None


def has_ended(entry: JobEntry, workers: Sequence[Worker]) -> bool:
    """Return whether the job has stopped and all of its pods have exited, so that its files are complete."""
    has_stopped = entry.job.finished or entry.job.suspended
    return entry.is_abandoned or (has_stopped and all(worker.ended for worker in workers))


def is_writing(entry: JobEntry, workers: Sequence[Worker]) -> bool:
    """Return whether ranks may be adding to the job's files. They are not while the job waits for a pod."""
    has_group = entry.job.is_condition_true("Running") or entry.job.is_condition_true("WorkersReady")
    return not has_ended(entry, workers) and (has_group or entry.job.finished)


def summarize_job(entry: JobEntry, now: datetime) -> Json:
    """Return a row of the job list."""
    job = entry.job
    status = entry.job.raw.get("status") or {}
    ledger = switch_bucket(status_manifest.from_wire(status).goodput, None, entry.exited_at or now)
    reasons = _list_reasons(job)
    is_not_finite = any(reason.startswith(FailureClass.NON_FINITE) for reason in reasons)
    return {
        "id": entry.id,
        "uid": job.uid,
        "name": job.name,
        "location": entry.location,
        "state": "Interrupted" if entry.is_abandoned else job.state,
        "problems": format_result_problems(job.status.problems),
        "reasons": reasons,
        # The status cannot hold NaN or infinity.
        "loss": (status.get("progress") or {}).get("loss", "not finite" if is_not_finite else None),
        "created": _to_seconds(job.created),
        "now": now.timestamp(),
        "progress": clean_json(status.get("progress")),
        "workers": job.workers,
        "recoveries": (status.get("recovery") or {}).get("count", 0),
        # Until its first step, the ledger takes a program for one that trains without reporting steps.
        "goodput": ledger.ratio if (status.get("progress") or {}).get("step") else None,
        "seconds": {str(bucket): seconds for bucket, seconds in ledger.seconds.items() if seconds > 0},
    }


def _list_reasons(job: Job) -> list[str]:
    """Return the reasons of a job's warnings and of its failure, by which the list can be filtered."""
    reasons = [warning.reason for warning in job.status.warnings or ()]
    if job.failed:
        last = job.status.recovery.last if job.status.recovery is not None else None
        reasons += [condition.reason for condition in job.status.conditions or () if condition.type == "Failed"]
        reasons += [last.failure_class] if last is not None and last.failure_class else []
    return reasons


def describe_job(entry: JobEntry, workers: Sequence[Worker], now: datetime) -> Json:
    """Return everything on a job's page except its curves and logs."""
    job = entry.job
    status = entry.job.raw.get("status") or {}
    program = [job.spec["entrypoint"]] if job.spec.get("entrypoint") else job.spec.get("command") or ()
    failures = [each | {"logRank": _find_log_rank(job, each)} for each in _list_failures(status)]
    # The failure that ends a job is not followed by a recovery.
    recovered = sum(failure.get("incarnation", 0) < status.get("incarnation", 0) for failure in failures)
    summary = summarize_job(entry, now)
    return summary | {
        "command": shlex.join(str(word) for word in (*program, *(job.spec.get("args") or ()))),
        "image": fill_short_fields(job.spec).get("image"),
        "integration": (status.get("instrumentation") or {}).get("integration"),
        "incarnation": status.get("incarnation", 0),
        "hasVolume": bool(job.spec.get("checkpoint")),
        "hasEnded": has_ended(entry, workers),
        "isWriting": is_writing(entry, workers),
        "notices": clean_json(_list_notices(entry)),
        "checkpoint": (status.get("checkpoint") or {}).get("lastCommitted"),
        "storedSnapshotStep": (status.get("checkpoint") or {}).get("storedSnapshotStep"),
        "timeline": _build_timeline(status, entry.exited_at or now),
        "failures": clean_json(failures),
        "tolerances": clean_json((status.get("recovery") or {}).get("tolerances") or []),
        "recoveryExact": exact.status if (exact := job.condition("RecoveryExact")) else None,
        "omittedFailures": max(0, summary["recoveries"] - recovered),
        "pods": _describe_workers(entry, workers),
    }


def _list_failures(status: Json) -> list[Json]:
    recovery = status.get("recovery") or {}
    failures = [*(recovery.get("history") or ()), *([recovery["last"]] if recovery.get("last") else ())]
    return [failure | {"failedAt": _to_seconds(parse_time(failure.get("failedAt")))} for failure in failures]


def _find_log_rank(job: Job, failure: Json) -> int:
    """Return the rank that has failed, or else the first rank of the pod that has."""
    if failure.get("rank") is not None:
        return int(failure["rank"])
    # A pod whose place a standby has taken is no member any more. It has begun with its index as its group rank.
    for indices in (job.members, range(len(job.members))):
        if failure.get("pod") in (pods := [names.pod_name(job.name, index) for index in indices]):
            return pods.index(failure["pod"]) * job.processes
    return 0


def _build_timeline(status: Json, now: datetime) -> list[Json]:
    parsed = status_manifest.from_wire(status)
    entries = parsed.goodput.timeline
    ends = [*(start for _, start in entries[1:]), parsed.completion_time or now]
    return [
        {"category": str(bucket), "start": start.timestamp(), "end": max(start, end).timestamp()}
        for (bucket, start), end in zip(entries, ends, strict=False)
    ]


def _list_notices(entry: JobEntry) -> list[Json]:
    """Return the warnings, the conditions that say why the job is not training, and the recovery checks."""
    job = entry.job
    advice = f"To resume it, repeat its command with --output-dir {shlex.quote(entry.location)}."
    if entry.is_abandoned:
        message = f"The run's processes are gone, but it did not finish. {advice}"
        return [{"level": "warning", "reason": "Interrupted", "message": message}]
    found = [(_get_level(c), c.reason, c.message) for c in job.status.conditions or () if _is_notable(job, c)]
    if entry.is_local and job.suspended:  # The condition tells how to resume a job on a cluster.
        found = [notice for notice in found if notice[1] != "Suspended"]
        found.append(("info", "Suspended", f"The run was stopped. {advice}"))
    shown = {reason for _, reason, _ in found}
    for warning in job.status.warnings or ():
        if warning.reason not in shown:
            level = "error" if warning.reason == "NonFiniteWeights" else "warning"
            found.append((level, warning.reason, warning.message))
    found.sort(key=lambda notice: ("error", "warning", "info").index(notice[0]))
    return [{"level": level, "reason": reason, "message": message} for level, reason, message in found]


def _is_notable(job: Job, condition: Condition) -> bool:
    is_bad = is_problem(condition.type, condition.status, condition.reason)
    match condition.type:
        case "Admitted" | "WorkersReady":
            return (is_bad or condition.status == "False") and not (job.finished or job.suspended)
        case "Succeeded" | "Suspended":
            return condition.status == "True" and condition.reason != "WorkersFinished"
        case "RecoveryExact":
            return condition.reason != "ChecksPending"
        case _:
            return is_bad


def _get_level(condition: Condition) -> str:
    if not is_problem(condition.type, condition.status, condition.reason):
        return "info"
    is_final = condition.type in ("Failed", "Succeeded", "Admitted")
    return "error" if is_final and condition.reason not in ("Preempted", "Evicted") else "warning"


def _describe_workers(entry: JobEntry, workers: Sequence[Worker]) -> list[Json]:
    """Describe the pods, and the members of a finished job whose pods are gone although others are kept."""
    rows = [(worker.index, _describe_worker(entry, worker)) for worker in workers]
    existing = {worker.index for worker in workers}
    if workers and entry.job.finished:
        for rank, index in enumerate(entry.job.members):
            if index not in existing:
                name = names.pod_name(entry.job.name, index)
                rows.append((index, {"name": name, "groupRank": rank, "status": "Deleted", "node": None}))
    return [row for _, row in sorted(rows, key=lambda row: row[0])]


def _describe_worker(entry: JobEntry, worker: Worker) -> Json:
    members = entry.job.members
    return {
        "name": worker.name,
        "groupRank": members.index(worker.index) if worker.index in members else None,
        "status": "Gone" if entry.is_abandoned and not worker.ended else worker.summary,
        "node": worker.node or None,
    }


def describe_history(builder: CurveBuilder, job_uid: str) -> Json:
    """Return the curves and checkpoints of each call, and the incarnations that ended in it.

    A curve is a list of steps and a list of values, in which "NaN", "inf" and "-inf" are strings. `undone` has the
    points that restarts have dropped, as far as they lie beyond the end of their curve.
    """
    calls = [
        {
            "call": curves.call,
            "series": _describe_series(curves.series_with_non_finite),
            "undone": _describe_series(curves.undone_series),
            "checkpoints": [
                {**record.values, "step": record.step, "time": record.time} for record in curves.checkpoints
            ],
            "incarnations": [number for number, call in builder.last_calls.items() if call == curves.call],
        }
        for curves in builder.get_curves(job_uid)
    ]
    return {"calls": calls} | ({"hasReplacedJob": True} if builder.has_replaced_job else {})


def _describe_series(series: Mapping[str, Sequence[tuple[int, float | str]]]) -> Json:
    return {clean_json(name): list(zip(*points, strict=True)) for name, points in series.items()}


def _to_seconds(moment: datetime | None) -> float | None:
    return moment.timestamp() if moment is not None else None
