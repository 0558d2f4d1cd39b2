"""The pipeline plan: consecutive layers are placed on different ranks, and microbatches flow through them.

It is built on `torch.distributed.pipelining`. The layers are divided into *chunks* (virtual stages), one or two per
rank depending on the schedule. The gradient equals the gradient of a single process: it is the sum over the
microbatches of each one's mean loss times its share of the global batch. Each rank sends twice the activations at its
boundaries per step, once in each direction.

A stage can be sharded further. With `tensor` its layers are tensor parallel. With `shard` its parameters are sharded by
FSDP, over all data-parallel ranks (`full`) or over the ranks of one worker (`hybrid`). They are then gathered once
before the first microbatch, and the gradients are reduce-scattered after the last one.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DATA, DP_SHARD, STAGE, TENSOR, Mesh, get_coordinate
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import zero_loss
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.strategies.batch_trial import BatchDependence, count_trial_samples
from disttrain_runtime.task.strategies.blocks import apply_activation_checkpointing
from disttrain_runtime.task.strategies.compression import make_half_cast
from disttrain_runtime.task.strategies.microbatch import Microbatch, split_batch
from disttrain_runtime.task.strategies.parallel.fsdp import (
    apply_fsdp,
    fsdp_spans_all_ranks,
    get_hybrid_shard_size,
    make_precision_policy,
)
from disttrain_runtime.task.strategies.parallel.pass_monitor import PassMonitor
from disttrain_runtime.task.strategies.parallel.pipeline.evaluation import PipelineEvaluator
from disttrain_runtime.task.strategies.parallel.pipeline.layers import find_layers
from disttrain_runtime.task.strategies.parallel.pipeline.partition import (
    VIRTUAL_STAGES_PER_RANK,
    LayerRange,
    check_layer_count,
    get_stage_rank,
    partition_by_cost,
    partition_by_names,
)
from disttrain_runtime.task.strategies.parallel.pipeline.placement import (
    Placement,
    find_ties,
    place_tensors,
    restore_ties,
    sum_tied_gradients,
)
from disttrain_runtime.task.strategies.parallel.pipeline.schedules import Schedule, make_schedule
from disttrain_runtime.task.strategies.parallel.pipeline.segment import (
    SegmentRunner,
    TraceSegment,
    split_trace,
    verify_segments,
)
from disttrain_runtime.task.strategies.parallel.pipeline.stage import PrefetchingStage, Stage, StepState, VirtualStage
from disttrain_runtime.task.strategies.parallel.pipeline.trace import Trace, Tracer
from disttrain_runtime.task.strategies.parallel.plan import DataParallelInfo, PlanContext, ShardedPlan
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, unwrap_compiled
from disttrain_runtime.task.strategies.parallel.tensor_plan import find_stage_starts
from disttrain_runtime.task.strategies.parallel.trial_pass import TrialPart
from disttrain_runtime.torch_compat.modules import BatchNormBase

_MAX_SCHEDULES = 16
"""With padding to the longest sample, most steps have a new shape, and a schedule may keep its receive buffers."""
_DEFAULT_MICROBATCHES_PER_STAGE = 4
"""This limits the pipeline bubble to a fifth of the step."""


@dataclass(frozen=True, slots=True)
class _LayerCosts:
    """The measured cost of each layer."""

    values: list[float]


class Pipeline(ShardedPlan):
    """Implements pipeline parallelism, optionally combined with tensor parallelism and FSDP.

    Attributes:
        chunks: This rank's chunks, by their position in the pipeline.
    """

    def __init__(self, ctx: PlanContext) -> None:
        super().__init__(ctx)
        self._options = options = ctx.config.parallelism
        self._root = unwrap_compiled(ctx.task.model)
        self._layers = find_layers(self._root, options.split)
        self._num_chunks = VIRTUAL_STAGES_PER_RANK[options.schedule] * options.stages
        self._layer_names: list[str] = []
        """The layer of each call in a forward pass."""
        self._allowed_starts: list[int] = []
        self._ranges: list[LayerRange] = []
        if self._layers.is_chain:
            self._set_layer_order(self._layers.names)
        self.chunks: dict[int, VirtualStage] = {}
        self._tied_ranks: dict[nn.Parameter, list[int]] = {}
        """This rank's trainable parameters that have copies, each with the stages that hold it."""
        self._segments: dict[Trace, list[TraceSegment]] = {}
        self._layer_costs: list[float] = []
        self._adopted_ranges: list[LayerRange] = []
        self._fsdp_axes: tuple[str, ...] = ()
        """FSDP averages gradients over these axes and shards over the last of them."""
        self._schedules: dict[Trace, Schedule] = {}
        self._losses: list[tuple[Tensor, float]] = []
        """The mean loss and the weight of each microbatch of the current step."""

    @property
    @override
    def num_microbatches(self) -> int:
        if self._keeps_batch_whole:
            return 1
        return self._options.microbatches or _DEFAULT_MICROBATCHES_PER_STAGE * self._options.stages

    @property
    def _keeps_batch_whole(self) -> bool:
        """Whether microbatches could change the result, and the job has not asked for them."""
        return not self._options.microbatches and self.batch_dependence is not BatchDependence.NONE

    @override
    def list_notes(self) -> list[str]:
        notes = super().list_notes()
        if self._keeps_batch_whole:
            notes.append(
                "microbatches could change the loss, so the pipeline uses none, and its stages wait for each other. "
                "Set pipeline.microbatches if each of them may have its own loss"
            )
        return notes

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
    def dp_info(self) -> DataParallelInfo:
        position = self._mesh.coordinate
        owns_loss = position.stage == self._get_stage(self._num_chunks - 1) and position.tp_rank == 0
        return DataParallelInfo(position.dp_rank, position.dp_size, position.dp_rank, owns_loss)

    @override
    def warm_up_batch_size(self, batch_size: int) -> int:
        """Return the size of the largest possible microbatch, or the size that the trial needs if that is larger."""
        return max(-(-batch_size // self.num_microbatches), count_trial_samples(self.task.model))

    @override
    def warm_up(self, batch: Batch) -> None:
        """Trace the model, and measure the time that each layer takes unless the job names the split points."""
        super().warm_up(batch)
        self._tracer = Tracer(self._root, self._layers, self.precision)
        self._example = batch.inputs
        self._set_layer_order([call.name for call in self._tracer.trace(batch.inputs, training=True).calls])
        if not self._options.split:
            self._layer_costs = self._tracer.measure_costs(batch.inputs)

    def _set_layer_order(self, names: Sequence[str]) -> None:
        """Find where stages may begin, and check the job's split points."""
        self._layer_names = list(names)
        self._allowed_starts = list(range(len(names)))
        if self.tensor_sharder is not None:
            self._allowed_starts = find_stage_starts(self.tensor_sharder.plan, self._add_prefix(names))
        if self._options.split:
            self._ranges = partition_by_names(names, self._options.split, self._num_chunks)
        check_layer_count(len(names), self._num_chunks)
        self._check_pairs_stay_together()

    def _add_prefix(self, names: Sequence[str]) -> list[str]:
        """Return the names that layers have in the task's model, which torch.compile may have wrapped."""
        prefix = next(name for name, module in self.task.model.named_modules() if module is self._root)
        return [f"{prefix}.{name}" if prefix else name for name in names]

    @override
    def join(self, group: Group) -> None:
        stages = self._options.stages
        tp_size = self._options.tensor
        shard = self._options.shard
        dp_shard_size = get_hybrid_shard_size(group, tp_size) // tp_size if shard == "hybrid" else 1
        # This checks the number of ranks before the first collective, so that every rank reports the error itself.
        get_coordinate(group.rank, group.world_size, stages, tp_size, dp_shard_size)
        super().join(group)
        self._mesh = Mesh(group, stages, tp_size, dp_shard_size)
        hybrid_axes = (DATA, DP_SHARD) if self.reduces_gradients else (DP_SHARD,)
        self._fsdp_axes = {NONE: (), "full": (DATA,), "hybrid": hybrid_axes}[shard]

    @override
    def _check_batch_norm(self) -> None:
        """Reject batch normalization if a microbatch would have too few samples to take statistics from."""
        if not any(isinstance(module, BatchNormBase) and module.training for module in self.task.model.modules()):
            return
        if (smallest := self.task.smallest_batch_size // self._dp_size) < 2 * self.num_microbatches:
            raise TaskError(
                "Task: batch normalization in a pipeline needs at least 2 samples in each of the "
                f"{self.num_microbatches} microbatches, but in some step a replica gets only {smallest}. Lower "
                "pipeline.microbatches, choose a batch_size that leaves more samples for the last batch of an epoch, "
                "or use layer normalization"
            )

    @override
    def _prepare_trial(self, inputs: Any, training: bool) -> Sequence[TrialPart]:
        """Return this rank's chunks, each with the activations that the earlier chunks of a stand-in send it."""
        tracer = self._tracer
        segments = self._get_segments(inputs, training=training)
        received: list[Any] = [()]
        with tracer.use_stand_in(training=training) as model, torch.no_grad():
            runner = SegmentRunner(model, self._layers, self.device)
            for segment in segments[: max(self.chunks)]:
                received.append(runner.run(segment, inputs, received[-1], key=0))

        def run_chunk(index: int, values: Sequence[Tensor]) -> Any:
            self.chunks[index].step_state = StepState([inputs], [segments[index]], torch.initial_seed())
            return self.chunks[index](*values)

        return [
            TrialPart(
                partial(run_chunk, index),
                [value.detach().requires_grad_(value.is_floating_point()) for value in received[index]],
                chunk,
            )
            for index, chunk in self.chunks.items()
        ]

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
        self._ranges = self._choose_ranges()
        self._schedules = {}
        self._segments = {}
        self._placement = placement = self._place_tensors()
        position = self._mesh.coordinate
        local = [index for index in range(self._num_chunks) if self._get_stage(index) == position.stage]
        self._build_chunks(model, local)
        modules = [self._root.get_submodule(name) for index in local for name in placement.modules[index]]
        self.materialize([*modules, *self.chunks.values()])
        self._monitor = PassMonitor(nn.ModuleList(self.chunks.values())) if self._fsdp_axes else None
        stages = {
            self._root.get_parameter(name): sorted(set(map(self._get_stage, chunks)))
            for name, chunks in placement.holders.items()
        }
        tied = {param: ranks for param, ranks in stages.items() if len(ranks) > 1 and position.stage in ranks}
        self._tied_ranks = {param: ranks for param, ranks in tied.items() if param.requires_grad}
        sharded_axes = [*self._fsdp_axes[-1:], *([TENSOR] if self._options.tensor > 1 else [])]
        return self._make_shard(
            model,
            {"bounds": self._ranges},
            replica_group=self._mesh.get_group(DATA),
            shard_groups={axis: self._mesh.get_group(axis) for axis in sharded_axes},
            stage_group=self._mesh.get_group(STAGE),
            saves_unsharded_tensors=position.dp_rank == 0 and position.tp_rank == 0,
            copies=frozenset(param for param, ranks in tied.items() if ranks[0] != position.stage),
        )

    def _place_tensors(self) -> Placement:
        """Decide which chunks hold each tensor, and check that they compute the same as the whole model."""
        tracer = self._tracer
        inputs = self._example
        placement = place_tensors(tracer.structure, split_trace(tracer.trace(inputs, training=True), self._ranges))
        placement.check_supported(self.config, list(map(self._get_stage, range(self._num_chunks))))
        if not self._layers.is_chain and not self._adopted_ranges:  # An earlier group has verified its ranges.
            for training in (True,) if self.task.eval_data is None else (True, False):
                verify_segments(tracer, inputs, self._ranges, placement.modules, training=training)
        return placement

    def _build_chunks(self, model: nn.Module, indices: Sequence[int]) -> None:
        """Create this rank's chunks, and apply the other kinds of parallelism to their layers."""
        root = self._root
        ties = find_ties(model)
        names = {index: list(dict.fromkeys(self._layer_names[slice(*self._ranges[index])])) for index in indices}
        all_names = list(dict.fromkeys(name for index in indices for name in names[index]))
        if self.tensor_sharder is not None:
            # With sequence parallelism, each chunk must gather the positions before it sends them on.
            for within in names.values() if self._options.sequence else [all_names]:
                self.tensor_sharder.shard(model, self._mesh.submesh(TENSOR), within=self._add_prefix(within))
        if self.config.activation_checkpointing:
            # A layer without parameters saves little, and may change the input that the recomputation needs.
            layers = map(root.get_submodule, all_names)
            apply_activation_checkpointing([layer for layer in layers if list(layer.parameters())])
        randomness = self.tensor_sharder.randomness if self.tensor_sharder is not None else None
        runner = SegmentRunner(root, self._layers, self.device, randomness)
        self.chunks = {
            index: VirtualStage(list(map(root.get_submodule, names[index])), runner, self.precision)
            for index in indices
        }
        if self._fsdp_axes:
            for chunk in self.chunks.values():
                apply_fsdp(
                    chunk,
                    self._mesh.submesh(*self._fsdp_axes),
                    make_precision_policy(chunk, self.precision.dtype),
                    reshard_after_forward=False,
                    cast=make_half_cast(self.config) if self.reduces_gradients else None,
                )
        restore_ties(ties, {module for chunk in self.chunks.values() for module in chunk.modules()})

    @override
    def _find_remote_modules(self) -> Collection[nn.Module]:
        local = {module for chunk in self.chunks.values() for module in chunk.modules()}
        return {module for name in self._layer_names for module in self._root.get_submodule(name).modules()} - local

    def _choose_ranges(self) -> list[LayerRange]:
        """Return the layers of each chunk. Collective. Measurements differ between ranks, so rank zero's are used."""
        if self._options.split or self._adopted_ranges:
            return self._adopted_ranges or self._ranges
        costs = self.group.broadcast(_LayerCosts(self._layer_costs)).values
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
    def split_batch(self, batch: Batch) -> Sequence[Microbatch]:
        """Return as many microbatches as the schedule runs, the larger ones first.

        If there are too few samples, the remaining microbatches repeat the first with weight zero.
        """
        microbatches = list(split_batch(batch, self.num_microbatches))
        filler = replace(microbatches[0], loss_fraction=0.0, empty=True)
        return microbatches + [filler] * (self.num_microbatches - len(microbatches))

    @override
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        self.hooks.enter(Phase.SYNCHRONIZING)  # Most stages now wait for the first microbatch.
        total /= self.num_averaged_ranks
        microbatches = self.split_batch(batch)
        weights = [m.loss_fraction * batch.loss_weight / total if total else 0.0 for m in microbatches]
        if self._monitor is not None:
            self._monitor.begin_step()
        self._run_schedule(microbatches, weights)
        if self._monitor is not None:
            self._monitor.finish_step(self._reduce_max_in_stage)
        loss = _sum_weighted(self._losses) if self._losses else torch.zeros((), device=self.device)
        return loss * (total / batch.loss_weight) if batch.loss_weight else loss

    def _reduce_max_in_stage(self, values: Sequence[int]) -> list[int]:
        """Return the element-wise maximum over the ranks whose gradients FSDP averages. Collective among them."""
        message = torch.tensor(values, dtype=torch.int64, device=self.device)
        for axis in self._fsdp_axes:
            dist.all_reduce(message, op=dist.ReduceOp.MAX, group=self._mesh.get_group(axis))
        maxima: list[int] = message.tolist()
        return maxima

    @override
    def finish_reduction(self) -> None:
        # Before the reduction over the replicas, each stage would round the same sum in its own way.
        if self._tied_ranks:
            self.hooks.enter(Phase.SYNCHRONIZING)
            sum_tied_gradients(self._tied_ranks, self._mesh.get_group(STAGE))

    def _run_schedule(self, microbatches: Sequence[Microbatch], weights: Sequence[float]) -> None:
        """Run the forward and backward passes of all microbatches, accumulating their gradients. Collective.

        Args:
            microbatches: Exactly `num_microbatches` microbatches, of which the first is the largest.
            weights: The weight of each microbatch's mean loss in the mean loss of the global batch.
        """
        by_size = {m.samples: m.inputs for m in microbatches}
        segments = {size: self._get_segments(inputs, training=True) for size, inputs in by_size.items()}
        schedule = self._get_schedule(segments[microbatches[0].samples])
        # This must come second: building a schedule moves the layers, which makes FSDP free the parameters that it has
        # gathered.
        if self._fsdp_axes:
            for module in self.model.modules():
                if isinstance(module, FSDPModule):
                    module.unshard()
        inputs = [m.inputs for m in microbatches]
        seed = torch.initial_seed()
        loss = partial(self._compute_microbatch_loss, microbatches, weights)
        for index, chunk in self.chunks.items():
            own = [segments[m.samples][index] for m in microbatches]
            # PyTorch finds the weight gradients of a split pass only along the paths from one input to one output.
            has_one_path = self._layers.is_chain or (
                len(own[0].received) <= 1 and len(own[0].sent) <= 1 and not self._placement.outer_parameters[index]
            )
            can_split = has_one_path and self._options.schedule == "zeroBubble"
            chunk.step_state = StepState(inputs, own, seed, loss, weights, can_split)
        self._losses = []
        schedule.step(arg_mbs=[()] * self.num_microbatches, target_mbs=microbatches, return_outputs=False)

    def _compute_microbatch_loss(
        self, microbatches: Sequence[Microbatch], weights: Sequence[float], outputs: Any, index: int
    ) -> Tensor:
        """Return the loss from which the last chunk starts its backward pass."""
        microbatch = microbatches[index]
        if microbatch.empty:
            return zero_loss(outputs)
        with self.precision.autocast():
            loss = self._compute_task_loss(outputs, microbatch)
        self._losses.append((loss.detach(), weights[index]))
        return self.precision.scale_loss(loss)

    def _get_segments(self, inputs: Any, *, training: bool) -> list[TraceSegment]:
        """Return the segment that each chunk runs for a microbatch."""
        trace = self._tracer.trace(inputs, training=training)
        if trace not in self._segments:
            segments = split_trace(trace, self._ranges)
            self._placement.check_holds(segments)
            self._segments[trace] = segments
        return self._segments[trace]

    def _get_schedule(self, segments: Sequence[TraceSegment]) -> Schedule:
        """Return the schedule for a step whose largest microbatch has these segments."""
        trace = segments[0].trace
        if trace not in self._schedules:
            if len(self._schedules) == _MAX_SCHEDULES:
                del self._schedules[next(iter(self._schedules))]
            stage_class = PrefetchingStage if self.device.type == "cpu" else Stage
            loss = torch.empty((), device="meta", requires_grad=True)
            stages = [
                stage_class(
                    chunk,
                    index,
                    self._num_chunks,
                    trace.describe(segments[index].received),
                    (loss,) if segments[index].end is None else trace.describe(segments[index].sent),
                    self.device,
                    self._mesh.get_group(STAGE),
                    self.hooks.enter,
                    shared=self._options.tensor > 1,
                )
                for index, chunk in sorted(self.chunks.items())
            ]
            self._schedules[trace] = make_schedule(self._options.schedule, stages, self.num_microbatches)
        return self._schedules[trace]

    @override
    def evaluation_model(self) -> nn.Module:
        """Return a module that relays inputs through the stages. Only the last chunk's rank gets the outputs."""
        stages = [self._get_stage(index) for index in range(self._num_chunks)]
        split = partial(self._get_segments, training=False)
        return PipelineEvaluator(self.model, self.chunks, stages, self._mesh.get_group(STAGE), self.device, split)

    def _get_stage(self, chunk: int) -> int:
        return get_stage_rank(chunk, self._options.stages, self._options.schedule)


def _sum_weighted(losses: Sequence[tuple[Tensor, float]]) -> Tensor:
    values = torch.stack([loss for loss, _ in losses])
    return (values * values.new_tensor([weight for _, weight in losses])).sum()
