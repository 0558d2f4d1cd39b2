"""Counts the GPUs of this container without importing torch, so that the agent can use it too."""

from __future__ import annotations

import re
from collections.abc import Mapping
from pathlib import Path

DRIVER_PATH = "/usr/local/nvidia/lib64"
"""GKE mounts the driver here, but leaves it to the image to search there."""
_DEVICE = re.compile(r"nvidia\d+$")
_NO_RESTRICTION = frozenset({"", "all", "none", "void"})


def count_visible_gpus(environment: Mapping[str, str], dev: Path = Path("/dev")) -> int:
    """Count the NVIDIA device nodes, limited by `CUDA_VISIBLE_DEVICES` or else `NVIDIA_VISIBLE_DEVICES`."""
    try:
        nodes = sum(1 for entry in dev.iterdir() if _DEVICE.match(entry.name))
    except OSError:
        nodes = 0
    cuda_devices = environment.get("CUDA_VISIBLE_DEVICES")
    if cuda_devices is not None:
        return min(nodes, _count_listed(cuda_devices))
    runtime_devices = environment.get("NVIDIA_VISIBLE_DEVICES", "all")
    if runtime_devices in _NO_RESTRICTION or runtime_devices.startswith(
        "/"
    ):  # A path means that the device plugin uses volume mounts.
        return nodes
    return min(nodes, _count_listed(runtime_devices))


def has_assigned_gpu(environment: Mapping[str, str], dev: Path = Path("/dev")) -> bool:
    """Return whether the container was given a GPU that the job does not hide, even if its device node is gone."""
    is_named = environment.get("NVIDIA_VISIBLE_DEVICES", "").startswith(("GPU-", "MIG-"))
    return (is_named and "CUDA_VISIBLE_DEVICES" not in environment) or count_visible_gpus(environment, dev) > 0


def add_driver_path(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variable LD_LIBRARY_PATH with `DRIVER_PATH` after the image's own directories."""
    path = environment.get("LD_LIBRARY_PATH", "")
    if DRIVER_PATH not in path.split(":"):
        path = ":".join(filter(None, [path, DRIVER_PATH]))
    return {"LD_LIBRARY_PATH": path}


def resolve_processes_per_worker(configured: int | None, gpus: int) -> int:
    """Return the configured number of ranks per pod. The default is one per GPU, or one without a GPU."""
    return configured if configured is not None else max(1, gpus)


def _count_listed(text: str) -> int:
    """Count the entries of a device list. CUDA ignores everything after the first -1."""
    names = [name.strip() for name in text.split(",")] if text.strip() else []
    return names.index("-1") if "-1" in names else len(names)
