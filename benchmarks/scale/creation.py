"""Measures how fast each system turns a batch of jobs into pods."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.scale.client import Client, Object, map_concurrently, wait_until
from benchmarks.scale.cluster import Cluster
from dev.cluster import kwok
from disttrain_contract import labels

PODS = "/api/v1/namespaces/{}/pods"
JOBS = f"/apis/{labels.API_VERSION}/namespaces/{{}}/{labels.PLURAL}"
JOBSETS = "/apis/jobset.x-k8s.io/v1alpha2/namespaces/{}/jobsets"
_PLACEMENT = {"nodeSelector": kwok.LABEL, "tolerations": [{"key": kwok.TAINT["key"], "operator": "Exists"}]}
_COMMAND = ["python", "train.py"]
MINIMAL_POD_SPEC = {"containers": [{"name": "trainer", "image": "none", "command": _COMMAND}], **_PLACEMENT}


@dataclass(frozen=True, slots=True)
class Batch:
    """The measurements of one batch. Times start with the first request."""

    pods_per_second: float
    """Until the last pod exists."""
    settled_seconds: float
    """Until the cluster has stopped writing, which includes scheduling and whatever a controller has postponed."""
    etcd_writes_per_pod: float
    cpu_milliseconds_per_pod: dict[str, float]
    """By program, until the last pod exists."""


def build_pod(name: str, spec: Object) -> Object:
    """Return a pod that belongs to no job."""
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}


def build_job(name: str, workers: int, **fields: object) -> Object:
    """Return a DistTrainJob."""
    spec = {"image": "none", "command": _COMMAND, "workers": workers, **_PLACEMENT, **fields}
    return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": name}, "spec": spec}


def build_jobset(name: str, workers: int) -> Object:
    """Return a JobSet of one Indexed Job, which is how Kubeflow Trainer runs PyTorch."""
    job = {"parallelism": workers, "completions": workers, "template": {"spec": MINIMAL_POD_SPEC}}
    spec = {"replicatedJobs": [{"name": "node", "template": {"spec": job}}]}
    return {"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet", "metadata": {"name": name}, "spec": spec}


async def read_worker_spec(client: Client, namespace: str, pod: str) -> Object:
    """Return the spec of one of the operator's pods, without its node."""
    spec: Object = (await client.send("GET", f"{PODS.format(namespace)}/{pod}"))["spec"]
    return {key: value for key, value in spec.items() if key != "nodeName"}


async def measure_batch(
    cluster: Cluster, client: Client, namespace: str, collection: str, objects: Sequence[Object], pods: int
) -> Batch:
    """Create the objects in a new namespace, and wait for their pods and then for the cluster to become quiet.

    Args:
        cluster: The cluster, which must be quiet.
        client: Its client.
        namespace: The name of the new namespace.
        collection: The path to which the objects are posted, with `{}` for the namespace.
        objects: The pods, DistTrainJobs or JobSets.
        pods: The number of pods that they stand for.
    """

    async def has_all_pods() -> bool:
        return await client.count(PODS.format(namespace)) >= pods

    await client.create_namespace(namespace)
    revision = await client.read_revision()
    cpu = cluster.read_cpu_seconds()
    started = time.monotonic()
    await map_concurrently(lambda body: client.send("POST", collection.format(namespace), body), objects)
    await wait_until(has_all_pods, f"the pods in {namespace}")
    seconds = time.monotonic() - started
    used = cluster.read_cpu_seconds()
    settled_at, last_revision = await client.wait_until_quiet()
    return Batch(
        pods_per_second=round(pods / seconds, 1),
        settled_seconds=round(settled_at - started, 1),
        etcd_writes_per_pod=round((last_revision - revision) / pods, 1),
        cpu_milliseconds_per_pod={name: round((used[name] - cpu[name]) / pods * 1000, 2) for name in used},
    )
