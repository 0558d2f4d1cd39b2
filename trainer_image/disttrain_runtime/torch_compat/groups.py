"""The process groups that torch has registered, and their backends."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d

from disttrain_runtime.system.patching import Feature, Patch, Scope

ATTACH_RECORDER = Patch(
    "torch.distributed.distributed_c10d:_maybe_attach_flight_recorder",
    feature=Feature.STRATEGIES,
    scope=Scope.BLOCK,
    is_optional=True,
)
BROADCAST_COALESCED = "_broadcast_coalesced"
"""The function of `torch.distributed` with which DDP broadcasts buffers."""


def list_process_groups() -> list[dist.ProcessGroup]:
    """Return the groups that have not been destroyed."""
    return list(distributed_c10d._world.pg_map)


def count_collectives() -> dict[str, int]:
    """Return how many operations this rank has entered in each group, by its name. Any thread may call this."""
    counts = {}
    group: Any
    for group, name in list(distributed_c10d._world.pg_names.items()):
        with suppress(RuntimeError):  # Not all backends count them.
            counts[str(name)] = int(group._get_sequence_number_for_group())
    return counts


def reset_group_count() -> None:
    """Number the next group as a new process would."""
    distributed_c10d._world.group_count = 0


def get_default_store() -> Any:
    """Return the store of the default group."""
    return distributed_c10d._get_default_store()


def get_default_timeout() -> timedelta | None:
    """Return the timeout of the default group, which a new group does not inherit, or None if it is not known."""
    group = distributed_c10d._get_default_group()
    options = (getattr(group._get_backend(device), "options", None) for device in group._device_types)
    return max(filter(None, (getattr(each, "_timeout", None) for each in options)), default=None)


def list_cuda_backends(group: dist.ProcessGroup) -> list[Any]:
    """Return the group's backends for CUDA tensors, if any."""
    return [group._get_backend(device) for device in group._device_types if device.type == "cuda"]


def load_backend_plugins() -> dict[str, Any]:
    """Return the live table of backend constructors, including NCCL's where torch registers it on demand."""
    if torch.cuda.is_available() and hasattr(dist.Backend, "_ensure_backend_registered"):
        dist.Backend._ensure_backend_registered("nccl")
    return dist.Backend._plugins
