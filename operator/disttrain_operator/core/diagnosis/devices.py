"""Attributes a failure to a device that Kubernetes or NVIDIA's driver reports as faulty.

A faulty GPU often only hangs or gives a general error, which would take every stage of the escalation. `plan` lets the
report skip those stages. A report never stops a group by itself, and never explains an error of the program, because
it may be old, or may be the result of that error.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_operator.core.diagnosis.failure import MemberFailure
from disttrain_operator.core.model import ObservedJob, Pod, Symptom
from disttrain_operator.core.workers import group

_GROUP_CLASSES = frozenset({FailureClass.DEVICE, FailureClass.NETWORK, FailureClass.HANG})
"""The failures that one faulty device causes in any rank of its group."""


def explain_failure(observed: ObservedJob, cause: MemberFailure) -> MemberFailure:
    """Return a hardware failure if a faulty device can have caused this failure, and otherwise `cause`."""
    pods = [pod for pod in group.member_pods(observed).values() if _get_fault(pod) and _may_have_caused(pod, cause)]
    if not pods:
        return cause
    pod = min(pods, key=lambda each: (each.uid != cause.pod_uid, each.index))
    is_own = pod.uid == cause.pod_uid
    symptom = cause.message if is_own or not cause.pod else f"pod {cause.pod}: {cause.message}"
    return replace(
        MemberFailure.from_pod(pod, FailureClass.HARDWARE, f"{_get_fault(pod)}; {symptom}"),
        rank=cause.rank if is_own else None,
        traceback=cause.traceback,
        step=cause.step,
        is_step_exact=cause.is_step_exact,
        seconds_ago=cause.age_seconds,
        node_at_fault=True,
    )


def _get_fault(pod: Pod) -> str | None:
    return pod.device_fault or (pod.report.device_fault if pod.report is not None else None)


def _may_have_caused(pod: Pod, cause: MemberFailure) -> bool:
    if pod.deleting or cause.symptom is Symptom.MISMATCH:
        return False
    is_crash = cause.failure_class is FailureClass.SIGNAL and not cause.is_external_kill
    return cause.failure_class in _GROUP_CLASSES or (is_crash and cause.pod_uid == pod.uid)
