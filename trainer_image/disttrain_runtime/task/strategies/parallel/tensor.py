"""The tensor-parallel plan: several ranks compute each linear layer together, using torch's DTensor.

Layers are split in pairs, as in Shoeybi et al. 2019, "Megatron-LM". A column layer produces a slice of its outputs on
each rank without communication. The following row layer takes these slices as inputs, and its output is the sum over
the ranks. Each pair thus costs one all-reduce in the forward pass and one in the backward pass.

With T ranks and a bytes of activations after a pair, each rank sends 2 (T - 1) / T × 2 a bytes per pair and step (half
of that for the first pair if its input needs no gradient). All-reduce over D replicas adds 2 (D - 1) / D times the
rank's parameters. `TensorSharder` shards the layers, also for the FSDP and pipeline plans.
"""

from __future__ import annotations

from torch import nn
from typing_extensions import override

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DATA, TENSOR, Mesh
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo, ShardedPlan
from disttrain_runtime.task.strategies.parallel.shard import ModelShard


class TensorParallel(ShardedPlan):
    """Implements tensor parallelism without FSDP or a pipeline. The remaining ranks form replicas."""

    @property
    @override
    def reduces_gradients(self) -> bool:
        return False

    @property
    @override
    def num_averaged_ranks(self) -> int:
        return 1

    @property
    @override
    def num_shards(self) -> int:
        return self.config.parallelism.tensor

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        position = self._mesh.coordinate
        return DataParallelInfo(position.dp_rank, position.dp_size, position.dp_rank, owns_loss=position.tp_rank == 0)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        self._mesh = Mesh(group, num_stages=1, tp_size=self.config.parallelism.tensor)

    @override
    def _shard_model(self, model: nn.Module) -> ModelShard:
        assert self.tensor_sharder is not None
        self.tensor_sharder.shard(model, self._mesh.submesh(TENSOR))
        self.materialize(model.modules())
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(find_blocks(model))
        groups = {TENSOR: self._mesh.get_group(TENSOR)}
        return self._make_shard(model, replica_group=self._mesh.get_group(DATA), shard_groups=groups)
