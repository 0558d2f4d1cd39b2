"""Builds the environment of a local worker from the manifest of its pod and the user's own environment.

The manifest comes from the code that builds pods for a cluster, so a local worker receives the same settings. Only the
defaults that describe the inside of a container give way to the user's environment.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from disttrain.local.adapt import LocalJob
from disttrain.local.directory import (
    get_artifact_secrets,
    get_input_links,
    get_input_store,
    get_pod_mount,
    get_source_mount,
)
from disttrain.sdk.errors import BadInput
from disttrain_contract import env, labels, names
from disttrain_operator.manifests.run import HOME_ENV
from disttrain_runtime.system.devices import count_visible_gpus

LOOPBACK = "127.0.0.1"
_SHARED_GPU_DEFAULTS = {"NCCL_NET": "Socket", "NCCL_SOCKET_IFNAME": "lo", "NCCL_MNNVL_ENABLE": "0"}
"""Keeps NCCL on the loopback interface. It would otherwise join the supposed hosts through InfiniBand or NVLink."""
_REFERENCE = re.compile(r"\$\$|\$\(([^)]*)\)")
_MAP_FIELD = re.compile(r"metadata\.(labels|annotations)\['(.*)'\]")


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerEnvironment:
    """Builds the environment of each worker of one job.

    Attributes:
        job: The job.
        output_dir: The job's directory.
        first_output_dir: The path that it had in its first run, if that is known.
        user: The user's environment.
        gpus: The GPUs of each worker index, or nothing if the machine's GPUs are not divided.
        prefixes: The directories that must come first in search paths such as PATH, whatever the job sets.
    """

    job: LocalJob
    output_dir: Path
    first_output_dir: Path | None = None
    user: Mapping[str, str]
    gpus: Sequence[Sequence[str]] = ()
    prefixes: Mapping[str, Path] = field(default_factory=dict)

    def build(self, pod: Mapping[str, Any]) -> dict[str, str]:
        """Return the environment of the agent in this pod."""
        container = next(c for c in pod["spec"]["containers"] if c["name"] == names.CONTAINER)
        spec = self.job.manifest["spec"]
        requested = {variable["name"] for variable in spec.get("env") or ()}
        # A run that is started from inside another job must not inherit that job's identity.
        result = {k: v for k, v in self.user.items() if not env.is_reserved(k)}
        result.setdefault("GLOO_SOCKET_IFNAME", "lo")  # The host name of a laptop often has no usable address.
        if self.gpus:
            index = int(pod["metadata"]["labels"][labels.WORKER_INDEX])
            result["CUDA_VISIBLE_DEVICES"] = ",".join(self.gpus[index % len(self.gpus)])
        if count_shared_gpus(self.gpus):
            # NCCL refuses two ranks on one GPU only if they have the same host. Such a pod has one rank.
            result = {**_SHARED_GPU_DEFAULTS, **result, "NCCL_HOSTID": pod["metadata"]["name"]}
        overrides = self._get_overrides(pod)
        for variable in container["env"]:
            name = variable["name"]
            is_default = name not in requested and not name.startswith(env.PREFIX)
            if is_default and (name in result or name in HOME_ENV or self._uses_all_cores(name)):
                continue
            value = overrides[name] if name in overrides else self._resolve(variable, pod, result)
            if value is not None:
                result[name] = value
        result[env.IMAGE] = env.LOCAL_IMAGE
        if self.first_output_dir not in (None, self.output_dir) and self.get_private_mount(pod) is None:
            result[env.FIRST_JOB_DIR] = str(self.first_output_dir)
        if spec.get("source"):
            result[env.SOURCE_MOUNT] = str(get_source_mount(self.output_dir))
        if spec.get("inputs") or spec.get("outputs"):
            result[env.ARTIFACT_SECRETS] = str(get_artifact_secrets(self.output_dir))
            result[env.INPUT_STORE] = str(get_input_store(self.output_dir))
        for name, directory in self.prefixes.items():
            result[name] = os.pathsep.join(filter(None, (str(directory), result.get(name))))
        return result

    def get_private_mount(self, pod: Mapping[str, Any]) -> Path | None:
        """Return the parent of the pod's own job directory if the job has only remote storage, and otherwise None."""
        checkpoint = self.job.manifest["spec"].get("checkpoint")
        if not checkpoint or checkpoint.get("volume"):
            return None
        return get_pod_mount(self.output_dir, pod["metadata"]["name"])

    def _get_overrides(self, pod: Mapping[str, Any]) -> dict[str, str]:
        """Return the runtime's variables that differ from the values in a pod."""
        if not self.job.manifest["spec"].get("checkpoint"):
            return {}
        mount = self.get_private_mount(pod) or self.output_dir.parent
        return {
            # The agent joins these two to find the job's directory.
            env.PREFIX + "CHECKPOINT_MOUNT": str(mount),
            env.PREFIX + "JOB": self.output_dir.name,
            env.JOB_DIR: str(mount / self.output_dir.name),
            env.INPUTS_DIR: str(get_input_links(self.job.link or self.output_dir)),
        }

    def _uses_all_cores(self, name: str) -> bool:
        """Return whether this is the thread limit of a job with one worker, which torchrun would not set either."""
        return name == "OMP_NUM_THREADS" and self.job.manifest["spec"].get("workers", 1) == 1

    def _resolve(self, variable: Mapping[str, Any], pod: Mapping[str, Any], earlier: Mapping[str, str]) -> str | None:
        source = variable.get("valueFrom")
        if not source:
            return expand_references(variable.get("value") or "", earlier)
        if "fieldRef" in source:
            return _read_field(pod, str(source["fieldRef"].get("fieldPath")))
        return self.job.referenced_env.get(variable["name"])


def expand_references(value: str, variables: Mapping[str, str]) -> str:
    """Expand `$(NAME)` as the kubelet does: an unknown name is left unchanged, and `$$` becomes `$`."""
    return _REFERENCE.sub(lambda match: "$" if match[1] is None else variables.get(match[1], match[0]), value)


def _read_field(pod: Mapping[str, Any], path: str) -> str:
    """Return a field of the pod as the downward API does, or an empty string if a local pod has no such field."""
    if match := _MAP_FIELD.fullmatch(path):
        return str(pod["metadata"].get(match[1], {}).get(match[2], ""))
    if path in ("status.podIP", "status.podIPs", "status.hostIP", "status.hostIPs"):
        return LOOPBACK
    section, _, name = path.partition(".")
    return str(pod.get(section, {}).get(name, ""))


def list_gpus(environment: Mapping[str, str]) -> list[str]:
    """Return the visible GPUs, as entries of CUDA_VISIBLE_DEVICES."""
    count = count_visible_gpus(environment)
    listed = environment.get("CUDA_VISIBLE_DEVICES")
    return [name.strip() for name in listed.split(",")][:count] if listed else [str(i) for i in range(count)]


def divide_gpus(gpus: Sequence[str], pods: int) -> list[Sequence[str]]:
    """Give each pod an equal share of the GPUs. If there are fewer GPUs than pods, several pods get the same one."""
    if not gpus or pods == 1:
        return []
    if share := len(gpus) // pods:
        return [gpus[index * share : (index + 1) * share] for index in range(pods)]
    return [[gpus[index % len(gpus)]] for index in range(pods)]


def count_shared_gpus(shares: Sequence[Sequence[str]]) -> int:
    """Return the number of GPUs in a result of `divide_gpus` if several pods have the same one, and otherwise 0."""
    count = len({share[0] for share in shares})
    return count if count < len(shares) else 0


def assign_gpus(spec: Mapping[str, Any], user: Mapping[str, str]) -> list[Sequence[str]]:
    """Return the GPUs of each worker index, or nothing if all workers see those of the job or of the user.

    Raises:
        BadInput: The workers share GPUs, and each has several ranks.
    """
    pods = spec.get("workers", 1) + spec.get("standby", 0)
    requested = {v["name"]: v.get("value") or "" for v in spec.get("env") or () if v["name"] == "CUDA_VISIBLE_DEVICES"}
    gpus = list_gpus({**user, **requested})
    if requested and len(gpus) != 1:  # The script chooses among them.
        return []
    shares = divide_gpus(gpus, pods)
    if count_shared_gpus(shares) and (processes := spec.get("processesPerWorker")) not in (None, "auto", 1):
        raise BadInput(
            f"each of the {pods} workers needs {processes} GPUs for its ranks, but this machine has {len(gpus)}",
            hint="use workers with one rank, which can share a GPU, or --env CUDA_VISIBLE_DEVICES= for the CPU",
        )
    return shares
