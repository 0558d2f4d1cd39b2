"""Builds the checkpoint PersistentVolumeClaim for a job that sets `spec.checkpoint.volume.size`.

It also decides whether a claim may be deleted with its job, for the operator and the SDK.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain_contract import labels
from disttrain_operator.core.model import ClaimSpec, Job
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.meta import Manifest, child_labels, controller_uid


def read_requested_bytes(claim: Mapping[str, Any]) -> int:
    """Return the size that a claim requests, which is above its capacity while it is being expanded."""
    return int(quantity.parse(raw.obj(raw.obj(raw.obj(claim, "spec"), "resources"), "requests").get("storage")) or 0)


def is_created_for(job_name: str, claim: Mapping[str, Any]) -> bool:
    """Return whether the operator or `disttrain run` has created the claim for a job of this name."""
    found = raw.strings(raw.obj(claim, "metadata"), "labels")
    return found.get(labels.JOB) == job_name and found.get(labels.MANAGED_BY) == labels.MANAGER


def is_deleted_with_job(volume: Mapping[str, Any]) -> bool:
    """Return whether the JSON of `spec.checkpoint.volume` asks for the deletion of the claim."""
    return volume.get("whenDeleted") == "Delete" and "claimName" not in volume


def describe_missing_consent(job: Job, claim: Mapping[str, Any]) -> str | None:
    """Return a clause if the claim's files were stored in the expectation that it outlives its job."""
    if not is_created_for(job.name, claim):
        return "it was not created for this job"
    if raw.strings(raw.obj(claim, "metadata"), "labels").get(labels.DELETE_WITH_JOB) != "true":
        return f"it lacks the label {labels.DELETE_WITH_JOB}=true, as when a job has used it without this setting"
    return None


def is_other_user(obj: Mapping[str, Any], claim_name: str, job_uid: str) -> bool:
    """Return whether a job or a pod names the claim, and is neither the job with this UID nor one of its pods.

    A finished job counts, because its results may be on the claim. A pod of the SDK does not, because it ends with its
    transfer, for which the deletion of a claim waits.
    """
    metadata = raw.obj(obj, "metadata")
    if job_uid in (metadata.get("uid"), controller_uid(obj)):
        return False
    if raw.obj(metadata, "labels").get(labels.COMPONENT) == labels.VOLUME_ACCESS:
        return False
    pending: list[object] = [obj.get("spec"), raw.obj(obj, "status").get("runtime")]
    while pending:
        value = pending.pop()
        if isinstance(value, Mapping):
            if value.get("claimName") == claim_name:
                return True
            pending.extend(value.values())
        elif isinstance(value, list):
            pending.extend(value)
    return False


def build_claim(job: Job, requested: ClaimSpec) -> Manifest:
    """Return the claim. It has no owner reference, so the garbage collector never deletes the checkpoints."""
    spec: Manifest = {
        "accessModes": list(requested.access_modes),
        "resources": {"requests": {"storage": requested.size}},
    }
    if requested.storage_class is not None:
        spec["storageClassName"] = requested.storage_class
    claim_labels = child_labels(job) | {labels.COMPONENT: "checkpoints"}
    if requested.is_deleted_with_job:
        claim_labels[labels.DELETE_WITH_JOB] = "true"
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": requested.name,
            "namespace": job.namespace,
            "labels": claim_labels,
        },
        "spec": spec,
    }
