"""Finds a queue that a job names in a place where it has no effect, for the warning `QueueIgnored`.

Kueue, Volcano and KAI each have their own key and place. After a mistake, the job silently uses the default queue.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from disttrain_operator.core.model import GangPolicy, GangScheduler, Job
from disttrain_operator.manifests import pod_group
from disttrain_operator.manifests.workload import QUEUE_LABEL

_GANG_KEYS = (pod_group.VOLCANO_QUEUE, "volcano.sh/queue-name", pod_group.KAI_QUEUE)
_MAX_NAME_LENGTH = 253


def select_queue_names(entries: Mapping[str, str]) -> dict[str, str]:
    """Return the labels or annotations that name a queue."""
    return {key: entries[key][:_MAX_NAME_LENGTH] for key in (QUEUE_LABEL, *_GANG_KEYS) if entries.get(key)}


def describe_ignored_queue(job: Job, policy: GangPolicy) -> str | None:
    """Return a message about the first queue that the job names but does not use, or None."""
    has_group = policy.scheduler is not GangScheduler.NONE and not pod_group.has_own_scheduling(job, policy)
    for place, key, name in _list_queue_names(job):
        if key == QUEUE_LABEL:
            system, used = "Kueue", job.spec.queue
            setting = "spec.queueName"
        elif has_group and policy.scheduler is GangScheduler.VOLCANO:
            system, used = "Volcano", job.template.annotations.get(pod_group.VOLCANO_QUEUE) or "default"
            setting = f"{pod_group.VOLCANO_QUEUE} in spec.template.metadata.annotations"
        elif has_group and policy.scheduler is GangScheduler.KAI:
            system, used = "KAI", pod_group.get_kai_queue(job)
            setting = f"{pod_group.KAI_QUEUE} in spec.template.metadata.labels"
        else:
            continue  # Whoever makes the group decides where its queue comes from.
        if name != used:
            actual = f"the {system} queue {used}" if used else f"no {system} queue"
            return f"{key} in {place} names the queue {name}, but the job is in {actual}. Set {setting} instead"
    return None


def _list_queue_names(job: Job) -> Iterator[tuple[str, str, str]]:
    places = {
        "metadata.labels": job.labels,
        "metadata.annotations": job.queue_annotations,
        "spec.template.metadata.labels": job.template.labels,
        "spec.template.metadata.annotations": job.template.annotations,
    }
    for place, entries in places.items():
        for key, name in select_queue_names(entries).items():
            yield place, key, name
