"""Clipping with one forward and backward pass per sample, for the models whose layers Opacus cannot follow."""

from __future__ import annotations

import torch
from torch import Tensor

from disttrain_contract.stall import Phase
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import call_model
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.loss import check_not_summed, compute_loss, has_class_weights
from disttrain_runtime.task.strategies.microbatch import Microbatch, split_batch
from disttrain_runtime.task.strategies.parallel.plan import ParallelPlan
from disttrain_runtime.task.strategies.privacy.validation import check_buffers_unchanged
from disttrain_runtime.task.strategies.split_check import describe_split_dependence

_NORM_EPSILON = 1e-6
"""The value that Opacus uses."""


class SequentialClipper:
    """Does as `PerSampleClipper`, for any layers and with the memory of one sample, but more slowly.

    Attributes:
        params: The trainable parameters, in the optimizer's order.
    """

    def __init__(self, plan: ParallelPlan, optimizer: torch.optim.Optimizer, max_norm: float) -> None:
        self._plan = plan
        self._max_norm = max_norm
        self.params = [param for group in optimizer.param_groups for param in group["params"] if param.requires_grad]

    def warm_up(self, batch: Batch) -> None:
        """Run one step's passes, and raise `TaskError` if single samples would change the meaning of the loss."""
        plan = self._plan
        own_loss, _ = self.sum_clipped_gradients(batch)
        with plan.precision.autocast():
            outputs = call_model(plan.model, batch.inputs)
            loss = compute_loss(plan.task, outputs, batch.targets, empty=batch.empty)
            check_not_summed(plan.task, loss, outputs, batch.targets, batch.samples)
            is_dependent = describe_split_dependence(plan.task, outputs, batch.targets, batch.samples, loss)
        if is_dependent or has_class_weights(loss) or (loss and not own_loss):
            raise TaskError(
                "Task: strategy.privacy needs a loss that is the mean of the samples' own losses, but this one "
                "compares samples, or averages over class weights or padded tokens. Give Task.loss such a function"
            )

    def sum_clipped_gradients(self, batch: Batch) -> tuple[Tensor, list[Tensor]]:
        """See `PerSampleClipper.sum_clipped_gradients`."""
        plan = self._plan
        buffers = plan.copy_buffers()
        mean_loss = torch.zeros((), device=plan.device)
        sums = [torch.zeros_like(param, dtype=torch.promote_types(param.dtype, torch.float32)) for param in self.params]
        plan.model.zero_grad(set_to_none=True)
        for sample in _list_samples(batch):
            with plan.precision.autocast():
                loss = compute_loss(plan.task, call_model(plan.model, sample.inputs), sample.targets)
            plan.hooks.enter(Phase.BACKWARD)
            torch.autograd.backward(loss)
            self._add_clipped_gradients(sums)
            mean_loss += loss.detach() * sample.loss_fraction
        check_buffers_unchanged(plan.model, buffers)
        return mean_loss, [total.to(param.dtype) for total, param in zip(sums, self.params, strict=True)]

    def _add_clipped_gradients(self, sums: list[Tensor]) -> None:
        pairs = zip(sums, self.params, strict=True)
        used = [(total, param.grad.to_dense().to(total.dtype)) for total, param in pairs if param.grad is not None]
        norm = torch.nn.utils.get_total_norm([gradient for _, gradient in used])
        factor = (self._max_norm / (norm + _NORM_EPSILON)).clamp(max=1.0)
        for total, gradient in used:
            total.addcmul_(gradient, factor)
        self._plan.model.zero_grad(set_to_none=True)


def _list_samples(batch: Batch) -> list[Microbatch]:
    try:
        return [each for each in split_batch(batch, batch.samples) if batch.share.num_samples and not each.empty]
    except TaskError as error:
        raise TaskError(
            "Task: strategy.privacy clips the gradient of each sample, but a tensor of the batch does not have one row "
            "per sample along dimension 0. Keep the samples separate in collate"
        ) from error
