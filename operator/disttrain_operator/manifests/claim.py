"""Builds the checkpoint PersistentVolumeClaim for a job that sets `spec.checkpoint.volume.size`."""

from __future__ import annotations

from disttrain_contract import labels
from disttrain_operator.core.model import ClaimSpec, Job
from disttrain_operator.manifests.meta import Manifest, child_labels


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
