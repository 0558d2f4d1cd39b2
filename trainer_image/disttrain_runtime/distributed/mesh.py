"""The arrangement of ranks in a grid of data-parallel, pipeline and tensor-parallel axes, used by the parallel plans.

Axes are ordered by how often their ranks communicate. The tensor axis communicates in every layer, so it is innermost
and its ranks share a pod. Stages communicate between layers, and replicas once per step. With `shard: hybrid` each
worker holds one stage, sharded over its ranks, and the order is data, stage, dp_shard, tensor.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.system.gloo_threads import batch_scheduled_threads

DATA = "data"
STAGE = "stage"
TENSOR = "tensor"
DP_SHARD, DP_REPLICATE = "dp_shard", "dp_replicate"
"""The data-parallel axes over which FSDP shards and replicates parameters."""


@dataclass(frozen=True, slots=True)
class MeshCoordinate:
    """The position of a rank on each axis of the grid, and the sizes of the axes."""

    dp_rank: int
    stage: int
    tp_rank: int
    dp_size: int
    num_stages: int
    tp_size: int


def get_coordinate(rank: int, world_size: int, num_stages: int, tp_size: int, dp_shard_size: int = 1) -> MeshCoordinate:
    """Locate a rank in the grid.

    Args:
        rank: The global rank.
        world_size: The number of ranks.
        num_stages: The size of the pipeline axis.
        tp_size: The size of the tensor-parallel axis.
        dp_shard_size: How many data-parallel ranks of a stage are adjacent, so that they share a worker.

    Raises:
        EntrypointError: The axes do not divide the world size.
    """
    model_size = num_stages * tp_size
    dp_size, remainder = divmod(world_size, model_size)
    if remainder or not dp_size:
        raise EntrypointError(
            f"strategy.parallelism: tensor {tp_size} × pipeline.stages {num_stages} = {model_size} does not divide the "
            f"world size {world_size}. Make workers × processesPerWorker a multiple of {model_size}"
        )
    if dp_size % dp_shard_size:
        raise EntrypointError(
            f"strategy.parallelism.shard: hybrid puts one of the {num_stages} stages on each worker, but the number of "
            f"workers is {world_size // (dp_shard_size * tp_size)}. Use a multiple of {num_stages}"
        )
    rest, tp_rank = divmod(rank, tp_size)
    worker, dp_shard_rank = divmod(rest, dp_shard_size)
    replica, stage = divmod(worker, num_stages)
    return MeshCoordinate(replica * dp_shard_size + dp_shard_rank, stage, tp_rank, dp_size, num_stages, tp_size)


def make_device_mesh(group: Group, axes: Mapping[str, int]) -> DeviceMesh:
    """Create the process groups for axes with these names and sizes, outermost first. Collective."""
    with batch_scheduled_threads():
        return init_device_mesh(group.device.type, tuple(axes.values()), mesh_dim_names=tuple(axes))


class Mesh:
    """The grid of one process group. Constructing it is a collective; see `get_coordinate` for the arguments."""

    def __init__(self, group: Group, num_stages: int, tp_size: int, dp_shard_size: int = 1) -> None:
        self.coordinate = get_coordinate(group.rank, group.world_size, num_stages, tp_size, dp_shard_size)
        axes = {DATA: self.coordinate.dp_size // dp_shard_size, STAGE: num_stages}
        if dp_shard_size > 1:
            axes[DP_SHARD] = dp_shard_size
        self._mesh = make_device_mesh(group, {**axes, TENSOR: tp_size})

    def submesh(self, *axes: str) -> DeviceMesh:
        """Return the mesh of the ranks that differ from this one on these axes only."""
        return self._mesh[axes]

    def get_group(self, axis: str) -> dist.ProcessGroup:
        """Return the process group of the ranks that differ from this one on this axis only."""
        return self._mesh.get_group(axis)
