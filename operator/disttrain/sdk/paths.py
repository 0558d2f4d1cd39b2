"""URL paths and query parameters of the Kubernetes API resources that the SDK uses."""

from __future__ import annotations

from disttrain_contract import labels

API = f"/apis/{labels.GROUP}/{labels.VERSION}"
NODES = "/api/v1/nodes"


def jobs(namespace: str | None) -> str:
    """Return the path of the jobs in a namespace, or in all namespaces if it is None."""
    return f"{API}/namespaces/{namespace}/{labels.PLURAL}" if namespace else f"{API}/{labels.PLURAL}"


def job(namespace: str, name: str) -> str:
    """Return the path of one job."""
    return f"{jobs(namespace)}/{name}"


def runtimes(kind: str, namespace: str) -> str:
    """Return the path of the runtimes of one kind that jobs in a namespace can use."""
    scope = f"/namespaces/{namespace}" if kind == labels.RUNTIME else ""
    return f"{API}{scope}/{labels.RUNTIME_PLURALS[kind]}"


def core(namespace: str, kind: str, name: str = "") -> str:
    """Return the path of a core resource collection, such as `pods`, or of one object in it."""
    return f"/api/v1/namespaces/{namespace}/{kind}" + (f"/{name}" if name else "")


def log(namespace: str, pod: str) -> str:
    """Return the path of a pod's log."""
    return core(namespace, "pods", pod) + "/log"


def execute(namespace: str, pod: str) -> str:
    """Return the path of a pod's exec subresource."""
    return core(namespace, "pods", pod) + "/exec"


def leases(namespace: str) -> str:
    """Return the path of the Leases in a namespace."""
    return f"/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases"


def local_queues(namespace: str) -> str:
    """Return the path of Kueue's LocalQueues in a namespace."""
    return f"/apis/kueue.x-k8s.io/v1beta2/namespaces/{namespace}/localqueues"


def of_job(name: str) -> dict[str, str]:
    """Return the query that selects the child objects of a job."""
    return {"labelSelector": f"{labels.JOB}={name}"}


def about(uid: str) -> dict[str, str]:
    """Return the query that selects the events of the object with this UID."""
    return {"fieldSelector": f"involvedObject.uid={uid}"}


POD_WARNINGS = {"fieldSelector": "involvedObject.kind=Pod,type=Warning"}
"""The query that selects warning events about pods."""
