"""Builds the environment variables of the trainer container.

`pod` calls it. The agent parses the same variables with `disttrain_contract.env.WorkerEnv`.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any

from disttrain_contract import env, paths
from disttrain_contract.env import WorkerEnv
from disttrain_contract.features import DISABLE_VARIABLE, describe_mistake
from disttrain_contract.history import MAIN_METRIC_VARIABLE
from disttrain_operator.core.model import Job
from disttrain_operator.manifests import quantity, raw
from disttrain_operator.manifests.errors import SpecError

_DOWNWARD_API_ENV = {
    env.PREFIX + "POD_UID": "metadata.uid",
    env.PREFIX + "POD_IP": "status.podIP",
    env.PREFIX + "NODE_NAME": "spec.nodeName",
}
"""Variables that the kubelet fills in through the downward API."""

HOME_ENV = {
    "HOME": str(paths.SCRATCH),
    "TMPDIR": "/tmp",
    "MPLCONFIGDIR": str(paths.CACHE_HOME / "matplotlib"),
    "USER": "trainer",
    "LOGNAME": "trainer",
}
"""Writable directories and a user name for libraries.

The UID need not have a passwd entry or a home directory in the image.
"""


def container_env(job: Job, pod_name: str, index: int, *, operator_url: str, operator_ca: str) -> list[dict[str, Any]]:
    """Return the container's `env`. `spec.env` can override defaults such as HOME, but not the runtime's variables."""
    if (privacy := job.run.strategy.privacy) and not (privacy.noise_multiplier and privacy.max_grad_norm):
        raise SpecError("spec.strategy.privacy", "needs noiseMultiplier and maxGradNorm")
    requested = _check_user_env(job)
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
        run=job.run,
    ).to_env()
    fixed = {name: _literal(name, value) for name, value in contract.items()}
    fixed |= {name: _from_field(name, path) for name, path in _DOWNWARD_API_ENV.items()}
    if job.spec.has_storage:  # It precedes spec.env, so that values there can refer to `$(DISTTRAIN_JOB_DIR)`.
        fixed[env.JOB_DIR] = _literal(env.JOB_DIR, str(paths.job_dir(paths.CHECKPOINT_MOUNT, job.name)))
        fixed |= {name: _literal(name, value) for name, value in _build_record_env(job).items()}
    if job.run.inputs:
        fixed[env.INPUTS_DIR] = _literal(env.INPUTS_DIR, str(paths.INPUTS))
    if job.template.spec.get("hostNetwork"):
        fixed[env.HOST_NETWORK] = _literal(env.HOST_NETWORK, "1")
    if job.main_metric:
        fixed[MAIN_METRIC_VARIABLE] = _literal(MAIN_METRIC_VARIABLE, job.main_metric)
    defaults = HOME_ENV | {"OMP_NUM_THREADS": str(_count_threads(job)), "PYTHONUNBUFFERED": "1"}
    overridden = {variable["name"] for variable in requested}
    if own_caches := sorted(overridden & paths.CACHE_DIRECTORIES.keys()):
        fixed[env.OWN_CACHES] = _literal(env.OWN_CACHES, ",".join(own_caches))
    if job.template.spec.get("resourceClaims") and not _count_ranks(job) and "OMP_NUM_THREADS" not in overridden:
        fixed[env.SHARES_THREADS] = _literal(env.SHARES_THREADS, "1")
    return [*fixed.values(), *(_literal(k, v) for k, v in defaults.items() if k not in overridden), *requested]


def _build_record_env(job: Job) -> dict[str, str]:
    """Return the image and the hashes of the literal `spec.env` values, for the run record."""
    hashes = {
        name: hashlib.sha256(json.dumps([job.name, name, variable.get("value") or ""]).encode()).hexdigest()
        for name, variable in {v["name"]: v for v in job.template.trainer.env}.items()
        if not variable.get("valueFrom")
    }
    return {env.IMAGE: job.template.trainer.image, env.ENV_HASHES: json.dumps(hashes, sort_keys=True)}


def _check_user_env(job: Job) -> list[dict[str, Any]]:
    """Return the variables that the job sets. Raises `SpecError` if one is reserved or names an unknown feature."""
    variables = job.template.trainer.env
    for i, variable in enumerate(variables):
        name = raw.required(variable, "name", f"spec.env[{i}]")
        if env.is_reserved(name):
            raise SpecError(f"spec.env[{i}]", f"{name} is set by the runtime: remove it")
        value = str(variable.get("value") or "")
        if name == DISABLE_VARIABLE and "$(" not in value and (mistake := describe_mistake(value)):
            raise SpecError(f"spec.env[{i}]", mistake)
    return variables


def _count_threads(job: Job) -> int:
    """Return the CPU threads per rank: its share of the CPU limit or else the request, rounded down, and at least 1.

    Without either it is 1. The pod then shares its cores, and one thread per core of the node would only contend.
    """
    trainer = job.template.trainer
    cpus = quantity.parse(trainer.limits.get("cpu")) or quantity.parse(trainer.requests.get("cpu")) or 1
    return max(1, int(cpus) // (_count_ranks(job) or 1))


def _count_ranks(job: Job) -> int:
    """Return the ranks of a pod, or 0 if the spec does not tell. `auto` starts one rank per GPU."""
    return job.spec.processes or int(quantity.parse(job.template.trainer.limits.get("nvidia.com/gpu")) or 0)


def _literal(name: str, value: str) -> dict[str, Any]:
    # The kubelet expands `$(X)` and turns `$$` into `$`, so doubling each `$` preserves the value.
    return {"name": name, "value": value.replace("$", "$$")}


def _from_field(name: str, path: str) -> dict[str, Any]:
    return {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
