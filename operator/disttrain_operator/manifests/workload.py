"""Builds and parses Kueue's Workload (kueue.x-k8s.io/v1beta2), and adds its admission to a pod."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from datetime import datetime
from typing import Any

from disttrain_contract import labels
from disttrain_operator.core.lifecycle.queueing import READY_REASONS
from disttrain_operator.core.model import Job
from disttrain_operator.core.workload import Placement, Request, Workload
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import Manifest, build_owner_reference, child_labels, parse_time, rfc3339

Raw = Mapping[str, Any]

GROUP = "kueue.x-k8s.io"
API_VERSION = f"{GROUP}/v1beta2"
POD_SET = "workers"
QUEUE_LABEL = f"{GROUP}/queue-name"
PRIORITY_LABEL = f"{GROUP}/priority-class"
MAX_SECONDS_LABEL = f"{GROUP}/max-exec-time-seconds"
JOB_LABELS = (QUEUE_LABEL, PRIORITY_LABEL, MAX_SECONDS_LABEL)
MAX_MESSAGE_LENGTH = 1000
_REQUEST = f"{labels.GROUP}/request"
_SLICE_NAME = f"{GROUP}/workload-slice-name"
_ELASTIC = f"{GROUP}/elastic-job"
_REPLACES = f"{GROUP}/workload-slice-replacement-for"
_UNCONSTRAINED = f"{GROUP}/podset-unconstrained-topology"
_POD_SET_PREFIX = f"{GROUP}/podset-"
_CONSTRAINTS = f"{GROUP}/podset-slice-required-topology-constraints"
_CONSTRAINTS_FIELD = "podsetSliceRequiredTopologyConstraints"  # Kueue writes "podset" in this field alone.
_MAX_CONSTRAINTS = 3
_TOPOLOGY_FIELDS = {
    f"{GROUP}/podset-required-topology": "required",
    f"{GROUP}/podset-preferred-topology": "preferred",
    _UNCONSTRAINED: "unconstrained",
    f"{GROUP}/podset-slice-required-topology": "podSetSliceRequiredTopology",
    f"{GROUP}/podset-slice-size": "podSetSliceSize",
    _CONSTRAINTS: _CONSTRAINTS_FIELD,
}
"""Kueue's pod annotations, and the fields of a topology request that they stand for."""
_SCHEDULING_FIELDS = (
    "affinity",
    "nodeSelector",
    "priorityClassName",
    "resourceClaims",
    "runtimeClassName",
    "tolerations",
    "topologySpreadConstraints",
)


def list_names(job: Job) -> tuple[str, str]:
    """Return the two names that the job's Workloads take in turn. The UID sets them apart from an earlier job's."""
    first = f"{labels.SINGULAR}-{job.name}-{job.uid[:5]}"
    return first, f"{first}-resized"


def build_request(job: Job, queue: str) -> Request:
    """Return the request to a LocalQueue for all pods of a job.

    Its digest does not cover the operator's additions to the pod, so that an upgrade does not requeue the job.
    """
    spec = job.spec
    count = job.spec.workers + job.spec.standby
    # Kueue could grant a number of workers that does not form complete replicas, or that changes the global batch.
    may_start_smaller = spec.runs_task or spec.allows_batch_change or spec.min_workers == spec.workers
    fits_any_size = spec.ranks_per_replica == 1 and may_start_smaller
    is_divisible = fits_any_size and spec.min_workers is not None and spec.min_workers < count
    text = json.dumps(_reduce_template(job.template.spec, job.template.annotations), sort_keys=True)
    return Request(
        queue=queue,
        count=count,
        min_count=spec.min_workers if is_divisible else None,
        pod_digest=hashlib.sha256(text.encode()).hexdigest()[:16],
        priority_class=job.kueue_labels.get(PRIORITY_LABEL),
        max_seconds=job.kueue_labels.get(MAX_SECONDS_LABEL),
    )


def build_workload(job: Job, request: Request, template: Raw, priority: Raw, pending: Raw | None = None) -> Manifest:
    """Return a new Workload, or `pending` with a new request.

    Args:
        job: The job that owns the Workload.
        request: The resources to ask for.
        template: The job's effective pod template.
        priority: The fields `priority` and `priorityClassRef`, if the job has a priority class.
        pending: An existing Workload without quota. It keeps its place in the queue.

    Raises:
        SpecError: A label or annotation for Kueue has an invalid value.
    """
    first, second = list_names(job)
    meta = raw.obj(pending or {}, "metadata") or {
        "name": second if request.replaces == first else first,
        "namespace": job.namespace,
        "labels": child_labels(job) | {f"{GROUP}/job-uid": job.uid, labels.EXCLUDE_FROM_BACKUP: "true"},
        "ownerReferences": [build_owner_reference(job)],
    }
    annotations = {k: v for k, v in raw.strings(meta, "annotations").items() if k not in (_ELASTIC, _REPLACES)}
    annotations |= {_REQUEST: json.dumps(asdict(request)), _SLICE_NAME: first}
    if request.replaces is not None:
        annotations |= {_ELASTIC: "true", _REPLACES: f"{job.namespace}/{request.replaces}"}
    pod_annotations = raw.strings(raw.obj(template, "metadata"), "annotations")
    reduced = _reduce_template(raw.obj(template, "spec"), pod_annotations)
    pod_set: Manifest = {"name": POD_SET, "count": request.count, "template": reduced}
    if request.min_count is not None:
        pod_set["minCount"] = request.min_count
    pod_set["topologyRequest"] = _build_topology_request(pod_annotations)
    is_active = raw.obj(pending or {}, "spec").get("active", True)
    spec = {"queueName": request.queue, "podSets": [pod_set], "active": is_active, **priority}
    if request.max_seconds is not None:
        spec["maximumExecutionTimeSeconds"] = _parse_count(request.max_seconds, f"label {MAX_SECONDS_LABEL}")
    return {
        "apiVersion": API_VERSION,
        "kind": "Workload",
        "metadata": {**meta, "annotations": annotations},
        "spec": spec,
    }


def _reduce_template(spec: Raw, annotations: Mapping[str, str]) -> Manifest:
    """Keep the fields that Kueue needs for quota and placement. Its schema refuses some values that a pod accepts."""
    reduced = {key: spec[key] for key in _SCHEDULING_FIELDS if spec.get(key)} | _convert_resources(spec)
    for key in ("initContainers", "containers"):
        reduced[key] = [
            {field: c[field] for field in ("name", "image", "restartPolicy") if field in c} | _convert_resources(c)
            for c in raw.objects(spec, key)
        ]
    return {
        "metadata": {"annotations": {k: v for k, v in annotations.items() if k in _TOPOLOGY_FIELDS}},
        "spec": reduced,
    }


def _convert_resources(owner: Raw) -> Manifest:
    """Return the `resources` field with its quantities as strings, because the schema refuses `cpu: 0.5`."""
    resources = raw.obj(owner, "resources")
    quantities = {key: raw.strings(resources, key) for key in ("requests", "limits") if key in resources}
    return {"resources": {**resources, **quantities}} if resources else {}


def _build_topology_request(annotations: Mapping[str, str]) -> Manifest:
    """Translate the pod's annotations. The index label lets Kueue place neighboring workers close to each other."""
    for key in annotations:
        if key.startswith(_POD_SET_PREFIX) and key not in _TOPOLOGY_FIELDS:
            known = ", ".join(name.removeprefix(f"{GROUP}/") for name in _TOPOLOGY_FIELDS)
            raise SpecError(f"annotation {key}", f"cannot be passed on to Kueue. Remove it, or use one of {known}")
    request: Manifest = {field: annotations[key] for key, field in _TOPOLOGY_FIELDS.items() if key in annotations}
    if "unconstrained" in request:
        request["unconstrained"] = request["unconstrained"].lower() == "true"
    if "podSetSliceSize" in request:
        request["podSetSliceSize"] = _parse_count(request["podSetSliceSize"], f"annotation {GROUP}/podset-slice-size")
    if _CONSTRAINTS_FIELD in request:
        request[_CONSTRAINTS_FIELD] = _parse_constraints(request[_CONSTRAINTS_FIELD])
    return request | {"podIndexLabel": labels.WORKER_INDEX}


def _parse_constraints(text: str) -> list[Manifest]:
    try:
        layers = json.loads(text)
    except ValueError, RecursionError:
        layers = None
    if not (isinstance(layers, list) and 0 < len(layers) <= _MAX_CONSTRAINTS and all(map(_is_constraint, layers))):
        example = '[{"topology": "example.com/rack", "size": 4}]'
        raise SpecError(
            f"annotation {_CONSTRAINTS}", f"must be a JSON list of up to {_MAX_CONSTRAINTS} layers, such as {example}"
        )
    return layers


def _is_constraint(layer: object) -> bool:
    match layer:
        case {"topology": str(topology), "size": int(size), **others}:
            return bool(topology) and size > 0 and not others
        case _:
            return False


def _parse_count(text: str, path: str) -> int:
    if not (text.isascii() and text.isdecimal() and len(text) < 10 and int(text) > 0):
        raise SpecError(path, f"must be a positive integer, not {text[:63]!r}")
    return int(text)


# Changes of an existing Workload


def shrink(obj: Raw, request: Request) -> Manifest:
    """Return the Workload with the lower count of `request`."""
    meta = obj["metadata"]
    spec = obj["spec"]
    annotations = raw.strings(meta, "annotations") | {_REQUEST: json.dumps(asdict(request))}
    pod_sets = [pod_set | {"count": request.count} for pod_set in spec["podSets"]]
    return {**obj, "metadata": meta | {"annotations": annotations}, "spec": spec | {"podSets": pod_sets}}


def set_pods_ready(obj: Raw, reason: str, now: datetime) -> Manifest:
    """Return the Workload with a PodsReady condition."""
    is_ready = reason in READY_REASONS
    message = "All workers are running" if is_ready else "Not all workers are running"
    return set_condition(obj, "PodsReady", is_ready, reason, message, now)


def release_quota(obj: Raw, now: datetime) -> Manifest:
    """Return an evicted Workload without its admission, as Kueue's own integrations write it."""
    status = dict(obj["status"])
    conditions = _index_conditions(obj)
    reason = conditions["Evicted"]["reason"]
    message = conditions["Evicted"].get("message", "")
    status.pop("admission", None)
    if (since := parse_time(_get_true(conditions, "Admitted").get("lastTransitionTime"))) is not None:
        key = "accumulatedPastExecutionTimeSeconds"
        status[key] = status.get(key, 0) + max(0, int((now - since).total_seconds()))
    released = set_pods_ready({**obj, "status": status}, "WaitForStart", now)
    released = set_condition(released, "QuotaReserved", False, "Pending", message, now)
    released = set_condition(released, "Admitted", False, "NoReservation", "The workload has no reservation", now)
    # After any other eviction Kueue sets the condition to True itself, for example when its back-off has ended.
    return set_condition(released, "Requeued", reason in ("Preempted", "NodeFailures"), reason, message, now)


def set_condition(obj: Raw, kind: str, value: bool, reason: str, message: str, now: datetime) -> Manifest:
    """Return the Workload with one condition added or replaced."""
    conditions = _index_conditions(obj)
    status = str(value)
    old = conditions.get(kind, {})
    conditions[kind] = {
        "type": kind,
        "status": status,
        "reason": reason,
        "message": message,
        "lastTransitionTime": old["lastTransitionTime"] if old.get("status") == status else rfc3339(now),
        "observedGeneration": obj["metadata"].get("generation", 0),
    }
    return {**obj, "status": {**raw.obj(obj, "status"), "conditions": list(conditions.values())}}


# Parsing


def list_flavors(obj: Raw) -> list[str]:
    """Return the names of the ResourceFlavors that Kueue has assigned."""
    return sorted(set(raw.strings(_get_assignment(obj), "flavors").values()))


def parse_workload(obj: Raw, flavors: Sequence[Raw]) -> Workload:
    """Parse a Workload, given the objects that `list_flavors` names."""
    meta = raw.obj(obj, "metadata")
    conditions = _index_conditions(obj)
    assignment = _get_assignment(obj)
    count = raw.integer(_get_pod_set(obj), "count") or 0
    has_quota = bool(_get_true(conditions, "QuotaReserved"))
    evicted = _get_true(conditions, "Evicted")
    finished = raw.text(_get_true(conditions, "Finished"), "reason")
    return Workload(
        name=meta["name"],
        uid=meta["uid"],
        version=meta["resourceVersion"],
        request=_parse_request(raw.strings(meta, "annotations").get(_REQUEST, "")),
        has_quota=has_quota,
        is_admitted=has_quota and bool(_get_true(conditions, "Admitted")),
        granted=min(count, raw.integer(assignment, "count") or count) if has_quota else 0,
        cluster_queue=raw.text(raw.obj(raw.obj(obj, "status"), "admission"), "clusterQueue") or "",
        placement=_parse_placement(obj, flavors) if has_quota else None,
        eviction=(evicted["reason"], evicted.get("message", "")[:MAX_MESSAGE_LENGTH]) if evicted else None,
        pending_message=_describe_pending(obj, conditions)[:MAX_MESSAGE_LENGTH],
        pods_ready=raw.text(conditions.get("PodsReady", {}), "reason"),
        finished="Deleted" if "deletionTimestamp" in meta else finished,
    )


def _parse_request(annotation: str) -> Request:
    """Parse the annotation. A damaged one gives a request that matches no job, so that it is written again."""
    try:
        stored = json.loads(annotation)
    except ValueError:
        stored = None
    stored = stored if isinstance(stored, dict) else {}
    return Request(
        queue=raw.text(stored, "queue") or "",
        count=raw.integer(stored, "count") or 0,
        min_count=raw.integer(stored, "min_count"),
        replaces=raw.text(stored, "replaces"),
        pod_digest=raw.text(stored, "pod_digest") or "",
        priority_class=stored.get("priority_class"),
        max_seconds=stored.get("max_seconds"),
    )


def _describe_pending(obj: Raw, conditions: Mapping[str, Raw]) -> str:
    if raw.obj(obj, "spec").get("active") is False:
        return f"Workload {obj['metadata']['name']} is deactivated. Set its spec.active to true to queue it again"
    if not _get_true(conditions, "QuotaReserved"):
        message = raw.text(conditions.get("QuotaReserved", {}), "message") or ""
        if message != conditions.get("Evicted", {}).get("message"):
            return message
        retry = raw.text(raw.obj(raw.obj(obj, "status"), "requeueState"), "requeueAt")
        return f"Kueue tries again at {retry}" if retry else ""
    checks = (c for c in raw.objects(raw.obj(obj, "status"), "admissionChecks") if c.get("state") != "Ready")
    return "; ".join(f"admission check {c['name']} is {c['state']} {c.get('message', '')}".strip() for c in checks)


def _parse_placement(obj: Raw, flavors: Sequence[Raw]) -> Placement:
    sources = [*_list_flavor_updates(flavors), *_list_check_updates(obj)]
    meta = obj["metadata"]
    annotations = {f"{GROUP}/workload": meta["name"]}
    has_topology = "topologyAssignment" in _get_assignment(obj)
    if has_topology:
        annotations[_SLICE_NAME] = raw.strings(meta, "annotations").get(_SLICE_NAME, meta["name"])
        if not {"required", "preferred"} & raw.obj(_get_pod_set(obj), "topologyRequest").keys():
            annotations[_UNCONSTRAINED] = "true"  # Kueue watches only pods that have a topology annotation.
    return Placement(
        node_selector=_merge_maps(sources, "nodeSelector"),
        tolerations=tuple(t for source in sources for t in raw.objects(source, "tolerations")),
        labels=_merge_maps(sources, "labels") | {f"{GROUP}/podset": POD_SET},
        annotations=_merge_maps(sources, "annotations") | annotations,
        has_topology=has_topology,
    )


def _list_flavor_updates(flavors: Sequence[Raw]) -> Iterator[Raw]:
    for spec in (raw.obj(flavor, "spec") for flavor in flavors):
        yield {"nodeSelector": spec.get("nodeLabels"), "tolerations": spec.get("tolerations")}


def _list_check_updates(obj: Raw) -> Iterator[Raw]:
    """Yield the fields that admission checks add to the pods, for example to use the nodes of a ProvisioningRequest."""
    for check in raw.objects(raw.obj(obj, "status"), "admissionChecks"):
        yield from raw.objects(check, "podSetUpdates")


def _merge_maps(sources: Sequence[Raw], key: str) -> dict[str, str]:
    return {name: value for source in sources for name, value in raw.strings(source, key).items()}


def _get_pod_set(obj: Raw) -> Raw:
    return next(raw.objects(raw.obj(obj, "spec"), "podSets"), {})


def _get_assignment(obj: Raw) -> Raw:
    return next(raw.objects(raw.obj(raw.obj(obj, "status"), "admission"), "podSetAssignments"), {})


def _index_conditions(obj: Raw) -> dict[str, Raw]:
    return {condition["type"]: condition for condition in raw.objects(raw.obj(obj, "status"), "conditions")}


def _get_true(conditions: Mapping[str, Raw], kind: str) -> Raw:
    """Return a condition if it is True, and otherwise an empty object."""
    return conditions[kind] if conditions.get(kind, {}).get("status") == "True" else {}


# Pods


def place_pod(pod: Raw, placement: Placement) -> Manifest:
    """Return a pod with the additions of Kueue's admission."""
    meta = pod["metadata"]
    spec = dict(pod["spec"])
    if placement.node_selector:
        spec["nodeSelector"] = {**raw.obj(spec, "nodeSelector"), **placement.node_selector}
    if added := [t for t in placement.tolerations if t not in raw.items(spec, "tolerations")]:
        spec["tolerations"] = [*raw.items(spec, "tolerations"), *added]
    if placement.has_topology:
        spec["schedulingGates"] = [*raw.items(spec, "schedulingGates"), {"name": f"{GROUP}/topology"}]
    meta = meta | {
        "labels": {**placement.labels, **raw.obj(meta, "labels"), f"{GROUP}/podset": POD_SET},
        "annotations": {**raw.obj(meta, "annotations"), **placement.annotations},
    }
    return {**pod, "metadata": meta, "spec": spec}
