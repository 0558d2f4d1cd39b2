"""Raw objects → what the planner sees. Total: whatever the API server sends becomes a value, never an exception."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

from pydantic import ValidationError

from disttrain.api.schema import MAX_SECONDS
from disttrain.api.spec import DistTrainJobSpec
from disttrain.api.status import DrillResult
from disttrain_contract import labels, names
from disttrain_contract.drill import Fault, parse_drill_marker
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import (
    Claim,
    ClaimSpec,
    CleanPodPolicy,
    Drilled,
    Job,
    PlannedDrill,
    Rule,
    RuleAction,
    Spec,
)
from disttrain_operator.manifests import drills, quantity, raw, status
from disttrain_operator.manifests import pod as pod_manifest
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.meta import parse_time

Raw = Mapping[str, Any]

LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)
DEFAULTS = Spec(workers=1)
MOST_VALUES = 10_000
MOST_SPEC = 256 * 1024
"""Characters of a spec as JSON. Every operator has all jobs in memory, those too that wait: a few hundred of 1.4 MB would end it for everybody."""
ANYWHERE = pod_manifest.AgentEndpoint(url="")


def parse_job(found: Raw, known: Job | None = None) -> Job:
    """A DistTrainJob. What cannot be understood is said in `invalid`; the rest of it is read as well as it can be.
    `known`, an earlier sight, spares reading a spec again that is still the same (and keeping it twice)."""
    meta, spec = raw.obj(found, "metadata"), raw.obj(found, "spec")
    name = raw.text(meta, "name") or ""
    said = raw.text(raw.obj(meta, "annotations"), labels.DRILL)
    drill, drilled = parse_drill_marker(said), _drilled(said)
    if known is not None and known.uid == meta.get("uid") and known.raw_spec == spec:
        return replace(
            known,
            generation=raw.integer(meta, "generation") or 0,
            status=status.from_wire(found.get("status")),
            deleting="deletionTimestamp" in meta,
            drill=drill,
            drilled=drilled,
        )
    too_long = _too_long(spec)
    seen = Job(
        namespace=raw.text(meta, "namespace") or "",
        name=name,
        uid=raw.text(meta, "uid") or "",
        generation=raw.integer(meta, "generation") or 0,
        created=parse_time(meta.get("creationTimestamp")) or LONG_AGO,
        spec=_spec(spec, name),
        status=status.from_wire(found.get("status")),
        deleting="deletionTimestamp" in meta,
        invalid=too_long or _problem(spec),
        raw_spec=spec if too_long is None else {},
        drill=drill,
        drilled=drilled,
    )
    return seen if seen.invalid is not None else _rendered(seen)


def _too_long(spec: Raw) -> str | None:
    size, most = len(json.dumps(spec)), MOST_SPEC // 1024
    if size <= MOST_SPEC:
        count = _values(spec)
        return f"spec has {count} values, and {MOST_VALUES} are the most" if count > MOST_VALUES else None
    return f"spec has {size // 1024} KiB as JSON, and {most} are the most: put long values into a ConfigMap (valueFrom in spec.env, spec.volumes)"


def _values(value: object) -> int:
    """A short string weighs as much in memory as a long one."""
    inside = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return 1 + sum(map(_values, inside))


def _drilled(said: str | None) -> Drilled | None:
    """None for what is no result: anybody may write an annotation, and the API server takes no status that is not as it should be."""
    try:
        result = DrillResult.model_validate_json(said or "")
    except ValidationError:
        return None
    measured = result.model_copy(update={"incarnation": None, "pod": None, "rank": None})  # those are of planned ones
    return drills.from_wire(measured.model_dump(mode="json", by_alias=True, exclude_none=True))


def _rendered(seen: Job) -> Job:
    """A spec that cannot become a pod is found here, before anything is made."""
    try:
        pod_manifest.build_pod(seen, 0, 1, ANYWHERE)
    except SpecError as error:
        return replace(seen, invalid=str(error))
    return seen


def _problem(spec: Raw) -> str | None:
    """One sentence about the first thing in the spec that this operator does not understand."""
    try:
        DistTrainJobSpec.model_validate(spec)
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
        where = ".".join(str(part) for part in ("spec", *first["loc"]))
        if first["type"] == "extra_forbidden":
            return f"{where}: this operator does not know the field: upgrade the operator, or remove the field"
        return f"{where}: {first['msg']}: the operator and the CustomResourceDefinition differ in version"
    return None


def _spec(spec: Raw, name: str) -> Spec:
    recovery = raw.obj(spec, "recovery")
    budget = raw.obj(recovery, "budget")
    failures = raw.integer(budget, "failures")
    checkpoint = raw.obj(spec, "checkpoint")
    policy = spec.get("cleanPodPolicy")
    cut = raw.obj(raw.obj(spec, "strategy"), "parallelism")
    return Spec(
        workers=max(1, raw.integer(spec, "workers") or 1),
        min_workers=raw.integer(raw.obj(spec, "elastic"), "minWorkers"),
        standby=max(0, raw.integer(spec, "standby") or 0),
        processes=raw.integer(spec, "processesPerWorker"),
        suspend=spec.get("suspend") is True,
        active_deadline=_seconds(spec, "activeDeadlineSeconds"),
        startup_deadline=_seconds(spec, "startupDeadlineSeconds"),
        ttl=_seconds(spec, "ttlSecondsAfterFinished"),
        clean_pod_policy=CleanPodPolicy(policy) if policy in set(CleanPodPolicy) else CleanPodPolicy.RUNNING,
        rules=tuple(_rules(recovery)),
        max_failures=failures if failures is not None else DEFAULTS.max_failures,
        budget_window=_seconds(budget, "windowSeconds"),
        refill_on_progress=budget.get("refillOnProgress") is not False,
        claim=_claim_spec(raw.obj(checkpoint, "volume"), name) if checkpoint else None,
        keep=raw.integer(checkpoint, "keep") or 3,
        managed_by=raw.text(spec, "managedBy"),
        avoid_unhealthy_nodes=recovery.get("avoidUnhealthyNodes") is not False,
        reports_steps=raw.text(spec, "entrypoint") is not None,
        ranks_per_replica=(raw.integer(cut, "tensor") or 1) * (raw.integer(raw.obj(cut, "pipeline"), "stages") or 1),
        workers_per_replica=raw.integer(raw.obj(cut, "pipeline"), "stages") if cut.get("shard") == "hybrid" else None,
        meets_seldom=_method(spec) not in (None, "allReduce"),
        resize_rewinds=cut.get("shard") == "full",
        drills=tuple(_planned(spec)),
    )


def _method(spec: Raw) -> str | None:
    return raw.text(raw.obj(raw.obj(spec, "strategy"), "synchronization"), "method")


def _planned(spec: Raw) -> Iterator[PlannedDrill]:
    for found in raw.objects(spec, "drill"):
        if (fault := found.get("fault")) in set(Fault):
            rank, step = raw.integer(found, "rank") or 0, raw.integer(found, "atStep") or 0
            yield PlannedDrill(fault=Fault(fault), rank=rank, at_step=step)


def _rules(recovery: Raw) -> Iterator[Rule]:
    for rule in raw.objects(recovery, "rules"):
        action, reason = rule.get("action"), rule.get("onReason")
        if action in set(RuleAction):
            yield Rule(
                action=RuleAction(action),
                exit_codes=frozenset(c for c in raw.items(rule, "onExitCodes") if isinstance(c, int)),
                reason=FailureClass(reason) if reason in set(FailureClass) else None,
            )


def _seconds(spec: Raw, key: str) -> timedelta | None:
    found = raw.integer(spec, key)
    return timedelta(seconds=min(found, MAX_SECONDS)) if found is not None else None


def _claim_spec(volume: Raw, job_name: str) -> ClaimSpec | None:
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


def claim(found: Raw) -> Claim:
    """A PersistentVolumeClaim: what was granted, or before that what was asked for."""
    meta, state = raw.obj(found, "metadata"), raw.obj(found, "status")
    modes = raw.items(state, "accessModes") or raw.items(raw.obj(found, "spec"), "accessModes")
    size = quantity.parse(raw.obj(state, "capacity").get("storage"))
    return Claim(
        name=raw.text(meta, "name") or "",
        phase=raw.text(state, "phase") or "Pending",
        access_modes=tuple(str(m) for m in modes),
        capacity_bytes=int(size) if size is not None else None,
        deleting="deletionTimestamp" in meta,
    )


def job_of(found: Raw) -> str | None:
    """The job that a child says it belongs to. A label may be empty: it carries it all the same, and every listing shows it."""
    name = raw.obj(raw.obj(found, "metadata"), "labels").get(labels.JOB)
    return name if isinstance(name, str) else None
