"""Removes the worker pods that an earlier job of the same name has left without an owner.

A backup tool restores a job with a new UID, and its pods without owner references. They have the workers' names but can
never join the job. They are not simply excluded from backups, because Velero copies a volume's files through a pod.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import DeletePod, Plan
from disttrain_operator.core.lifecycle import finish, waiting
from disttrain_operator.core.model import ObservedJob


def remove_orphans(observed: ObservedJob, now: datetime) -> Plan | None:
    """Keep a job without pods waiting until such pods are gone. Return None if there are none."""
    orphans = [pod for pod in observed.pods if pod.former_job_uid not in (None, observed.job.uid)]
    if not orphans or finish.count_remaining_pods(observed):
        return None
    if restoring := sorted(pod.name for pod in orphans if pod.is_restoring_volumes and not pod.deleting):
        message = (
            f"Velero has not finished restoring the volumes of pod {restoring[0]}. See velero restore describe, or "
            "delete the pod to start with the files that are there"
        )
        return waiting.wait(observed, observed.job.status, "WaitingForOldPods", message, now)
    message = f"deleting pod {min(pod.name for pod in orphans)}, which is from a backup or an earlier job of this name"
    deletions = tuple(DeletePod(p.name, p.uid, force=p.lost is not None) for p in orphans if not p.deleting or p.lost)
    return replace(waiting.wait(observed, observed.job.status, "WaitingForOldPods", message, now), actions=deletions)
