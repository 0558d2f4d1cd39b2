"""Keeps all pods of a job on the image digest with which it began, although its tag may move.

The first member's digest goes into the status. If a registry has that digest, later pods name it, and a pod that has
another one is replaced before it joins. An image that was loaded onto the nodes directly has only a local ID, which
cannot be pulled.
"""

from __future__ import annotations

from disttrain_operator.core.model import ImageVersion, Job, ObservedJob, Pod
from disttrain_operator.core.workers.members import all_member_pods


def find_first_image(observed: ObservedJob) -> ImageVersion | None:
    """Return the image with which the job began, or None if no member has reported one yet."""
    name, first = observed.job.image, observed.job.status.image
    if not name or observed.is_local:
        return None
    if first is not None and first.name == name:  # The image can be edited while the job is suspended.
        return first
    for pod in sorted(all_member_pods(observed), key=lambda pod: pod.index):
        if pod.image_digest and not pod.deleting:
            return ImageVersion(
                name=name,
                digest=pod.image_digest,
                is_pinned=pod.has_registry_digest,
                is_local_id=pod.has_local_image_id,
            )
    return None


def get_pinned_digest(job: Job) -> str | None:
    """Return the digest to add to the image name of a new pod, if any."""
    first = job.status.image
    if first is None or not first.is_pinned or first.name != job.image or "@" in job.image:
        return None
    return first.digest


def list_pods_with_other_image(observed: ObservedJob, first: ImageVersion) -> list[Pod]:
    """Return the live pods that report another digest. Nodes may differ in the digest that they give a pinned image."""
    alive = (pod for pod in observed.pods if not pod.foreign and not pod.deleting and pod.exit is None)
    return [pod for pod in alive if pod.image_digest not in (None, "", first.digest) and not pod.is_image_pinned]
