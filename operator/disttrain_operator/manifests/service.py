"""Builds a job's headless Service, which gives each worker a DNS name."""

from __future__ import annotations

from disttrain_contract import labels, names
from disttrain_operator.core.model import Job
from disttrain_operator.manifests.meta import Manifest, build_owner_reference, child_labels


def build_service(job: Job) -> Manifest:
    """Return the Service.

    It publishes pods that are not ready, because workers must find each other to become ready.
    """
    return {
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": names.service_name(job.name),
            "namespace": job.namespace,
            "labels": child_labels(job) | {labels.EXCLUDE_FROM_BACKUP: "true"},
            "ownerReferences": [build_owner_reference(job)],
        },
        "spec": {
            "clusterIP": "None",
            "publishNotReadyAddresses": True,
            "selector": {labels.JOB: job.name},
        },
    }
