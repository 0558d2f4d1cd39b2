"""Ranks as a grid: data × stage × tensor. Pure, but for the making of torch's groups.

The tensor axis is the innermost: its ranks talk in every layer, so they should share a pod. Then come the stages, which talk
between layers; replicas talk once a step.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.gloo_threads import patient_threads
from disttrain_runtime.groups import Group

DATA, STAGE, TENSOR = "data", "stage", "tensor"


@dataclass(frozen=True, slots=True)
class Spot:
    """Where a rank stands in the grid, and the grid's size."""

    replica: int
    stage: int
    shard: int
    replicas: int
    stages: int
    shards: int


def spot_of(rank: int, world_size: int, stages: int, shards: int) -> Spot:
    """Raises EntrypointError when the grid does not come out even."""
    replicas, rest = divmod(world_size, stages * shards)
    if rest or not replicas:
        raise EntrypointError(
            f"strategy.parallelism: tensor {shards} × pipeline.stages {stages} = {stages * shards} does not divide the world size {world_size}: "
            f"choose workers × processesPerWorker as a multiple of {stages * shards}"
        )
    row, shard = divmod(rank, shards)
    replica, stage = divmod(row, stages)
    return Spot(replica, stage, shard, replicas, stages, shards)


def placed(mesh: DeviceMesh) -> DeviceMesh:
    """One that equals no mesh of another place. torch remembers what an operation on DTensors gives for a mesh, and with it the first equal one: a
    rank that has moved up since would ask for groups that it has left. Torch's own mark for that tells threads apart."""
    mesh._thread_id, mesh._hash = dist.get_rank(), None
    return mesh


def device_mesh(group: Group, axes: Mapping[str, int]) -> DeviceMesh:
    """torch's groups for axes of these names and degrees, the outermost first. A collective."""
    with patient_threads():
        return init_device_mesh(group.device.type, tuple(axes.values()), mesh_dim_names=tuple(axes))


class Mesh:
    """The grid of the present group. Making it is a collective."""

    def __init__(self, group: Group, stages: int, shards: int) -> None:
        self.spot = spot_of(group.rank, group.world_size, stages, shards)
        self._mesh = device_mesh(group, {DATA: self.spot.replicas, STAGE: stages, TENSOR: shards})

    def axis(self, name: str) -> DeviceMesh:
        """The ranks that differ from this one in this axis only."""
        return placed(self._mesh[name])

    def ranks(self, name: str) -> dist.ProcessGroup:
        """The same as a group."""
        return self._mesh.get_group(name)
