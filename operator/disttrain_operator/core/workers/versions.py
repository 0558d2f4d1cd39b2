"""Compares the builds of the runtime in a job's pods, which differ after an upgrade or a rollback of the chart.

Ranks of two builds may not understand each other, so they never form a group. `upgrade` replaces the older pods.
"""

from __future__ import annotations

from collections.abc import Iterable

from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import ObservedJob, Pod
from disttrain_operator.core.workers import group


def get_build(pod: Pod) -> str:
    """Return the identity of the runtime of a ready pod."""
    return pod.report.runtime_digest if pod.report is not None else ""


def index_by_build(pods: Iterable[Pod]) -> dict[str, Pod]:
    """Return one of the ready pods for each build."""
    return {get_build(pod): pod for pod in pods if group.is_ready(pod)}


def describe_mismatch(observed: ObservedJob) -> str | None:
    """Return a message if the members of a group that has yet to start have several builds."""
    if is_true(observed.job.status.conditions, ConditionType.RUNNING):
        return None
    builds = index_by_build(group.member_pods(observed).values())
    if len(builds) <= 1:
        return None
    details = ", ".join(f"{pod.name} has {build}" for build, pod in builds.items())
    return (
        f"workers differ in their version of disttrain ({details}). Older pods are replaced. If new pods differ too, "
        "set the chart's image.digest, then suspend and resume the job"
    )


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
