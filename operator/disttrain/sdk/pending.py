"""Explains why a pod does not start, and what to do about it. This module does no I/O.

The input is what Kubernetes reports: a message of the scheduler, the kubelet or an admission plugin. These messages do
not say whether a resource is missing or only in use. The cluster's nodes do, so the advice is more specific for a user
who may list them.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from disttrain.sdk.escape import escape_control_chars
from disttrain.sdk.job import GPU_SUFFIX, Event, Job
from disttrain.sdk.nodes import Node, describe_device_plugin
from disttrain_contract import names
from disttrain_contract.names import INIT_CONTAINER
from disttrain_operator.core.refusal import INVALID_POD, classify_refusal
from disttrain_operator.core.scheduling import ONE_NODE_FIXES, PODS_RELEASED, is_volume_wait
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.template import build_user_pod_spec, fill_short_fields

Spec = Mapping[str, Any]
NodeLister = Callable[[], Sequence[Node] | None]
"""Returns the cluster's nodes, or None if they cannot be listed."""

IMAGE_PULL_REASONS = frozenset(
    {"ImagePullBackOff", "ErrImagePull", "ErrImageNeverPull", "InvalidImageName", "ImageInspectError"}
)
MOUNT_REASONS = frozenset({"FailedMount", "FailedAttachVolume"})
"""The reasons of the events that are the only sign of a volume that cannot be mounted."""

_OPTIONS = {"cpu": "--cpus", "memory": "--memory", "nvidia.com/gpu": "--gpus"}
_INSUFFICIENT = re.compile(r"Insufficient ([\w./-]*\w)")
_TAINT = re.compile(r"taint \{([^:}]+): ?([^}]*)\}")
_CONTROL_PLANE_TAINT = re.compile(r"node-role\.kubernetes\.io/(control-plane|master)\b")
_QUOTA = re.compile(r"exceeded quota: ([\w.-]+), requested: (\S+), used: (\S+), limited: (\S+)")
_QUOTA_NEEDS = re.compile(r"failed quota: ([\w.-]+): must specify (.+)")
_MISSING_OBJECT = re.compile(r'\b(secret|configmap|persistentvolumeclaim) "([^"]+)" not found')
_MISSING_KEY = re.compile(r"couldn't find key (\S+) in (Secret|ConfigMap) (?:\S+/)?(\S+)")
_KINDS = {"secret": "Secret", "configmap": "ConfigMap", "persistentvolumeclaim": "claim"}
_CACHE_DELAY = re.compile(r"failed to sync \w+ cache|not registered|no relationship found between node")
_MAX_ROUTINE_COUNT = 3

_SCHEDULER_ADVICE = (
    (
        "didn't match pod affinity rules",
        "the workers must share a node, because of a ReadWriteOnce claim or spec.template.spec.affinity; make all of "
        "them fit on one node with fewer or smaller workers, or use a StorageClass with ReadWriteMany",
    ),
    (
        "anti-affinity rules|topology spread constraints",
        "the pod may not share a node with certain other pods; use fewer workers or relax spec.template.spec.affinity",
    ),
    (
        "volume node affinity conflict|PersistentVolume's node affinity|no available volume zone",
        "a volume of the job is tied to a node or zone where the pod cannot run; make room there, or use a claim "
        "that other nodes can reach",
    ),
    (
        "didn't find available persistent volumes|did not have enough free storage",
        "no volume can be provided for a claim of the job; request a smaller one (--storage-size), choose another "
        "StorageClass (--storage-class), or create a PersistentVolume for it",
    ),
    ("ReadWriteOncePod", "another pod uses a claim that only one pod may mount (ReadWriteOncePod); use another claim"),
    ("Too many pods|exceed max volume count", "the nodes are at their limit of pods or volumes; add a node"),
    ("cannot allocate all claims", "no node has a free device of the requested kind; see kubectl get resourceslices"),
)
_REFUSAL_ADVICE = (
    (
        r"spec\.containers\[\d+\]\.image: Required",
        "a container of spec.template has no image; name it trainer if it runs the training, or give it an image",
    ),
    (
        r"(maximum|minimum) \S+ usage per|limit to request ratio",
        "a LimitRange of the namespace does not allow this size; choose one within its bounds (kubectl describe "
        "limitrange)",
    ),
    (
        r"(?s)(runAsUser|fsGroup).*(range|allowed group)",
        "if the cluster assigns user IDs, as OpenShift does, ask an administrator to set the chart value "
        "assignedUserIds to true, and set no user in spec.template",
    ),
    (
        r"serviceaccount \S+ not found",
        "the service account does not exist; create it, or correct spec.template.spec.serviceAccountName",
    ),
    (
        "no PriorityClass with name",
        "the PriorityClass does not exist; set spec.priorityClassName to one from kubectl get priorityclasses",
    ),
    (
        r"RuntimeClass \S+ not found",
        "the RuntimeClass does not exist; set spec.template.spec.runtimeClassName to one from kubectl get "
        "runtimeclasses",
    ),
    (
        "violates PodSecurity|admission webhook|ValidatingAdmissionPolicy|failed calling webhook",
        "an admission policy of the cluster refuses the request; change what the message names, or show it to an "
        "administrator",
    ),
)


def explain_job(job: Job, list_nodes: NodeLister) -> list[str]:
    """Return advice for a job whose workers or standbys cannot start, or an empty list.

    `list_nodes` is called only if the scheduler has found no node.
    """
    for condition in filter(None, map(job.condition, ("Admitted", "WorkersReady", "StandbyReady"))):
        reason = condition.reason
        message = condition.message
        if reason == PODS_RELEASED:  # Its message ends with the cause.
            reason = "PodRefused" if "cannot create worker" in message else "Unschedulable"
        elif condition.type == "Admitted":
            continue
        if condition.status == "False" and not job.finished:
            nodes = list_nodes() if reason == "Unschedulable" else None
            advice = _check_quota_size(job, message) or explain_pending(reason, message, job.spec, job.name, nodes)
            if advice:
                return [add_namespace(text, job.namespace) for text in advice]
    return []


def explain_event(event: Event, job: Job) -> list[str]:
    """Return advice for an event about a volume that cannot be mounted, unless the workers have started since."""
    if event.reason not in MOUNT_REASONS or job.finished or job.is_condition_true("WorkersReady"):
        return []
    return explain_pending(event.reason, event.message, job.spec, job.name)


def explain_pending(
    reason: str, message: str, spec: Spec, job_name: str = "", nodes: Sequence[Node] | None = None
) -> list[str]:
    """Return advice for a pod that does not start, the most likely fix first. It is empty for an unknown cause.

    Args:
        reason: The reason of the job's or the pod's condition, or of an event.
        message: Its message.
        spec: The job's spec.
        job_name: The job's name, from which that of its claim follows.
        nodes: The cluster's nodes, or None if they are unknown.
    """
    spec = fill_short_fields(spec)
    if reason in IMAGE_PULL_REASONS:
        advice = [_explain_image_pull(message, spec)]
    elif reason == "WaitingForVolume" or is_volume_wait(message):
        advice = [_explain_unbound_claim(spec, job_name)]
    elif missing := _explain_missing_object(message):
        advice = [missing]
    elif reason == "PodRefused" and classify_refusal(message) == INVALID_POD:
        advice = ["waiting will not help; suspend the job, correct the field that the message names, and resume it"]
    elif reason in ("PodRefused", "ClaimRefused"):
        advice = [explain_refusal(message)]
    elif reason == "SchedulingGated":
        advice = ["a queueing system holds the pod back; it starts when it is admitted"]
    elif "Multi-Attach error" in message:
        advice = ["the volume is still attached to another node; the pod starts once no pod there uses it"]
    elif "nodes are available" in message or reason == "Unschedulable":
        advice = _explain_unschedulable(message.partition("preemption:")[0], spec, nodes)
    else:
        advice = []
    return [escape_control_chars(text) for text in advice if text]


def explain_refusal(message: str) -> str:
    """Return advice for an object that an admission plugin has refused, or an empty string for any other message."""
    if match := _QUOTA.search(message):
        return _explain_quota(match[1], *(_parse_amounts(text) for text in match.groups()[1:]))
    if match := _QUOTA_NEEDS.search(message):
        required = " and ".join(dict.fromkeys(re.findall(r"\b(?:(?:limits|requests)\.)?(?:cpu|memory)\b", match[2])))
        containers = [name for names in re.findall(r"for: ([\w,-]+)", match[2]) for name in names.split(",")]
        others = ", ".join(dict.fromkeys(name for name in containers if name not in (INIT_CONTAINER, "trainer")))
        places = ["in spec.resources"] if "trainer" in containers or not others else []
        places += [f"for {others} in spec.template"] if others else []
        return (
            f"ResourceQuota {match[1]} admits only pods that set {required}; set them {' and '.join(places)}, or ask "
            "an administrator for a LimitRange with defaults"
        )
    return next((advice for pattern, advice in _REFUSAL_ADVICE if re.search(pattern, message)), "")


def is_routine_warning(event: Event, job: Job) -> bool:
    """Return whether a warning about a pod also occurs during a normal start.

    If a wait for a volume lasts, the job's WorkersReady condition reports it.
    """
    if event.reason == "FailedScheduling":
        return is_volume_wait(event.message, _get_own_claim(job.spec, job.name))
    if event.reason == "FailedMount":  # The kubelet's caches lag behind a new pod, and it retries within a second.
        return bool(_CACHE_DELAY.search(event.message)) and (event.raw.get("count") or 1) <= _MAX_ROUTINE_COUNT
    return event.reason == "DNSConfigForming"  # The node has more than three name servers.


def add_namespace(advice: str, namespace: str) -> str:
    """Return advice whose commands for namespaced objects work in any context."""
    command = r"kubectl (?:describe|get) (?:pvc|resourcequota|limitrange)(?: [\w.-]+)?(?=\))"
    return re.sub(command, lambda match: f"{match[0]} -n {namespace}", advice) if namespace else advice


def _name_setting(resource: str) -> str:
    return f"spec.resources ({_OPTIONS[resource]})" if resource in _OPTIONS else "spec.resources"


# The scheduler


def _explain_unschedulable(message: str, spec: Spec, nodes: Sequence[Node] | None) -> list[str]:
    """Return advice for each reason in the scheduler's message.

    The scheduler gives the first check that each node has failed. The nodes that failed a late check, such as the one
    for resources, come closest to fitting, so those reasons come first.
    """
    if ONE_NODE_FIXES in message:
        return [ONE_NODE_FIXES]
    advice = [text for pattern, text in _SCHEDULER_ADVICE if re.search(pattern, message)]
    resources = sorted(set(_INSUFFICIENT.findall(message)), key=lambda name: (not name.endswith(GPU_SUFFIX), name))
    advice[:0] = [_explain_resource(name, spec, nodes) for name in resources]
    if "node affinity/selector" in message:
        advice.append(_explain_selector(spec, nodes, is_only_reason=not advice))
    if "taint" in message:
        advice.append(_explain_taints(message, spec, nodes, is_only_reason=not advice))
    if "were unschedulable" in message:
        advice.append("some nodes are cordoned; wait for their maintenance to end, or run kubectl uncordon NODE")
    if "no nodes available" in message or "0/0 nodes" in message:
        advice.append("the cluster has no nodes; add one, or wait for its autoscaler")
    return advice


def _explain_resource(resource: str, spec: Spec, nodes: Sequence[Node] | None) -> str:
    resources = spec.get("resources") or {}
    requested = (resources.get("requests") or {}).get(resource) or (resources.get("limits") or {}).get(resource)
    amount = quantity.parse(requested)
    setting = _name_setting(resource)
    need = f"{resource}: {requested}" if requested else resource
    is_device = "/" in resource
    if not nodes:
        plugin = f"; if no node offers {resource} at all, {describe_device_plugin(resource)}" if is_device else ""
        return (
            f"no node has enough free {resource} (each worker requests {requested or 'a default'}); lower {setting}, "
            f"wait for other pods to end or add a node{plugin}"
        )
    largest = max(nodes, key=lambda node: node.get_allocatable(resource))
    if not largest.get_allocatable(resource):
        return (
            f"no node offers {resource}; {describe_device_plugin(resource)}, or remove the request from {setting}"
            if is_device
            else f"no node offers {resource}; remove the request from {setting}"
        )
    if amount is not None and amount > largest.get_allocatable(resource):
        return (
            f"each worker requests {need}, but the largest node has {largest.format_allocatable(resource)}; lower "
            f"{setting} and use more workers, or add a larger node"
        )
    offering = [node for node in nodes if node.get_allocatable(resource)]
    if is_device and all(node.list_untolerated_taints(spec) for node in offering):
        taints = sorted({taint for node in offering for taint in node.list_untolerated_taints(spec)})
        return f"all nodes with {resource} have a taint ({', '.join(taints)}); add it to spec.tolerations"
    return (
        f"no suitable node has {need} free, because other pods use it; the job starts when they end. To start sooner, "
        f"lower {setting} or the number of workers, or add a node"
    )


def _explain_selector(spec: Spec, nodes: Sequence[Node] | None, *, is_only_reason: bool) -> str:
    selector = spec.get("nodeSelector") or {}
    labels = ",".join(f"{key}={value}" for key, value in sorted(selector.items()))
    has_affinity = "nodeAffinity" in raw.obj(build_user_pod_spec(spec), "affinity")
    fields = [*([f"spec.nodeSelector ({labels})"] if selector else []), *["spec.template.spec.affinity"] * has_affinity]
    constraint = " and ".join(fields) or "the node selector of the namespace or the RuntimeClass"
    if nodes and selector and not any(node.has_labels(selector) for node in nodes):
        return f"no node has the labels {labels}; correct spec.nodeSelector (kubectl get nodes --show-labels)"
    if not is_only_reason:
        return f"the other nodes do not match {constraint}"
    return f"no available node matches {constraint}; correct it or label a node (kubectl get nodes --show-labels)"


def _explain_taints(message: str, spec: Spec, nodes: Sequence[Node] | None, *, is_only_reason: bool) -> str:
    """Return advice about taints. Newer schedulers do not name them."""
    taints = {f"{key}={value}" if value else key for key, value in _TAINT.findall(message)}
    taints = taints or {taint for node in nodes or () for taint in node.list_untolerated_taints(spec)}
    relevant = sorted(taint for taint in taints if not _CONTROL_PLANE_TAINT.match(taint))
    if taints and not relevant:
        return "the cluster has only control plane nodes; add a worker node" if is_only_reason else ""
    listed = f" ({', '.join(relevant)})" if relevant else ""
    if relevant and all(taint.startswith("node.kubernetes.io/") for taint in relevant):
        return f"some nodes are unhealthy or not ready yet{listed}; see kubectl describe nodes"
    subject = "the nodes" if is_only_reason else "other nodes"
    source = "" if relevant else " (kubectl describe nodes lists them)"
    return (
        f"{subject} have taints that the job does not tolerate{listed}; if it may run there, add them to "
        f"spec.tolerations{source}"
    )


# Quotas


def _parse_amounts(text: str) -> dict[str, str]:
    return {name: amount for name, _, amount in (part.partition("=") for part in text.split(","))}


def _explain_quota(name: str, requested: Mapping[str, str], used: Mapping[str, str], limits: Mapping[str, str]) -> str:
    inspect = f"ask an administrator to raise it (kubectl describe resourcequota {name})"
    for resource, amount in requested.items():
        if (quantity.parse(amount) or 0) > (quantity.parse(limits.get(resource)) or 0):
            fix = "" if _is_count(resource) else f"lower {_name_quota_setting(resource)}, or "
            limit = limits.get(resource)
            return f"ResourceQuota {name} allows {limit} of {resource} in total, but {amount} is needed; {fix}{inspect}"
    usage = ", ".join(f"{resource}: {used.get(resource)} of {limits.get(resource)} used" for resource in requested)
    if any("storage" in r.replace("ephemeral-storage", "") or "persistentvolumeclaims" in r for r in requested):
        fix = "delete claims that you no longer need, which outlive their jobs (kubectl get pvc)"
    elif all(resource.startswith("count/") and resource != "count/pods" for resource in requested):
        fix = "delete a finished job"
    else:
        fix = "wait for other pods of the namespace to end, use fewer or smaller workers"
    return f"ResourceQuota {name} is exhausted ({usage}); {fix}, or {inspect}"


def _check_quota_size(job: Job, message: str) -> list[str]:
    """Return advice if a quota has room for one of the job's pods, but never for all that it needs."""
    if "cannot create worker" not in message or (match := _QUOTA.search(message)) is None:
        return []
    pods = (job.spec.get("elastic") or {}).get("minWorkers") or job.workers
    limits = _parse_amounts(match[4])
    for resource, text in _parse_amounts(match[2]).items():
        amount = quantity.parse(text) or 0
        limit = quantity.parse(limits.get(resource)) or 0
        if amount <= limit < amount * pods:
            return [
                f"ResourceQuota {match[1]} allows {limits[resource]} of {resource} in total, which is enough for only "
                f"{limit // amount} of the job's {pods} workers, so waiting does not help; use fewer or smaller "
                f"workers, or ask an administrator to raise it (kubectl describe resourcequota {match[1]})"
            ]
    return []


def _is_count(resource: str) -> bool:
    return resource.startswith("count/") or resource.endswith(("pods", "persistentvolumeclaims", "services"))


def _name_quota_setting(resource: str) -> str:
    if resource.endswith("requests.storage"):
        return "spec.checkpoint.volume.size (--storage-size)"
    return _name_setting(resource.removeprefix("requests.").removeprefix("limits."))


# Images, volumes and other objects


def _explain_image_pull(message: str, spec: Spec) -> str:
    if f"init container {names.INIT_CONTAINER}:" in message:
        return (
            "the operator's image, from which workers copy the runtime, cannot be pulled; ask an administrator to set "
            "the chart's runtimeImage.pullSecrets or runtimeImage.repository"
        )
    for container in raw.objects(build_user_pod_spec(spec), "initContainers"):
        if f"init container {container.get('name')}:" in message:
            return f"the image of the init container cannot be pulled; check that {container.get('image')!r} exists"
    if "init container " in message:
        return "the image of an init container that the cluster has added cannot be pulled; tell an administrator"
    return (
        f"the image cannot be pulled; check that {spec.get('image')!r} exists and that the node can pull "
        "it (spec.template.spec.imagePullSecrets)"
    )


def _explain_missing_object(message: str) -> str:
    if match := _MISSING_OBJECT.search(message):
        return f"{_KINDS[match[1]]} {match[2]} does not exist in the job's namespace; the job starts once you create it"
    if match := _MISSING_KEY.search(message):
        return f"{match[2]} {match[3]} has no key {match[1]}; the job starts once you add it"
    return ""


def _get_own_claim(spec: Spec, job_name: str) -> str:
    volume = (spec.get("checkpoint") or {}).get("volume") or {}
    return names.claim_name(job_name) if volume.get("size") and job_name else ""


def _explain_unbound_claim(spec: Spec, job_name: str) -> str:
    volume = (spec.get("checkpoint") or {}).get("volume") or {}
    own = _get_own_claim(spec, job_name)
    given = volume.get("claimName")
    mounted = [claim["claimName"] for v in spec.get("volumes") or () if (claim := v.get("persistentVolumeClaim"))]
    claims = [name for name in (own or given, *mounted) if name]
    if len(claims) != 1:
        return "a claim of the job is not bound; find the one that is Pending (kubectl get pvc) and read its events"
    inspect = f"its events give the cause (kubectl describe pvc {claims[0]})"
    if not own:
        return f"claim {claims[0]} is not bound; {inspect}"
    chosen = volume.get("storageClassName")
    storage = f"StorageClass {chosen} exists" if chosen else "the cluster has a default StorageClass"
    if "ReadWriteMany" not in (volume.get("accessModes") or ["ReadWriteMany"]):
        return f"the claim is not bound; {inspect}. Check that {storage} and that its provisioner is running"
    return (
        f"the claim is not bound; {inspect}. Check that {storage} and that it supports ReadWriteMany. If all pods fit "
        "on one node, set spec.checkpoint.volume.accessModes to [ReadWriteOnce], and delete the job and its claim "
        "before you apply it again. A bucket (--storage, or spec.checkpoint.remote without a volume) needs no claim"
    )
