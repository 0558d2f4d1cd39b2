"""Clipping with explicit per-sample gradients from Opacus, for DP-SGD.

Opacus hooks into each layer and stores per-sample gradients in `param.grad_sample`, of shape (samples, *param.shape).
This supports almost any layer, but needs memory for a copy of the gradients per sample of a microbatch. It also fails
silently for some models, so this module checks that the per-sample gradients are complete.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from opacus.grad_sample import GradSampleModule
from opacus.optimizers import DPOptimizer
from opacus.validators import ModuleValidator
from torch import Tensor, nn
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.data import Batch
from disttrain_runtime.task.strategies.blocks import is_recomputing
from disttrain_runtime.task.strategies.parallel.plan import ParallelPlan
from disttrain_runtime.task.strategies.privacy.padding import exclude_padding_row
from disttrain_runtime.task.strategies.privacy.validation import check_buffers_unchanged
from disttrain_runtime.torch_compat.modules import ConvBase

_GRADIENT_TOLERANCE = 0.02
"""Allowed mismatch with the true gradient, relative to a sample's gradient norm. Rounding to bf16 causes less."""


class PerSampleClipper:
    """Sums the clipped gradients of a rank's samples.

    Args:
        plan: An unsharded plan without DDP. Hooks are added to its model.
        optimizer: Determines the parameters and their order. It is never stepped here.
        max_norm: The clipping bound C.

    Raises:
        Exception: Opacus does not support the model. It has no common class for these errors.
    """

    def __init__(self, plan: ParallelPlan, optimizer: torch.optim.Optimizer, max_norm: float) -> None:
        self._plan = plan
        module_class = _CheckpointedGradSampleModule if plan.config.activation_checkpointing else _GradSampleModule
        ModuleValidator.validate(plan.model, strict=True)
        self._hooked_model = module_class(plan.model, loss_reduction="mean")
        # Only its clipping is used. The noise must come from the release's key.
        self._opacus = DPOptimizer(
            optimizer, noise_multiplier=0.0, max_grad_norm=max_norm, expected_batch_size=None, loss_reduction="sum"
        )

    @property
    def params(self) -> list[nn.Parameter]:
        """The trainable parameters, in the optimizer's order."""
        return list(self._opacus.params)

    def warm_up(self, batch: Batch) -> None:
        """Run one pass and check that the model is suitable. The caller restores the buffers.

        Raises:
            TaskError: The per-sample gradients are incomplete, or a buffer changes.
        """
        model = self._plan.model
        buffers = self._plan.copy_buffers()
        _reset_hooks(model)
        torch.autograd.backward(self._plan.compute_loss(batch))
        _complete_sample_gradients(model, len(batch.share.indices))
        _check_sample_gradients_add_up(model)
        check_buffers_unchanged(model, buffers)
        self._opacus.zero_grad(set_to_none=True)

    def sum_clipped_gradients(self, batch: Batch) -> tuple[Tensor, list[Tensor]]:
        """Return the mean loss, and for each of `params` the sum of the samples' clipped gradients.

        Both are zero if this rank has no samples. Nothing is communicated, and no noise is added.

        Raises:
            TaskError: The per-sample gradients are incomplete, or a buffer changes.
        """
        plan = self._plan
        params = self._opacus.params
        self._opacus.zero_grad(set_to_none=True)
        mean_loss = torch.zeros((), device=plan.device)
        buffers = plan.copy_buffers()
        if batch.share.num_samples:
            end = 0
            for microbatch in plan.split_batch(batch):
                first, end = end, end + microbatch.samples
                _reset_hooks(plan.model)
                loss = plan.compute_loss(microbatch)
                plan.hooks.enter(Phase.BACKWARD)
                torch.autograd.backward(loss)
                _complete_sample_gradients(plan.model, microbatch.samples)
                for param in params:  # Clipping in bf16 would round, and could exceed the bound.
                    param.grad_sample = param.grad_sample.to(param.dtype)
                if batch.weights is not None:
                    _convert_to_own_means(params, batch.weights[first:end].to(plan.device))
                self._opacus.clip_and_accumulate()
                for param in params:
                    param.grad_sample = None
                mean_loss += loss.detach() * microbatch.loss_fraction
        check_buffers_unchanged(plan.model, buffers)
        return mean_loss, [torch.zeros_like(p) if p.summed_grad is None else p.summed_grad for p in params]


class _GradSampleModule(GradSampleModule):  # type: ignore[misc]
    """Gives the padding row of an embedding no gradient, as PyTorch does."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        samplers = GradSampleModule.GRAD_SAMPLERS
        corrected = {kind: exclude_padding_row(samplers[kind]) for kind in (nn.Embedding, nn.EmbeddingBag)}
        self.GRAD_SAMPLERS = samplers | corrected
        super().__init__(*args, **kwargs)


class _CheckpointedGradSampleModule(_GradSampleModule):
    """Ignores the recomputation of activation checkpointing, which Opacus would take for a second use of a layer."""

    @override
    def capture_activations_hook(self, *args: Any) -> None:
        if not is_recomputing():
            super().capture_activations_hook(*args)


def _convert_to_own_means(params: Iterable[Any], tokens: Tensor) -> None:
    """Turn each sample's share of a mean over all tokens into the gradient of the mean over its own tokens.

    Args:
        params: The parameters, with their per-sample gradients.
        tokens: The number of labels in each sample, of shape (samples,).
    """
    factors = tokens.float().mean() / tokens.float().clamp(min=1)
    for param in params:
        param.grad_sample.mul_(factors.view(-1, *[1] * param.dim()))


def remove_hooks(model: nn.Module) -> None:
    """Undo the constructor of `PerSampleClipper`, even if it has failed."""
    for handle in vars(model).pop("autograd_grad_sample_hooks", ()):
        handle.remove()
    _reset_hooks(model)
    for layer in model.modules():
        vars(layer).pop("ft_compute_sample_grad", None)


def _reset_hooks(model: nn.Module) -> None:
    """Drop the values that Opacus recorded in the previous pass.

    It saves each layer's input until the layer's backward pass. If the loss did not depend on a layer, that input
    would remain and be paired with the next pass's gradient.
    """
    for layer in model.modules():
        for name in ("activations", "max_batch_len"):
            vars(layer).pop(name, None)
    for param in model.parameters():
        param.grad = None
        vars(param).update(grad_sample=None, _forward_counter=0)
        vars(param).pop("_current_grad_sample", None)


def _complete_sample_gradients(model: nn.Module, samples: int) -> None:
    """Give unused parameters per-sample gradients of zero, and check that all others have one per sample."""
    trainable: Mapping[str, Any] = {name: param for name, param in model.named_parameters() if param.requires_grad}
    for name, param in trainable.items():
        if param.grad_sample is None:
            if param.grad is not None:
                raise _make_incomplete_error(name)
            param.grad_sample = param.new_zeros(samples, *param.shape)
        elif (rows := len(param.grad_sample)) != samples:
            raise TaskError(
                f"Task: strategy.privacy needs one row per sample along dimension 0 of each layer's input, but the "
                f"layer of {name!r} saw {rows} rows for a batch of {samples}. Keep the samples separate in the model "
                "and in collate, and expand shared inputs, such as positions, to one row per sample. For a model of "
                "transformers, freeze that layer, or add position_ids to each sample if the model takes them."
            )


def _check_sample_gradients_add_up(model: nn.Module) -> None:
    """Compare the per-sample gradients with the true one, to find parameters that are also used outside their layer."""
    params: Mapping[str, Any] = {name: param for name, param in model.named_parameters() if param.grad is not None}
    sample_norm = math.sqrt(
        sum(float(p.grad_sample.reshape(len(p.grad_sample), -1).norm(dim=1).square().mean()) for p in params.values())
    )
    approximate = {p for m in model.modules() if _has_approximate_gradients(m) for p in m.parameters(recurse=False)}
    for name, param in params.items():
        if param in approximate:
            continue
        difference = param.grad.to_dense() - param.grad_sample.mean(0, dtype=param.dtype)
        if float(difference.norm()) > _GRADIENT_TOLERANCE * sample_norm:
            raise _make_incomplete_error(name)


def _has_approximate_gradients(layer: nn.Module) -> bool:
    """Return whether Opacus only approximates the layer's per-sample gradients.

    It counts a repeated token of an EmbeddingBag once per sample, and assumes that convolutions pad with zeros.
    """
    return isinstance(layer, nn.EmbeddingBag) or (isinstance(layer, ConvBase) and layer.padding_mode != "zeros")


def _make_incomplete_error(name: str) -> TaskError:
    return TaskError(
        f"Task: strategy.privacy needs per-sample gradients, but only their sum is known for {name!r}. Use a parameter "
        "only through its own layer, and make sure that every call of that layer contributes to the loss."
    )
