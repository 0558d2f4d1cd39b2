"""The last phase of a job with `spec.outputs`, between the end of its program and Succeeded. `plan` calls it.

The phase begins when `Status.outputs` is written, and no training follows it, not even after a suspension. One pod
without devices stores the outputs, and repeats that until it succeeds. A lost pod is replaced, which is no failure.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from disttrain_contract import names
from disttrain_contract.failures import FailureClass
from disttrain_operator.core import timing
from disttrain_operator.core.actions import Action, CreatePod, DeletePod, Plan, StopPod
from disttrain_operator.core.conditions import UPLOAD_BLOCKED, UPLOADING, ConditionType
from disttrain_operator.core.diagnosis import failure
from disttrain_operator.core.lifecycle import finish, result
from disttrain_operator.core.model import ObservedJob, OutputState, Pod, Status
from disttrain_operator.core.reporting.status import set_job_condition
from disttrain_operator.core.workers import progress
from disttrain_operator.core.workers.members import all_member_pods
from disttrain_operator.core.workload import Placement

RETRY = timedelta(seconds=30)
"""How long an upload pod that has failed stays, so that its log can be read and a crash loop is slow."""
START_LIMIT = timedelta(minutes=3)
"""How long the pod may be unable to start, as while a node is added, before the upload counts as blocked."""


def begin_or_conclude(observed: ObservedJob, status: Status, now: datetime) -> Plan:
    """Continue with a job whose members have all finished. A result that is known to be wrong is never published."""
    if not observed.job.run.outputs or result.find_defect(observed.job.spec, status) is not None:
        return finish.conclude(observed, status, now)
    status = replace(status, outputs=_list_outputs(observed, is_stored=False), replacement=None)
    status = _describe(observed, status, UPLOADING, "its outputs are being stored", now)
    return Plan(status=status, requeue_at=now, reason="the program has finished")


def reconcile(observed: ObservedJob, now: datetime) -> Plan:
    """Keep an upload pod running, and let the job succeed when one has."""
    job = observed.job
    if finish.was_suspended(job.status):
        return _resume(observed, now)
    pod = next((pod for pod in observed.pods if not pod.foreign and pod.index == names.UPLOAD_INDEX), None)
    is_current = pod is not None and pod.uid not in job.status.replacing
    status = progress.apply_reports(observed, now)  # The members' final reports may be late.
    status = replace(status, finished=job.status.finished, last_recovery=job.status.last_recovery)
    if not job.run.outputs or (pod is not None and is_current and pod.exit is not None and pod.exit.exit_code == 0):
        return finish.conclude(observed, replace(status, outputs=_list_outputs(observed, is_stored=True)), now)
    status = replace(status, outputs=_list_outputs(observed, is_stored=False))
    reason, message = _describe_pod(observed, pod if is_current else None)
    if pod is not None and pod.is_dead and observed.is_local:
        return finish.fail(observed, status, now, FailureClass.OUTPUT, f"{result.DEFECT_PREFIX}{message}")
    if (deadline := timing.active_deadline(job)) is not None and deadline <= now:
        message = (
            f"{result.DEFECT_PREFIX}spec.activeDeadlineSeconds has passed before its outputs were stored: {message}"
        )
        return finish.fail(observed, status, now, "DeadlineExceeded", message)
    is_waiting = pod is not None and pod.waiting is not None and reason == UPLOADING
    actions = (*_release_workers(observed), *_keep_pod_running(observed, pod, is_current=is_current))
    has_timer = any(each.exit is not None and (each is pod or each.outlives_trainer) for each in observed.pods)
    return Plan(
        status=_describe(observed, status, reason, message, now),
        actions=actions,
        requeue_at=timing.earliest(deadline, now + RETRY if has_timer or is_waiting else None),
        reason=message,
    )


def _resume(observed: ObservedJob, now: datetime) -> Plan:
    """End a suspension without a new incarnation, which would count as a restart. An old pod may have other outputs."""
    message = "the upload continues with a new pod"
    status = set_job_condition(observed, observed.job.status, ConditionType.SUSPENDED, False, "Resumed", message, now)
    status = replace(status, start_time=now, replacing=tuple(pod.uid for pod in observed.pods if not pod.foreign))
    status = _describe(observed, status, UPLOADING, "its outputs are being stored", now)
    return Plan(status=status, requeue_at=now, reason=message)


def _list_outputs(observed: ObservedJob, *, is_stored: bool) -> tuple[OutputState, ...]:
    return tuple(OutputState(output.name, output.uri, is_stored) for output in observed.job.run.outputs)


def _describe_pod(observed: ObservedJob, pod: Pod | None) -> tuple[str, str]:
    """Return the job's state, and what the pod does or why it cannot."""
    if pod is None:
        error = observed.pod_create_error
        return (UPLOAD_BLOCKED, error) if error else (UPLOADING, "its outputs are being stored")
    report = pod.report
    if pod.is_dead:
        cause = report.failure.message if report is not None and report.failure else failure.classify_dead_pod(pod)[1]
        return UPLOADING if pod.deleting or pod.lost else UPLOAD_BLOCKED, cause
    if report is not None and report.preparation is not None and report.preparation.activity:
        return UPLOAD_BLOCKED if report.preparation.is_blocked else UPLOADING, report.preparation.activity
    if pod.waiting is not None:
        reason = UPLOAD_BLOCKED if pod.waiting_seconds >= START_LIMIT.total_seconds() else UPLOADING
        return reason, f"pod {pod.name} cannot start yet: {pod.waiting.reason}: {pod.waiting.message}"
    return UPLOADING, "its outputs are being stored"


def _describe(observed: ObservedJob, status: Status, reason: str, detail: str, now: datetime) -> Status:
    """Set the conditions. The reason of WorkersReady becomes the job's state."""
    message = f"the program has finished: {detail}"
    if reason == UPLOAD_BLOCKED:
        message += ". All files are kept, and the upload is repeated. To change spec.outputs, suspend the job first"
    status = set_job_condition(observed, status, ConditionType.WORKERS_READY, False, reason, message, now)
    return set_job_condition(
        observed, status, ConditionType.RUNNING, False, "Finished", "the program has finished", now
    )


def _keep_pod_running(observed: ObservedJob, pod: Pod | None, *, is_current: bool) -> Iterator[Action]:
    if pod is None:
        # That node has the image, and a volume that only one node can mount.
        node = next((member.node for member in all_member_pods(observed) if member.node), None)
        yield CreatePod(names.UPLOAD_INDEX, observed.job.status.incarnation, preferred=node, placement=_place(observed))
    elif pod.lost is not None or (pod.node in observed.not_ready_nodes and not _is_connected(pod)):
        yield DeletePod(pod.name, pod.uid, force=True)
    elif not pod.deleting and (not is_current or (pod.is_dead and pod.exited_seconds >= RETRY.total_seconds())):
        yield DeletePod(pod.name, pod.uid)


def _place(observed: ObservedJob) -> Placement | None:
    """Let the pod run where Kueue has let the workers run. It has no quota, so it gets nothing else from Kueue."""
    workloads = observed.queue.workloads if observed.queue is not None else ()
    tolerations = next((w.placement.tolerations for w in workloads if w.placement is not None), ())
    return Placement(tolerations=tolerations) if tolerations else None


def _is_connected(pod: Pod) -> bool:
    return pod.agent is not None and pod.agent.connected


def _release_workers(observed: ObservedJob) -> Iterator[Action]:
    """Free the devices of the standbys, and of members whose sidecars keep running."""
    members = {pod.uid for pod in all_member_pods(observed)}
    for pod in observed.pods:
        if pod.foreign or pod.deleting or pod.index == names.UPLOAD_INDEX:
            continue
        if pod.uid not in members:
            yield DeletePod(pod.name, pod.uid)
        elif pod.outlives_trainer and not pod.is_stopping and pod.exited_seconds >= finish.STOP_GRACE.total_seconds():
            yield StopPod(pod.name, pod.uid)
