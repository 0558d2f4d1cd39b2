"""Parses DistTrainJobs and claims from API objects into the planner's types.

The cache calls it for each update of a job, and `disttrain explain` for a local file. It does not raise on malformed
input: a spec that cannot be used is reported in `Job.invalid`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from pydantic import ValidationError

from disttrain.api.schema import MAX_SECONDS, MAX_WORKERS
from disttrain.api.spec import DistTrainJobSpec
from disttrain.api.status import DrillResult
from disttrain_contract import labels, names
from disttrain_contract.drill import parse_drill_marker
from disttrain_contract.env import ResumePolicy
from disttrain_contract.failures import FailureClass
from disttrain_contract.launch_line import count_line_processes, find_spec_problem
from disttrain_contract.preflight import DEFAULT_SLOWDOWN_FACTOR, DEFAULT_TIMEOUT_SECONDS
from disttrain_operator.core.model import (
    Claim,
    ClaimSpec,
    CleanPodPolicy,
    DrillRecord,
    Job,
    PreflightSpec,
    Rule,
    RuleAction,
    Spec,
    Status,
)
from disttrain_operator.manifests import drills, quantity, raw, runtime, status, workload
from disttrain_operator.manifests import pod as pod_manifest
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.manifests.run import read_grace_seconds
from disttrain_operator.manifests.template import sum_requests

Raw = Mapping[str, Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_CHECKPOINT_DEFAULTS = {
    "everySteps": None,
    "everySeconds": None,
    "keep": 3,
    "async": True,
    "remote": None,
    "resume": None,
}
_DEFAULT_SPEC = Spec(workers=1)
MAX_SPEC_DEPTH = 32
MAX_SPEC_VALUES = 10_000
MAX_SPEC_SIZE = 256 * 1024
"""The limit on a spec's JSON in characters.

All jobs are cached, and a few hundred of 1.4 MB would exhaust the memory.
"""
_UNINHERITED_LABELS = (
    "kueue.x-k8s.io/",
    "applyset.kubernetes.io/",
    "argocd.argoproj.io/",
    "kustomize.toolkit.fluxcd.io/",
    "helm.toolkit.fluxcd.io/",
    "velero.io/backup-name",
    "velero.io/restore-name",
)
"""On a pod, these would make Kueue queue it a second time, or another tool count it as its own and prune it."""
_DUMMY_ENDPOINT = pod_manifest.AgentEndpoint(url="")


def parse_job(obj: Raw, previous: Job | None = None) -> Job:
    """Parse a DistTrainJob, as far as possible even if it is invalid. Its template includes that of `status.runtime`.

    Args:
        obj: The object from the API server.
        previous: The cached version of the job. If the spec is unchanged, its parsed form is reused.
    """
    meta = raw.obj(obj, "metadata")
    spec = raw.obj(obj, "spec")
    name = raw.text(meta, "name") or ""
    annotation = raw.text(raw.obj(meta, "annotations"), labels.DRILL)
    marker = parse_drill_marker(annotation)
    result = _parse_drill_result(annotation)
    kueue_labels = {k: v for k, v in raw.strings(meta, "labels").items() if k in workload.JOB_LABELS and v}
    queue = raw.text(spec, "queueName") or kueue_labels.get(workload.QUEUE_LABEL)
    own_spec = spec
    state = status.from_wire(obj.get("status"))
    if state.runtime is not None and _check_spec_size(spec) is None:
        spec = runtime.apply_runtime(spec, state.runtime)
    is_same_job = previous is not None and previous.uid == meta.get("uid") and previous.status.runtime == state.runtime
    is_same_size = previous is not None and _get_fixed_workers(previous.status) == _get_fixed_workers(state)
    if previous is not None and is_same_job and is_same_size and previous.raw_spec == spec:
        return replace(
            previous,
            spec=previous.spec if previous.spec.queue == queue else replace(previous.spec, queue=queue),
            kueue_labels=kueue_labels,
            generation=raw.integer(meta, "generation") or 0,
            status=state,
            deleting="deletionTimestamp" in meta,
            labels=_parse_inherited_labels(meta),
            drill_marker=marker,
            drill_result=result,
        )
    size_error = _check_spec_size(spec)
    job = Job(
        namespace=raw.text(meta, "namespace") or "",
        name=name,
        uid=raw.text(meta, "uid") or "",
        generation=raw.integer(meta, "generation") or 0,
        created=parse_time(meta.get("creationTimestamp")) or _EPOCH,
        spec=replace(_apply_fixed_size(_parse_spec(spec, name), state), queue=queue),
        kueue_labels=kueue_labels,
        status=state,
        deleting="deletionTimestamp" in meta,
        invalid=size_error or _validate_spec(spec),
        raw_spec=spec if size_error is None else {},
        labels=_parse_inherited_labels(meta),
        drill_marker=marker,
        drill_result=result,
    )
    if job.invalid is None and state.runtime is not None:
        job = replace(job, invalid=runtime.describe_forbidden_overrides(own_spec, state.runtime))
    lacks_runtime = job.spec.runtime is not None and state.runtime is None
    return job if job.invalid is not None or lacks_runtime else _check_pod_manifest(job)


def _get_fixed_workers(state: Status) -> int | None:
    return state.instrumentation.fixed_workers if state.instrumentation is not None else None


def _apply_fixed_size(spec: Spec, state: Status) -> Spec:
    """Narrow an elastic job to the size that its program needs. A rank's report cannot exceed the spec's range."""
    workers = _get_fixed_workers(state)
    if workers is None or spec.min_workers is None or not spec.min_workers <= workers <= spec.workers:
        return spec
    return replace(spec, workers=workers, min_workers=workers)


def _parse_inherited_labels(meta: Raw) -> dict[str, str]:
    return {k: v for k, v in raw.strings(meta, "labels").items() if not k.startswith(_UNINHERITED_LABELS)}


def _check_spec_size(spec: Raw) -> str | None:
    if raw.is_deeper_than(spec, MAX_SPEC_DEPTH):
        return f"spec is nested more than {MAX_SPEC_DEPTH} levels deep, which no pod is"
    size = len(json.dumps(spec))
    if size > MAX_SPEC_SIZE:
        return (
            f"spec is {size // 1024} KiB as JSON, but the limit is {MAX_SPEC_SIZE // 1024} KiB. Move long values "
            "into a ConfigMap and refer to it with valueFrom in spec.env or in spec.volumes"
        )
    count = _count_values(spec)
    return f"spec has {count} values, but the limit is {MAX_SPEC_VALUES}" if count > MAX_SPEC_VALUES else None


def _count_values(value: object) -> int:
    """Count the JSON values, because many short strings take far more memory than their length suggests."""
    children = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return 1 + sum(map(_count_values, children))


def _parse_drill_result(annotation: str | None) -> DrillRecord | None:
    """Parse a drill result from the annotation. Anyone can write it, and an invalid one would fail the status write."""
    try:
        result = DrillResult.model_validate_json(annotation or "")
    except ValidationError:
        return None
    return drills.from_wire(result.model_dump(mode="json", by_alias=True, exclude_none=True))


def _check_pod_manifest(job: Job) -> Job:
    """Build a pod once, so that an unusable spec or launch line is rejected before anything is created."""
    try:
        pod = pod_manifest.build_pod(job, 0, 1, _DUMMY_ENDPOINT)
    except SpecError as error:
        return replace(job, invalid=str(error), has_invalid_pod=True)
    job = replace(job, image=pod["spec"]["containers"][0]["image"])
    problem = find_spec_problem(job.raw_spec)
    return replace(job, invalid=f"spec.command: {problem}") if problem else job


def _validate_spec(spec: Raw) -> str | None:
    """Return a message about the first field that fails validation, or None."""
    try:
        DistTrainJobSpec.model_validate(spec)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        path = ".".join(str(part) for part in ("spec", *first["loc"]))
        if first["type"] == "extra_forbidden":
            return f"{path}: this operator does not know the field. Remove it, or upgrade the operator"
        return f"{path}: {first['msg']}: the operator and the CustomResourceDefinition differ in version"
    return None


def _parse_spec(spec: Raw, name: str) -> Spec:
    recovery = raw.obj(spec, "recovery")
    budget = raw.obj(recovery, "budget")
    failures = raw.integer(budget, "failures")
    checkpoint = raw.obj(spec, "checkpoint")
    is_remote_only = bool(checkpoint.get("remote")) and not checkpoint.get("volume")
    settings = {**checkpoint, "remote": None} if is_remote_only else checkpoint  # The bucket serves every program.
    policy = spec.get("cleanPodPolicy")
    parallelism = raw.obj(raw.obj(spec, "strategy"), "parallelism")
    pod_affinity = raw.obj(raw.obj(raw.obj(raw.obj(spec, "template"), "spec"), "affinity"), "podAffinity")
    return Spec(
        # An invalid job is planned too, and the planner lists every worker index.
        workers=min(max(1, raw.integer(spec, "workers") or 1), MAX_WORKERS),
        min_workers=raw.integer(raw.obj(spec, "elastic"), "minWorkers"),
        standby=max(0, raw.integer(spec, "standby") or 0),
        processes=raw.integer(spec, "processesPerWorker") or count_line_processes(spec),
        suspend=spec.get("suspend") is True,
        active_deadline=_parse_duration(spec, "activeDeadlineSeconds"),
        startup_deadline=_parse_duration(spec, "startupDeadlineSeconds"),
        ttl=_parse_duration(spec, "ttlSecondsAfterFinished"),
        clean_pod_policy=CleanPodPolicy(policy) if policy in set(CleanPodPolicy) else CleanPodPolicy.RUNNING,
        rules=tuple(_parse_rules(recovery)),
        max_failures=failures if failures is not None else _DEFAULT_SPEC.max_failures,
        budget_window=_parse_duration(budget, "windowSeconds"),
        refill_on_progress=budget.get("refillOnProgress") is not False,
        claim=_parse_claim_spec(raw.obj(checkpoint, "volume"), name) if checkpoint else None,
        is_remote_only=is_remote_only,
        requests=sum_requests({} if raw.is_deeper_than(spec, MAX_SPEC_DEPTH) else spec),
        has_pod_affinity=bool(raw.items(pod_affinity, "requiredDuringSchedulingIgnoredDuringExecution")),
        runtime=runtime.parse_ref(spec),
        keep=raw.integer(checkpoint, "keep") or 3,
        grace_seconds=read_grace_seconds(spec),
        checkpoint_settings=tuple(k for k, v in _CHECKPOINT_DEFAULTS.items() if settings.get(k, v) != v),
        resumes_always=checkpoint.get("resume") == ResumePolicy.ALWAYS,
        managed_by=raw.text(spec, "managedBy"),
        avoid_unhealthy_nodes=recovery.get("avoidUnhealthyNodes") is not False,
        runs_task=raw.text(spec, "entrypoint") is not None,
        in_process_timeout=_parse_duration(recovery, "inProcessTimeoutSeconds"),
        recovers_from_hangs=raw.number(recovery, "hangTimeoutSeconds") is not None,
        ranks_per_replica=(raw.integer(parallelism, "tensor") or 1)
        * (raw.integer(raw.obj(parallelism, "pipeline"), "stages") or 1),
        workers_per_replica=raw.integer(raw.obj(parallelism, "pipeline"), "stages")
        if parallelism.get("shard") == "hybrid"
        else None,
        syncs_periodically=_get_sync_method(spec) not in (None, "allReduce"),
        resize_needs_checkpoint=parallelism.get("shard") == "full",
        preflight=_parse_preflight(raw.obj(spec, "preflight")) if spec.get("preflight") is not None else None,
    )


def _parse_preflight(preflight: Raw) -> PreflightSpec:
    return PreflightSpec(
        timeout_seconds=raw.integer(preflight, "timeoutSeconds") or DEFAULT_TIMEOUT_SECONDS,
        slowdown_factor=raw.number(preflight, "slowdownFactor") or DEFAULT_SLOWDOWN_FACTOR,
    )


def _get_sync_method(spec: Raw) -> str | None:
    return raw.text(raw.obj(raw.obj(spec, "strategy"), "synchronization"), "method")


def _parse_rules(recovery: Raw) -> Iterator[Rule]:
    for rule in raw.objects(recovery, "rules"):
        action = rule.get("action")
        reason = rule.get("onReason")
        if action in set(RuleAction):
            yield Rule(
                action=RuleAction(action),
                exit_codes=frozenset(c for c in raw.items(rule, "onExitCodes") if isinstance(c, int)),
                reason=FailureClass(reason) if reason in set(FailureClass) else None,
            )


def _parse_duration(spec: Raw, key: str) -> timedelta | None:
    seconds = raw.integer(spec, key)
    return timedelta(seconds=min(seconds, MAX_SECONDS)) if seconds is not None else None


def _parse_claim_spec(volume: Raw, job_name: str) -> ClaimSpec | None:
    if existing := raw.text(volume, "claimName"):
        return ClaimSpec(name=existing)
    size = volume.get("size")
    if not isinstance(size, str | int):
        return None
    modes = tuple(str(m) for m in raw.items(volume, "accessModes"))
    return ClaimSpec(
        name=names.claim_name(job_name),
        size=str(size),
        storage_class=raw.text(volume, "storageClassName"),
        access_modes=modes or ("ReadWriteMany",),
    )


def parse_claim(obj: Raw) -> Claim:
    """Parse a PersistentVolumeClaim. Its access modes are the granted ones, or the requested ones until it is bound."""
    meta = raw.obj(obj, "metadata")
    state = raw.obj(obj, "status")
    modes = raw.items(state, "accessModes") or raw.items(raw.obj(obj, "spec"), "accessModes")
    size = quantity.parse(raw.obj(state, "capacity").get("storage"))
    return Claim(
        name=raw.text(meta, "name") or "",
        phase=raw.text(state, "phase") or "Pending",
        access_modes=tuple(str(m) for m in modes),
        capacity_bytes=int(size) if size is not None else None,
        deleting="deletionTimestamp" in meta,
    )


def get_job_label(obj: Raw) -> str | None:
    """Return an object's job label, or None. An empty label is returned too, because the label selector matches it."""
    name = raw.obj(raw.obj(obj, "metadata"), "labels").get(labels.JOB)
    return name if isinstance(name, str) else None
