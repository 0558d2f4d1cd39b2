"""The baseline for data × pipeline × tensor parallelism, built from torch's pipelining and tensor parallel."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from typing_extensions import override

from benchmarks.strategies.baselines.base import Baseline


class Parallel3D(Baseline):
    """Two pipeline stages that each start with a column/row-parallel pair. Gradients are all-reduced over replicas."""

    @override
    def setup(self) -> None:
        mesh = self.mesh()
        stage = mesh["stage"].get_local_rank()
        stages = self.settings["stages"]
        (split,) = (int(name) for name in self.settings["split"])
        stage_module = nn.Sequential(*(self.layers[split:] if stage else self.layers[:split]))
        parallelize_module(stage_module, mesh["tensor"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        pipeline_stage = PipelineStage(stage_module, stage, stages, torch.device("cpu"), group=mesh.get_group("stage"))
        self.schedule: Any = Schedule1F1B(pipeline_stage, self.settings["microbatches"], loss_fn=self.task.loss)
        self.first, self.last, self.replicas = stage == 0, stage == stages - 1, mesh.get_group("data")
        self.params = list(stage_module.parameters())
        self.optimizer = self.task.optimizer(iter(self.params))

    def mesh(self) -> Any:
        """Create the device mesh, with the tensor-parallel ranks adjacent."""
        stages = self.settings["stages"]
        shards = self.settings["tensor"]
        shape = (self.world_size // stages // shards, stages, shards)
        return init_device_mesh("cpu", shape, mesh_dim_names=("data", "stage", "tensor"))

    @override
    def data_parallel_position(self) -> tuple[int, int]:
        ranks_per_replica = self.settings["stages"] * self.settings["tensor"]
        return self.rank // ranks_per_replica, self.world_size // ranks_per_replica

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        stage_inputs = [inputs] if self.first else []
        self.schedule.step(*stage_inputs, target=targets if self.last else None, return_outputs=False)
        gradients = [_to_local(p.grad) for p in self.params if p.grad is not None]
        flat = torch.cat([g.reshape(-1) for g in gradients])
        dist.all_reduce(flat, group=self.replicas)
        flat /= dist.get_world_size(self.replicas)
        for gradient, part in zip(gradients, torch.split(flat, [g.numel() for g in gradients]), strict=True):
            gradient.copy_(part.view_as(gradient))
        self.optimizer.step()


def _to_local(gradient: Tensor) -> Tensor:
    """Return this rank's shard of a gradient."""
    return gradient.to_local() if isinstance(gradient, DTensor) else gradient
