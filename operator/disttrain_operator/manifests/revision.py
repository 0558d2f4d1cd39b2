"""Describes the code that a job's spec asks for, and which of its changes a running pod can take."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

from disttrain_contract.env import SourceConfig
from disttrain_operator.core.model import CodeSpec, Job
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.pod import find_explicit_python


def describe_code(job: Job, label: str | None) -> CodeSpec:
    """Return the description of a job whose `run` is set. `label` is the value of `spec.revision`."""
    source = job.run.source or SourceConfig()
    # Without its empty fields, the digest stays the same if a later release adds a kind of source.
    origin = {name: value for name, value in asdict(source).items() if value}
    packages = [job.run.pip.packages, job.run.pip.requirements_file] if job.run.pip is not None else None
    volumes = [each.get("name") for each in raw.objects(job.template.spec, "volumes") if _has_config_map(each)]
    mounts = [
        mount for mount in raw.objects(job.template.trainer.fields, "volumeMounts") if mount.get("name") in volumes
    ]
    # A pod has the volumes and the git client of its source, and an agent for one interpreter and number of ranks.
    built_in = [
        source.config_map,
        source.secret,
        bool(source.repository),
        find_explicit_python(job),
        job.spec.processes,
    ]
    if _has_variables_from_config_map(job):  # They are read only when the container starts.
        built_in.append(label or "")
    return CodeSpec(
        digest=_hash([origin, label or "", job.run.command, job.run.args]),
        program_digest=_hash([origin, job.run.command, job.run.args, packages]),
        pod_digest=_hash(built_in),
        mounts_config_map=bool(source.config_map or mounts),
        has_sub_path=any(mount.get("subPath") or mount.get("subPathExpr") for mount in mounts),
    )


def _has_config_map(volume: Mapping[str, Any]) -> bool:
    return any("configMap" in each for each in (volume, *raw.objects(raw.obj(volume, "projected"), "sources")))


def _has_variables_from_config_map(job: Job) -> bool:
    trainer = job.template.trainer
    has_key = any(raw.obj(raw.obj(variable, "valueFrom"), "configMapKeyRef") for variable in trainer.env)
    return has_key or any(raw.obj(each, "configMapRef") for each in raw.objects(trainer.fields, "envFrom"))


def _hash(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:16]
