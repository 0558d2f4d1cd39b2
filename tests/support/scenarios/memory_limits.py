"""A rank that makes buddy copies inside a memory cgroup."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from disttrain_contract.env import WAS_OOM_KILLED
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.memory.buddy import BuddyCopies
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.system.memory import find_memory_cgroup
from disttrain_runtime.task import Task
from support.scenarios.pod_memory import create_pod
from support.tasks.parallel import build

if TYPE_CHECKING:
    from support.harness.limits import Cgroup

MEBIBYTE = 2**20


def allocate(mebibytes: int) -> torch.Tensor:
    return torch.ones(mebibytes * MEBIBYTE, dtype=torch.uint8)


def copy_under_limit(
    join_group: Callable[[], tuple[Group, object]], cgroup: Cgroup, options: Mapping[str, int]
) -> tuple[str, str, int]:
    """Copy a shard of 64 MiB. Return the obstacle before and after any growth, and the bytes in use at the end.

    The options are the number of `shards`, and in MiB an earlier `peak` and a `growth`, of which half is temporary.
    """
    group, _ = join_group()
    cgroup.enter(os.getpid())
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    shard = {"model": {"weight": allocate(64)}}
    allocate(options.get("peak", 0))
    copies = BuddyCopies(1, time.monotonic, PodMemory(create_pod(), 0), "call")
    copies.join(group, options.get("shards", 2))
    group.barrier()
    copies.replicate(1, lambda: shard, lambda: None)
    copies.wait()
    group.barrier()
    copies.check_memory(lambda: shard)
    before = copies.obstacle
    kept = allocate(options.get("growth", 0) // 2)
    for rank in range(group.world_size):  # The limit would be exceeded if the ranks had their peaks at once.
        if rank == group.rank:
            allocate(options.get("growth", 0) // 2)
        group.barrier()
    copies.check_memory(lambda: shard)
    if copies.has_replicas and not copies.obstacle:
        copies.keep(SyncPoint(step=1, snapshot={}, locals={}), shard, lambda: None)
    group.barrier()
    used = find_memory_cgroup().unreclaimable_bytes()
    del kept
    return before, copies.obstacle, used


def build_after_oom_kill() -> Task:
    os.environ[WAS_OOM_KILLED] = "1"
    return build()
