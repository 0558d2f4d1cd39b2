"""Parses DistTrainJobs and claims from API objects into the planner's types.

The cache calls it for each update of a job, and `disttrain explain` for a local file. It does not raise on malformed
input: a spec that cannot be used is reported in `Job.invalid`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import UTC, datetime
from typing import Any

from disttrain_api.spec import DistTrainJobSpec
from disttrain_contract import labels
from disttrain_contract.labels import CLAIM_FINALIZER, MAIN_METRIC
from disttrain_contract.launch_line import find_spec_problem
from disttrain_contract.messages import MAX_METRIC_NAME
from disttrain_operator.core.model import (
    Claim,
    Job,
    Spec,
    Status,
)
from disttrain_operator.core.template import PodTemplate
from disttrain_operator.manifests import pod as pod_manifest
from disttrain_operator.manifests import quantity, queue_names, raw, revision, runtime, status, workload
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import parse_time
from disttrain_operator.manifests.template import parse_template
from disttrain_operator.parsing import observe_spec

Raw = Mapping[str, Any]

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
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
    """Parse a DistTrainJob, as far as possible even if it is invalid.

    Its template includes the template of `status.runtime`.

    Args:
        obj: The object from the API server.
        previous: The cached version of the job. If the spec is unchanged, its parsed form is reused.
    """
    meta = raw.obj(obj, "metadata")
    spec = raw.obj(obj, "spec")
    name = raw.text(meta, "name") or ""
    kueue_labels = {k: v for k, v in raw.strings(meta, "labels").items() if k in workload.JOB_LABELS and v}
    queue_annotations = queue_names.select_queue_names(raw.strings(meta, "annotations"))
    queue = raw.text(spec, "queueName") or kueue_labels.get(workload.QUEUE_LABEL)
    state = status.from_wire(obj.get("status"))
    has_unsupported_status = status.has_other_format(raw.obj(obj, "status"))
    digest = _compute_digest(spec)
    is_same_job = previous is not None and previous.uid == meta.get("uid") and previous.status.runtime == state.runtime
    is_same_size = previous is not None and _get_size_limits(previous.status) == _get_size_limits(state)
    if previous is not None and is_same_job and is_same_size and digest and previous.spec_digest == digest:
        return replace(
            previous,
            spec=previous.spec if previous.spec.queue == queue else replace(previous.spec, queue=queue),
            kueue_labels=kueue_labels,
            queue_annotations=queue_annotations,
            generation=raw.integer(meta, "generation") or 0,
            status=state,
            has_unsupported_status=has_unsupported_status,
            deleting="deletionTimestamp" in meta,
            has_claim_finalizer=CLAIM_FINALIZER in raw.items(meta, "finalizers"),
            labels=_parse_inherited_labels(meta),
        )
    own_spec = spec
    if state.runtime is not None and _check_spec_size(spec) is None:
        spec = runtime.apply_runtime(spec, state.runtime)
    size_error = _check_spec_size(spec)
    template = parse_template({} if raw.is_deeper_than(spec, MAX_SPEC_DEPTH) else spec)
    if size_error is None:
        model, invalid = observe_spec.validate_spec(spec)
    else:
        model = observe_spec.construct_unchecked(DistTrainJobSpec, spec)
        invalid = size_error
    job = Job(
        namespace=raw.text(meta, "namespace") or "",
        name=name,
        uid=raw.text(meta, "uid") or "",
        generation=raw.integer(meta, "generation") or 0,
        created=parse_time(meta.get("creationTimestamp")) or _EPOCH,
        spec=replace(_limit_sizes(observe_spec.convert_spec(model, spec, template, name), state), queue=queue),
        kueue_labels=kueue_labels,
        queue_annotations=queue_annotations,
        main_metric=raw.strings(meta, "annotations").get(MAIN_METRIC, "")[:MAX_METRIC_NAME],
        status=state,
        has_unsupported_status=has_unsupported_status,
        deleting="deletionTimestamp" in meta,
        has_claim_finalizer=CLAIM_FINALIZER in raw.items(meta, "finalizers"),
        invalid=invalid,
        template=template if size_error is None else PodTemplate(),
        spec_digest=digest,
        labels=_parse_inherited_labels(meta),
    )
    if size_error is None:
        job = replace(job, run=observe_spec.build_run_config(model, spec, job))
        job = replace(job, code=revision.describe_code(job, model.revision))
    if job.invalid is None and state.runtime is not None:
        job = replace(job, invalid=runtime.describe_forbidden_overrides(own_spec, state.runtime))
    lacks_runtime = job.spec.runtime is not None and state.runtime is None
    return job if job.invalid is not None or lacks_runtime else _check_pod_manifest(job, spec)


def _compute_digest(spec: Raw) -> bytes | None:
    try:
        return hashlib.sha256(json.dumps(spec).encode()).digest()
    except RecursionError:
        return None


def _get_size_limits(state: Status) -> tuple[int | None, tuple[int, ...]]:
    attached = state.instrumentation
    return (attached.fixed_workers, attached.worker_counts or ()) if attached is not None else (None, ())


def _limit_sizes(spec: Spec, state: Status) -> Spec:
    """Narrow an elastic job to the sizes that its program can use. A rank's report cannot exceed the spec's range."""
    fixed, counts = _get_size_limits(state)
    if spec.min_workers is None:
        return spec
    if fixed is not None and spec.min_workers <= fixed <= spec.workers:
        return replace(spec, workers=fixed, min_workers=fixed)
    if spec.runs_task or spec.allows_batch_change:
        return spec
    # The API server accepts any edit of `workers` until the ranks have reported their sizes.
    workers = max((count for count in counts if count <= spec.workers), default=spec.workers)
    sizes = (*sorted({count for count in counts if spec.min_workers <= count < workers}), workers)
    is_limited = len(sizes) <= spec.workers - spec.min_workers
    return replace(spec, workers=workers, min_workers=sizes[0], sizes=sizes) if is_limited else spec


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


def _check_pod_manifest(job: Job, spec: Raw) -> Job:
    """Build a pod once, so that an unusable spec or launch line is rejected before anything is created."""
    try:
        pod_manifest.build_pod(job, 0, 1, _DUMMY_ENDPOINT)
    except SpecError as error:
        return replace(job, invalid=str(error), has_invalid_pod=True)
    job = replace(job, image=job.template.trainer.image)
    problem = find_spec_problem(spec)
    return replace(job, invalid=f"spec.command: {problem}") if problem else job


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
        has_deletion_label=labels.DELETE_WITH_JOB in raw.obj(meta, "labels"),
        deleting="deletionTimestamp" in meta,
    )


def get_job_label(obj: Raw) -> str | None:
    """Return an object's job label, or None. An empty label is returned too, because the label selector matches it."""
    name = raw.obj(raw.obj(obj, "metadata"), "labels").get(labels.JOB)
    return name if isinstance(name, str) else None
