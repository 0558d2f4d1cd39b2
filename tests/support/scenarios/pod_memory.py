"""Ranks that fetch the state which earlier processes have left in the files of their pods."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import replace
from unittest.mock import patch

import torch

from disttrain_runtime.agent.shard_memory import ShardMemory
from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import link_ranks
from disttrain_runtime.distributed.state_transfer import CHUNK
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.shard_buffer import PackedShard

JoinGroup = Callable[[], tuple[Group, object]]
Pod = Sequence[str]
"""The paths of a pod's files."""
SIZE = CHUNK // 2 + 1
"""The number of floats in a shard, which then takes three chunks."""


def create_pod(processes: int = 1) -> list[str]:
    return ShardMemory().get_paths(processes).split(os.pathsep)


def keep(memory: PodMemory, label: Label, value: float, on_chunk: Callable[[], None] = lambda: None) -> None:
    packed = PackedShard({"model": {"weight": torch.full((SIZE,), value)}})
    label = replace(label, tensor_bytes=packed.tensor_bytes, total_bytes=packed.total_bytes)
    assert memory.keep(packed, label, 0, on_chunk) == ""


def join_pods(join_group: JoinGroup, pods: Sequence[Pod]) -> tuple[Group, PodMemory]:
    group = link_ranks(join_group()[0].device)
    processes = group.world_size // len(pods)
    memory = PodMemory(pods[group.rank // processes], group.rank % processes)
    return replace(group, local_world_size=processes), memory


def load_value(join_group: JoinGroup, pods: Sequence[Pod]) -> float | None:
    """Return the value of this rank's shard, or None if no state is complete."""
    group, memory = join_pods(join_group, pods)
    if memory.start_fetch(group) is None:
        return None
    weight = memory.load(group, lambda: None)["model"]["weight"]
    assert weight.min() == weight.max()
    return float(weight[0])


def read_after_release(join_group: JoinGroup, pods: Sequence[Pod]) -> float:
    """Return the least value of a loaded tensor after all files have been released."""
    group, memory = join_pods(join_group, pods)
    memory.start_fetch(group)
    view = memory.load(group, lambda: None)["model"]["weight"][1:]
    memory.detach()
    group.barrier()
    for buffer in memory.own_buffers:
        buffer.release()
    group.barrier()
    return float(view.min())


def end_in_transfer(join_group: JoinGroup, pods: Sequence[Pod]) -> None:
    """Return, and thereby end the process, when rank 1 has written the first chunk that it receives."""
    group, memory = join_pods(join_group, pods)
    has_chunk = threading.Event()
    write = os.pwrite

    def write_and_block(fd: int, data: memoryview, offset: int) -> int:
        written = write(fd, data, offset)
        if written == CHUNK:
            has_chunk.set()
            threading.Event().wait()
        return written

    with patch("os.pwrite", write_and_block):
        memory.start_fetch(group)
        if group.rank == 1:
            has_chunk.wait()
