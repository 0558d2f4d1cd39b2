"""Base classes of the parallel plans, which decide how one replica of the model is spread over ranks.

A plan produces this rank's `ModelShard` and runs the forward and backward passes over it. It knows nothing about the
optimizer or about how replicas synchronize. The plans are `Replicated`, `FSDP`, `TensorParallel` and `Pipeline`, and
`Strategy` is their only caller.
"""

from __future__ import annotations

import gc
from abc import ABCMeta, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.futures import Future
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import DP_SHARD
from disttrain_runtime.errors import TaskError
from disttrain_runtime.system.allocator import map_large_allocations, release_free_memory
from disttrain_runtime.task import Task, call_model
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.loss import MeanCheck, compute_loss
from disttrain_runtime.task.strategies.batch_norm import BatchNormCheck
from disttrain_runtime.task.strategies.batch_trial import BatchDependence, find_batch_dependence
from disttrain_runtime.task.strategies.hooks import StrategyHooks
from disttrain_runtime.task.strategies.materialize.materializer import Materializer
from disttrain_runtime.task.strategies.microbatch import Microbatch, split_batch
from disttrain_runtime.task.strategies.parallel.shard import ModelShard, persistent_buffers
from disttrain_runtime.task.strategies.parallel.task_guards import PartitionGuard
from disttrain_runtime.task.strategies.parallel.tensor_sharder import TensorSharder
from disttrain_runtime.task.strategies.parallel.trial_pass import TrialPart
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.task.strategies.trials import is_large
from disttrain_runtime.torch_compat.c10d import GradBucket

_LARGE_ALLOCATION_BYTES = 1 << 20
"""Gathering and freeing the blocks of a large model fragments the heap until it is larger than a whole replica."""


@dataclass(frozen=True, slots=True)
class DataParallelInfo:
    """Position of this rank on the data-parallel axis. Ranks with the same `dp_rank` train on the same samples.

    Attributes:
        dp_rank: Which slice of each global batch this rank trains on.
        dp_size: Into how many slices a global batch is divided.
        rng_rank: Ranks with equal values draw equal dropout masks for replicated activations.
        owns_loss: Whether this rank counts the loss and the metrics. It is true on exactly one rank per `dp_rank`.
    """

    dp_rank: int
    dp_size: int
    rng_rank: int
    owns_loss: bool = True


@dataclass(frozen=True, slots=True)
class GradHook:
    """A replacement for the all-reduce that DDP starts during the backward pass.

    Attributes:
        average: Starts to average one bucket of gradients over the replicas.
        single_bucket: Whether all gradients should be put into one bucket.
    """

    average: Callable[[GradBucket], Future[Tensor]]
    single_bucket: bool


@dataclass(frozen=True, slots=True)
class PlanContext:
    """The arguments of every plan.

    Attributes:
        task: The task to train.
        config: The job's strategy.
        device: The device of this rank.
        hooks: Receives the phases of each step.
        overlap_reduction: Whether the plan may sum gradients over the replicas during the backward pass.
        exchanges_between_steps: Whether parameters from other replicas may still be arriving when a step begins.
        materializer: Gives the model its memory and its initial values. A sharded plan needs one.
    """

    task: Task
    config: StrategyConfig
    device: torch.device
    hooks: StrategyHooks
    overlap_reduction: bool = False
    exchanges_between_steps: bool = False
    materializer: Materializer | None = None


class ParallelPlan(metaclass=ABCMeta):
    """Places the model on ranks and computes gradients.

    Attributes:
        shard: This rank's piece of the model.
        precision: Autocast and loss scaling.
        batch_dependence: Whether the gradient depends on how a batch is split. After `join`, all ranks agree on it.
    """

    shard: ModelShard

    def __init__(self, ctx: PlanContext) -> None:
        self.ctx = ctx
        self.task = ctx.task
        self.config = ctx.config
        self.device = ctx.device
        self.hooks = ctx.hooks
        self.precision = Precision(ctx.config.precision, ctx.device)
        self.group = Group(0, 1, ctx.device)
        self._is_autotuning = False
        self.batch_dependence = BatchDependence.NONE
        for function in (ctx.task.loss, *ctx.task.metrics.values()):
            if isinstance(function, nn.Module):  # It may hold tensors, such as class weights.
                function.to(ctx.device)
        self._batch_norm_check = BatchNormCheck(ctx.task.model)
        self._mean_check = MeanCheck(ctx.task, ctx.config.privacy)

    @property
    def model(self) -> nn.Module:
        """The module that is trained."""
        return self.shard.model

    @property
    @abstractmethod
    def dp_info(self) -> DataParallelInfo:
        """This rank's position on the data-parallel axis."""

    @property
    @abstractmethod
    def reduces_gradients(self) -> bool:
        """Whether `forward_backward` already sums the gradients over the replicas."""

    @property
    @abstractmethod
    def num_averaged_ranks(self) -> int:
        """The number of ranks over which DDP or FSDP averages gradients during the backward pass."""

    @property
    def num_microbatches(self) -> int:
        """The number of microbatches into which this rank's batch is split."""
        return self.config.accumulate

    def set_grad_hook(self, hook: GradHook) -> None:  # noqa: B027 - Only DDP takes a hook.
        """Use this hook for the reduction during the backward pass. Called before `warm_up`."""

    def warm_up_batch_size(self, batch_size: int) -> int:
        """Return how many samples `warm_up` needs. A whole global batch might not fit on one rank."""
        return 2

    def warm_up(self, batch: Batch) -> None:
        """Do the one-time work that needs no peers. Called inside `single_rank_group()`; may change only buffers."""
        self.batch_dependence = find_batch_dependence(self.ctx.task, batch, self.precision)

    def join(self, group: Group) -> None:
        """Attach to the process group. Collective.

        Raises:
            TaskError: A batch normalization layer or a loss that compares samples would get a single sample.
        """
        self.group = group
        self._check_batch_norm()
        self.batch_dependence = BatchDependence(group.all_reduce_max([self.batch_dependence])[0])
        parts = self._dp_size * self.num_microbatches
        if self.batch_dependence is BatchDependence.TOTAL and self.task.batch_size <= parts:
            raise TaskError(
                f"Task: the loss compares the samples of a batch and is 0 for a single one, but batch_size "
                f"{self.task.batch_size} is split over {self._describe_parts()}, so nothing would be learned. Raise "
                "batch_size, use fewer workers, or remove strategy.accumulate and pipeline.microbatches"
            )

    @property
    def _dp_size(self) -> int:
        parallelism = self.config.parallelism
        return max(1, self.group.world_size // (parallelism.tensor * parallelism.stages))

    def _check_batch_norm(self) -> None:
        self._batch_norm_check.validate(self.task, self._dp_size, self.config.accumulate)

    def _describe_parts(self) -> str:
        """Name the parts into which a global batch is split, or return an empty string if it stays whole."""
        counts = {"data-parallel ranks": self._dp_size, "microbatches": self.num_microbatches}
        return " and ".join(f"{count} {noun}" for noun, count in counts.items() if count > 1)

    def list_notes(self) -> list[str]:
        """Return what the status must say about how this plan splits a batch. Call it after `join`."""
        if self.batch_dependence is BatchDependence.NONE or not (parts := self._describe_parts()):
            return []
        if self.batch_dependence is BatchDependence.UNKNOWN:
            finding = "a trial could not tell whether the loss depends on how a batch is split"
        else:
            finding = "the loss depends on how a batch is split, as with a contrastive loss or batch normalization"
        return [f"{finding}. As under DDP, each part has its own loss, and this job has {parts}"]

    def verify(self) -> None:  # noqa: B027 - Optional.
        """Check that the loaded model computes the same as the task's model, or raise `TaskError`. Collective."""

    @property
    def draws_in_slices(self) -> bool:
        """Whether `verify` has found random numbers in activations that tensor parallelism shards."""
        return False

    def count_global_loss_terms(self, batch: Batch) -> float:
        """Return the number of terms in the mean loss of the global batch. Collective if the task defines `weight`."""
        if batch.weights is None:
            return batch.share.global_batch_size
        self.hooks.enter(Phase.SYNCHRONIZING)
        return self.group.sum_floats([batch.loss_weight if self.dp_info.owns_loss else 0.0])[0]

    def count_replica_batch(self, batch: Batch) -> tuple[float, float]:
        """Return the number of loss terms and of samples that this replica trains on. Collective within the replica."""
        worker = self.shard.worker_groups
        if (group := self.shard.shard_groups.get(DP_SHARD) if worker is None else worker.inside) is None:
            return batch.loss_weight, batch.share.num_samples
        self.hooks.enter(Phase.SYNCHRONIZING)
        counts = torch.tensor([batch.loss_weight, batch.share.num_samples], dtype=torch.float64, device=self.device)
        dist.all_reduce(counts, group=group)
        loss_terms, samples = counts.tolist()
        return loss_terms, samples

    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        """Run the forward and backward passes of one step. Collective.

        Args:
            batch: This rank's slice of the global batch.
            total: The gradients belong to the sum of the loss terms divided by this number. The sum covers this
                replica's samples, or the samples of all replicas if `reduces_gradients` is set.

        Returns:
            This rank's mean loss, detached.
        """
        scale = batch.loss_weight * self.num_averaged_ranks / total if total else 0.0
        losses: list[Tensor] = []
        for microbatch in self.split_batch(batch):
            with nullcontext() if microbatch.is_last else self.no_sync():
                loss = self.backward_microbatch(microbatch, microbatch.loss_fraction * scale)
            losses.append(_multiply(loss, microbatch.loss_fraction).float())
        self.finish_backward()
        return sum(losses[1:], losses[0])

    def backward_microbatch(self, microbatch: Microbatch, scale: float) -> Tensor:
        """Add the gradients of `scale` times a microbatch's mean loss, and return that mean loss detached."""
        loss = self.compute_loss(microbatch)
        if not self._is_autotuning:
            self.hooks.enter(Phase.BACKWARD)
        torch.autograd.backward(self.precision.scale_loss(_multiply(loss, scale)))
        return loss.detach()

    def compute_loss(self, batch: Batch | Microbatch) -> Tensor:
        """Run the forward pass and return the mean loss with its graph."""
        self.hooks.enter(Phase.SYNCHRONIZING)
        with self.precision.autocast():
            return self._compute_task_loss(call_model(self.forward_module, batch.inputs), batch)

    def _compute_task_loss(self, outputs: Any, batch: Batch | Microbatch) -> Tensor:
        """Return the mean loss of the model's outputs, after checking the terms of its mean."""
        loss = compute_loss(self.task, outputs, batch.targets, empty=batch.empty)
        self._mean_check.validate(loss, outputs, batch.targets, batch.samples, batch.terms)
        return loss

    @property
    def forward_module(self) -> nn.Module:
        """The module that training inputs are passed to."""
        return self.model

    def split_batch(self, batch: Batch) -> Iterable[Microbatch]:
        """Split a batch into the microbatches whose gradients are accumulated."""
        return split_batch(batch, self.config.accumulate)

    def no_sync(self) -> AbstractContextManager[None]:
        """Return a context in which backward passes accumulate gradients without reducing them."""
        return nullcontext()

    def watch_task_code(self) -> AbstractContextManager[None]:
        """Return a context for the task's hooks, in which a use of a tensor that this rank lacks raises `TaskError`."""
        return nullcontext()

    def finish_backward(self) -> None:  # noqa: B027 - Optional.
        """Complete and check the gradients after the last microbatch."""

    def finish_reduction(self) -> None:  # noqa: B027 - Optional.
        """Complete the gradients after the synchronizer has reduced them. Collective within the replica."""

    def copy_buffers(self) -> dict[str, Tensor]:
        """Return a copy of each of the model's buffers."""
        return {name: value.detach().clone() for name, value in self.model.named_buffers()}

    @contextmanager
    def preserve_buffers(self) -> Iterator[None]:
        """Undo the changes to the model's buffers by forward passes in the block, which do not count as training."""
        copies = self.copy_buffers()
        yield
        for name, value in self.model.named_buffers():
            # A buffer with another shape is a cache that was rebuilt, for example for a longer sequence.
            if name in copies and copies[name].shape == value.shape:
                value.detach().copy_(copies[name])

    def evaluation_model(self) -> nn.Module:
        """Return the module to evaluate, with rank zero's buffers on all ranks. Collective."""
        self.group.broadcast_tensors(persistent_buffers(self.model))
        return self.model


class ShardedPlan(ParallelPlan):
    """A plan in which no rank holds the whole model.

    It partitions the task's own model on the meta device, and then allocates this rank's piece. Tensors of other
    pipeline stages stay on the meta device: they get no gradients and the optimizer skips them. Parameter names and
    optimizer indices are therefore the same under every layout, and a checkpoint can be loaded under another one.
    """

    def __init__(self, ctx: PlanContext) -> None:
        _check_state_is_tensors(ctx.task.model)
        super().__init__(ctx)
        self._batch_norm_check.remove_hooks()
        options = ctx.config.parallelism
        self.tensor_sharder = TensorSharder(ctx.task, options) if options.tensor > 1 else None
        self._trial_batch: Batch | None = None
        self.shard = ModelShard(model=ctx.task.model.train(), group=self.group, is_sharded=True, is_placeholder=True)
        assert ctx.materializer is not None, "make_strategy provides one"
        self.materializer = ctx.materializer
        self._guard = PartitionGuard(ctx.task.model)
        self.task = self._guard.wrap_functions(ctx.task)
        self._is_large = is_large(ctx.task.model)
        if self._is_large and ctx.device.type == "cpu":
            map_large_allocations(_LARGE_ALLOCATION_BYTES)

    @property
    @abstractmethod
    def num_shards(self) -> int:
        """The number of ranks that hold one replica together."""

    @abstractmethod
    def _shard_model(self, model: nn.Module) -> ModelShard:
        """Partition the model, whose tensors are on the meta device, in place, and call `materialize`. Collective."""

    def materialize(self, modules: Iterable[nn.Module]) -> None:
        """Allocate this rank's part of the tensors that belong directly to these modules. The values come later."""
        self.materializer.materialize(modules, self.device)

    def _find_remote_modules(self) -> Collection[nn.Module]:
        """Return the modules of `self.model` whose forward pass runs only on other ranks."""
        return ()

    @override
    def warm_up(self, batch: Batch) -> None:
        super().warm_up(batch)
        self._trial_batch = batch

    @override
    def verify(self) -> None:
        if self.tensor_sharder is not None and (batch := self._trial_batch) is not None:
            self.tensor_sharder.verify(self.shard, self.precision, partial(self._prepare_trial, batch.inputs))
        self._trial_batch = None

    @property
    @override
    def draws_in_slices(self) -> bool:
        return self.tensor_sharder is not None and self.tensor_sharder.draws_in_slices

    def _prepare_trial(self, inputs: Any, training: bool) -> Sequence[TrialPart]:
        """Return the parts of a forward pass in this mode that this rank runs."""
        return [TrialPart(partial(call_model, self.model), inputs)]

    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        """Make the next `apply` reproduce the layout of an earlier group, if the plan has a choice."""

    def suggest_layout(self, layout: Mapping[str, Any]) -> None:
        """Call `adopt_layout` if the job's settings allow this layout, which may come from a run with other ones."""

    def apply(self) -> ModelShard:
        """Partition the task's model. Its parameters lose their values. Collective."""
        self.materializer.reset()
        self.shard = self._shard_model(self.task.model)
        self.shard.model.train()
        self._guard.mark_remote(self._find_remote_modules())
        return self.shard

    def release_memory(self) -> None:
        """Free the remains of the model as it was built, and of its trials."""
        if self._is_large:  # For a small model, a collection is not worth its time.
            gc.collect()
        release_free_memory()

    @override
    def watch_task_code(self) -> AbstractContextManager[None]:
        return self._guard.watch_task_code()

    def _make_shard(self, model: nn.Module, layout: Mapping[str, Any] | None = None, **groups: Any) -> ModelShard:
        """Describe a sharded model. `groups` are further fields of `ModelShard`."""
        return ModelShard(
            model=model,
            group=self.group,
            is_sharded=True,
            count=self.num_shards,
            layout={"parts": self.num_shards, **(layout or {})},
            **{"saves_unsharded_tensors": self.group.is_rank_zero, **groups},
        )


def _check_state_is_tensors(model: nn.Module) -> None:
    """Raise `TaskError` if the model's state dict has an entry that is not a tensor."""
    for name, value in model.state_dict().items():
        if not isinstance(value, Tensor):
            raise TaskError(
                f"Task: state_dict entry {name!r} is a {type(value).__name__}, but sharded training supports only "
                "tensors. Register it as a buffer or remove spec.strategy.parallelism."
            )


def _multiply(loss: Tensor, factor: float) -> Tensor:
    # The factor is usually 1, and one more node in the graph is measurable in a short step.
    return loss if factor == 1.0 else loss * factor
