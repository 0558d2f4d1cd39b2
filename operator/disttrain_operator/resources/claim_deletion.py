"""Deletes the claim of a job that has `spec.checkpoint.volume.whenDeleted: Delete`, when that job is deleted.

An owner reference would make the garbage collector delete the claim even if another job has come to use it. So such a
job gets a finalizer, and the decision is made at its deletion, from consistent reads. Whenever there is a reason to
doubt, the claim is kept and the deletion of the job goes on.
"""

from __future__ import annotations

from contextlib import suppress

from disttrain_contract import labels, names
from disttrain_operator.core.model import Claim, Job
from disttrain_operator.kube.errors import NotFound, Rejected
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, SERVICES, Api, Raw
from disttrain_operator.manifests import claim, raw


def needs_finalizer(job: Job) -> bool:
    """Return whether the job asks for the deletion of its claim, and lacks the finalizer."""
    return job.spec.claim is not None and job.spec.claim.is_deleted_with_job and not job.has_claim_finalizer


async def set_finalizer(api: Api, job: Job, *, is_present: bool) -> Raw | None:
    """Add or remove the finalizer, and return the job as stored, or None if it is gone. Raises `ClusterError`."""
    with suppress(NotFound):
        current = await api.get(JOBS, job.namespace, job.name)
        metadata = current["metadata"]
        if metadata["uid"] == job.uid:
            finalizers = [name for name in raw.items(metadata, "finalizers") if name != labels.CLAIM_FINALIZER]
            if is_present and "deletionTimestamp" not in metadata:
                finalizers.append(labels.CLAIM_FINALIZER)
            return await api.replace(JOBS, current | {"metadata": metadata | {"finalizers": finalizers}})
    return None


def must_retain(job: Job, found: Claim) -> bool:
    """Return whether a job that expects its files to outlive it uses a claim that another job may delete."""
    return found.has_deletion_label and job.spec.claim is not None and not job.spec.claim.is_deleted_with_job


async def retain_claim(api: Api, job: Job, name: str) -> str | None:
    """Remove the label that allows the deletion of a claim. Return a warning if that is refused.

    Raises:
        ClusterError: A request has failed, and may succeed later.
    """
    try:
        current = await api.get(CLAIMS, job.namespace, name)
        metadata = current["metadata"]
        kept = {key: value for key, value in raw.obj(metadata, "labels").items() if key != labels.DELETE_WITH_JOB}
        await api.replace(CLAIMS, current | {"metadata": metadata | {"labels": kept}})
    except NotFound:
        return None
    except Rejected as error:
        return (
            f"a job with whenDeleted: Delete can delete claim {name}, because the operator may not remove its label: "
            f"{error}. To keep it: kubectl label pvc {name} -n {job.namespace} {labels.DELETE_WITH_JOB}-"
        )
    return None


async def delete_claim(api: Api, job: Job) -> str | None:
    """Delete the claim of a job that is being deleted.

    Returns:
        A warning if the claim is kept although the user wants it deleted.

    Raises:
        ClusterError: A request has failed, and may succeed later.
    """
    name = names.claim_name(job.name)
    try:
        current = await api.get(JOBS, job.namespace, job.name)
        if current["metadata"]["uid"] != job.uid or not await _is_deletion_wanted(api, job, current):
            return None
        found = await api.get(CLAIMS, job.namespace, name)
        obstacle = await _find_other_user(api, job, name) or claim.describe_missing_consent(job, found)
        if obstacle is None:
            await api.delete(CLAIMS, job.namespace, name, found["metadata"]["uid"])
            return None
    except NotFound:
        return None
    except Rejected as error:
        obstacle = f"the operator may not delete it: {error}"
    return f"claim {name} is kept, because {obstacle}. To delete it: kubectl delete pvc {name} -n {job.namespace}"


async def _is_deletion_wanted(api: Api, job: Job, current: Raw) -> bool:
    metadata = current["metadata"]
    volume = raw.obj(raw.obj(raw.obj(current, "spec"), "checkpoint"), "volume")
    if not claim.is_deleted_with_job(volume) or labels.KEEP_CLAIM in raw.obj(metadata, "annotations"):
        return False
    # With --cascade=orphan, the garbage collector takes the owner from the Service before it removes its finalizer.
    if "orphan" in raw.items(metadata, "finalizers"):
        return False
    try:
        service = await api.get(SERVICES, job.namespace, names.service_name(job.name))
    except NotFound:
        return True
    is_ours = raw.obj(service["metadata"], "labels").get(labels.JOB) == job.name
    return not is_ours or bool(service["metadata"].get("ownerReferences"))


async def _find_other_user(api: Api, job: Job, name: str) -> str | None:
    for kind, noun in ((JOBS, "job"), (PODS, "pod")):
        async for obj in api.list_objects(kind, job.namespace, {}):
            if claim.is_other_user(obj, name, job.uid):
                return f"{noun} {obj['metadata']['name']} uses it"
    return None
