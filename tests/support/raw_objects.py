"""Builds minimal jobs and pods in the JSON form that the API server sends."""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import count
from typing import Any

from disttrain_contract import labels
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import meta
from disttrain_operator.parsing import observe

CREATED = "2030-01-01T00:00:00Z"
NOW = datetime(2030, 1, 1, tzinfo=UTC)
Raw = dict[str, Any]

_versions = count(1000)


def make_raw_job(
    name: str = "mnist", *, uid: str = "job-uid", version: str | None = None, status: Raw | None = None, **spec: Any
) -> Raw:
    """Return a DistTrainJob with the CRD's defaults. A spec field that is None is omitted."""
    defaults = {"image": "trainer:1", "command": ["python", "train.py"], "workers": 3, "seed": 0, "suspend": False}
    obj: Raw = {
        "apiVersion": labels.API_VERSION,
        "kind": labels.KIND,
        "metadata": {
            "name": name, "namespace": "team", "uid": uid, "generation": 1, "creationTimestamp": CREATED,
            "resourceVersion": version or str(next(_versions)),
        },
        "spec": {k: v for k, v in (defaults | spec).items() if v is not None},
    }  # fmt: skip
    return obj | ({"status": status} if status is not None else {})


def make_parsed_job(name: str = "mnist", **more: Any) -> Job:
    """Return the same job parsed for the planner."""
    return observe.parse_job(make_raw_job(name, **more))


def make_raw_pod(
    index: int = 0,
    *,
    job: str = "mnist",
    uid: str | None = None,
    owner: str | None = "job-uid",
    version: str | None = None,
    phase: str = "Running",
    container: Raw | None = None,
    deleting: bool = False,
    **status: Any,
) -> Raw:
    """Return a worker pod. `container` is the state of its trainer container."""
    metadata: Raw = {
        "name": f"{job}-{index}",
        "namespace": "team",
        "uid": uid or f"uid-{index}",
        "resourceVersion": version or str(next(_versions)),
        "labels": {labels.JOB: job, labels.WORKER_INDEX: str(index), labels.INCARNATION: "1"},
    }
    if index == 0:
        metadata["labels"][labels.RANK_ZERO] = "true"
    if owner is not None:
        metadata["ownerReferences"] = [meta.build_owner_reference(make_parsed_job(job, uid=owner))]
    if deleting:
        metadata["deletionTimestamp"] = CREATED
    obj: Raw = {"phase": phase, "podIP": f"198.18.0.{index + 1}"} | status
    if container is not None:
        obj["containerStatuses"] = [{"name": "trainer", "state": container}]
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": {"nodeName": "node-1"}, "status": obj}


def ended(code: int, reason: str = "Error", message: str = "") -> Raw:
    """Return the state of a terminated container."""
    return {"terminated": {"exitCode": code, "reason": reason, "message": message}}


def waiting(reason: str, message: str = "") -> Raw:
    """Return the state of a waiting container."""
    return {"waiting": {"reason": reason, "message": message}}
