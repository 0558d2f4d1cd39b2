"""Validates a job's spec, and converts the model into the planner's `Spec` and the ranks' `RunConfig`.

A running job continues if its spec becomes invalid, for example after a downgrade of the operator. Its model is then
built without validation, so the conversions accept values that are out of range and required fields that are None.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import ValidationError

from disttrain_api.artifacts import Input, Output
from disttrain_api.recovery import RecoveryRule
from disttrain_api.schema import MAX_SECONDS, MAX_WORKERS, ApiModel
from disttrain_api.source import Source
from disttrain_api.spec import CheckpointSpec, CheckpointVolume, DistTrainJobSpec, Evaluation
from disttrain_api.strategy import Strategy
from disttrain_contract import env, names
from disttrain_contract.artifacts import Artifact
from disttrain_contract.failures import FailureClass
from disttrain_contract.launch_line import count_line_processes
from disttrain_contract.strategy import ALL_REDUCE, StrategyConfig, strategy_from_json
from disttrain_contract.time_limits import scale_limit
from disttrain_operator.core.model import ClaimSpec, CleanPodPolicy, Job, PreflightSpec, Rule, RuleAction, Spec
from disttrain_operator.core.template import PodTemplate
from disttrain_operator.manifests import raw, runtime
from disttrain_operator.manifests.template import sum_requests

Raw = Mapping[str, Any]

DEFAULT_EVERY_SECONDS = scale_limit(60.0)
"""The time until the first checkpoint of a job that sets no interval. The runtime chooses the later ones."""
DEFAULT_GRACE_SECONDS = 30
"""The Kubernetes default."""
_NO_CHECKPOINT = CheckpointSpec.model_validate({})


def validate_spec(spec: Raw) -> tuple[DistTrainJobSpec, str | None]:
    """Return the model of a spec, and a message about the first invalid field if there is one."""
    try:
        return DistTrainJobSpec.model_validate(spec), None
    except ValidationError as error:
        first = error.errors(include_url=False, include_input=False)[0]
    path = ".".join(str(part) for part in ("spec", *first["loc"]))
    problem = f"{first['msg']}: the operator and the CustomResourceDefinition differ in version"
    if first["type"] == "extra_forbidden":
        problem = "this operator does not know the field. Remove it, or upgrade the operator"
    return construct_unchecked(DistTrainJobSpec, spec), f"{path}: {problem}"


def construct_unchecked(hint: Any, value: object) -> Any:
    """Convert JSON to a type of the API without checking constraints. A value of another type counts as absent."""
    origin = get_origin(hint)
    args = get_args(hint)
    if origin in (Annotated, Union, UnionType):
        return construct_unchecked(args[0], value)
    if origin is list and isinstance(value, list):
        return [item for entry in value if (item := construct_unchecked(args[0], entry)) is not None]
    if origin is None and issubclass(hint, ApiModel) and isinstance(value, Mapping):
        values = {}
        for name, field in hint.model_fields.items():
            item = construct_unchecked(field.annotation, value[field.alias]) if field.alias in value else None
            if item not in (None, "") or field.is_required():
                values[name] = item
        return hint.model_construct(**values)
    if type(value) is int and hint in (float, str):  # A quantity is a string that may be stored as an integer.
        return value if hint is float else str(value)
    return value if type(value) is (str if origin is Literal else origin or hint) else None


def convert_spec(spec: DistTrainJobSpec, raw_spec: Raw, template: PodTemplate, job_name: str) -> Spec:
    """Return the fields that affect decisions. The launch line and the runtime are read from `raw_spec`."""
    recovery = spec.recovery
    checkpoint = spec.checkpoint or _NO_CHECKPOINT
    is_remote_only = bool(checkpoint.remote) and checkpoint.volume is None
    storage_fields = {"volume", "remote"} if is_remote_only else {"volume"}  # These serve every program.
    strategy = _convert_strategy(spec.strategy)
    parallelism = strategy.parallelism
    pipeline = spec.strategy.parallelism.pipeline if spec.strategy and spec.strategy.parallelism else None
    processes = None if spec.processes_per_worker == "auto" else spec.processes_per_worker
    policy = spec.clean_pod_policy
    pod_affinity = raw.obj(raw.obj(template.spec, "affinity"), "podAffinity")
    grace_seconds = raw.integer(template.spec, "terminationGracePeriodSeconds")
    return Spec(
        workers=min(max(1, spec.workers), MAX_WORKERS),  # The planner lists every worker index.
        min_workers=spec.elastic.min_workers if spec.elastic else None,
        allows_incomplete=bool(spec.recovery.allow_incomplete),
        allows_batch_change=bool(spec.recovery.allow_batch_change),
        standby=max(0, spec.standby or 0),
        processes=processes or count_line_processes(raw_spec),
        suspend=spec.suspend,
        active_deadline=_convert_seconds(spec.active_deadline_seconds),
        startup_deadline=_convert_seconds(spec.startup_deadline_seconds),
        ttl=_convert_seconds(spec.ttl_seconds_after_finished),
        clean_pod_policy=CleanPodPolicy(policy) if policy in set(CleanPodPolicy) else CleanPodPolicy.RUNNING,
        rules=tuple(_convert_rule(rule) for rule in recovery.rules or () if rule.action in set(RuleAction)),
        warn_only=bool(recovery.warn_only),
        max_failures=recovery.budget.failures,
        budget_window=_convert_seconds(recovery.budget.window_seconds),
        refill_on_progress=recovery.budget.refill_on_progress,
        claim=_convert_volume(checkpoint.volume, job_name) if checkpoint.volume else None,
        is_remote_only=is_remote_only,
        requests=sum_requests(template),
        has_pod_affinity=bool(raw.items(pod_affinity, "requiredDuringSchedulingIgnoredDuringExecution")),
        runtime=runtime.parse_ref(raw_spec),
        keep=checkpoint.keep or _NO_CHECKPOINT.keep,
        grace_seconds=DEFAULT_GRACE_SECONDS if grace_seconds is None else grace_seconds,
        checkpoint_settings=tuple(
            checkpoint.model_dump(by_alias=True, exclude=storage_fields, exclude_defaults=True, warnings=False)
        ),
        resumes_always=checkpoint.resume == env.ResumePolicy.ALWAYS.value,
        managed_by=spec.managed_by or None,
        avoid_unhealthy_nodes=recovery.avoid_unhealthy_nodes,
        runs_task=spec.entrypoint is not None,
        recovery_timeout=_convert_seconds(recovery.timeout_seconds),
        hold=_convert_seconds(recovery.hold_seconds),
        recovers_from_hangs=recovery.hang_timeout_seconds is not None,
        ranks_per_replica=(parallelism.tensor or 1) * (parallelism.stages or 1),
        workers_per_replica=pipeline.stages if pipeline and parallelism.shard == "hybrid" else None,
        syncs_periodically=bool(spec.entrypoint) and strategy.synchronization.method != ALL_REDUCE,
        resize_needs_checkpoint=parallelism.shard == "full",
        preflight=PreflightSpec(**dict(spec.preflight)) if spec.preflight else None,
    )


def _convert_seconds(seconds: int | None) -> timedelta | None:
    return timedelta(seconds=min(max(seconds, -MAX_SECONDS), MAX_SECONDS)) if seconds is not None else None


def _convert_rule(rule: RecoveryRule) -> Rule:
    reason = next((known for known in FailureClass if known.value == rule.on_reason), None)
    return Rule(action=RuleAction(rule.action), exit_codes=frozenset(rule.on_exit_codes or ()), reason=reason)


def _convert_volume(volume: CheckpointVolume, job_name: str) -> ClaimSpec | None:
    if volume.claim_name:
        return ClaimSpec(name=volume.claim_name, is_limited_to_job_folder=not volume.whole_claim)
    if volume.size is None:
        return None
    return ClaimSpec(
        name=names.claim_name(job_name),
        size=volume.size,
        storage_class=volume.storage_class_name,
        access_modes=tuple(volume.access_modes or ("ReadWriteMany",)),
        is_deleted_with_job=volume.when_deleted == "Delete",
    )


def build_run_config(spec: DistTrainJobSpec, raw_spec: Raw, job: Job) -> env.RunConfig:
    """Return the part of the spec that the agent and the ranks need."""
    pip = None
    if spec.pip and (spec.pip.packages or spec.pip.requirements_file):
        pip = env.PipConfig(packages=tuple(spec.pip.packages or ()), requirements_file=spec.pip.requirements_file or "")
    return env.RunConfig(
        entrypoint=spec.entrypoint,
        command=tuple(spec.command or ()),
        args=tuple(spec.args or ()),
        working_dir=spec.working_dir,
        source=_convert_source(spec.source) if spec.source else None,
        pip=pip,
        inputs=tuple(_convert_artifact(each, revision=each.revision or "") for each in spec.inputs or ()),
        outputs=tuple(
            _convert_artifact(each, path=(each.path or "").rstrip("/"), overwrite=bool(each.overwrite))
            for each in spec.outputs or ()
        ),
        processes_per_worker=job.spec.processes,
        launch=spec.launch or env.LaunchMode.AUTO,
        independent_workers=bool(spec.independent_workers),
        seed=spec.seed,
        strategy=parse_strategy(raw_spec.get("strategy")),
        checkpoint=_convert_checkpoint(spec.checkpoint, job) if spec.checkpoint else env.CheckpointConfig(),
        evaluation=_convert_evaluation(spec.evaluation) if spec.evaluation else env.EvaluationConfig(),
        snapshot_every_steps=spec.recovery.snapshot_every_steps,
        hang_timeout_seconds=spec.recovery.hang_timeout_seconds,
        elastic=job.spec.min_workers is not None,
        grace_seconds=float(job.spec.grace_seconds),
        recovers_from_memory=spec.recovery.from_memory is not False,
        require_exact=bool(spec.recovery.require_exact),
        resume_loops=bool(spec.recovery.resume_loops),
        preflight=spec.preflight is not None,
        instrumentation=spec.instrumentation or env.InstrumentationLevel.FULL,
        log_format=spec.log_format or env.LogFormat.RANKED,
        fails_on_non_finite=job.spec.has_rule_for(FailureClass.NON_FINITE),
    )


def _convert_artifact(artifact: Input | Output, **fields: Any) -> Artifact:
    return Artifact(
        name=artifact.name or "",
        uri=(artifact.storage_uri or "").rstrip("/"),
        secret=(artifact.secret_ref.name or "") if artifact.secret_ref else "",
        include=tuple(artifact.include or ()),
        exclude=tuple(artifact.exclude or ()),
        **fields,
    )


def _convert_source(source: Source) -> env.SourceConfig:
    if git := source.git:
        return env.SourceConfig(
            repository=git.repository or "", revision=git.revision or "", secret=git.secret_name or ""
        )
    return env.SourceConfig(
        archive=(source.archive.sha256 or "") if source.archive else "",
        config_map=(source.config_map.name or "") if source.config_map else "",
    )


def _convert_checkpoint(checkpoint: CheckpointSpec, job: Job) -> env.CheckpointConfig:
    has_default_interval = checkpoint.every_steps is None and checkpoint.every_seconds is None
    seconds = DEFAULT_EVERY_SECONDS if has_default_interval else checkpoint.every_seconds
    resume: str = checkpoint.resume or env.ResumePolicy.IF_UNFINISHED
    if resume == env.ResumePolicy.IF_UNFINISHED and checkpoint.resume_from_step is not None:
        resume = env.ResumePolicy.IF_UNCHANGED  # The user has asked for a checkpoint of the earlier job.
    return env.CheckpointConfig(
        every_steps=checkpoint.every_steps,
        every_seconds=float(seconds) if seconds is not None else None,
        has_default_interval=has_default_interval,
        keep=job.spec.keep,
        asynchronous=checkpoint.asynchronous,
        # Namespaces may share a bucket.
        remote=f"{checkpoint.remote.rstrip('/')}/{job.namespace}/{job.name}" if checkpoint.remote else None,
        is_remote_only=job.spec.is_remote_only,
        resume=resume,
        resume_from_step=checkpoint.resume_from_step,
    )


def _convert_evaluation(evaluation: Evaluation) -> env.EvaluationConfig:
    return env.EvaluationConfig(
        every_steps=evaluation.every_steps,
        metric=evaluation.metric,
        mode=evaluation.mode,
        patience=evaluation.early_stop.patience if evaluation.early_stop else None,
        min_delta=float(evaluation.early_stop.min_delta) if evaluation.early_stop else 0.0,
    )


def parse_strategy(strategy: object) -> StrategyConfig:
    """Convert the JSON of `spec.strategy`. Validation would turn `1` into `1.0`, which changes existing jobs' pods."""
    return _convert_strategy(construct_unchecked(Strategy, strategy))


def _convert_strategy(strategy: Strategy | None) -> StrategyConfig:
    values = _collect_values(strategy) if strategy else {}
    if parallelism := values.get("parallelism"):
        parallelism.update(parallelism.pop("pipeline", {}))
    if privacy := values.get("privacy"):  # No pod is built if one of these is missing.
        privacy.update({name: float(privacy.get(name, 0)) for name in ("noise_multiplier", "max_grad_norm")})
    return strategy_from_json(values)


def _collect_values(model: ApiModel) -> dict[str, Any]:
    return {k: _collect_values(v) if isinstance(v, ApiModel) else v for k, v in model if v is not None}
