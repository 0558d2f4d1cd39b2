"""Converts the planner's `Status` to and from the JSON of a DistTrainJob's status.

A status that is read back serializes to the same JSON, which is why an idle job causes no writes. Values that cannot be
parsed or represented are omitted and never raise, because they may come from another operator version or a faulty
agent.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from datetime import datetime
from types import MappingProxyType
from typing import Any

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    MAX_METRICS,
    BestMetric,
    Checkpoint,
    EarlyTermination,
    Instrumentation,
    Progress,
    RecoveryMode,
    SourceVersion,
)
from disttrain_operator.core.conditions import Condition, ConditionType
from disttrain_operator.core.model import (
    CheckResults,
    GangStatus,
    GoodputLedger,
    ImageVersion,
    NodeFailure,
    Recovery,
    StandbyFailures,
    Status,
    TimeBucket,
    WorkerCounts,
)
from disttrain_operator.manifests import drills, raw, runtime
from disttrain_operator.manifests.meta import parse_time, rfc3339

Wire = dict[str, Any]

MAX_TEXT = 32768
"""The CRD's limit on strings."""
MAX_SAFE_INTEGER = 2**53
"""JSON parsers disagree about integers from this value on, so they are omitted."""
_ORDER = {kind: position for position, kind in enumerate(ConditionType)}
_TYPES = {str(kind): kind for kind in ConditionType}
_BUCKETS = {str(bucket): bucket for bucket in TimeBucket}
DIGITS = 6
"""The significant digits of measurements. `kubectl get` prints them as stored."""


def to_wire(status: Status, *, eta_seconds: int | None = None) -> Wire:
    """Return the JSON of a status, without fields that are None or not finite."""
    return _omit_none(
        observedGeneration=status.observed_generation,
        state=status.state,
        conditions=[_write_condition(c) for c in status.conditions],
        incarnation=status.incarnation,
        attempts=status.attempts,
        startTime=rfc3339(status.start_time, fraction=True) if status.start_time else None,
        firstRunTime=rfc3339(status.first_run, fraction=True) if status.first_run else None,
        completionTime=rfc3339(status.completion_time, fraction=True) if status.completion_time else None,
        restartAfter=rfc3339(status.restart_after, fraction=True) if status.restart_after else None,
        replacing=list(status.replacing) or None,
        members=list(status.members) or None,
        finished=list(status.finished) or None,
        standby=_write_standby(status.standby_failures),
        gang=_write_gang(status.gang),
        workers=_write_workers(status.workers),
        progress=_write_progress(status.progress, eta_seconds) if status.progress else None,
        image={"name": image.name, "digest": image.digest} if (image := status.image) else None,
        source=_omit_none(digest=source.digest, commit=source.commit or None) if (source := status.source) else None,
        runtime=runtime.to_wire(status.runtime) if status.runtime else None,
        instrumentation=_write_instrumentation(status.instrumentation),
        checkpoint=_omit_none(
            lastCommitted=_write_checkpoint(status.checkpoint) if status.checkpoint else None,
            uploaded=status.is_uploaded,
            inheritedStep=_safe_integer(status.inherited_step),
            inheritedPath=status.inherited_path,
            lostSteps=_safe_integer(status.lost_steps),
            resizedAtStep=_safe_integer(status.resized_at_step),
        )
        or None,
        recovery=_omit_none(
            count=status.recoveries,
            last=_write_recovery(status.last_recovery),
            history=[_write_recovery(recovery) for recovery in status.earlier_recoveries] or None,
            checks=_write_checks(status.checks),
            joinsSurvivors=status.joins_survivors or None,
            startupSeconds=round_measurement(status.startup_seconds),
            charged=[rfc3339(at, fraction=True) for at in status.charges] or None,
            chargedStep=status.charged_step or None,
            withoutProgress=status.without_progress or None,
            nodeFailures=[_write_node_failure(f) for f in status.node_failures] or None,
        ),
        goodput=_write_goodput(status.goodput, has_steps=status.progress is not None),
        drills=[drills.to_wire(d) for d in status.drills] or None,
    )


def from_wire(wire: object) -> Status:
    """Parse the JSON of a status, ignoring unknown and malformed fields."""
    data = wire if isinstance(wire, Mapping) else {}
    recovery = raw.obj(data, "recovery")
    return Status(
        conditions=tuple(sorted(_read_conditions(data), key=lambda c: _ORDER[c.type])),
        state=raw.text(data, "state"),
        observed_generation=raw.integer(data, "observedGeneration"),
        incarnation=raw.integer(data, "incarnation") or 0,
        attempts=raw.integer(data, "attempts") or 0,
        charges=tuple(at for text in raw.items(recovery, "charged") if (at := parse_time(text)) is not None),
        charged_step=raw.integer(recovery, "chargedStep") or 0,
        without_progress=raw.integer(recovery, "withoutProgress") or 0,
        goodput=_read_goodput(raw.obj(data, "goodput")),
        start_time=parse_time(data.get("startTime")),
        first_run=parse_time(data.get("firstRunTime")),
        completion_time=parse_time(data.get("completionTime")),
        restart_after=parse_time(data.get("restartAfter")),
        replacing=tuple(u for u in raw.items(data, "replacing") if isinstance(u, str)),
        members=_read_indices(raw.items(data, "members")),
        finished=_read_indices(raw.items(data, "finished")),
        standby_failures=_read_standby(raw.obj(data, "standby")),
        gang=_read_gang(raw.obj(data, "gang")),
        workers=_read_workers(raw.obj(data, "workers")),
        progress=_read_progress(raw.obj(data, "progress")),
        checkpoint=_read_checkpoint(raw.obj(raw.obj(data, "checkpoint"), "lastCommitted")),
        is_uploaded=uploaded if isinstance(uploaded := raw.obj(data, "checkpoint").get("uploaded"), bool) else None,
        inherited_step=raw.integer(raw.obj(data, "checkpoint"), "inheritedStep"),
        inherited_path=raw.text(raw.obj(data, "checkpoint"), "inheritedPath"),
        lost_steps=raw.integer(raw.obj(data, "checkpoint"), "lostSteps"),
        resized_at_step=raw.integer(raw.obj(data, "checkpoint"), "resizedAtStep"),
        image=_read_image(raw.obj(data, "image")),
        source=_read_source(raw.obj(data, "source")),
        runtime=runtime.from_wire(raw.obj(data, "runtime")),
        instrumentation=_read_instrumentation(raw.obj(data, "instrumentation")),
        joins_survivors=recovery.get("joinsSurvivors") is True,
        startup_seconds=raw.number(recovery, "startupSeconds"),
        recoveries=raw.integer(recovery, "count") or 0,
        last_recovery=_read_recovery(raw.obj(recovery, "last")),
        earlier_recoveries=tuple(filter(None, map(_read_recovery, raw.objects(recovery, "history")))),
        checks=_read_checks(raw.obj(recovery, "checks")),
        node_failures=tuple(_read_node_failures(recovery)),
        drills=tuple(drills.parse_records(data)),
    )


def _omit_none(**fields: Any) -> Wire:
    return {name: value for name, value in fields.items() if value is not None}


def round_measurement(value: object) -> float | None:
    """Round a number to `DIGITS` significant digits. Return None for NaN, infinity and other types."""
    if not isinstance(value, int | float) or isinstance(value, bool) or not math.isfinite(value):
        return None
    return float(f"{value:.{DIGITS}g}")


def _safe_integer(value: object) -> int | None:
    is_safe = isinstance(value, int) and not isinstance(value, bool) and abs(value) < MAX_SAFE_INTEGER
    return value if is_safe else None  # type: ignore[return-value]


def _write_condition(condition: Condition) -> Wire:
    return _omit_none(
        type=str(condition.type),
        status=condition.status,
        observedGeneration=condition.observed_generation,
        lastTransitionTime=rfc3339(condition.since),
        reason=condition.reason,
        message=condition.message[:MAX_TEXT],
    )


def _read_conditions(wire: Mapping[str, Any]) -> Iterator[Condition]:
    seen: set[ConditionType] = set()
    for data in raw.objects(wire, "conditions"):
        since = parse_time(data.get("lastTransitionTime"))
        kind = _TYPES.get(str(data.get("type")))
        if kind is None or data.get("status") not in ("True", "False", "Unknown") or since is None:
            continue
        if kind not in seen:
            seen.add(kind)
            yield Condition(
                type=kind,
                status=data["status"],
                reason=raw.text(data, "reason") or "Unknown",
                message=raw.text(data, "message") or "",
                since=since,
                observed_generation=raw.integer(data, "observedGeneration") or 0,
            )


def _read_indices(wire: list[Any]) -> tuple[int, ...]:
    """Parse distinct worker indices. One bad entry discards the list, since skipping it would shift the group ranks."""
    indices = tuple(i for i in wire if isinstance(i, int) and not isinstance(i, bool) and i >= 0)
    return indices if len(indices) == len(wire) == len(set(indices)) else ()


def _write_standby(recent: StandbyFailures | None) -> Wire | None:
    if recent is None:
        return None
    failed_at = rfc3339(recent.failed_at, fraction=True)
    return {"failures": recent.failures, "failedAt": failed_at, "cause": recent.cause[:MAX_TEXT]}


def _read_standby(wire: Mapping[str, Any]) -> StandbyFailures | None:
    failures = raw.integer(wire, "failures")
    failed_at = parse_time(wire.get("failedAt"))
    if failures is None or failed_at is None:
        return None
    return StandbyFailures(failures=failures, failed_at=failed_at, cause=raw.text(wire, "cause") or "")


def _write_gang(gang: GangStatus) -> Wire | None:
    release_at = rfc3339(gang.release_at, fraction=True) if gang.release_at else None
    return _omit_none(releaseAt=release_at, releases=gang.releases or None) or None


def _read_gang(wire: Mapping[str, Any]) -> GangStatus:
    return GangStatus(release_at=parse_time(wire.get("releaseAt")), releases=max(0, raw.integer(wire, "releases") or 0))


def _write_workers(counts: WorkerCounts) -> Wire:
    return _omit_none(
        desired=counts.desired,
        ready=counts.ready,
        active=counts.active,
        succeeded=counts.succeeded,
        failed=counts.failed,
        standby=counts.standby,
        summary=f"{counts.ready + counts.succeeded}/{counts.desired}",
    )


def _read_workers(wire: Mapping[str, Any]) -> WorkerCounts:
    names = ("desired", "ready", "active", "succeeded", "failed")
    return WorkerCounts(**{n: raw.integer(wire, n) or 0 for n in names}, standby=raw.integer(wire, "standby"))


def _write_progress(progress: Progress, eta_seconds: int | None) -> Wire:
    metrics = {str(k): m for k, v in progress.metrics.items() if (m := round_measurement(v)) is not None}
    return _omit_none(
        step=_safe_integer(progress.step) or 0,
        totalSteps=_safe_integer(progress.total_steps),
        epoch=_safe_integer(progress.epoch),
        loss=round_measurement(progress.loss),
        stepsPerSecond=round_measurement(progress.steps_per_second),
        samplesPerSecond=round_measurement(progress.samples_per_second),
        etaSeconds=eta_seconds,
        metrics=dict(sorted(metrics.items())[:MAX_METRICS]) or None,
        best=_write_best(progress.best),
        ended=_write_ended(progress.ended),
    )


def _write_best(best: BestMetric | None) -> Wire | None:
    if best is None or round_measurement(best.value) is None:
        return None
    return {"metric": best.metric, "value": round_measurement(best.value), "step": _safe_integer(best.step) or 0}


def _read_best(wire: Mapping[str, Any]) -> BestMetric | None:
    metric = raw.text(wire, "metric")
    value = raw.number(wire, "value")
    step = raw.integer(wire, "step")
    return (
        BestMetric(metric=metric, value=value, step=step) if metric and value is not None and step is not None else None
    )


def _write_ended(ending: EarlyTermination | None) -> Wire | None:
    return {"reason": ending.reason, "message": ending.message[:MAX_TEXT]} if ending is not None else None


def _read_ended(wire: Mapping[str, Any]) -> EarlyTermination | None:
    reason = raw.text(wire, "reason")
    message = raw.text(wire, "message")
    return EarlyTermination(reason=reason, message=message or "") if reason else None


def _read_progress(wire: Mapping[str, Any]) -> Progress | None:
    step = raw.integer(wire, "step")
    if step is None:
        return None
    metrics = raw.obj(wire, "metrics")
    return Progress(
        step=step,
        total_steps=raw.integer(wire, "totalSteps"),
        epoch=raw.integer(wire, "epoch"),
        loss=raw.number(wire, "loss"),
        steps_per_second=raw.number(wire, "stepsPerSecond"),
        samples_per_second=raw.number(wire, "samplesPerSecond"),
        metrics={k: v for k in metrics if (v := raw.number(metrics, k)) is not None},
        best=_read_best(raw.obj(wire, "best")),
        ended=_read_ended(raw.obj(wire, "ended")),
    )


def _read_image(wire: Mapping[str, Any]) -> ImageVersion | None:
    digest = raw.text(wire, "digest")
    return ImageVersion(name=raw.text(wire, "name") or "", digest=digest) if digest is not None else None


def _read_source(wire: Mapping[str, Any]) -> SourceVersion | None:
    digest = raw.text(wire, "digest")
    return SourceVersion(digest=digest, commit=raw.text(wire, "commit") or "") if digest is not None else None


def _write_instrumentation(attached: Instrumentation | None) -> Wire | None:
    if attached is None:
        return None
    return _omit_none(
        integration=attached.integration,
        recovery=str(attached.recovery),
        message=attached.message[:MAX_TEXT] or None,
        canResize=None if attached.can_resize else False,
        fixedWorkers=_safe_integer(attached.fixed_workers),
    )


def _read_instrumentation(wire: Mapping[str, Any]) -> Instrumentation | None:
    integration = raw.text(wire, "integration")
    mode = raw.text(wire, "recovery")
    if integration is None or mode not in set(RecoveryMode):
        return None
    return Instrumentation(
        integration=integration,
        recovery=RecoveryMode(mode),
        message=raw.text(wire, "message") or "",
        can_resize=wire.get("canResize") is not False,
        fixed_workers=raw.integer(wire, "fixedWorkers"),
    )


def _write_checkpoint(checkpoint: Checkpoint) -> Wire:
    return _omit_none(
        step=_safe_integer(checkpoint.step) or 0,
        digest=str(checkpoint.digest)[:MAX_TEXT],
        time=str(checkpoint.time)[:64],
        path=str(checkpoint.path)[:MAX_TEXT],
        incarnation=_safe_integer(checkpoint.incarnation) or 0,
        bytes=_safe_integer(checkpoint.bytes) or 0,
        seconds=round_measurement(checkpoint.seconds) or 0.0,
        stalledSeconds=round_measurement(checkpoint.stalled_seconds) or 0.0,
    )


def _read_checkpoint(wire: Mapping[str, Any]) -> Checkpoint | None:
    step = raw.integer(wire, "step")
    digest = raw.text(wire, "digest")
    if step is None or digest is None:
        return None
    return Checkpoint(
        step=step,
        digest=digest,
        path=raw.text(wire, "path") or "",
        incarnation=raw.integer(wire, "incarnation") or 0,
        time=raw.text(wire, "time") or "",
        bytes=raw.integer(wire, "bytes") or 0,
        seconds=raw.number(wire, "seconds") or 0.0,
        stalled_seconds=raw.number(wire, "stalledSeconds") or 0.0,
    )


def _write_goodput(ledger: GoodputLedger, *, has_steps: bool) -> Wire | None:
    seconds = {f"{bucket}Seconds": ledger.seconds[bucket] for bucket in TimeBucket if bucket in ledger.seconds}
    data = _omit_none(
        current=str(ledger.current) if ledger.current is not None else None,
        since=rfc3339(ledger.since, fraction=True) if ledger.since is not None else None,
        ratio=ledger.ratio if has_steps and ledger.current is None else None,  # The open bucket is not in the sums yet.
        **seconds,
        timeline=[{"category": str(b), "start": rfc3339(start, fraction=True)} for b, start in ledger.timeline] or None,
    )
    return data or None


def _read_goodput(wire: Mapping[str, Any]) -> GoodputLedger:
    seconds = {b: s for b in TimeBucket if (s := raw.number(wire, f"{b}Seconds")) is not None}
    current = wire.get("current")
    since = parse_time(wire.get("since"))
    running = TimeBucket(current) if current in set(TimeBucket) and since is not None else None
    timeline = tuple(_read_timeline(wire))
    return GoodputLedger(running, since if running is not None else None, MappingProxyType(seconds), timeline)


def _read_timeline(goodput: Mapping[str, Any]) -> Iterator[tuple[TimeBucket, datetime]]:
    for data in raw.objects(goodput, "timeline"):
        bucket = _BUCKETS.get(str(data.get("category")))
        start = parse_time(data.get("start"))
        if bucket is not None and start is not None:
            yield bucket, start


def _write_recovery(recovery: Recovery | None) -> Wire | None:
    if recovery is None:
        return None
    fields = _omit_none(
        incarnation=recovery.incarnation,
        cause=recovery.cause[:MAX_TEXT],
        rank=_safe_integer(recovery.rank),
        pod=recovery.pod,
        node=recovery.node,
        exitCode=_safe_integer(recovery.exit_code),
        traceback=recovery.traceback[-MAX_TEXT:] if recovery.traceback else None,
        failedAt=rfc3339(recovery.failed_at, fraction=True),
        step=_safe_integer(recovery.step),
        restoredStep=_safe_integer(recovery.restored_step),
        source=recovery.source,
        detectSeconds=round_measurement(recovery.detect_seconds),
        recoverSeconds=round_measurement(recovery.recover_seconds),
        lostSteps=_safe_integer(recovery.lost_steps),
        drill=recovery.drill,
        method=recovery.method,
        fallback=recovery.fallback,
    )
    return fields | {"class": str(recovery.failure_class)}


def _read_recovery(wire: Mapping[str, Any]) -> Recovery | None:
    """Parse the last recovery. Return None instead of guessing if a required field is missing or unknown."""
    incarnation = raw.integer(wire, "incarnation")
    failed_at = parse_time(wire.get("failedAt"))
    if incarnation is None or failed_at is None or wire.get("class") not in set(FailureClass):
        return None
    return Recovery(
        incarnation=incarnation,
        cause=raw.text(wire, "cause") or "",
        failure_class=FailureClass(wire["class"]),
        failed_at=failed_at,
        rank=raw.integer(wire, "rank"),
        pod=raw.text(wire, "pod"),
        node=raw.text(wire, "node"),
        exit_code=raw.integer(wire, "exitCode"),
        traceback=raw.text(wire, "traceback"),
        step=raw.integer(wire, "step"),
        restored_step=raw.integer(wire, "restoredStep"),
        source=raw.text(wire, "source"),
        detect_seconds=raw.number(wire, "detectSeconds"),
        recover_seconds=raw.number(wire, "recoverSeconds"),
        lost_steps=raw.integer(wire, "lostSteps"),
        drill=raw.text(wire, "drill"),
        method=raw.text(wire, "method"),
        fallback=raw.text(wire, "fallback"),
    )


def _write_checks(checks: CheckResults) -> Wire | None:
    fields = _omit_none(
        incarnation=checks.incarnation or None,
        pendingStep=_safe_integer(checks.pending_step),
        checked=list(checks.checked) or None,
        notRestored=list(checks.not_restored) or None,
        unchecked=list(checks.unchecked) or None,
    )
    return fields or None


def _read_checks(wire: Mapping[str, Any]) -> CheckResults:
    def read_texts(name: str) -> tuple[str, ...]:
        return tuple(text for text in raw.items(wire, name) if isinstance(text, str))

    return CheckResults(
        incarnation=raw.integer(wire, "incarnation") or 0,
        pending_step=raw.integer(wire, "pendingStep"),
        checked=read_texts("checked"),
        not_restored=read_texts("notRestored"),
        unchecked=read_texts("unchecked"),
    )


def _write_node_failure(failure: NodeFailure) -> Wire:
    at = rfc3339(failure.at, fraction=True)
    return {"node": failure.node, "class": str(failure.failure_class), "at": at}


def _read_node_failures(recovery: Mapping[str, Any]) -> Iterator[NodeFailure]:
    for data in raw.objects(recovery, "nodeFailures"):
        node = raw.text(data, "node")
        at = parse_time(data.get("at"))
        if node is not None and at is not None and data.get("class") in set(FailureClass):
            yield NodeFailure(node, FailureClass(data["class"]), at)
