"""Ranks as a grid: data × stage × tensor. Pure, but for the making of torch's groups.

The tensor axis is the innermost: its ranks talk in every layer, so they should share a pod. Then come the stages, which talk
between layers; replicas talk once a step. With `shard: hybrid` a worker is one stage, cut over its ranks: data × stage × cut × tensor.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads

DATA, STAGE, CUT, TENSOR = "data", "stage", "cut", "tensor"


@dataclass(frozen=True, slots=True)
class Spot:
    """Where a rank stands in the grid, and the grid's size."""

    replica: int
    stage: int
    shard: int
    replicas: int
    stages: int
    shards: int


def spot_of(rank: int, world_size: int, stages: int, shards: int, cut: int = 1) -> Spot:
    """`cut`: so many replicas of a stage lie side by side. Raises EntrypointError when the grid does not come out even."""
    replicas, rest = divmod(world_size, stages * shards)
    if rest or not replicas:
        raise EntrypointError(
            f"strategy.parallelism: tensor {shards} × pipeline.stages {stages} = {stages * shards} does not divide the world size {world_size}: "
            f"choose workers × processesPerWorker as a multiple of {stages * shards}"
        )
    if replicas % cut:
        raise EntrypointError(
            f"strategy.parallelism.shard hybrid makes each worker one of {stages} stages, but there are {world_size // (cut * shards)} workers: "
            f"choose a multiple of {stages}"
        )
    row, shard = divmod(rank, shards)
    worker, place = divmod(row, cut)
    copy, stage = divmod(worker, stages)
    return Spot(copy * cut + place, stage, shard, replicas, stages, shards)


def placed(mesh: DeviceMesh) -> DeviceMesh:
    """One that equals no mesh of another place. torch remembers what an operation on DTensors gives for a mesh, and with it the first equal one: a
    rank that has moved up since would ask for groups that it has left. Torch's own mark for that tells threads apart."""
    mesh._thread_id, mesh._hash = dist.get_rank(), None
    return mesh


def device_mesh(group: Group, axes: Mapping[str, int]) -> DeviceMesh:
    """torch's groups for axes of these names and degrees, the outermost first. A collective."""
    with batch_scheduled_threads():
        return init_device_mesh(group.device.type, tuple(axes.values()), mesh_dim_names=tuple(axes))


class Mesh:
    """The grid of the present group. Making it is a collective."""

    def __init__(self, group: Group, stages: int, shards: int, cut: int = 1) -> None:
        self.spot = spot_of(group.rank, group.world_size, stages, shards, cut)
        inside = {CUT: cut} if cut > 1 else {}
        self._mesh = device_mesh(group, {DATA: self.spot.replicas // cut, STAGE: stages, **inside, TENSOR: shards})

    def axis(self, *names: str) -> DeviceMesh:
        """The ranks that differ from this one in these axes only."""
        return placed(self._mesh[names])

    def ranks(self, name: str) -> dist.ProcessGroup:
        """The same as a group."""
        return self._mesh.get_group(name)
