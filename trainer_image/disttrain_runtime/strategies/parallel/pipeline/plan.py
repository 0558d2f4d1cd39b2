"""The pipeline plan: consecutive layers are placed on different ranks, and microbatches flow through them.

It is built on `torch.distributed.pipelining`. The layer chain is divided into *chunks* (virtual stages), one or two per
rank depending on the schedule. The gradient equals that of a single process: it is the sum over the microbatches of
each one's mean loss times its share of the global batch. Each rank sends twice the activations at its boundaries per
step, once in each direction.

A stage can be sharded further. With `tensor` its layers are tensor parallel. With `shard` its parameters are sharded by
FSDP, over all data-parallel ranks (`full`) or over the ranks of one worker (`hybrid`). They are then gathered once
before the first microbatch, and the gradients are reduce-scattered after the last one.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.modules.batchnorm import _BatchNorm
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DATA, DP_SHARD, STAGE, TENSOR, Mesh, get_coordinate
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing, get_layer_chain
from disttrain_runtime.strategies.compression import make_half_cast
from disttrain_runtime.strategies.parallel.fsdp import (
    apply_fsdp,
    fsdp_spans_all_ranks,
    get_hybrid_shard_size,
    make_precision_policy,
)
from disttrain_runtime.strategies.parallel.pipeline.boundaries import (
    Boundary,
    copy_to_meta,
    get_shape_signature,
    infer_boundaries,
)
from disttrain_runtime.strategies.parallel.pipeline.cost import measure_layer_costs
from disttrain_runtime.strategies.parallel.pipeline.evaluation import PipelineEvaluator
from disttrain_runtime.strategies.parallel.pipeline.padding import PaddedMicrobatch, split_and_pad, strip_padding
from disttrain_runtime.strategies.parallel.pipeline.partition import (
    VIRTUAL_STAGES_PER_RANK,
    LayerRange,
    check_layer_count,
    get_stage_rank,
    partition_by_cost,
    partition_by_names,
)
from disttrain_runtime.strategies.parallel.pipeline.schedules import Schedule, make_schedule
from disttrain_runtime.strategies.parallel.pipeline.stage import PrefetchingStage, Stage, StepState, VirtualStage
from disttrain_runtime.strategies.parallel.plan import DataParallelInfo, PlanContext, ShardedPlan
from disttrain_runtime.strategies.parallel.sequence import reduce_partial_gradients
from disttrain_runtime.strategies.parallel.shard import ModelShard
from disttrain_runtime.strategies.parallel.tensor_plan import find_stage_starts
from disttrain_runtime.task import Task, zero_loss
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.loss import compute_loss
from disttrain_runtime.trainer.sampler import split_range

_DEFAULT_MICROBATCHES_PER_STAGE = 4
"""This limits the pipeline bubble to a fifth of the step."""

MicrobatchLoss = Callable[[Any, PaddedMicrobatch], tuple[Tensor, Tensor]]
"""Maps the unpadded outputs of a microbatch to its detached mean loss and the scalar to differentiate."""


class Pipeline(ShardedPlan):
    """Implements pipeline parallelism, optionally combined with tensor parallelism and FSDP.

    Attributes:
        chunks: This rank's chunks, by their position in the pipeline.
    """

    def __init__(self, ctx: PlanContext) -> None:
        super().__init__(ctx)
        self._options = options = ctx.config.parallelism
        chain = get_layer_chain(ctx.task.model)
        self._layer_names, self._source_layers = [name for name, _ in chain], [layer for _, layer in chain]
        self._num_chunks = VIRTUAL_STAGES_PER_RANK[options.schedule] * options.stages
        self._allowed_starts = list(range(len(chain)))
        if self.tensor_sharder is not None:
            self._allowed_starts = find_stage_starts(self.tensor_sharder.plan, self._layer_names)
        self._ranges: list[LayerRange] = []
        if options.split:
            self._ranges = partition_by_names(self._layer_names, options.split, self._num_chunks)
        check_layer_count(len(chain), self._num_chunks)
        self._check_pairs_stay_together()
        self.chunks: dict[int, VirtualStage] = {}
        self._meta_layers: list[nn.Module] = []
        self._layer_costs: list[float] = []
        self._adopted_ranges: list[LayerRange] = []
        self._fsdp_axes: tuple[str, ...] = ()
        """FSDP averages gradients over these axes and shards over the last of them."""
        self._schedules: dict[Any, Schedule] = {}
        self._loss_function: MicrobatchLoss = self._compute_task_loss
        self._losses: list[tuple[Tensor, float]] = []
        """The mean loss and the weight of each microbatch of the current step."""

    @property
    @override
    def num_microbatches(self) -> int:
        return self._options.microbatches or _DEFAULT_MICROBATCHES_PER_STAGE * self._options.stages

    @property
    @override
    def reduces_gradients(self) -> bool:
        return self._options.shard != NONE and fsdp_spans_all_ranks(self.ctx)

    @property
    @override
    def num_averaged_ranks(self) -> int:
        return math.prod(self._mesh.get_group(axis).size() for axis in self._fsdp_axes)

    @property
    @override
    def num_shards(self) -> int:
        fsdp_size = self._mesh.get_group(self._fsdp_axes[-1]).size() if self._fsdp_axes else 1
        return fsdp_size * self._options.stages * self._options.tensor

    @property
    @override
    def needs_lockstep(self) -> bool:
        # With one replica, a lost rank sends all ranks back to their buddy copies anyway. Without lockstep, late stages
        # can update while early ones are still in their backward passes.
        return self.group.world_size > self.num_shards

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        position = self._mesh.coordinate
        owns_loss = position.stage == self._get_stage(self._num_chunks - 1) and position.tp_rank == 0
        return DataParallelInfo(position.dp_rank, position.dp_size, position.dp_rank, owns_loss)

    @override
    def warm_up_batch_size(self, batch_size: int) -> int:
        """Return the size of the largest possible microbatch."""
        return -(-batch_size // self.num_microbatches)

    @override
    def warm_up(self, batch: Batch) -> None:
        """Measure the time that each layer takes, unless the job names the split points."""
        if not self._options.split:
            self._layer_costs = measure_layer_costs(self._source_layers, batch.inputs, self.device)

    @override
    def join(self, group: Group) -> None:
        self.group = group
        stages, tp_size, shard = self._options.stages, self._options.tensor, self._options.shard
        dp_shard_size = get_hybrid_shard_size(group, tp_size) // tp_size if shard == "hybrid" else 1
        position = get_coordinate(group.rank, group.world_size, stages, tp_size, dp_shard_size)
        # This comes before the first collective, so that every rank reports the error itself.
        _check_batch_norm(self.task, position.dp_size, self.num_microbatches)
        self._mesh = Mesh(group, stages, tp_size, dp_shard_size)
        hybrid_axes = (DATA, DP_SHARD) if self.reduces_gradients else (DP_SHARD,)
        self._fsdp_axes = {NONE: (), "full": (DATA,), "hybrid": hybrid_axes}[shard]
        self._adopted_ranges = []

    @override
    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        self._adopted_ranges = [(first, end) for first, end in layout["bounds"]]

    @override
    def suggest_layout(self, layout: Mapping[str, Any]) -> None:
        bounds = layout.get("bounds", ())
        if self._options.split or layout["parts"] != self.num_shards or len(bounds) != self._num_chunks:
            return
        if bounds[-1][1] == len(self._layer_names) and all(first in self._allowed_starts for first, _ in bounds):
            self.adopt_layout(layout)

    @override
    def _shard_model(self, model: nn.Module) -> ModelShard:
        # Not done in the constructor, where the parameters that the optimizer omits are not frozen yet.
        self._meta_layers = self._meta_layers or copy_to_meta(self._source_layers)
        self._ranges = self._choose_ranges()
        self.chunks, self._schedules = {}, {}
        position = self._mesh.coordinate
        for index, (first, end) in enumerate(self._ranges):
            if self._get_stage(index) == position.stage:
                self.chunks[index] = self._build_chunk(model, first, end)
                self.materialize(self.chunks[index].modules())
        sharded_axes = [*self._fsdp_axes[-1:], *([TENSOR] if self._options.tensor > 1 else [])]
        return self._make_shard(
            model,
            {"bounds": self._ranges},
            replica_group=self._mesh.get_group(DATA),
            shard_groups={axis: self._mesh.get_group(axis) for axis in sharded_axes},
            stage_group=self._mesh.get_group(STAGE),
            saves_unsharded_tensors=position.dp_rank == 0 and position.tp_rank == 0,
        )

    def _build_chunk(self, model: nn.Module, first: int, end: int) -> VirtualStage:
        """Move a range of the model's layers to the device, and apply the other kinds of parallelism to them."""
        chain = get_layer_chain(model)[first:end]
        layers = [layer for _, layer in chain]
        if self.tensor_sharder is not None:
            self.tensor_sharder.shard(model, self._mesh.submesh(TENSOR), within=self._layer_names[first:end])
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(layers)
        chunk = VirtualStage(layers, first, self.precision)
        if self._fsdp_axes:
            apply_fsdp(
                chunk,
                self._mesh.submesh(*self._fsdp_axes),
                make_precision_policy(chunk, self.precision.dtype),
                reshard_after_forward=False,
                cast=make_half_cast(self.config) if self.reduces_gradients else None,
            )
        return chunk

    @override
    def _find_remote_modules(self) -> Collection[nn.Module]:
        local = {module for chunk in self.chunks.values() for module in chunk.modules()}
        return {module for _, layer in get_layer_chain(self.model) for module in layer.modules()} - local

    def _choose_ranges(self) -> list[LayerRange]:
        """Return the layers of each chunk. Collective. Measurements differ between ranks, so rank zero's are used."""
        if self._options.split or self._adopted_ranges:
            return self._adopted_ranges or self._ranges
        message = json.dumps(self._layer_costs).encode() if self.group.is_rank_zero else None
        costs = json.loads(self.group.broadcast_bytes(message))
        edges = [*self._allowed_starts, len(self._layer_names)]
        merged_costs = [sum(costs[first:end]) for first, end in pairwise(edges)]
        ranges = partition_by_cost(merged_costs, self._options.stages, self._options.schedule)
        return [(edges[first], edges[end]) for first, end in ranges]

    def _check_pairs_stay_together(self) -> None:
        if self._num_chunks > len(self._allowed_starts):
            raise TaskError(
                f"Task: the pipeline needs {self._num_chunks} virtual stages, but the model can be divided into at "
                f"most {len(self._allowed_starts)}, because each tensor-parallel pair of layers (column, row) must "
                "stay together. Use fewer stages or a deeper model"
            )
        if invalid := [self._layer_names[first] for first, _ in self._ranges if first not in self._allowed_starts]:
            raise TaskError(
                f"Task: parallelism.pipeline.split begins a stage at {invalid[0]!r}, which is between the two layers "
                "of a tensor-parallel pair (column, row). Put both into one module, or name another layer"
            )

    @override
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        return self.run_step(batch, total, self.run_schedule)

    def run_step(self, batch: Batch, total: float, run: Callable[[Sequence[PaddedMicrobatch]], None]) -> Tensor:
        """Run `forward_backward` with `run` in place of `run_schedule`."""
        self.save_buffers()
        self.hooks.enter(Phase.SYNCHRONIZING)  # Most stages now wait for the first microbatch.
        total /= self.num_averaged_ranks
        run(split_and_pad(batch, self.num_microbatches, total))
        loss = _sum_weighted(self._losses) if self._losses else torch.zeros((), device=self.device)
        require_finite(loss, batch.share.step, self.group.rank)  # One check is enough, as nothing was updated yet.
        self.finish_backward()
        return loss * (total / batch.loss_weight) if batch.loss_weight else loss

    @override
    def finish_backward(self) -> None:
        if self._options.sequence:
            local = (param for param in self.model.parameters() if not param.is_meta)
            reduce_partial_gradients(local, self._mesh.get_group(TENSOR))

    def run_schedule(
        self,
        microbatches: Sequence[PaddedMicrobatch],
        loss_function: MicrobatchLoss | None = None,
        *,
        allow_split_backward: bool = True,
    ) -> None:
        """Run the forward and backward passes of all microbatches, accumulating their gradients. Collective.

        Args:
            microbatches: Exactly `num_microbatches` microbatches of equal size.
            loss_function: Replaces the task's loss.
            allow_split_backward: Whether the schedule may compute input and weight gradients in separate passes.
        """
        schedule = self._get_schedule(microbatches[0].inputs)
        # This must come second: building a schedule moves the layers, which makes FSDP free what it has gathered.
        for module in self.model.modules() if self._fsdp_axes else ():
            if isinstance(module, FSDPModule):
                module.unshard()
        inputs, weights = [m.inputs for m in microbatches], [m.weight for m in microbatches]
        for chunk in self.chunks.values():
            chunk.step_state = StepState(inputs, torch.initial_seed(), weights, allow_split_backward)
        self._losses, self._loss_function = [], loss_function or self._compute_task_loss
        schedule.step(arg_mbs=[()] * self.num_microbatches, target_mbs=microbatches, return_outputs=False)

    def _compute_microbatch_loss(self, outputs: Any, microbatch: PaddedMicrobatch) -> Tensor:
        """Return the loss from which the last chunk starts its backward pass."""
        if not microbatch.valid_samples:
            return zero_loss(outputs)
        loss, objective = self._loss_function(strip_padding(microbatch, outputs), microbatch)
        self._losses.append((loss, microbatch.weight))
        return objective

    def _compute_task_loss(self, outputs: Any, microbatch: PaddedMicrobatch) -> tuple[Tensor, Tensor]:
        with self.precision.autocast():
            loss = compute_loss(self.task, outputs, microbatch.targets)
        return loss.detach(), self.precision.scale_loss(loss)

    def _get_schedule(self, inputs: Any) -> Schedule:
        """Return the schedule for microbatches of this shape. Each one allocates its buffers once."""
        key = get_shape_signature(inputs)
        if key not in self._schedules:
            boundaries = self._prepare_boundaries({}, inputs)
            stage_class = PrefetchingStage if self.device.type == "cpu" else Stage
            stages = [
                stage_class(
                    chunk,
                    index,
                    self._num_chunks,
                    boundaries[index - 1] if index else (),
                    boundaries[index],
                    self.device,
                    self._mesh.get_group(STAGE),
                    self.hooks.enter,
                    shared=self._options.tensor > 1,
                )
                for index, chunk in sorted(self.chunks.items())
            ]
            self._schedules[key] = make_schedule(
                self._options.schedule, stages, self.num_microbatches, self._compute_microbatch_loss
            )
        return self._schedules[key]

    def _prepare_boundaries(self, cache: dict[Any, list[Boundary]], inputs: Any) -> list[Boundary]:
        """Return the shapes and dtypes of each chunk's outputs, and make the local chunks cast to those dtypes.

        Results are kept in `cache` by the shape of the inputs. Finding them runs the whole model on the meta device,
        where torch's operators are written in Python and take longer than a real forward pass of a small batch.
        """
        if (key := get_shape_signature(inputs)) not in cache:
            cache[key] = infer_boundaries([self._meta_layers[first:end] for first, end in self._ranges], inputs)
        for index, chunk in self.chunks.items():
            chunk.dtypes = [tensor.dtype for tensor in cache[key][index]]
        return cache[key]

    @override
    def evaluation_model(self) -> nn.Module:
        """Return a module that relays inputs through the stages. Only the last chunk's rank gets the outputs."""
        stages = [self._get_stage(index) for index in range(self._num_chunks)]
        prepare = partial(self._prepare_boundaries, {})
        return PipelineEvaluator(self.model, self.chunks, stages, self._mesh.get_group(STAGE), self.device, prepare)

    def _get_stage(self, chunk: int) -> int:
        return get_stage_rank(chunk, self._options.stages, self._options.schedule)


def _sum_weighted(losses: Sequence[tuple[Tensor, float]]) -> Tensor:
    values = torch.stack([loss for loss, _ in losses])
    return (values * values.new_tensor([weight for _, weight in losses])).sum()


def _check_batch_norm(task: Task, dp_size: int, num_microbatches: int) -> None:
    """Reject batch normalization if a microbatch would be padded, because the padding would enter its statistics."""
    if not any(isinstance(module, _BatchNorm) for module in task.model.modules()):
        return
    batch_sizes = {task.batch_size, task.smallest_batch_size}
    ranges = (split_range(size, rank, dp_size) for size in batch_sizes for rank in range(dp_size))
    sizes = sorted({end - first for first, end in ranges})
    if any(size % num_microbatches or size < 2 * num_microbatches for size in sizes):
        raise TaskError(
            f"Task: batch normalization in a pipeline needs {num_microbatches} equal microbatches of at least 2 "
            f"samples in every step, but the replicas get {', '.join(map(str, sizes))} samples. Choose batch_size and "
            "pipeline.microbatches so that they divide evenly, or use layer normalization"
        )
