"""Keeps an agent's report within its size limits, both when the agent encodes it and when the operator decodes it."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import fields, replace
from typing import Any

from disttrain_contract.agent_protocol import Report, SourceVersion
from disttrain_contract.artifacts import MAX_ARTIFACTS
from disttrain_contract.decode import build, parse_object
from disttrain_contract.input_wait import truncate_input_wait
from disttrain_contract.messages import (
    MAX_AGENT_ERROR,
    MAX_DIGEST,
    MAX_FINDING,
    MAX_FINDINGS,
    MAX_LOSS,
    MAX_METRIC_NAME,
    MAX_METRICS,
    MAX_SKIPPED,
    MAX_STALLS,
    MAX_SUSPECTS,
    MAX_TEXT,
    MAX_TRACEBACK,
    Checkpoint,
    EarlyTermination,
    FileWarning,
    Finding,
    RecoveryReport,
    merge_findings,
    merge_not_recoverable,
)
from disttrain_contract.preflight import MAX_ROUNDS
from disttrain_contract.stall import PauseDiagnostics, Stall
from disttrain_contract.step_times import MAX_SHOWN_RANKS


def _get_changed_fields(value: Any) -> dict[str, Any]:
    """Leave out the fields that are None, False or empty by default, because the receiver restores them."""
    pairs = ((f, getattr(value, f.name)) for f in fields(value))
    return {f.name: content for f, content in pairs if content or content != f.default}


def decode_report(text: str | bytes) -> Report:
    """Decode and truncate a report from an untrusted agent. Raises ValueError if it is malformed."""
    try:
        return truncate_report(build(Report, parse_object(text)))
    except RecursionError as error:  # A value can be shallow enough to parse but too deep to format in an error.
        raise ValueError("nested too deeply") from error


def truncate_report(report: Report) -> Report:
    """Truncate every string and list in a report to its limit, so that it fits in a frame and in the status."""
    progress = report.progress
    restore = report.restore
    failure = report.failure
    checkpoint = _truncate_checkpoint(report.checkpoint)
    problem = report.checkpoint_problem
    copy = report.remote_copy
    if progress is not None:
        metrics = list(progress.metrics.items())[:MAX_METRICS]
        progress = replace(progress, metrics={name[:MAX_METRIC_NAME]: value for name, value in metrics})
        progress = replace(progress, step_times=progress.step_times[: MAX_SHOWN_RANKS + 1])
        if (best := progress.best) is not None:
            progress = replace(progress, best=replace(best, metric=best.metric[:MAX_METRIC_NAME]))
        if (end := progress.ended) is not None:
            end = EarlyTermination(reason=end.reason[:MAX_METRIC_NAME], message=end.message[:MAX_TEXT])
            progress = replace(progress, ended=end)
    if problem is not None:
        problem = replace(problem, reason=problem.reason[:MAX_METRIC_NAME], message=problem.message[:MAX_TEXT])
    if copy is not None:
        texts = {name: getattr(copy, name)[:MAX_TEXT] for name in ("url", "digest", "message")}
        copy = replace(copy, reason=copy.reason[:MAX_METRIC_NAME], **texts)
    if (warning := report.file_warning) is not None:
        warning = FileWarning(reason=warning.reason[:MAX_METRIC_NAME], message=warning.message[:MAX_TEXT])
    if restore is not None:
        skipped = tuple(text[:MAX_TEXT] for text in restore.skipped[:MAX_SKIPPED])
        texts = {
            name: getattr(restore, name)[:MAX_TEXT]
            for name in ("source", "digest", "kept", "inherited_path", "archive_path")
        }
        training = restore.training
        training = training and replace(training, script=training.script[:MAX_DIGEST], key=training.key[:MAX_DIGEST])
        restore = replace(
            restore, skipped=skipped, training=training, checkpoint=_truncate_checkpoint(restore.checkpoint), **texts
        )
    if failure is not None:
        texts = {"message": failure.message[:MAX_TEXT], "traceback": failure.traceback[-MAX_TRACEBACK:]}
        failure = replace(failure, **texts)
    return replace(
        _truncate_agent_errors(report),
        progress=progress,
        checkpoint=checkpoint,
        checkpoint_problem=problem,
        remote_copy=copy,
        file_warning=warning,
        runtime_digest=report.runtime_digest[:MAX_DIGEST],
        uploaded_digest=report.uploaded_digest[:100],
        activity=report.activity and replace(report.activity, stalls=report.activity.stalls[-MAX_STALLS:]),
        restore=restore,
        recovery=_truncate_recovery(report.recovery, MAX_FINDINGS),
        failure=failure,
        stall=_truncate_stall(report.stall),
        pause=_truncate_stall(report.pause),
        pause_diagnostics=_truncate_diagnostics(report.pause_diagnostics),
        finding=_truncate_finding(report.finding),
        input_wait=truncate_input_wait(report.input_wait),
    )


def _truncate_agent_errors(report: Report) -> Report:
    if (attached := report.instrumentation) is not None:
        attached = replace(
            attached,
            integration=attached.integration[:MAX_METRIC_NAME],
            message=attached.message[:MAX_TEXT],
            not_recoverable=merge_not_recoverable([attached]),
            restart_obstacle=attached.restart_obstacle[:MAX_LOSS],
        )
        report = replace(report, instrumentation=attached)
    if (preparation := report.preparation) is not None:
        report = replace(report, preparation=replace(preparation, activity=preparation.activity[:MAX_TEXT]))
    if (source := report.source) is not None:
        source = SourceVersion(digest=source.digest[:MAX_DIGEST], commit=source.commit[:MAX_DIGEST])
        report = replace(report, source=source)
    inputs = tuple(
        replace(each, name=each.name[:63], digest=each.digest[:MAX_DIGEST], commit=each.commit[:MAX_DIGEST])
        for each in report.inputs[:MAX_ARTIFACTS]
    )
    report = replace(report, inputs=inputs)
    if (transfer := report.transfer) is not None:
        report = replace(report, transfer=replace(transfer, key=transfer.key[:MAX_DIGEST]))
    if (preflight := report.preflight) is not None:
        results = preflight.results[:MAX_ROUNDS]
        results = tuple(replace(r, message=r.message[:MAX_FINDING], model=r.model[:MAX_METRIC_NAME]) for r in results)
        report = replace(report, preflight=replace(preflight, check=preflight.check[:MAX_DIGEST], results=results))
    return replace(report, device_fault=report.device_fault and report.device_fault[:MAX_AGENT_ERROR])


def _truncate_recovery(recovery: RecoveryReport | None, findings: int) -> RecoveryReport | None:
    return recovery and replace(
        recovery,
        checked=tuple(name[:MAX_METRIC_NAME] for name in recovery.checked[:MAX_FINDINGS]),
        not_restored=merge_findings(recovery.not_restored)[:findings],
        difference=recovery.difference[:MAX_FINDING],
        unchecked=merge_findings(recovery.unchecked)[:findings],
    )


def _truncate_finding(finding: Finding | None) -> Finding | None:
    return finding and replace(finding, ranks=finding.ranks[:MAX_SUSPECTS], message=finding.message[:MAX_TEXT])


def _truncate_stall(stall: Stall | None) -> Stall | None:
    return stall and replace(
        stall,
        traceback=stall.traceback[-MAX_TRACEBACK:],
        message=stall.message[:MAX_TEXT],
        location=stall.location[:MAX_FINDING],
        collective=stall.collective[:MAX_FINDING],
    )


def _truncate_diagnostics(diagnostics: PauseDiagnostics | None) -> PauseDiagnostics | None:
    if diagnostics is None:
        return None
    collectives = tuple(
        replace(c, operation=c.operation[:MAX_DIGEST], group=c.group[:MAX_DIGEST], location=c.location[:MAX_FINDING])
        for c in diagnostics.collectives[:MAX_SUSPECTS]
    )
    probes = tuple(
        replace(probe, address=probe.address[:MAX_DIGEST]) for probe in diagnostics.failed_probes[:MAX_SUSPECTS]
    )
    return replace(diagnostics, collectives=collectives, failed_probes=probes)


def encode_within(report: Report, limit: int) -> str:
    """Encode a report in at most `limit` bytes, for a WebSocket frame or a termination message.

    Details are dropped until the report fits. The one-line cause of a failure is shortened last.
    """
    text = ""
    for candidate in _shrink_report(truncate_report(report)):
        text = json.dumps(candidate, separators=(",", ":"), default=_get_changed_fields)
        if len(text) <= limit:  # The JSON is ASCII, so each character is one byte.
            break
    return text


def _shrink_report(report: Report) -> Iterator[Report]:
    """Yield the report, followed by progressively smaller versions of it."""
    yield report
    report = replace(report, rank_times=(), input_wait=None, inputs=())
    report = replace(report, progress=report.progress and replace(report.progress, step_times=()))
    yield report
    if report.pause is not None:
        report = replace(report, pause=None, pause_diagnostics=None)
        yield report
    if (attached := report.instrumentation) is not None and attached.not_recoverable:
        # The operator keeps the earlier report, whereas a part of the list would replace that.
        report = replace(report, instrumentation=replace(attached, not_recoverable=None))
        yield report
    reduced = report
    for keep in (1500, 1000, 500, 0):
        if report.failure is not None:
            traceback = report.failure.traceback[-keep:] if keep else ""
            reduced = replace(report, failure=replace(report.failure, traceback=traceback))
            yield reduced
    if reduced.restore is not None:
        reduced = replace(reduced, restore=replace(reduced.restore, skipped=(), kept=""))
    if reduced.progress is not None:
        reduced = replace(reduced, progress=replace(reduced.progress, metrics={}, evaluated=False))
    yield reduced
    reduced = replace(reduced, recovery=_truncate_recovery(reduced.recovery, 1))
    yield reduced
    reduced = Report(
        incarnation=report.incarnation,
        state=report.state,
        processes=report.processes,
        activity=report.activity and replace(report.activity, stalls=()),
        recovery=reduced.recovery,
        failure=reduced.failure,
        finding=report.finding if reduced.failure is None else None,
        has_finite_trial=report.has_finite_trial,
        stored_step=report.stored_step,
        checkpoint_problem=report.checkpoint_problem if reduced.failure is None else None,
        file_warning=report.file_warning if reduced.failure is None else None,
        terminating=report.terminating,
        runtime_digest=report.runtime_digest,
    )
    yield reduced
    if reduced.failure is not None:
        reduced = replace(reduced, failure=replace(reduced.failure, message=reduced.failure.message[:100]))
        yield reduced
    reduced = replace(reduced, recovery=None)
    yield reduced
    yield replace(
        reduced,
        finding=_shorten(reduced.finding),
        checkpoint_problem=_shorten(reduced.checkpoint_problem),
        file_warning=_shorten(reduced.file_warning),
    )


def _shorten(body: Any) -> Any:
    return body and replace(body, message=body.message[:200])


def _truncate_checkpoint(checkpoint: Checkpoint | None) -> Checkpoint | None:
    if checkpoint is None:
        return None
    return replace(checkpoint, **{name: getattr(checkpoint, name)[:MAX_TEXT] for name in ("digest", "path", "time")})
