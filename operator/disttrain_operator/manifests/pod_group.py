"""Builds a job's PodGroup and adds pods to it, for the Kubernetes scheduler, Volcano, KAI or the coscheduling plugin.

The group's minimum is the number of pods that the job needs. Each scheduler counts the pods that already have a node
towards it, so a replacement is scheduled by itself.
"""

from __future__ import annotations

from disttrain_contract import labels
from disttrain_operator.core.lifecycle import finish, gang
from disttrain_operator.core.model import GangPolicy, GangScheduler, Job
from disttrain_operator.manifests import kai, raw
from disttrain_operator.manifests.meta import Manifest

DEFAULT_SCHEDULER_NAMES = {
    GangScheduler.KUBERNETES: "default-scheduler",
    GangScheduler.VOLCANO: "volcano",
    GangScheduler.KAI: "kai-scheduler",
    GangScheduler.COSCHEDULING: "scheduler-plugins-scheduler",
}
VOLCANO_GROUP = "scheduling.k8s.io/group-name"
VOLCANO_QUEUE = "scheduling.volcano.sh/queue-name"
KAI_GROUP = "pod-group-name"
KAI_QUEUE = "kai.scheduler/queue"
KAI_SKIP_GROUPER = "kai.scheduler/skip-podgrouper"
"""Without this annotation, KAI moves the pod to a group of its own making, whose minimum is 1."""
COSCHEDULING_GROUP = "scheduling.x-k8s.io/pod-group"


def build_spec(job: Job, policy: GangPolicy) -> Manifest | None:
    """Return the spec of the PodGroup, or None if the job has no pods or arranges its own scheduling."""
    if job.status.incarnation == 0 or job.spec.suspend or job.invalid is not None or finish.is_finished(job.status):
        return None
    if has_own_scheduling(job, policy):
        return None
    count = gang.count_required_pods(job)
    priority = raw.text(job.template.spec, "priorityClassName")
    if policy.scheduler is GangScheduler.COSCHEDULING:
        return {"minMember": count}
    if policy.scheduler is GangScheduler.VOLCANO:
        queue = job.template.annotations.get(VOLCANO_QUEUE)
        return {"minMember": count, "priorityClassName": priority} | ({"queue": queue} if queue else {})
    if policy.scheduler is GangScheduler.KAI:
        return {
            "minMember": max(1, count - len(job.status.finished)),  # KAI does not count a pod that has succeeded.
            "priorityClassName": priority,
            "queue": get_kai_queue(job),
            **kai.build_group_fields(job, policy),
        }
    # The scheduler places no pod whose priority differs from its group's priority.
    return {"schedulingPolicy": {"gang": {"minCount": count}}, "priorityClassName": priority}


def add_to_group(pod: Manifest, job: Job, policy: GangPolicy) -> Manifest:
    """Return the manifest of a pod as a member of the job's PodGroup."""
    pod_labels = pod["metadata"]["labels"] | {labels.GANG: str(policy.scheduler)}
    annotations = dict(raw.obj(pod["metadata"], "annotations"))
    spec = pod["spec"] | {"schedulerName": _get_scheduler_name(policy)}
    if policy.scheduler is GangScheduler.VOLCANO:
        annotations[VOLCANO_GROUP] = job.name
    elif policy.scheduler is GangScheduler.KAI:
        annotations |= {KAI_GROUP: job.name, KAI_SKIP_GROUPER: "true"}
    elif policy.scheduler is GangScheduler.COSCHEDULING:
        pod_labels[COSCHEDULING_GROUP] = job.name
    else:
        spec["schedulingGroup"] = {"podGroupName": job.name}
    return pod | {"metadata": pod["metadata"] | {"labels": pod_labels, "annotations": annotations}, "spec": spec}


def get_kai_queue(job: Job) -> str:
    """Return the queue in the pods' label, or else KAI's default. KAI never schedules a group without a queue."""
    return job.template.labels.get(KAI_QUEUE) or job.labels.get(KAI_QUEUE) or "default-queue"


def _get_scheduler_name(policy: GangPolicy) -> str:
    return policy.scheduler_name or DEFAULT_SCHEDULER_NAMES[policy.scheduler]


def has_own_scheduling(job: Job, policy: GangPolicy) -> bool:
    """Return whether the job names another scheduler or a group of its own."""
    template = job.template
    return (
        raw.text(template.spec, "schedulerName") not in (None, "default-scheduler", _get_scheduler_name(policy))
        or "schedulingGroup" in template.spec
        or VOLCANO_GROUP in template.annotations
        or KAI_GROUP in template.annotations
        or COSCHEDULING_GROUP in template.labels
        or COSCHEDULING_GROUP in job.labels
    )
