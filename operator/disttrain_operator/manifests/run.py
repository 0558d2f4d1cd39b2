"""Translates a job's spec into the `RunConfig` and the environment variables of the trainer container.

`pod` calls it. The agent parses the same variables with `disttrain_contract.env.WorkerEnv`.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from disttrain_contract import env, paths
from disttrain_contract.env import (
    CheckpointConfig,
    EvaluationConfig,
    InstrumentationLevel,
    PipConfig,
    ResumePolicy,
    RunConfig,
    SourceConfig,
    WorkerEnv,
)
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.strategy import strategy_config
from disttrain_operator.manifests.template import build_user_pod_spec, get_trainer

DEFAULT_EVERY_SECONDS = 60.0
"""The checkpoint interval of a job that sets none, so that a failure costs at most a minute."""
DEFAULT_GRACE_SECONDS = 30
"""The Kubernetes default."""

_DOWNWARD_API_ENV = {
    env.PREFIX + "POD_UID": "metadata.uid",
    env.PREFIX + "POD_IP": "status.podIP",
    env.PREFIX + "NODE_NAME": "spec.nodeName",
}
"""Variables that the kubelet fills in through the downward API."""

HOME_ENV = {
    "HOME": str(paths.SCRATCH),
    "TMPDIR": "/tmp",
    "XDG_CACHE_HOME": str(paths.SCRATCH / ".cache"),
    "TORCHINDUCTOR_CACHE_DIR": str(paths.SCRATCH / ".cache/torchinductor"),
    "TRITON_CACHE_DIR": str(paths.SCRATCH / ".cache/triton"),
    "MPLCONFIGDIR": str(paths.SCRATCH / ".cache/matplotlib"),
    "USER": "trainer",
    "LOGNAME": "trainer",
}
"""Writable directories and a user name for libraries.

The UID need not have a passwd entry or a home directory in the image.
"""


def build_run_config(job: Job) -> RunConfig:
    """Return the part of the spec that the agent and the ranks need. Raises `SpecError` if it is invalid."""
    spec = job.raw_spec
    return RunConfig(
        entrypoint=raw.text(spec, "entrypoint"),
        command=tuple(str(c) for c in raw.items(spec, "command")),
        args=tuple(str(a) for a in raw.items(spec, "args")),
        working_dir=raw.text(spec, "workingDir"),
        source=build_source_config(job),
        pip=_build_pip_config(raw.obj(spec, "pip")),
        processes_per_worker=job.spec.processes,
        launch=raw.text(spec, "launch") or env.LaunchMode.AUTO,
        independent_workers=spec.get("independentWorkers") is True,
        seed=raw.integer(spec, "seed") or 0,
        strategy=strategy_config(raw.obj(spec, "strategy")),
        checkpoint=_build_checkpoint_config(job, raw.obj(spec, "checkpoint")),
        evaluation=_build_evaluation_config(raw.obj(spec, "evaluation")),
        buddy_every_steps=raw.integer(raw.obj(spec, "recovery"), "buddyEverySteps"),
        hang_timeout_seconds=raw.number(raw.obj(spec, "recovery"), "hangTimeoutSeconds"),
        elastic=job.spec.min_workers is not None,
        grace_seconds=float(read_grace_seconds(job.raw_spec)),
        in_process_recovery=raw.obj(spec, "recovery").get("inProcess") is not False,
        require_exact=raw.obj(spec, "recovery").get("requireExact") is True,
        preflight=spec.get("preflight") is not None,
        spares=raw.obj(spec, "recovery").get("spares") is not False,
        instrumentation=raw.text(spec, "instrumentation") or InstrumentationLevel.FULL,
        fails_on_hang=job.spec.has_rule_for(FailureClass.HANG),
        fails_on_non_finite=job.spec.has_rule_for(FailureClass.NON_FINITE),
    )


def build_source_config(job: Job) -> SourceConfig | None:
    """Return where the job's code comes from, or None if it is in the image."""
    source = raw.obj(job.raw_spec, "source")
    if not source:
        return None
    git = raw.obj(source, "git")
    return SourceConfig(
        archive=raw.text(raw.obj(source, "archive"), "sha256") or "",
        repository=raw.text(git, "repository") or "",
        revision=raw.text(git, "revision") or "",
        secret=raw.text(git, "secretName") or "",
        config_map=raw.text(raw.obj(source, "configMap"), "name") or "",
    )


def _build_pip_config(spec: Mapping[str, Any]) -> PipConfig | None:
    packages = tuple(str(line) for line in raw.items(spec, "packages"))
    file = raw.text(spec, "requirementsFile")
    return PipConfig(packages=packages, requirements_file=file or "") if packages or file else None


def _build_checkpoint_config(job: Job, spec: Mapping[str, Any]) -> CheckpointConfig:
    steps = raw.integer(spec, "everySteps")
    seconds = raw.number(spec, "everySeconds")
    is_default = bool(spec) and steps is None and seconds is None  # A job without spec.checkpoint saves nothing.
    if is_default:
        seconds = DEFAULT_EVERY_SECONDS
    return CheckpointConfig(
        every_steps=steps,
        every_seconds=float(seconds) if seconds is not None else None,
        has_default_interval=is_default,
        keep=raw.integer(spec, "keep") or 3,
        asynchronous=spec.get("async") is not False,
        remote=_build_remote_url(job, raw.text(spec, "remote")),
        is_remote_only=job.spec.is_remote_only,
        resume=raw.text(spec, "resume") or ResumePolicy.IF_UNCHANGED,
    )


def _build_remote_url(job: Job, prefix: str | None) -> str | None:
    """Return the job's remote location. It includes the namespace, because namespaces may share a bucket."""
    return f"{prefix.rstrip('/')}/{job.namespace}/{job.name}" if prefix else None


def _build_evaluation_config(spec: Mapping[str, Any]) -> EvaluationConfig:
    early = raw.obj(spec, "earlyStop")
    return EvaluationConfig(
        every_steps=raw.integer(spec, "everySteps"),
        metric=raw.text(spec, "metric"),
        mode=raw.text(spec, "mode") or "min",
        patience=raw.integer(early, "patience"),
        min_delta=float(raw.number(early, "minDelta") or 0.0),
    )


def read_grace_seconds(spec: Mapping[str, Any]) -> int:
    """Return the time between SIGTERM and SIGKILL."""
    result = raw.integer(raw.obj(raw.obj(spec, "template"), "spec"), "terminationGracePeriodSeconds")
    return result if result is not None else DEFAULT_GRACE_SECONDS


def container_env(job: Job, pod_name: str, index: int, *, operator_url: str, operator_ca: str) -> list[dict[str, Any]]:
    """Return the container's `env`. `spec.env` can override defaults such as HOME, but not the runtime's variables."""
    pod_spec = build_user_pod_spec(job.raw_spec)
    trainer = get_trainer(pod_spec)
    requested = _check_user_env(trainer)
    contract = WorkerEnv(
        job=job.name,
        job_uid=job.uid,
        namespace=job.namespace,
        pod_name=pod_name,
        pod_uid="",
        pod_ip="",
        node_name="",
        worker_index=index,
        workers=job.spec.workers,
        operator_url=operator_url,
        operator_ca=operator_ca,
        checkpoint_mount=str(paths.CHECKPOINT_MOUNT) if job.spec.has_storage else "",
        run=build_run_config(job),
    ).to_env()
    fixed = {name: _literal(name, value) for name, value in contract.items()}
    fixed |= {name: _from_field(name, path) for name, path in _DOWNWARD_API_ENV.items()}
    if job.spec.has_storage:  # It precedes spec.env, so that values there can refer to `$(DISTTRAIN_JOB_DIR)`.
        fixed[env.JOB_DIR] = _literal(env.JOB_DIR, str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name)))
        fixed |= {name: _literal(name, value) for name, value in _build_record_env(job, trainer).items()}
    if pod_spec.get("hostNetwork"):
        fixed[env.HOST_NETWORK] = _literal(env.HOST_NETWORK, "1")
    defaults = HOME_ENV | {"OMP_NUM_THREADS": str(_count_threads(job, trainer)), "PYTHONUNBUFFERED": "1"}
    overridden = {variable["name"] for variable in requested}
    return [*fixed.values(), *(_literal(k, v) for k, v in defaults.items() if k not in overridden), *requested]


def _build_record_env(job: Job, trainer: Mapping[str, Any]) -> dict[str, str]:
    """Return the image and the hashes of the literal `spec.env` values, for the run record."""
    hashes = {
        name: hashlib.sha256(json.dumps([job.name, name, variable.get("value") or ""]).encode()).hexdigest()
        for name, variable in {v["name"]: v for v in raw.objects(trainer, "env")}.items()
        if not variable.get("valueFrom")
    }
    return {env.IMAGE: raw.text(trainer, "image") or "", env.ENV_HASHES: json.dumps(hashes, sort_keys=True)}


def _check_user_env(trainer: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return the variables that the job sets. Raises `SpecError` if one is reserved."""
    for i, variable in enumerate(raw.objects(trainer, "env")):
        name = raw.required(variable, "name", f"spec.env[{i}]")
        if name in env.RESERVED or name.startswith(env.PREFIX):
            raise SpecError(f"spec.env[{i}]", f"{name} is set by the runtime: remove it")
    return raw.items(trainer, "env")


def _count_threads(job: Job, trainer: Mapping[str, Any]) -> int:
    """Return the CPU threads per rank: its share of the CPU limit or else the request, rounded down, and at least 1.

    Without either it is 1. The pod then shares its cores, and one thread per core of the node would only contend.
    """
    resources = raw.obj(trainer, "resources")
    limits = raw.obj(resources, "limits")
    requests = raw.obj(resources, "requests")
    gpus = quantity.parse(limits.get("nvidia.com/gpu"))  # `auto` starts one rank per GPU.
    cpus = quantity.parse(limits.get("cpu")) or quantity.parse(requests.get("cpu")) or 1
    return max(1, int(cpus) // (job.spec.processes or int(gpus or 1) or 1))


def _literal(name: str, value: str) -> dict[str, Any]:
    # The kubelet expands `$(X)` and turns `$$` into `$`, so doubling each `$` preserves the value.
    return {"name": name, "value": value.replace("$", "$$")}


def _from_field(name: str, path: str) -> dict[str, Any]:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
