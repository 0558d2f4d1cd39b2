"""Baselines for sharded models: FSDP2, tensor parallel and pipelining, as torch's documentation shows them."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.pipelining import (
    PipelineStage,
    Schedule1F1B,
    ScheduleGPipe,
    ScheduleInterleaved1F1B,
    ScheduleZBVZeroBubble,
)
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    PrepareModuleInput,
    PrepareModuleOutput,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)
from torch.distributed.tensor.parallel.style import ParallelStyle
from typing_extensions import override

from benchmarks.strategies.baselines.base import Baseline


class FullyShard(Baseline):
    """FSDP2 with one unit per linear layer."""

    @override
    def setup(self) -> None:
        shape = self.shape()
        mesh = init_device_mesh("cpu", shape, mesh_dim_names=("dp_replicate", "dp_shard")[-len(shape) :])
        policy = MixedPrecisionPolicy(param_dtype=torch.bfloat16 if "precision" in self.settings else None)
        for layer in self.layers:
            if isinstance(layer, nn.Linear):
                fully_shard(layer, mesh=mesh, mp_policy=policy)
        fully_shard(self.task.model, mesh=mesh, mp_policy=policy)
        super().setup()

    def shape(self) -> tuple[int, ...]:
        """Return the mesh shape. The model is sharded over the last dimension."""
        return (self.world_size,)

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.task.model(inputs), targets))
        self.optimizer.step()


class HybridShard(FullyShard):
    """HSDP: sharded over two ranks and replicated over the rest."""

    @override
    def shape(self) -> tuple[int, ...]:
        return (self.world_size // 2, 2)


class TensorParallel(Baseline):
    """Tensor parallelism for the two pairs of linear layers in `workload.build_mlp_task`."""

    @override
    def setup(self) -> None:
        self.parallelize()
        super().setup()

    def parallelize(self) -> None:
        """Shard the layers."""
        column = ColwiseParallel()
        flat_params = RowwiseParallel()
        mesh = init_device_mesh("cpu", (self.world_size,))
        parallelize_module(self.task.model, mesh, {"0": column, "2": flat_params, "4": column, "6": flat_params})

    @override
    def data_parallel_position(self) -> tuple[int, int]:
        return 0, 1

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.task.model(inputs), targets))
        self.optimizer.step()


class SequenceParallelBlocks(TensorParallel):
    """Sequence parallelism for `workload.build_sequence_task`, following torch's tutorial."""

    @override
    def parallelize(self) -> None:
        by_position = Shard(1)
        plan: dict[str, ParallelStyle] = {}
        for block in ("0", "1"):
            plan |= {
                f"{block}.norm": SequenceParallel(use_local_output=True),
                f"{block}.up": ColwiseParallel(input_layouts=by_position),
                f"{block}.down": RowwiseParallel(output_layouts=by_position),
            }
        plan["0"] = PrepareModuleInput(
            input_layouts=(Replicate(),), desired_input_layouts=(by_position,), use_local_output=True
        )
        plan["1"] = PrepareModuleOutput(output_layouts=by_position, desired_output_layouts=Replicate())
        parallelize_module(self.task.model, init_device_mesh("cpu", (self.world_size,)), plan)

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        torch.autograd.backward(self.task.loss(self.task.model(inputs), targets))
        for parameter in self.task.model.parameters():
            if isinstance(parameter.grad, DTensor):  # A norm's gradient covers only this rank's positions.
                parameter.grad = parameter.grad.redistribute(placements=parameter.placements)
        self.optimizer.step()


class Pipeline(Baseline):
    """torch's pipeline schedules over slices of an `nn.Sequential`."""

    @override
    def setup(self) -> None:
        starts = [0, *(int(name) for name in self.settings["split"]), len(self.layers)]
        virtual_stages = [nn.Sequential(*self.layers[a:b]) for a, b in zip(starts, starts[1:], strict=False)]
        placement = _place_stages(self.settings["schedule"], len(virtual_stages), self.world_size)
        local = [number for number, owner in enumerate(placement) if owner == self.rank]
        stages = [PipelineStage(virtual_stages[n], n, len(virtual_stages), torch.device("cpu")) for n in local]
        self.schedule: Any = _schedule(self.settings["schedule"], stages, self.settings["microbatches"], self.task.loss)
        self.first = 0 in local
        self.last = len(virtual_stages) - 1 in local
        self.optimizer = self.task.optimizer(p for n in local for p in virtual_stages[n].parameters())

    @override
    def data_parallel_position(self) -> tuple[int, int]:
        return 0, 1

    @override
    def train(self, inputs: Tensor, targets: Tensor) -> None:
        self.optimizer.zero_grad()
        stage_inputs = [inputs] if self.first else []
        self.schedule.step(*stage_inputs, target=targets if self.last else None, return_outputs=False)
        self.optimizer.step()


def _place_stages(schedule: str, virtual_stages: int, ranks: int) -> list[int]:
    """Return the rank of each virtual stage: looped placement, or V-shaped for the zero-bubble schedule."""
    ascending = list(range(ranks))
    return ascending + ascending[::-1] if schedule == "zeroBubble" else ascending * (virtual_stages // ranks)


def _schedule(name: str, stages: list[PipelineStage], microbatches: int, loss: Any) -> Any:
    if name in ("gpipe", "1f1b"):
        kind = ScheduleGPipe if name == "gpipe" else Schedule1F1B
        return kind(stages[0], microbatches, loss_fn=loss)
    multi_stage = ScheduleInterleaved1F1B if name == "interleaved1f1b" else ScheduleZBVZeroBubble
    return multi_stage(list(stages), microbatches, loss_fn=loss)
