"""Builds the checkpoint PersistentVolumeClaim for a job that sets `spec.checkpoint.volume.size`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from disttrain_contract import labels
from disttrain_operator.core.model import ClaimSpec, Job
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.meta import Manifest, child_labels


def read_requested_bytes(claim: Mapping[str, Any]) -> int:
    """Return the size that a claim requests, which is above its capacity while it is being expanded."""
    return int(quantity.parse(raw.obj(raw.obj(raw.obj(claim, "spec"), "resources"), "requests").get("storage")) or 0)


def is_created_for(job: Job, claim: Mapping[str, Any]) -> bool:
    """Return whether the operator or `disttrain run` has created the claim for a job of this name."""
    found = raw.strings(raw.obj(claim, "metadata"), "labels")
    return found.get(labels.JOB) == job.name and found.get(labels.MANAGED_BY) == labels.MANAGER


def build_claim(job: Job, requested: ClaimSpec) -> Manifest:
    """Return the claim. It has no owner reference, so deleting the job does not delete its checkpoints."""
    spec: Manifest = {
        "accessModes": list(requested.access_modes),
        "resources": {"requests": {"storage": requested.size}},
    }
    if requested.storage_class is not None:
        spec["storageClassName"] = requested.storage_class
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {
            "name": requested.name,
            "namespace": job.namespace,
            "labels": child_labels(job) | {labels.COMPONENT: "checkpoints"},
        },
        "spec": spec,
    }
