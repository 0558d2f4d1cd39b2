"""Responds to a pod whose image is not the one with which its job began. See `workers.images`."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.actions import Event, Plan
from disttrain_operator.core.lifecycle import finish
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.workers import group, images, progress
from disttrain_operator.core.workers.members import member_indices


def enforce_first_image(observed: ObservedJob, now: datetime) -> Plan | None:
    """Replace such pods without charging the budget, or fail the job if the first image cannot be pulled."""
    job = observed.job
    if (first := images.find_first_image(observed)) is None:
        return None
    pods = [pod for pod in images.list_pods_with_other_image(observed, first) if pod.uid not in job.status.replacing]
    if first.is_pinned:
        pods = [pod for pod in pods if not group.is_active(pod, job.status.incarnation)]
    else:  # A local ID and a repository's digest differ even for the same image.
        pods = [pod for pod in pods if pod.index in member_indices(job) and not pod.has_registry_digest]
        pods = [pod for pod in pods if first.is_local_id in (None, pod.has_local_image_id)]
    if not pods:
        return None
    status = replace(progress.apply_reports(observed, now), image=first)
    cause = f"image {first.name} is {pods[0].image_digest} in pod {pods[0].describe()}"
    cause += f", but the job began with {first.digest}"
    if not first.is_pinned:
        message = f"{cause}, which is in no registry. Load the same image onto all nodes, or push it to a registry"
        return finish.fail(observed, status, now, "ImagesDiffer", message)
    message = f"{cause}, so the pod is replaced"
    status = replace(status, replacing=(*status.replacing, *(pod.uid for pod in pods)))
    return Plan(status=status, events=(Event("PodsReplaced", message),), requeue_at=now, reason=message)
