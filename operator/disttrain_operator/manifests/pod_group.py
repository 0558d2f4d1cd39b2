"""Builds a job's PodGroup and adds pods to it, for the Kubernetes scheduler, Volcano or the coscheduling plugin.

The group's minimum is the number of pods that the job needs. Each scheduler counts the pods that already have a node
towards it, so a replacement is scheduled by itself.
"""

from __future__ import annotations

from disttrain_contract import labels
from disttrain_operator.core import finish, gang
from disttrain_operator.core.model import GangPolicy, GangScheduler, Job
from disttrain_operator.core.template import PodTemplate
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import Manifest

DEFAULT_SCHEDULER_NAMES = {
    GangScheduler.KUBERNETES: "default-scheduler",
    GangScheduler.VOLCANO: "volcano",
    GangScheduler.COSCHEDULING: "scheduler-plugins-scheduler",
}
VOLCANO_GROUP = "scheduling.k8s.io/group-name"
VOLCANO_QUEUE = "scheduling.volcano.sh/queue-name"
COSCHEDULING_GROUP = "scheduling.x-k8s.io/pod-group"


def build_spec(job: Job, policy: GangPolicy) -> Manifest | None:
    """Return the spec of the PodGroup, or None if the job has no pods or arranges its own scheduling."""
    if job.status.incarnation == 0 or job.spec.suspend or job.invalid is not None or finish.is_finished(job.status):
        return None
    if _has_own_scheduling(job.template, policy) or COSCHEDULING_GROUP in job.labels:
        return None
    count = gang.count_required_pods(job)
    priority = raw.text(job.template.spec, "priorityClassName")
    if policy.scheduler is GangScheduler.COSCHEDULING:
        return {"minMember": count}
    if policy.scheduler is GangScheduler.VOLCANO:
        queue = job.template.annotations.get(VOLCANO_QUEUE)
        return {"minMember": count, "priorityClassName": priority} | ({"queue": queue} if queue else {})
    # The scheduler places no pod whose priority differs from that of its group.
    return {"schedulingPolicy": {"gang": {"minCount": count}}, "priorityClassName": priority}


def add_to_group(pod: Manifest, job: Job, policy: GangPolicy) -> Manifest:
    """Return the manifest of a pod as a member of the job's PodGroup."""
    pod_labels = pod["metadata"]["labels"] | {labels.GANG: str(policy.scheduler)}
    annotations = dict(raw.obj(pod["metadata"], "annotations"))
    spec = pod["spec"] | {"schedulerName": _get_scheduler_name(policy)}
    if policy.scheduler is GangScheduler.VOLCANO:
        annotations[VOLCANO_GROUP] = job.name
    elif policy.scheduler is GangScheduler.COSCHEDULING:
        pod_labels[COSCHEDULING_GROUP] = job.name
    else:
        spec["schedulingGroup"] = {"podGroupName": job.name}
    return pod | {"metadata": pod["metadata"] | {"labels": pod_labels, "annotations": annotations}, "spec": spec}


def _get_scheduler_name(policy: GangPolicy) -> str:
    return policy.scheduler_name or DEFAULT_SCHEDULER_NAMES[policy.scheduler]


def _has_own_scheduling(template: PodTemplate, policy: GangPolicy) -> bool:
    """Return whether the job names another scheduler or a group of its own."""
    return (
        raw.text(template.spec, "schedulerName") not in (None, "default-scheduler", _get_scheduler_name(policy))
        or "schedulingGroup" in template.spec
        or VOLCANO_GROUP in template.annotations
        or COSCHEDULING_GROUP in template.labels
    )
