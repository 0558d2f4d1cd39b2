"""The layers are spread over ranks, and microbatches pass through them: torch.distributed.pipelining.

A step is that of one process: the gradient is the sum over the microbatches of each one's mean loss times its share of the global
batch. Replicas of a stage (the data axis) add their gradients up when all microbatches are through. Bytes a rank sends each
step: 2 × activations of its boundaries (there and back), and 2 (D - 1) / D × its parameters with D replicas. With `shard` these are
cut over the replicas (FSDP2): gathered before the first microbatch and scattered, as gradients, behind the last one, for the same bytes.
With `hybrid` each worker is a stage, which is cut over its ranks only.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.nn.modules.batchnorm import _BatchNorm
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import CUT, DATA, STAGE, TENSOR, Mesh, spot_of
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing, get_layer_chain
from disttrain_runtime.strategies.parallel.fsdp import policy_of, ranks_of_worker, spread
from disttrain_runtime.strategies.parallel.pipeline.boundaries import (
    Boundary,
    copy_to_meta,
    get_shape_signature,
    infer_boundaries,
    move_to_meta_,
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
from disttrain_runtime.strategies.parallel.sequence import apply_sequence_parallel, reduce_partial_gradients
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.parallel.tensor import begins_of, cut_layers, plan_of
from disttrain_runtime.strategies.strategy import DataParallelInfo
from disttrain_runtime.task import Task, zero_loss
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.sampler import split_range

_PER_STAGE = 4
"""Microbatches for each stage, if the job does not say: a bubble of a fifth at most (see schedules)."""


class Pipeline(ShardedStrategy):
    """Pipeline × data × tensor."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        super().__init__(task, config, device)
        self._plan = config.parallelism
        self._over: tuple[str, ...] = ()
        """Axes over whose ranks FSDP takes the mean of gradients; it cuts over the last one."""
        self._count = self._plan.microbatches or _PER_STAGE * self._plan.stages
        self._whole = [layer for _, layer in get_layer_chain(task.model)]
        self._shapes = copy_to_meta(self._whole)
        self._names = [name for name, _ in get_layer_chain(task.model)]
        self._runs = VIRTUAL_STAGES_PER_RANK[self._plan.schedule] * self._plan.stages
        self._begins = list(range(len(self._names)))
        """Of layers with which a run may begin."""
        if self._plan.tensor > 1:
            self._begins = begins_of(task.model, task.tensor_plan, self._names)
        self._bounds: list[LayerRange] = (
            partition_by_names(self._names, self._plan.split, self._runs) if self._plan.split else []
        )
        check_layer_count(len(self._names), self._runs)
        self._require_pairs()
        self._chunks: dict[int, VirtualStage] = {}
        self._costs: list[float] = []
        self._told: list[LayerRange] = []
        """Where the layers were cut in the group that this one goes on from."""
        self._schedules: dict[Any, Schedule] = {}
        self._losses: list[tuple[Tensor, float]] = []
        """Of this step's microbatches, with their weights."""

    @property
    @override
    def microbatches(self) -> int:  # type: ignore[override]
        return self._count

    @override
    def warm_up_batch_size(self, batch_size: int) -> int:
        """A microbatch, as large as it may be."""
        return -(-batch_size // self._count)

    @override
    def warm_up(self, batch: Batch) -> None:
        """What do the layers cost? Nobody needs to know who has said already where to cut."""
        if not self._plan.split:
            self._costs = measure_layer_costs(self._whole, batch.inputs, self.device)

    @override
    def join(self, group: Group) -> None:
        self._group = group
        stages, tensor, shard = self._plan.stages, self._plan.tensor, self._plan.shard
        cut = ranks_of_worker(group, tensor) // tensor if shard == "hybrid" else 1
        spot = spot_of(group.rank, group.world_size, stages, tensor, cut)
        _check_batch_norm(self.task, spot.replicas, self._count)  # before a collective: each rank says it by itself
        self._mesh = Mesh(group, stages, tensor, cut)
        self._over = {NONE: (), "full": (DATA,), "hybrid": (CUT,) if self.inside else (DATA, CUT)}[shard]
        self._told = []
        # Without replicas a death sends all back to copies anyway; and late stages update while early ones are still on the way back.
        self.lockstep = group.world_size > self.num_shards

    @property
    def inside(self) -> bool:
        """With `hybrid`: FSDP knows the ranks of one worker only, as what travels between workers is not what it would send."""
        return self.config.compression.method != NONE

    @property
    @override
    def num_shards(self) -> int:
        held = self._mesh.ranks(self._over[-1]).size() if self._over else 1
        return held * self._plan.stages * self._plan.tensor

    @override
    def cuts(self) -> Mapping[str, Any]:
        return {"bounds": self._bounds}

    @override
    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        self._told = [(first, end) for first, end in layout["bounds"]]

    @property
    @override
    def dp_info(self) -> DataParallelInfo:
        spot = self._mesh.spot
        last = spot.stage == self._home(self._runs - 1)
        return DataParallelInfo(spot.replica, spot.replicas, spot.replica, owns_loss=last and spot.shard == 0)

    @property
    @override
    def donor(self) -> bool:
        return self._mesh.spot.replica == 0 and self._mesh.spot.shard == 0

    @override
    def twins(self) -> dist.ProcessGroup:
        return self._mesh.ranks(DATA)

    @override
    def norm_axes(self) -> Sequence[dist.ProcessGroup]:
        return (self._mesh.ranks(STAGE),)

    @override
    def cut_axes(self) -> Mapping[str, dist.ProcessGroup]:
        cut = [*self._over[-1:], *([TENSOR] if self._plan.tensor > 1 else [])]
        return {axis: self._mesh.ranks(axis) for axis in cut}

    @override
    def part(self, model: nn.Module) -> nn.Module:
        self._bounds = self._agree_on_bounds()
        self._chunks, self._schedules = {}, {}
        layers = [layer for _, layer in get_layer_chain(model)]
        for number, (first, end) in enumerate(self._bounds):
            run = layers[first:end]
            if self._home(number) != self._mesh.spot.stage:
                for layer in run:
                    move_to_meta_(layer)
                continue
            for layer in run:
                layer.to(self.device)
            if self._plan.tensor > 1:
                plan, axis = plan_of(self.task.model, self.task.tensor_plan), self._mesh.axis(TENSOR)
                if self._plan.sequence:
                    apply_sequence_parallel(get_layer_chain(model)[first:end], plan, axis)
                else:
                    cut_layers(model, plan, axis, self._names[first:end])
            if self.config.activation_checkpointing:
                apply_activation_checkpointing(run)
            chunk = self._chunks[number] = VirtualStage(run, first, self.precision)
            if self._over:
                policy, narrow = policy_of(chunk, self.precision.dtype), self.narrow if DATA in self._over else None
                spread(chunk, self._mesh.axis(*self._over), policy, keep=True, narrow=narrow)
        return model

    @override
    def find_remote_modules(self) -> Collection[nn.Module]:
        local = {module for chunk in self._chunks.values() for module in chunk.modules()}
        return {module for _, layer in get_layer_chain(self.model) for module in layer.modules()} - local

    def _agree_on_bounds(self) -> list[LayerRange]:
        """What rank 0 measured counts: clocks differ."""
        if self._plan.split or self._told:
            return self._told or self._bounds
        said = self.group.broadcast_bytes(json.dumps(self._costs).encode() if self.group.is_rank_zero else None)
        costs, ends = json.loads(said), [*self._begins, len(self._names)]
        together = [sum(costs[first:end]) for first, end in pairwise(ends)]
        return [
            (ends[first], ends[end])
            for first, end in partition_by_cost(together, self._plan.stages, self._plan.schedule)
        ]

    def _require_pairs(self) -> None:
        if self._runs > len(self._begins):
            raise TaskError(
                f"Task: the pipeline wants {self._runs} runs of layers, but layers that tensor parallelism cuts as a pair (column, row) stay "
                f"together, and leave {len(self._begins)} places to begin one: fewer stages, or a deeper model"
            )
        if wrong := [self._names[first] for first, _ in self._bounds if first not in self._begins]:
            raise TaskError(
                f"Task: parallelism.pipeline.split begins a stage with {wrong[0]!r}, between two layers that are cut as a pair in tensor parallelism "
                "(column, row): put both into one module of the chain, or name another layer"
            )

    @override
    def step(self, batch: Batch) -> Tensor:
        self.optimizer.zero_grad(set_to_none=True)
        self._keep_buffers()
        counted = self.total(batch)
        self.enter(Phase.SYNCHRONIZING)  # most stages wait for the first microbatch
        counted /= math.prod(self._mesh.ranks(axis).size() for axis in self._over)  # FSDP gives the mean, not the sum
        self.through(split_and_pad(batch, self._count, counted))
        total = _weighted(self._losses) if self._losses else torch.zeros((), device=self.device)
        require_finite(total, batch.share.step, self.group.rank)  # once for all microbatches: nothing has changed yet
        if self._plan.sequence:
            reduce_partial_gradients((p for p in self.model.parameters() if not p.is_meta), self._mesh.ranks(TENSOR))
        if DATA not in self._over:
            self.over_replicas()
        self.update()
        return total * (counted / batch.loss_weight) if batch.loss_weight else total

    def through(self, cut: Sequence[PaddedMicrobatch], *, allow_split_backward: bool = True) -> None:
        """All microbatches, forward and backward: adds up their gradients, and lists their losses. `allow_split_backward`: see `StepState`."""
        schedule = self._schedule(cut)
        # Behind that: where a schedule is new, torch moves its layers, and FSDP lets go of what was gathered.
        if self._over:
            self._gather()
        for chunk in self._chunks.values():
            chunk.step_state = StepState(
                [piece.inputs for piece in cut],
                torch.initial_seed(),
                [piece.weight for piece in cut],
                allow_split_backward,
            )
        self._losses = []
        schedule.step(arg_mbs=[()] * self._count, target_mbs=cut, return_outputs=False)

    def _gather(self) -> None:
        """Parameters from the replicas, once for all microbatches. They go with the gradients, when the schedule is through."""
        for module in self.model.modules():
            if isinstance(module, FSDPModule):
                module.unshard()

    def _loss(self, outputs: Any, piece: PaddedMicrobatch) -> Tensor:
        """On the last run of layers, of one microbatch."""
        if not piece.valid_samples:
            return zero_loss(outputs)
        with self.precision.autocast():
            loss = self.task.loss(strip_padding(piece, outputs), piece.targets)
        if not isinstance(loss, Tensor) or loss.dim() != 0 or not loss.requires_grad:
            raise TaskError("Task: loss must give a scalar tensor that depends on the parameters")
        self._losses.append((loss.detach(), piece.weight))
        return self.precision.scale_loss(loss)

    def _schedule(self, cut: Sequence[PaddedMicrobatch]) -> Schedule:
        """One for each shape of microbatch: buffers are made once."""
        key = get_shape_signature(cut[0].inputs)
        if key not in self._schedules:
            between = self._between({}, cut[0].inputs)
            group, shared = self._mesh.ranks(STAGE), TENSOR in self.cut_axes()
            kind = PrefetchingStage if self.device.type == "cpu" else Stage
            stages = [
                kind(
                    chunk, n, self._runs, between[n - 1] if n else (), between[n], self.device, group, self.enter, shared=shared
                )
                for n, chunk in sorted(self._chunks.items())
            ]  # fmt: skip
            self._schedules[key] = make_schedule(self._plan.schedule, stages, self._count, self._loss)
        return self._schedules[key]

    def _between(self, cache: dict[Any, list[Boundary]], inputs: Any) -> list[Boundary]:
        """What passes from run to run; the runs that are here cast to it.

        Results are kept in `cache` by the shape of the inputs. Finding them runs the whole model on the meta device,
        where torch's operators are written in Python and take longer than a real forward pass of a small batch.
        """
        if (key := get_shape_signature(inputs)) not in cache:
            cache[key] = infer_boundaries([self._shapes[a:b] for a, b in self._bounds], inputs)
        found = cache[key]
        for number, chunk in self._chunks.items():
            chunk.dtypes = [t.dtype for t in found[number]]
        return found

    @override
    def evaluation_model(self) -> nn.Module:
        """Outputs come out of the last run of layers only; `dp_info` says who has it."""
        homes = [self._home(number) for number in range(self._runs)]
        return PipelineEvaluator(
            self.model, self._chunks, homes, self._mesh.ranks(STAGE), self.device, partial(self._between, {})
        )

    def _home(self, number: int) -> int:
        return get_stage_rank(number, self._plan.stages, self._plan.schedule)


def _weighted(losses: Sequence[tuple[Tensor, float]]) -> Tensor:
    values = torch.stack([loss for loss, _ in losses])
    return (values * values.new_tensor([weight for _, weight in losses])).sum()


def _check_batch_norm(task: Task, replicas: int, count: int) -> None:
    """Its statistics would count the samples that fill up a microbatch."""
    if not any(isinstance(m, _BatchNorm) for m in task.model.modules()):
        return
    sizes = {task.batch_size, len(task.train_data) % task.batch_size or task.batch_size}
    shares = {end - first for size in sizes for first, end in (split_range(size, r, replicas) for r in range(replicas))}
    if any(share % count or share < 2 * count for share in shares):
        raise TaskError(
            f"Task: batch normalisation in a pipeline needs {count} equal microbatches of 2 samples or more in every step, but replicas get "
            f"{', '.join(map(str, sorted(shares)))} samples: choose batch_size and pipeline.microbatches so that they divide, or layer normalisation"
        )
