"""Explains why a pod does not start, and what to do about it. This module does no I/O.

The input is a message of the scheduler, the kubelet or an admission plugin, which the callers show as it is. There is
advice for the five most common causes: too few free resources, nodes that a selector or a taint excludes, a quota, an
unbound claim, and an image that cannot be pulled. `explain_refusal` also covers the rules that never admit a pod.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from disttrain.sdk.escape import escape_control_chars
from disttrain.sdk.job import GPU_SUFFIX, Event, Job
from disttrain.sdk.nodes import describe_device_plugin
from disttrain_contract import names
from disttrain_contract.names import INIT_CONTAINER
from disttrain_operator.core.pod_problems import INVALID_POD, classify_refusal
from disttrain_operator.core.scheduling import PODS_RELEASED, is_volume_wait
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.template import build_user_pod_spec, fill_short_fields

Spec = Mapping[str, Any]

IMAGE_PULL_REASONS = frozenset(
    {"ImagePullBackOff", "ErrImagePull", "ErrImageNeverPull", "InvalidImageName", "ImageInspectError"}
)

_OPTIONS = {"cpu": "--cpus", "memory": "--memory", "nvidia.com/gpu": "--gpus"}
_INSUFFICIENT = re.compile(r"Insufficient ([\w./-]*\w)")
# A job should not tolerate the taints of control plane nodes and unhealthy nodes. Newer schedulers name no taint.
_TAINT = re.compile(r"untolerated taint(?! \{(node\.kubernetes\.io/|node-role\.kubernetes\.io/(control-plane|master)))")
_QUOTA = re.compile(r"exceeded quota: ([\w.-]+), requested: (\S+), used: (\S+), limited: (\S+)")
_QUOTA_NEEDS = re.compile(r"failed quota: ([\w.-]+): must specify (.+)")
_CACHE_DELAY = re.compile(r"failed to sync \w+ cache|not registered|no relationship found between node")
_MAX_ROUTINE_COUNT = 3

_REFUSAL_ADVICE = (
    (
        r"spec\.containers\[\d+\]\.image: Required",
        "a container of spec.template has no image; name it trainer if it runs the training, or give it an image",
    ),
    (
        r"(maximum|minimum) (cpu|memory) usage per|(cpu|memory) max limit to request ratio",
        "a LimitRange of the namespace does not allow this size; set --cpus and --memory (spec.resources) within its "
        "bounds (kubectl describe limitrange)",
    ),
    (
        r"(maximum|minimum) \S+ usage per|limit to request ratio",
        "a LimitRange of the namespace does not allow this size; set spec.resources (run -f) within its bounds "
        "(kubectl describe limitrange)",
    ),
    (
        r"(?s)(runAsUser|fsGroup).*(range|allowed group)",
        "if the cluster assigns user IDs, as OpenShift does, ask an administrator to set the chart value "
        "assignedUserIds to true, and set no user in spec.template",
    ),
    (
        "violates PodSecurity|admission webhook|ValidatingAdmissionPolicy|failed calling webhook",
        "an admission policy of the cluster refuses the request; change what the message names, or show it to an "
        "administrator",
    ),
)


def explain_job(job: Job) -> list[str]:
    """Return advice for a job whose workers or standbys cannot start, or an empty list."""
    if job.finished:
        return []
    unmet = (c for c in map(job.condition, ("Admitted", "WorkersReady")) if c is not None and c.status == "False")
    causes = [(c.reason, c.message) for c in unmet if c.type != "Admitted" or c.reason == PODS_RELEASED]
    if (standby := job.warning("Standby")) is not None:
        causes.append((standby.reason, standby.message))
    for cause, message in causes:
        reason = cause
        if cause == PODS_RELEASED:  # Its message ends with the cause.
            reason = "PodRefused" if "cannot create worker" in message else "Unschedulable"
        if advice := _check_quota_size(job, message) or explain_pending(reason, message, job.spec, job.name):
            return [add_namespace(text, job.namespace) for text in advice]
    return []


def explain_pending(reason: str, message: str, spec: Spec, job_name: str = "") -> list[str]:
    """Return advice for a pod that does not start, the most likely fix first. It is empty for other causes.

    Args:
        reason: The reason of the job's or the pod's condition.
        message: Its message.
        spec: The job's spec.
        job_name: The job's name, from which the name of its claim follows.
    """
    spec = fill_short_fields(spec)
    if reason in IMAGE_PULL_REASONS:
        advice = [_explain_image_pull(message, spec)]
    elif reason == "WaitingForVolume" or is_volume_wait(message):
        advice = [_explain_unbound_claim(spec, job_name)]
    elif reason == "PodRefused" and classify_refusal(message) == INVALID_POD:
        advice = ["waiting will not help; suspend the job, correct the field that the message names, and resume it"]
    elif reason in ("PodRefused", "ClaimRefused"):
        advice = [explain_refusal(message)]
    elif "nodes are available" in message or reason == "Unschedulable":
        advice = _explain_unschedulable(message.partition("preemption:")[0], spec)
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
        options = " and ".join(option for name, option in _OPTIONS.items() if name in required)
        places = [f"in spec.resources ({options})"] if "trainer" in containers or not others else []
        places += [f"for {others} in spec.template"] if others else []
        return (
            f"ResourceQuota {match[1]} admits only pods that set {required}; set them {' and '.join(places)}, or ask "
            "an administrator for a LimitRange with defaults"
        )
    return next((advice for pattern, advice in _REFUSAL_ADVICE if re.search(pattern, message)), "")


def exceeds_whole_quota(message: str) -> bool:
    """Return whether an object was refused by a quota that would be too small for it even if it were unused."""
    match = _QUOTA.search(message)
    return match is not None and _find_excess(_parse_amounts(match[2]), _parse_amounts(match[4])) is not None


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


def _explain_unschedulable(message: str, spec: Spec) -> list[str]:
    """Return advice for the common reasons in the scheduler's message.

    The scheduler gives the first check that each node has failed. The nodes that failed a late check, such as the one
    for resources, come closest to fitting, so those reasons come first.
    """
    resources = sorted(set(_INSUFFICIENT.findall(message)), key=lambda name: (not name.endswith(GPU_SUFFIX), name))
    advice = [_explain_resource(name, spec) for name in resources]
    if "node affinity/selector" in message:
        labels = ",".join(f"{key}={value}" for key, value in sorted((spec.get("nodeSelector") or {}).items()))
        selector = f"spec.nodeSelector ({labels})" if labels else "the pod's node selector"
        advice.append(
            f"some nodes do not match {selector} or the pod's affinity; if the job should run there, correct that or "
            "label the nodes (kubectl get nodes --show-labels)"
        )
    if _TAINT.search(message):
        advice.append(
            "some nodes have taints that the job does not tolerate; if it may run there, add them to spec.tolerations "
            "(kubectl describe nodes lists them)"
        )
    return advice


def _explain_resource(resource: str, spec: Spec) -> str:
    """Return advice about a resource. The scheduler does not say whether it is missing or only in use."""
    resources = spec.get("resources") or {}
    requested = (resources.get("requests") or {}).get(resource) or (resources.get("limits") or {}).get(resource)
    plugin = f"; if no node offers {resource} at all, {describe_device_plugin(resource)}" if "/" in resource else ""
    return (
        f"no node has enough free {resource} (each worker requests {requested or 'a default'}); lower "
        f"{_name_setting(resource)}, wait for other pods to end or add a node (kubectl describe nodes shows what is "
        f"in use){plugin}"
    )


# Quotas


def _parse_amounts(text: str) -> dict[str, str]:
    return {name: amount for name, _, amount in (part.partition("=") for part in text.split(","))}


def _find_excess(requested: Mapping[str, str], limits: Mapping[str, str]) -> str | None:
    excess = (r for r, n in requested.items() if (quantity.parse(n) or 0) > (quantity.parse(limits.get(r)) or 0))
    return next(excess, None)


def _explain_quota(name: str, requested: Mapping[str, str], used: Mapping[str, str], limits: Mapping[str, str]) -> str:
    inspect = f"ask an administrator to raise it (kubectl describe resourcequota {name})"
    if (resource := _find_excess(requested, limits)) is not None:
        fix = "" if _is_count(resource) else f"lower {_name_quota_setting(resource)}, or "
        limit, amount = limits.get(resource), requested[resource]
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


# Images and volumes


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
