"""Finds whom a job waits for: the holders of the quota or the nodes that it needs, and the jobs ahead of it in a queue.

`disttrain describe` prints the result. It is computed with the user's permissions and not by the operator, so that no
status reveals the workloads of another namespace.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from typing import Any

from disttrain.sdk.escape import escape_control_chars
from disttrain.sdk.job import GPU_SUFFIX, Job, parse_time
from disttrain.sdk.nodes import Node
from disttrain.sdk.pending import NodeLister
from disttrain_operator.core.wording import format_count
from disttrain_operator.manifests import quantity, raw

Raw = Mapping[str, Any]
Lister = Callable[[str, str, str | None], Sequence[Raw] | None]
"""Lists a resource, given its API path, its plural name and a namespace or None. Returns None if that is refused."""

KUEUE_API = "/apis/kueue.x-k8s.io/v1beta2"
CORE_API = "/api/v1"
_QUOTA = re.compile(r"exceeded quota: ([\w.-]+), requested: ([^=\s]+)=")
_INSUFFICIENT = re.compile(r"Insufficient ([\w./-]*\w)")


@dataclass(frozen=True, slots=True)
class Holder:
    """A workload that a job waits for."""

    namespace: str
    name: str
    """The kind and the name, such as `DistTrainJob/mnist`."""
    detail: str
    since: datetime | None


@dataclass(frozen=True, slots=True)
class Wait:
    """What a job waits for, and who has it or gets it first, the most important first."""

    subject: str
    holders: Sequence[Holder]
    is_complete: bool = True
    """False if other namespaces may have more holders, which the user may not list."""


def find_wait(job: Job, message: str, list_objects: Lister, list_nodes: NodeLister) -> Wait | None:
    """Return whom a job waits for, or None if no other workload is the cause.

    Args:
        job: The job.
        message: The message of the condition that says why it waits.
        list_objects: Lists objects with the user's permissions.
        list_nodes: Lists the nodes.
    """
    if match := _QUOTA.search(message):
        pods = list_objects(CORE_API, "pods", job.namespace) or ()
        return Wait(f"{match[2]} of ResourceQuota {match[1]}", _group_pods(job, pods, match[2]))
    if not job.is_condition_true("Admitted") and (wait := _find_queue_wait(job, list_objects)) is not None:
        return wait
    resources = _INSUFFICIENT.findall(message.partition("preemption:")[0])
    if resource := min(resources, key=lambda name: (not name.endswith(GPU_SUFFIX), name), default=None):
        return _find_node_wait(job, resource, list_objects, list_nodes)
    return None


def _list_widely(list_objects: Lister, api: str, plural: str, namespace: str) -> tuple[Sequence[Raw], bool]:
    """Return the objects of all namespaces and True if the user may list them, or else those of one and False."""
    everywhere = list_objects(api, plural, None)
    return (everywhere, True) if everywhere is not None else (list_objects(api, plural, namespace) or (), False)


# Pods


def _find_node_wait(job: Job, resource: str, list_objects: Lister, list_nodes: NodeLister) -> Wait | None:
    pods, is_complete = _list_widely(list_objects, CORE_API, "pods", job.namespace)
    placed = [pod for pod in pods if raw.obj(pod, "spec").get("nodeName") and _get_owner(pod)[0] != "DaemonSet"]
    if nodes := list_nodes():
        own = next((pod for pod in pods if _is_owned_by(pod, job)), {})
        suitable = {node.name for node in nodes if _could_run(node, own, resource)}
        if not suitable:
            return None  # Waiting does not help, and the advice says why.
        placed = [pod for pod in placed if pod["spec"]["nodeName"] in suitable]
    return Wait(f"nodes with free {resource}", _group_pods(job, placed, resource), is_complete)


def _could_run(node: Node, pod: Raw, resource: str) -> bool:
    """Return whether the pod would fit on the node if that were empty. Only the common constraints are checked."""
    spec = raw.obj(pod, "spec")
    allocatable = node.get_allocatable(resource)
    is_allowed = not pod or (node.has_labels(raw.strings(spec, "nodeSelector")) and _tolerates(spec, node))
    return is_allowed and allocatable > 0 and allocatable >= _count_usage(pod, resource)


def _tolerates(pod_spec: Raw, node: Node) -> bool:
    return not node.list_untolerated_taints({"tolerations": raw.items(pod_spec, "tolerations")})


def _group_pods(job: Job, pods: Sequence[Raw], resource: str) -> list[Holder]:
    """Return the owners of the pods that use a resource, except the job itself. The largest user comes first."""
    groups: dict[tuple[str, str], list[Raw]] = {}
    for pod in pods:
        has_ended = raw.obj(pod, "status").get("phase") in ("Succeeded", "Failed") and resource != "count/pods"
        if not has_ended and not _is_owned_by(pod, job) and _count_usage(pod, resource):
            groups.setdefault((pod["metadata"]["namespace"], _format_owner(pod)), []).append(pod)
    usage = {key: sum((_count_usage(pod, resource) for pod in group), Decimal(0)) for key, group in groups.items()}
    return [
        Holder(*key, _format_usage(len(groups[key]), resource, usage[key]), _get_earliest_creation(groups[key]))
        for key in sorted(groups, key=lambda key: (-usage[key], key))
    ]


def _count_usage(pod: Raw, resource: str) -> Decimal:
    """Return a pod's amount of a resource, named as in a quota or by the scheduler. Init containers are ignored."""
    if resource in ("pods", "count/pods"):
        return Decimal(1)
    kind = "limits" if resource.startswith("limits.") else "requests"
    name = resource.removeprefix(f"{kind}.")
    containers = raw.objects(raw.obj(pod, "spec"), "containers")
    amounts = (quantity.parse(raw.obj(raw.obj(container, "resources"), kind).get(name)) for container in containers)
    return sum(filter(None, amounts), Decimal(0))


def _format_usage(pods: int, resource: str, amount: Decimal) -> str:
    if resource in ("pods", "count/pods"):
        return format_count(pods, "pod")
    is_bytes = any(word in resource for word in ("memory", "storage", "hugepages"))
    text = f"{amount / 2**30:.2f}Gi" if is_bytes else f"{float(amount):g}"
    return f"{format_count(pods, 'pod')}, {resource}: {text}"


def _get_earliest_creation(objects: Sequence[Raw]) -> datetime | None:
    return min(filter(None, (parse_time(obj["metadata"].get("creationTimestamp")) for obj in objects)), default=None)


def _get_owner(obj: Raw) -> tuple[str, str]:
    """Return the kind and the name of an object's owner, or two empty strings."""
    owner: Raw = next(raw.objects(obj["metadata"], "ownerReferences"), {})
    return str(owner.get("kind", "")), str(owner.get("name", ""))


def _format_owner(obj: Raw, own_kind: str = "Pod") -> str:
    kind, name = _get_owner(obj)
    return escape_control_chars(f"{kind}/{name}" if kind else f"{own_kind}/{obj['metadata']['name']}")


def _is_owned_by(obj: Raw, job: Job) -> bool:
    return any(owner.get("uid") == job.uid for owner in raw.objects(obj["metadata"], "ownerReferences"))


# Kueue


def _find_queue_wait(job: Job, list_objects: Lister) -> Wait | None:
    """Return the Workloads that have quota in the job's ClusterQueue, and then those that are ahead of it."""
    workloads, is_complete = _list_widely(list_objects, KUEUE_API, "workloads", job.namespace)
    workloads = [w for w in workloads if _find_true_condition(w, "Finished") is None]
    own = next((w for w in workloads if _is_owned_by(w, job) and not _get_admitting_queue(w)), None)
    if own is None:
        return None
    local_queues, _ = _list_widely(list_objects, KUEUE_API, "localqueues", job.namespace)
    cluster_queues = {
        (queue["metadata"]["namespace"], queue["metadata"]["name"]): raw.text(raw.obj(queue, "spec"), "clusterQueue")
        for queue in local_queues
    }
    local = _get_local_queue(own)
    target = cluster_queues.get(local)
    others = [
        w
        for w in workloads
        if not _is_owned_by(w, job)
        and (
            _get_local_queue(w) == local
            or (target is not None and target == (_get_admitting_queue(w) or cluster_queues.get(_get_local_queue(w))))
        )
    ]
    subject = f"quota in ClusterQueue {target}" if target else f"quota in LocalQueue {local[1]}"
    return Wait(escape_control_chars(subject), list(_list_queue_holders(own, others)), is_complete)


def _list_queue_holders(own: Raw, others: Sequence[Raw]) -> Iterator[Holder]:
    for workload in sorted(others, key=lambda w: (not _get_admitting_queue(w), _get_queue_order(w))):
        spec = raw.obj(workload, "spec")
        metadata = workload["metadata"]
        if _get_admitting_queue(workload):
            state = "admitted"
            since = (_find_true_condition(workload, "QuotaReserved") or {}).get("lastTransitionTime")
        elif spec.get("active") is not False and _get_queue_order(workload) <= _get_queue_order(own):
            state = "ahead in the queue"
            since = metadata.get("creationTimestamp")
        else:
            continue
        pods = format_count(sum(raw.integer(s, "count") or 0 for s in raw.objects(spec, "podSets")), "pod")
        detail = f"{state}, {pods}, priority {raw.integer(spec, 'priority') or 0}"
        yield Holder(metadata["namespace"], _format_owner(workload, "Workload"), detail, parse_time(since))


def _get_queue_order(workload: Raw) -> tuple[int, str]:
    priority = raw.integer(raw.obj(workload, "spec"), "priority") or 0
    return -priority, str(workload["metadata"].get("creationTimestamp"))


def _get_local_queue(workload: Raw) -> tuple[str, str]:
    return workload["metadata"]["namespace"], raw.text(raw.obj(workload, "spec"), "queueName") or ""


def _get_admitting_queue(workload: Raw) -> str | None:
    return raw.text(raw.obj(raw.obj(workload, "status"), "admission"), "clusterQueue")


def _find_true_condition(obj: Raw, kind: str) -> Raw | None:
    conditions = raw.objects(raw.obj(obj, "status"), "conditions")
    return next((c for c in conditions if (c.get("type"), c.get("status")) == (kind, "True")), None)
