"""Differentially private SGD: what the model becomes hardly depends on any one sample.

Each sample of the data set takes part in a step with probability q = batch_size / samples, independently. Its gradient is
clipped to the norm C; the sum over all ranks gets Gaussian noise of standard deviation (noise multiplier) × C and is
divided by the expected batch size:

    g = ( Σ_i  g_i · min(1, C / |g_i|)  +  N(0, (σC)² I) ) / batch_size

Abadi et al. 2016, "Deep Learning with Differential Privacy". Per-sample gradients and clipping are opacus's.
Rank 0 adds the whole noise before the gradients are exchanged, so it is the same for any number of ranks.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from opacus.grad_sample import GradSampleModule
from opacus.optimizers import DPOptimizer
from opacus.validators import ModuleValidator
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.strategies.blocks import is_recomputing
from disttrain_runtime.strategies.microbatch import Microbatch, split_batch
from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.accounted_steps import Accounted, privacy_of
from disttrain_runtime.strategies.privacy.constant_buffers import require_still
from disttrain_runtime.strategies.privacy.ghost_clipping import is_rough
from disttrain_runtime.strategies.privacy.lineage import KEY
from disttrain_runtime.strategies.privacy.noise import noisy
from disttrain_runtime.task import Task, call_model
from disttrain_runtime.trainer.data import Batch

_NEAR = 0.02
"""By so much of a sample's gradient what is known of it may differ from what there is: rounding to bf16 makes less."""


class Private(Accounted):
    """Replicas that start equal and stay equal."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        self.privacy = privacy_of(task, config)
        require_single_samples(task.model)
        super().__init__(task, config, device)
        self._samples = _per_sample(self.model, recomputed=config.activation_checkpointing)
        self._private = DPOptimizer(
            self.optimizer,
            noise_multiplier=self.privacy.noise_multiplier,
            max_grad_norm=self.privacy.max_grad_norm,
            expected_batch_size=task.batch_size,
        )

    @property
    @override
    def forward_model(self) -> nn.Module:
        samples: nn.Module = self._samples
        return samples

    @override
    def warm_up(self, batch: Batch) -> None:
        self._keep_buffers()
        torch.autograd.backward(self.loss(batch))
        _complete(self.model, len(batch.share.indices))
        _require_all(self.model)
        require_still(self.model, self._before)
        self.rollback()

    @override
    def step(self, batch: Batch) -> Tensor:
        self.starts(batch)
        loss = self.clipped_anew(batch)
        self._exchange(batch.share.step)
        self.update()
        return loss

    @override
    def rollback(self) -> None:
        super().rollback()
        self._private.zero_grad(set_to_none=True)

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {**super().state_dict(), KEY: self.lineage}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        super().load_state_dict(state)
        self.lineage = state.get(KEY, ())

    def clipped_anew(self, batch: Batch) -> Tensor:
        """`clipped`, without what the step before has left. A rank to which no sample fell computes nothing."""
        self._private.zero_grad(set_to_none=True)
        return self.clipped(batch) if batch.share.num_samples else torch.zeros((), device=self.device)

    def clipped(self, batch: Batch) -> Tensor:
        """The sum of the clipped gradients of this rank's samples, in `summed_grad` of each parameter."""
        mean = torch.zeros((), device=self.device)
        self._keep_buffers()
        for micro in split_batch(batch, self.config.accumulate):
            _forget_passes(self._samples)
            loss = self.loss(micro)
            require_finite(loss, batch.share.step, self.group.rank)
            self.enter(Phase.BACKWARD)
            torch.autograd.backward(loss)
            _complete(self.model, micro.samples)
            for parameter in self._private.params:  # or clipping would round, and its bound must hold
                parameter.grad_sample = parameter.grad_sample.to(parameter.dtype)
            self._private.clip_and_accumulate()
            for parameter in self._private.params:
                parameter.grad_sample = None
            mean += loss.detach() * micro.loss_fraction
        require_still(self.model, self._before)
        return mean

    def sums(self) -> list[Tensor]:
        """What `clipped` has added up, by parameter; zeros if no sample fell to this rank."""
        return [torch.zeros_like(p) if p.summed_grad is None else p.summed_grad for p in self._private.params]

    def covered(self, step: int) -> list[Tensor]:
        """This rank's part of a step's sum: rank 0's has all the noise."""
        if not self.group.is_rank_zero:
            return self.sums()
        return noisy(self.sums(), self.noise, noise_key(self.account.secret, self.account.span, step))

    def _exchange(self, step: int) -> None:
        """`grad` of each parameter becomes that of the whole step, noise and all. One message: clipping needs the norm over
        all layers, so there is nothing that could travel earlier."""
        parameters, parts = self._private.params, self.covered(step)
        self.enter(Phase.SYNCHRONIZING)
        flat = torch.cat([part.reshape(-1) for part in parts])
        dist.all_reduce(flat)
        flat /= self.task.batch_size
        for parameter, part in zip(parameters, torch.split(flat, [p.numel() for p in parameters]), strict=True):
            parameter.grad = part.view_as(parameter)

    @override
    def loss(self, batch: Batch | Microbatch) -> Tensor:
        self.enter(Phase.FORWARD)
        with self.precision.autocast():
            loss = self.task.loss(call_model(self.forward_model, batch.inputs), batch.targets)
        if not isinstance(loss, Tensor) or loss.dim() != 0 or not loss.requires_grad:
            raise TaskError("Task: loss must give a scalar tensor that depends on the parameters")
        return loss


def require_single_samples(model: nn.Module) -> None:
    """Raises TaskError for layers that mix them, or that tell which samples there were without a gradient."""
    for layer in model.modules():
        words = isinstance(layer, (nn.Embedding, nn.EmbeddingBag))
        if words and layer.max_norm is not None:
            raise TaskError(
                "Task: with strategy.privacy an nn.Embedding may have no max_norm: it shortens the rows of those words that are there, and no noise "
                "covers that; leave max_norm out"
            )
        if words and layer.scale_grad_by_freq:
            raise TaskError(
                "Task: with strategy.privacy an nn.Embedding may have no scale_grad_by_freq: what a sample counts would follow from the words of the "
                "others; leave scale_grad_by_freq out"
            )
        # One that tracks them is refused below; opacus passes by what has nothing to train.
        if isinstance(layer, _BatchNorm) and not layer.track_running_stats:
            raise TaskError(
                "Task: with strategy.privacy the gradient of each sample must be its own, and batch normalisation by the samples that are there "
                "mixes them: use layer or group normalisation"
            )
    if problems := ModuleValidator.validate(model, strict=False):
        raise TaskError(
            f"Task: with strategy.privacy the gradient of each sample must be its own: {'; '.join(map(str, problems))}"
        )


class _Recomputed(GradSampleModule):  # type: ignore[misc]
    """opacus would take a layer that is computed again for one that is used twice."""

    @override
    def capture_activations_hook(self, *args: Any) -> None:
        if not is_recomputing():
            super().capture_activations_hook(*args)


def _per_sample(model: nn.Module, *, recomputed: bool) -> GradSampleModule:
    try:
        return (_Recomputed if recomputed else GradSampleModule)(model, loss_reduction="mean")
    except NotImplementedError as error:
        raise TaskError(f"Task: opacus has no per-sample gradients for this model: {error}") from None


def _forget_passes(model: nn.Module) -> None:
    """opacus keeps what goes into a layer for its backward pass. If the loss did not need the layer, none has come, and the next one would be
    taken for it."""
    for layer in model.modules():
        for name in ("activations", "max_batch_len"):
            vars(layer).pop(name, None)
    parameters: Iterable[Any] = model.parameters()
    for parameter in parameters:
        parameter.grad = parameter.grad_sample = None
        parameter._forward_counter = 0
        vars(parameter).pop("_current_grad_sample", None)


def _complete(model: nn.Module, samples: int) -> None:
    """What a pass has left out has gradient zero for every sample. Raises TaskError for a gradient that is not known for each of them."""
    trained: Mapping[str, Any] = {name: p for name, p in model.named_parameters() if p.requires_grad}
    for name, parameter in trained.items():
        if parameter.grad_sample is None:
            if parameter.grad is not None:
                raise _only_a_sum(name)
            parameter.grad_sample = parameter.new_zeros(samples, *parameter.shape)
        elif (found := len(parameter.grad_sample)) != samples:
            raise TaskError(
                f"Task: with strategy.privacy each layer must see a row for each sample along dimension 0, but that of {name!r} saw {found} rows of "
                f"{samples} samples: keep samples apart in the model and in collate, and give what is alike for all (positions, say) a row for each"
            )


def _require_all(model: nn.Module) -> None:
    """Behind a pass. Raises TaskError where a parameter is used by its layer and by others, too: what they make of it would not be trained."""
    trained: Mapping[str, Any] = {name: p for name, p in model.named_parameters() if p.grad is not None}
    length = math.sqrt(
        sum(float(p.grad_sample.reshape(len(p.grad_sample), -1).norm(dim=1).square().mean()) for p in trained.values())
    )
    words = [m for m in model.modules() if isinstance(m, (nn.Embedding, nn.EmbeddingBag)) and m.padding_idx is not None]
    padding = {m.weight: m.padding_idx for m in words}
    rough = {p for m in model.modules() if is_rough(m) for p in m.parameters(recurse=False)}
    for name, parameter in trained.items():
        if parameter in rough:
            continue
        unknown = parameter.grad.to_dense() - parameter.grad_sample.mean(0, dtype=parameter.dtype)
        if parameter in padding:  # torch has no gradient there, opacus has one
            unknown[padding[parameter]] = 0
        if float(unknown.norm()) > _NEAR * length:
            raise _only_a_sum(name)


def _only_a_sum(name: str) -> TaskError:
    return TaskError(
        f"Task: with strategy.privacy the gradient of each sample must be known, and of {name!r} only their sum is: a layer that is "
        "used several times in a pass must reach the loss each time, and no function outside of it may use its parameters"
    )
