"""Parses a worker pod from an API object into the planner's `Pod`.

Most of this module interprets the ways in which the kubelet and the scheduler report that a pod has ended or cannot
start. Like `observe`, it does not raise on malformed input.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_contract import labels, names, truncation
from disttrain_contract.agent_protocol import Report
from disttrain_contract.log_lines import RANK_FIELD
from disttrain_operator.core.lifecycle.startup import CRASH_LOOP
from disttrain_operator.core.model import ContainerExit, Pod
from disttrain_operator.core.pod_problems import classify_wait
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.meta import parse_time

Raw = Mapping[str, Any]

_NORMAL_WAITING_REASONS = frozenset({"ContainerCreating", "PodInitializing"})
"""The waiting reasons of a normal start."""
NO_INDEX = -1
STOP_DEADLINE_SECONDS = 1
"""The value of `activeDeadlineSeconds` that makes the kubelet stop a pod at once."""
_DIGEST = re.compile(r"sha\d+:[0-9a-f]{32,128}$")
MAX_MESSAGE = 1000
_MAX_INIT_OUTPUT = 700
"""Leaves room for the names, so that the last line of the output survives the limit on a failure's cause."""
_UNREACHABLE_REASONS = frozenset({"NodeLost"})
_DISRUPTION_REASONS = frozenset(
    {"Evicted", "Preempting", "Preempted", "NodeLost", "Shutdown", "NodeShutdown", "Terminated"}
)
"""The values of `status.reason` with which the cluster, rather than the program, ends a pod."""
_RESTORE_CONTAINER = "restore-wait"
"""The init container that Velero adds to a restored pod. It exits once the files are back in the pod's volumes."""
_AGENT_LINE = re.compile(rf'^(?:\[(?:agent|rank \d+)\] |\{{"{RANK_FIELD}": ).*', re.MULTILINE)
_KILLED = ((137, "Error"), (137, "OOMKilled"))
"""The exit code and the reason of a container that SIGKILL has ended."""


def parse_pod(obj: Raw) -> Pod:
    """Parse a worker pod. `Cache.pods` also marks it as foreign if the job does not own it."""
    meta = raw.obj(obj, "metadata")
    status = raw.obj(obj, "status")
    pod_labels = raw.obj(meta, "labels")
    index = _parse_number(pod_labels.get(labels.WORKER_INDEX))
    name = raw.text(meta, "name") or ""
    terminated = _parse_exit(status)
    gang = raw.text(pod_labels, labels.GANG)
    ca = raw.text(raw.obj(meta, "annotations"), labels.OPERATOR_CA)
    has_worker_name = index is not None and name == names.pod_name(raw.text(pod_labels, labels.JOB) or "", index)
    is_orphan = has_worker_name and not meta.get("ownerReferences")
    waiting = (_check_kueue_gate(obj) or _parse_waiting(obj)) if terminated is None else None
    containers = raw.objects(raw.obj(obj, "spec"), "containers")
    image = next((raw.text(c, "image") or "" for c in containers if c.get("name") == names.CONTAINER), "")
    image_id = raw.text(_get_trainer_status(status), "imageID") or ""
    return Pod(
        name=name,
        uid=raw.text(meta, "uid") or "",
        index=index if index is not None else NO_INDEX,
        incarnation=_parse_number(pod_labels.get(labels.INCARNATION)) or 0,
        ip=raw.text(status, "podIP"),
        node=raw.text(raw.obj(obj, "spec"), "nodeName"),
        excluded_nodes=tuple((raw.text(raw.obj(meta, "annotations"), labels.EXCLUDED_NODES) or "").split()),
        created=parse_time(meta.get("creationTimestamp")),
        barred_nodes=tuple((raw.text(raw.obj(meta, "annotations"), labels.BARRED_NODES) or "").split()),
        runtime_image=_read_runtime_image(obj),
        gang=gang,
        deleting="deletionTimestamp" in meta,
        has_finalizers=bool(meta.get("finalizers")),
        has_rank_zero_label=labels.RANK_ZERO in pod_labels,
        grace_seconds=raw.integer(meta, "deletionGracePeriodSeconds") or 0,
        exit=terminated,
        # A pod stays Pending while one of its sidecars cannot start.
        outlives_trainer=terminated is not None and status.get("phase") in ("Pending", "Running"),
        is_stopping=raw.obj(obj, "spec").get("activeDeadlineSeconds") == STOP_DEADLINE_SECONDS,
        lost=_describe_loss(name, status),
        disrupted=_describe_disruption(name, status),
        node_at_fault="deletionTimestamp" not in meta and (_is_node_unreachable(status) or _was_rejected(status)),
        device_fault=_describe_device_fault(status),
        scheduled_at=parse_time(_get_true_condition(status, "PodScheduled").get("lastTransitionTime")),
        waiting=classify_wait(*waiting) if waiting is not None else None,
        lacks_sandbox=waiting is None and _lacks_sandbox(status),
        pending_claim_template=_find_pending_claim_template(obj),
        running_seconds=0.0 if "running" in raw.obj(_get_trainer_status(status), "state") else None,
        image_digest=_read_image_digest(_get_trainer_status(status)),
        has_registry_digest=_has_registry_digest(image, image_id),
        has_local_image_id=bool(image_id) and "@" not in image_id,
        is_image_pinned="@" in image,
        revision=_parse_number(raw.text(raw.obj(meta, "annotations"), labels.REVISION)) or 0,
        ca_hash=hash(ca) if ca else None,
        former_job_uid=raw.text(raw.obj(meta, "annotations"), labels.JOB_UID) if is_orphan else None,
        is_restoring_volumes=is_orphan and _is_restoring_volumes(obj),
        foreign=not has_worker_name,
    )


def _read_runtime_image(obj: Raw) -> str:
    containers = raw.objects(raw.obj(obj, "spec"), "initContainers")
    return next((raw.text(c, "image") or "" for c in containers if c.get("name") == names.INIT_CONTAINER), "")


def _find_pending_claim_template(obj: Raw) -> str | None:
    """The scheduler ignores a pod until its device claims exist, and sets no condition that says so."""
    spec = raw.obj(obj, "spec")
    if spec.get("nodeName"):
        return None
    created = [claim.get("name") for claim in raw.objects(raw.obj(obj, "status"), "resourceClaimStatuses")]
    pending = (claim for claim in raw.objects(spec, "resourceClaims") if claim.get("name") not in created)
    return next(filter(None, (raw.text(claim, "resourceClaimTemplateName") for claim in pending)), None)


def _is_restoring_volumes(obj: Raw) -> bool:
    has_container = any(
        c.get("name") == _RESTORE_CONTAINER for c in raw.objects(raw.obj(obj, "spec"), "initContainers")
    )
    state = dict(_list_init_containers(raw.obj(obj, "status"))).get(_RESTORE_CONTAINER, {})
    return has_container and raw.obj(state, "terminated").get("exitCode") != 0


def _parse_number(value: object) -> int | None:
    return int(value) if isinstance(value, str) and value.isascii() and value.isdecimal() and len(value) < 10 else None


def _get_trainer_status(status: Raw) -> Raw:
    return next((c for c in raw.objects(status, "containerStatuses") if c.get("name") == names.CONTAINER), {})


def _describe_device_fault(status: Raw) -> str | None:
    """The kubelet copies the health of each device from its device plugin or DRA driver."""
    for resource in raw.objects(_get_trainer_status(status), "allocatedResourcesStatus"):
        for device in raw.objects(resource, "resources"):
            if device.get("health") == "Unhealthy":
                name = f"{raw.text(device, 'resourceID')} ({raw.text(resource, 'name')})"
                detail = f": {message}" if (message := raw.text(device, "message")) else ""
                return f"Kubernetes reports device {name} as unhealthy{detail}"[:MAX_MESSAGE]
    return None


def _read_image_digest(container: Raw) -> str | None:
    """Container runtimes put a scheme or a repository before the digest in `imageID`."""
    if match := _DIGEST.search(raw.text(container, "imageID") or ""):
        return match[0]
    return None if "waiting" in raw.obj(container, "state") else ""


def _has_registry_digest(image: str, image_id: str) -> bool:
    """An image that was loaded onto a node has an ID without a repository, or with one that its import has made up."""
    repository = re.sub(r":[^:/]*$", "", image.partition("@")[0])
    reported, separator, _ = image_id.rpartition("@")
    return bool(repository and separator) and f"/{reported}".endswith(f"/{repository}")


def _list_init_containers(status: Raw) -> Iterator[tuple[str, Raw]]:
    """Yield the name and state of each init container. Admission webhooks may have injected them."""
    for container in raw.objects(status, "initContainerStatuses"):
        yield raw.text(container, "name") or "?", raw.obj(container, "state")


def _parse_exit(status: Raw) -> ContainerExit | None:
    """Return the exit of the trainer container, or of a failed init container, or one derived from the phase."""
    if _exceeded_disk_limit(status):
        return ContainerExit(
            exit_code=1,
            reason="Evicted",
            message=(raw.text(status, "message") or "")[:MAX_MESSAGE],
            exceeded_disk_limit=True,
        )
    terminated = raw.obj(raw.obj(_get_trainer_status(status), "state"), "terminated")
    if terminated:
        message = raw.text(terminated, "message") or ""
        report = _parse_final_report(message)
        code = raw.integer(terminated, "exitCode")
        reason = raw.text(terminated, "reason") or ""
        if (code, reason) in _KILLED:  # Its log ends in training output, which has no marks with spec.logFormat: Raw.
            message = ""
        return ContainerExit(
            exit_code=code if code is not None else 1,
            reason=reason,
            message="" if report is not None else _drop_agent_output(message)[-MAX_MESSAGE:],
            report=report,
        )
    if status.get("phase") == "Succeeded":
        return ContainerExit(exit_code=0, reason="Completed")
    if (failed := _find_failed_init_container(status)) is not None:
        return failed
    if status.get("phase") == "Failed":
        return ContainerExit(
            exit_code=1, reason=raw.text(status, "reason") or "", message=raw.text(status, "message") or ""
        )
    return None


def _find_failed_init_container(status: Raw) -> ContainerExit | None:
    """Return the exit of the init container that made the pod fail.

    The kubelet restarts a sidecar without failing the pod. If the pod has a reason of its own, that ended the init
    container too.
    """
    if (
        status.get("phase") != "Failed"
        or raw.text(status, "reason")
        or "running" in raw.obj(_get_trainer_status(status), "state")
    ):
        return None
    terminated = ((name, raw.obj(container, "terminated")) for name, container in _list_init_containers(status))
    failed = [(name, details) for name, details in terminated if raw.integer(details, "exitCode")]
    if not failed:
        return None
    # The first to exit, because its failure stops the sidecars.
    name, details = min(failed, key=lambda f: raw.text(f[1], "finishedAt") or "")
    message = (raw.text(details, "message") or "").strip()[-_MAX_INIT_OUTPUT:]
    return ContainerExit(
        exit_code=raw.integer(details, "exitCode") or 1,
        reason=raw.text(details, "reason") or "",
        message=message,
        init_container=name,
    )


def _drop_agent_output(message: str) -> str:
    """Keep only the text after the last line that the agent wrote.

    Without a termination message the kubelet reports the end of the log. For a container that was killed, that is
    ordinary training output, which does not explain the failure.
    """
    return _AGENT_LINE.split(message)[-1].strip("\n")


def _parse_final_report(message: str) -> Report | None:
    """Decode the agent's final report from a termination message. Return None for any other text."""
    try:
        return truncation.decode_report(message) if message.startswith("{") else None
    except ValueError:
        return None


def _describe_loss(name: str, status: Raw) -> str | None:
    """Return a message if the cluster ended the pod or its node is gone. A terminating pod is not lost yet."""
    reason = raw.text(status, "reason") or ""
    phase = status.get("phase")
    if _is_node_unreachable(status):
        return f"pod {name}: its node is unreachable ({reason or 'Unknown'})"
    if phase != "Failed" or _exceeded_disk_limit(status):
        return None
    disruption = _get_true_condition(status, "DisruptionTarget")
    detail = raw.text(disruption, "message") or raw.text(status, "message") or ""
    if disruption or reason in _DISRUPTION_REASONS:
        return format_termination(name, raw.text(disruption, "reason") or reason, detail)
    return format_termination(name, reason or "NodeRefused", detail) if _was_rejected(status) else None


def _describe_disruption(name: str, status: Raw) -> str | None:
    target = _get_true_condition(status, "DisruptionTarget")
    return (
        format_termination(name, raw.text(target, "reason") or "", raw.text(target, "message") or "")
        if target
        else None
    )


def _was_rejected(status: Raw) -> bool:
    """Return whether the kubelet rejected the pod, for example for a broken device plugin or a lack of resources."""
    disrupted = _get_true_condition(status, "DisruptionTarget") or raw.text(status, "reason") in _DISRUPTION_REASONS
    ran = (
        raw.obj(raw.obj(_get_trainer_status(status), "state"), "terminated")
        or _find_failed_init_container(status) is not None
    )
    return status.get("phase") == "Failed" and not disrupted and not ran


def _exceeded_disk_limit(status: Raw) -> bool:
    """Return whether the pod was evicted for its own disk usage. Node pressure sets DisruptionTarget instead."""
    evicted = raw.text(status, "reason") == "Evicted" and not _get_true_condition(status, "DisruptionTarget")
    return evicted and "exceed" in (raw.text(status, "message") or "")


def _is_node_unreachable(status: Raw) -> bool:
    return status.get("phase") == "Unknown" or raw.text(status, "reason") in _UNREACHABLE_REASONS


def format_termination(name: str, reason: str, detail: str) -> str:
    """Return the message for a pod that the cluster ends."""
    return f"pod {name} was terminated by the cluster: {reason}{': ' + detail[:MAX_MESSAGE] if detail else ''}"


def _get_true_condition(status: Raw, kind: str) -> Raw:
    """Return the pod condition of this type if it is True, and otherwise an empty mapping."""
    return next(
        (c for c in raw.objects(status, "conditions") if c.get("type") == kind and c.get("status") == "True"), {}
    )


def _check_kueue_gate(obj: Raw) -> tuple[str, str] | None:
    """Report a pod that Kueue has put into a queue on its own, although the job's Workload accounts for it."""
    if {"name": "kueue.x-k8s.io/admission"} not in raw.items(raw.obj(obj, "spec"), "schedulingGates"):
        return None
    return "SchedulingGated", (
        f"Kueue queues this pod on its own. An administrator must add {labels.KIND}.{labels.VERSION}.{labels.GROUP} "
        "to Kueue's integrations.externalFrameworks"
    )


def _lacks_sandbox(status: Raw) -> bool:
    conditions = ((c.get("type"), c.get("status")) for c in raw.objects(status, "conditions"))
    return status.get("phase") == "Pending" and ("PodReadyToStartContainers", "False") in conditions


def _describe_crash_loop(obj: Raw) -> str | None:
    """Describe a sidecar that keeps the next container from starting, in the same words until it ends again."""
    containers = raw.objects(raw.obj(obj, "spec"), "initContainers")
    sidecars = [c.get("name") for c in containers if c.get("restartPolicy") == "Always"]
    statuses = list(raw.objects(raw.obj(obj, "status"), "initContainerStatuses"))[::-1]
    last: Raw = next((c for c in statuses if "waiting" not in raw.obj(c, "state") or raw.obj(c, "lastState")), {})
    ended = raw.obj(raw.obj(last, "state"), "terminated") or raw.obj(raw.obj(last, "lastState"), "terminated")
    if not ended or last.get("started") or last.get("name") not in sidecars:
        return None
    output = (raw.text(ended, "message") or raw.text(ended, "reason") or "").strip()[-_MAX_INIT_OUTPUT:]
    return f"sidecar {last['name']} ended at {ended.get('finishedAt')} with exit code {ended.get('exitCode')}: {output}"


def _parse_waiting(obj: Raw) -> tuple[str, str] | None:
    """Return the kubelet's or the scheduler's reason and message if the trainer or an init container cannot start."""
    status = raw.obj(obj, "status")
    trainer = raw.obj(_get_trainer_status(status), "state")
    inits = (
        []
        if "running" in trainer
        else [(f"init container {name}: ", init_container) for name, init_container in _list_init_containers(status)]
    )
    for prefix, container_state in [("", trainer), *inits]:
        waiting = raw.obj(container_state, "waiting")
        reason = raw.text(waiting, "reason")
        has_crashed = bool(prefix) and reason in (CRASH_LOOP, "RunContainerError")
        if reason is not None and reason not in _NORMAL_WAITING_REASONS and not has_crashed:
            return reason, (prefix + (raw.text(waiting, "message") or (reason if prefix else "")))[:MAX_MESSAGE]
    if inits and (crash := _describe_crash_loop(obj)) is not None:
        return CRASH_LOOP, crash[:MAX_MESSAGE]
    for condition in raw.objects(status, "conditions"):
        if condition.get("type") == "PodScheduled" and condition.get("status") == "False":
            message = raw.text(condition, "message") or ""
            return raw.text(condition, "reason") or "Unschedulable", message[:MAX_MESSAGE]
    return None
