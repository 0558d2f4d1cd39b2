"""Ghost clipping: per-sample clipping for DP-SGD on a sharded model.

A sample's gradient is spread over several ranks, and clipping needs its norm over the whole model:

    ‖g_i‖² = Σ over shards ‖g_i restricted to the shard‖²

Each step therefore runs two backward passes. The first only records the squared norms (see `sample_norms`), which the
ranks of a replica then add up. The second weights sample i's loss by min(1, C / ‖g_i‖), which yields the sum of the
clipped gradients through the plan's ordinary reduction. No per-sample gradient is ever stored.
"""

from __future__ import annotations

from abc import ABCMeta, abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.buckets import copy_all
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.recovery.rng import capture_rng_state
from disttrain_runtime.strategies.microbatch import Microbatch
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.parallel.pipeline.padding import PaddedMicrobatch, split_and_pad
from disttrain_runtime.strategies.parallel.pipeline.plan import Pipeline
from disttrain_runtime.strategies.parallel.pipeline.stage import VirtualStage
from disttrain_runtime.strategies.parallel.plan import ParallelPlan
from disttrain_runtime.strategies.parallel.sequence import reduce_partial_gradients
from disttrain_runtime.strategies.privacy.sample_norms import SampleNormRecorder, SquaredNorms
from disttrain_runtime.task import Task, call_model
from disttrain_runtime.task.data import Batch, training_batches
from disttrain_runtime.task.loss import compute_loss
from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.torch_compat.pytree import tree_leaves

_NORM_EPSILON = 1e-6
"""Added to a norm before dividing by it, as in Opacus."""
_PROBE_PERTURBATION = 0.01
_PROBE_TOLERANCE = 1e-3
"""Allowed relative error of a recorded norm. Rounding in fp32 causes a hundredth of this."""


class GhostClipper(metaclass=ABCMeta):
    """Computes the clipped gradients of the plan's current shard.

    Args:
        plan: A sharded plan. Hooks are added to its current model.
        max_norm: The clipping bound C.
    """

    def __init__(self, plan: ParallelPlan, max_norm: float) -> None:
        self._plan = plan
        self._shard = plan.shard
        self._max_norm = max_norm
        self._recorder = SampleNormRecorder(plan.device, is_sequence_parallel=plan.config.parallelism.sequence)
        if plan.device.type == "cuda":  # With the 10 bits of TF32, a gradient could exceed its recorded norm.
            torch.backends.cudnn.allow_tf32 = False
            torch.set_float32_matmul_precision("highest")

    @abstractmethod
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        """Do what `ParallelPlan.forward_backward` does, but clip each sample's gradient. Collective."""

    @abstractmethod
    def _probe(self, batch: Batch) -> Tensor:
        """Compute the unclipped gradient of a one-sample batch, and return its recorded squared norm. Collective."""

    def verify_norms(self) -> None:
        """Compare the recorded norm of one sample with the norm of its actual gradient. Collective.

        If a parameter is also used outside its layer, gradients are larger than recorded and the noise would not hide
        them. The weights are perturbed for the test, because zero-initialized layers would make gradients vanish.

        Raises:
            TaskError: The norms differ.
        """
        shard = self._shard
        task = self._plan.task
        order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=1)
        first_sample = BatchSlice(0, 0, (0,), 1, 1)
        (batch,) = training_batches(replace(task, num_loader_workers=0), order, [first_sample], shard.device)
        weights = [to_local(param.detach()) for param in shard.model.parameters() if not param.is_meta]
        originals = [weight.clone() for weight in weights]
        try:
            for weight in weights:
                offsets = torch.linspace(
                    -_PROBE_PERTURBATION, _PROBE_PERTURBATION, weight.numel(), device=weight.device
                )
                weight.add_(offsets.view(weight.shape))
            shard.model.eval()  # Without dropout, all data-parallel ranks compute the same gradient.
            recorded = float(self._probe(batch)) ** 0.5
        finally:  # If the group fails here, the survivors continue with these weights.
            shard.model.train()
            copy_all(originals, weights)
        if self._plan.config.parallelism.sequence:
            reduce_partial_gradients(shard.trainable.values(), shard.shard_groups[TENSOR])
        gradients = {name: to_local(param.grad) for name, param in shard.trainable.items() if param.grad is not None}
        actual = float(shard.global_sq_norm(gradients)) ** 0.5
        shard.model.zero_grad(set_to_none=True)
        if not abs(recorded - actual) <= _PROBE_TOLERANCE * (actual + _PROBE_TOLERANCE):
            raise TaskError(
                f"Task: a sample's gradient has the norm {actual:.6g}, but strategy.privacy computed {recorded:.6g} "
                "from its layers. Some parameter is used outside its own layer, or on an input without one row per "
                "sample. Change the model, or remove strategy.parallelism."
            )

    def _sum_over_shards(self, norms: SquaredNorms) -> Tensor:
        """Return the squared norms over the whole model. Collective within the replica.

        FSDP needs no sum, because a rank has all of a layer's parameters while it computes its own samples.
        """
        if (tensor_group := self._shard.shard_groups.get(TENSOR)) is not None:
            dist.all_reduce(norms.partial, group=tensor_group)
        total = norms.partial + norms.complete
        if self._shard.stage_group is not None:
            dist.all_reduce(total, group=self._shard.stage_group)
        return total

    def _compute_clip_factors(self, norms: SquaredNorms) -> Tensor:
        """Return min(1, C / ‖g_i‖) for each sample. Collective within the replica."""
        return (self._max_norm / (self._sum_over_shards(norms).sqrt() + _NORM_EPSILON)).clamp(max=1.0)


class _SingleStageClipper(GhostClipper):
    """For tensor parallelism and FSDP, where both backward passes share one forward pass."""

    def __init__(self, plan: ParallelPlan, max_norm: float) -> None:
        super().__init__(plan, max_norm)
        self._recorder.register(plan.model)

    @override
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        return self._plan.accumulate_gradients(batch, total, self._backward_microbatch)

    @override
    def _probe(self, batch: Batch) -> Tensor:
        _, outputs, output_grad = self._record_norms(batch)
        torch.autograd.backward(outputs, output_grad)
        return self._sum_over_shards(self._recorder.get_squared_norms())

    def _backward_microbatch(self, microbatch: Microbatch, scale: float, step: int) -> Tensor:
        loss, outputs, output_grad = self._record_norms(microbatch)
        require_finite(loss, step, self._plan.group.rank)
        factors = self._compute_clip_factors(self._recorder.get_squared_norms())
        torch.autograd.backward(outputs, _scale_rows(output_grad, factors * scale))
        return loss

    def _record_norms(self, batch: Batch | Microbatch) -> tuple[Tensor, Tensor, Tensor]:
        """Run the forward pass and the first backward pass.

        Returns:
            The mean loss, the outputs with their graph, and the gradient of the mean loss with respect to them.
        """
        plan = self._plan
        recorder = self._recorder
        with _skip_gradient_reduction(plan.model):
            plan.hooks.enter(Phase.SYNCHRONIZING)
            with recorder.record(_count_samples(batch.targets)):
                outputs = call_model(plan.forward_module, batch.inputs)
            loss, output_grad = _differentiate_loss(plan.task, outputs, batch.targets)
            plan.hooks.enter(Phase.BACKWARD)
            sample_grads = output_grad * len(output_grad)  # Each row now belongs to one sample's own loss.
            torch.autograd.grad(outputs, recorder.output_edges, sample_grads, retain_graph=True, allow_unused=True)
            recorder.remove_backward_hooks()
        return loss, outputs, output_grad


class _PipelineClipper(GhostClipper):
    """For pipelines, which free each microbatch's graph and so must run the whole schedule twice."""

    _plan: Pipeline

    def __init__(self, plan: Pipeline, max_norm: float) -> None:
        super().__init__(plan, max_norm)
        for stage in plan.chunks.values():
            self._recorder.register(stage, partial(_get_current_microbatch, stage))

    @override
    def forward_backward(self, batch: Batch, total: float) -> Tensor:
        return self._plan.run_step(batch, total, split_and_pad, self._run_clipped)

    @override
    def _probe(self, batch: Batch) -> Tensor:
        microbatches = split_and_pad(batch, self._plan.num_microbatches, 1.0)
        return self._sum_over_shards(self._record_norms(microbatches)).sum()

    def _run_clipped(self, microbatches: Sequence[PaddedMicrobatch]) -> None:
        restore_rng_state = capture_rng_state()
        factors = self._compute_clip_factors(self._record_norms(microbatches))
        self._shard.model.zero_grad(set_to_none=True)
        restore_rng_state()  # Both passes must see the same dropout masks.
        weighted = [replace(m, sample_weights=weights) for m, weights in zip(microbatches, factors, strict=True)]
        self._plan.run_schedule(weighted, self._compute_objective)

    def _record_norms(self, microbatches: Sequence[PaddedMicrobatch]) -> SquaredNorms:
        """Run the schedule without clipping, and return norms of shape (microbatches, samples)."""
        with self._recorder.record(microbatches[0].size):
            unweighted = [replace(microbatch, weight=1.0) for microbatch in microbatches]
            # A split backward pass would trigger the hooks in both of its halves.
            self._plan.run_schedule(unweighted, self._compute_objective, allow_split_backward=False)
        self._recorder.remove_backward_hooks()
        partials, completes = zip(*map(self._recorder.get_squared_norms, range(len(microbatches))), strict=True)
        return SquaredNorms(torch.stack(partials), torch.stack(completes))

    def _compute_objective(self, outputs: Any, microbatch: PaddedMicrobatch) -> tuple[Tensor, Tensor]:
        """Return the mean loss, and a scalar whose gradient is that of the weighted loss.

        With `sample_weights` this is the weighted mean of the samples' losses. Without, it is their plain sum, from
        which the recorder gets each sample's own norm.
        """
        loss, output_grad = _differentiate_loss(self._plan.task, outputs, microbatch.targets)
        samples = microbatch.valid_samples
        if microbatch.sample_weights is None:
            weights = torch.full((samples,), float(samples), device=self._plan.device)
        else:
            weights = microbatch.sample_weights[:samples]
        return loss, _scale_rows(outputs * output_grad, weights).sum()


def make_ghost_clipper(plan: ParallelPlan, max_norm: float) -> GhostClipper:
    """Return the clipper for the current shard of a sharded plan."""
    return _PipelineClipper(plan, max_norm) if isinstance(plan, Pipeline) else _SingleStageClipper(plan, max_norm)


@contextmanager
def _skip_gradient_reduction(model: nn.Module) -> Iterator[None]:
    """Keep FSDP from reducing zeros for all parameters after a backward pass that computes no parameter gradients."""
    if not isinstance(model, FSDPModule):
        yield
        return
    model.set_reduce_scatter_unused_params(False)
    try:
        yield
    finally:
        model.set_reduce_scatter_unused_params(True)


def _differentiate_loss(task: Task, outputs: Any, targets: Any) -> tuple[Tensor, Tensor]:
    """Return the detached mean loss, and its gradient with respect to outputs of shape (samples, ...)."""
    if not isinstance(outputs, Tensor):
        raise TaskError(
            f"Task: with strategy.privacy, a sharded model must return one tensor, but it returned "
            f"{type(outputs).__name__}. Return a tensor with one row per sample, or remove strategy.parallelism."
        )
    if len(outputs) != (samples := _count_samples(targets)):
        raise TaskError(
            f"Task: with strategy.privacy, a sharded model must return one row per sample, but it returned "
            f"{len(outputs)} for a batch of {samples}. Flatten sequences in the loss instead of in the model."
        )
    leaf = outputs.detach().requires_grad_()
    loss = compute_loss(task, leaf, targets)
    (gradient,) = torch.autograd.grad(loss, leaf)
    return loss.detach(), gradient


def _count_samples(targets: Any) -> int:
    for leaf in tree_leaves(targets):
        if isinstance(leaf, Tensor) and leaf.dim():
            return len(leaf)
    raise TaskError(
        "Task: with strategy.privacy and a sharded model, the targets must contain a tensor with one row per sample. "
        "Add one, or remove strategy.parallelism."
    )


def _scale_rows(values: Tensor, factors: Tensor) -> Tensor:
    """Multiply values of shape (samples, ...) by factors of shape (samples,)."""
    return values * factors.to(values.dtype).view(-1, *[1] * (values.dim() - 1))


def _get_current_microbatch(stage: VirtualStage) -> int:
    return stage.step_state.microbatch
