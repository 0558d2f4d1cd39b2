"""Compares the builds of the runtime in a job's pods, which differ after an upgrade or a rollback of the chart.

Ranks of two builds may not understand each other, so they never form a group. Nor does an older agent start ranks
from a source of state that it cannot be told. In both cases, `upgrade` replaces the older pods.
"""

from __future__ import annotations

from collections.abc import Iterable

from disttrain_contract.agent_protocol import VERSION
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.workers import group


def get_build(pod: Pod) -> str:
    """Return the identity of the runtime of a ready pod."""
    return pod.report.runtime_digest if pod.report is not None else ""


def index_by_build(pods: Iterable[Pod]) -> dict[str, Pod]:
    """Return one of the ready pods for each build."""
    return {get_build(pod): pod for pod in pods if group.is_ready(pod)}


def ignores_source(observed: ObservedJob, pod: Pod) -> bool:
    """Return whether a pod's agent would take the newest state, or keep its packages, against the job's decision.

    `MEMORY` only permits a shortcut to the same state, so an ordinary restart keeps the older pods and their memory.
    """
    job = observed.job
    is_given_up = job.status.state_source not in (StateSource.NEWEST, StateSource.MEMORY)
    may_have_new_packages = job.run.pip is not None and (revision := job.status.revision) and revision.is_pending
    return bool(is_given_up or may_have_new_packages) and pod.report is not None and pod.report.version < VERSION


def describe_mismatch(observed: ObservedJob) -> str | None:
    """Return a message if the members of a group that has yet to start have several builds, or one that is too old."""
    if is_true(observed.job.status.conditions, ConditionType.RUNNING):
        return None
    members = group.member_pods(observed).values()
    # Ranks that have started have had their source from the previous operator.
    waiting = (pod for pod in members if group.is_ready(pod) and not _has_started(pod, observed.job.status.incarnation))
    if (old := next((pod for pod in waiting if ignores_source(observed, pod)), None)) is not None:
        return (
            f"pod {old.name} has an older version of disttrain than this restart needs. Older pods are replaced. If "
            "new pods are too old as well, set the chart's image.digest, then suspend and resume the job"
        )
    builds = index_by_build(members)
    if len(builds) <= 1:
        return None
    details = ", ".join(f"{pod.name} has {build}" for build, pod in builds.items())
    return (
        f"workers differ in their version of disttrain ({details}). Older pods are replaced. If new pods differ too, "
        "set the chart's image.digest, then suspend and resume the job"
    )


def _has_started(pod: Pod, incarnation: int) -> bool:
    return group.is_active(pod, incarnation) or group.is_finished(pod, incarnation)


def describe_obstacle(observed: ObservedJob, standby: Pod, builds: dict[str, Pod]) -> str | None:
    """Return why a standby must not join members with these builds, which would have to be replaced for it."""
    if not builds or get_build(standby) in builds:
        return None
    problem = f"pod {standby.name} has another version of disttrain"
    if group.has_only_memory(observed.job):
        return f"{problem}, and without a volume or a bucket the job would have to start over to use it"
    # Nodes may have different images of one name. An elastic group would then shrink and grow without end.
    has_same_name = any(pod.runtime_image == standby.runtime_image for pod in builds.values())
    if has_same_name and observed.job.spec.min_workers is not None:
        return f"{problem} from an image of the same name. Suspend and resume the job to use it"
    return None
