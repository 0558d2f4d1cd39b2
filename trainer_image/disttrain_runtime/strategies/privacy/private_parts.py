"""Differentially private SGD where no rank has the whole model.

What `private` says of a sample's gradient holds for the whole of it, and that lies on several ranks:

    |g_i|² = Σ over parts |g_i's part|²        g = ( Σ_i  g_i · min(1, C / |g_i|)  +  N(0, (σC)² I) ) / batch_size

So each step goes backward twice. The first time layers only tell how large each sample's part is (`sample_norms`), and ranks add that up; the second
time sample i counts min(1, C / |g_i|) times. Each rank adds the noise of its part once all replicas' gradients are there. It follows from the
step and the place of the part in the model, so who has the same part adds the same, and a step that is run again is the same release.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from torch.utils._pytree import tree_leaves
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.recovery.rng import capture_rng_state
from disttrain_runtime.strategies.microbatch import Microbatch
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.parallel.fsdp import FullyShard
from disttrain_runtime.strategies.parallel.pipeline.padding import PaddedMicrobatch, split_and_pad, strip_padding
from disttrain_runtime.strategies.parallel.pipeline.plan import Pipeline
from disttrain_runtime.strategies.parallel.pipeline.stage import VirtualStage
from disttrain_runtime.strategies.parallel.sequence import reduce_partial_gradients
from disttrain_runtime.strategies.parallel.tensor import TensorParallel
from disttrain_runtime.strategies.privacy.accountant import noise_key
from disttrain_runtime.strategies.privacy.accounted_steps import Accounted, privacy_of
from disttrain_runtime.strategies.privacy.constant_buffers import require_still
from disttrain_runtime.strategies.privacy.ghost_clipping import SampleNorms, Squares, require_measurable
from disttrain_runtime.strategies.privacy.ledger_state import SpendingParts, hidden
from disttrain_runtime.strategies.privacy.private import require_single_samples
from disttrain_runtime.strategies.strategy import StepLimit
from disttrain_runtime.strategies.sync.global_params import copy
from disttrain_runtime.task import Task, call_model, zero_loss
from disttrain_runtime.trainer.data import Batch, training_batches
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder

_EPSILON = 1e-6
"""As opacus has it."""
_MOVED = 0.01
_NEAR = 1e-3
"""By so much the norm of a gradient may differ from what its layers say: single precision is a hundred times better."""


class PrivateParts(Accounted, SpendingParts):
    """Comes before one of the ways to cut a model."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        self.privacy = privacy_of(task, config)
        require_single_samples(task.model)
        require_measurable(task.model)
        super().__init__(task, config, device)
        if device.type == "cuda":  # ten bits would make gradients longer than their norms say
            torch.backends.cudnn.allow_tf32 = False
            torch.set_float32_matmul_precision("highest")
        self._measured = False

    @override
    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        limit = super().begin(config, step)
        if not self.group.all_reduce_max([self._measured])[0]:
            self._require_true_norms()
        self._measured = True
        return limit

    def _require_true_norms(self) -> None:
        """One sample goes through on all ranks, and its gradient is made. Where a parameter is used by others than its layer, that is longer than
        the layers say, and noise would not hide it. With weights that are moved a little: behind zeros all gradients are zero."""
        first = BatchSlice(0, 0, (0,), 1, 1)
        order = SampleOrder(seed=0, samples=len(self.task.train_data), batch_size=1)
        (batch,) = training_batches(replace(self.task, num_loader_workers=0), order, [first], self.device)
        parts = [to_local(p.detach()) for p in self.model.parameters() if not p.is_meta]
        before = [part.clone() for part in parts]
        try:
            for part in parts:
                part.add_(torch.linspace(-_MOVED, _MOVED, part.numel(), device=part.device).view(part.shape))
            self.model.eval()  # without dropout it is the same on all ranks
            heard = float(self.hear(batch)) ** 0.5
        finally:  # the group may break meanwhile, and who lives on goes on with these weights
            self.model.train()
            copy(before, parts)
        if self.config.parallelism.sequence:
            reduce_partial_gradients((p for p in self.model.parameters() if not p.is_meta), self.cut_axes()[TENSOR])
        gradients = [None if p.grad is None else to_local(p.grad) for p in self.model.parameters()]
        true = float(self.squares(gradients)) ** 0.5
        self.optimizer.zero_grad(set_to_none=True)
        if not abs(heard - true) <= _NEAR * (true + _NEAR):
            raise TaskError(
                f"Task: with strategy.privacy a sample's gradient has the norm {true:.6g}, and by its layers it would have {heard:.6g}: some "
                "parameter is used in another way than by its own layer, once, on a row for each sample; mend that, or leave parallelism out"
            )

    @abstractmethod
    def hear(self, batch: Batch) -> Tensor:
        """The square of the norm of one sample's gradient, as its layers tell it. Leaves the gradient behind. A collective."""

    @override
    def total(self, batch: Batch) -> float:
        """Each step asks once before it begins. How many samples there are is as secret as who they are: what is expected counts."""
        self.starts(batch)
        return self.expected

    @property
    def expected(self) -> float:
        """Samples, over which a gradient is the mean."""
        return self.task.batch_size

    def noise_key(self, step: int) -> bytes:
        """From which the noise of a step follows."""
        return noise_key(self.account.secret, self.account.span, step)

    @override
    def update(self) -> bool:
        """With the gradients of all replicas."""
        require_still(self.model, self._before)
        self.cover()
        return super().update()

    def cover(self) -> None:
        """Add this step's noise to the gradients that are here."""
        std, key = self.noise / self.expected, self.noise_key(self.finished - 1)
        for number, parameter in enumerate(self.model.parameters()):
            if parameter.is_meta or not parameter.requires_grad:
                continue
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            gradient = to_local(parameter.grad)
            gradient.copy_(hidden(gradient, parameter, number, std, key))

    def factors(self, squares: Squares) -> Tensor:
        """How many times each sample counts. A collective of those who share its gradient."""
        return (self.privacy.max_grad_norm / (self.over_parts(squares).sqrt() + _EPSILON)).clamp(max=1.0)

    def over_parts(self, squares: Squares) -> Tensor:
        """Of each sample's whole gradient. A collective, too."""
        cut, whole = squares
        if (ranks := self.cut_axes().get(TENSOR)) is not None:
            dist.all_reduce(cut, group=ranks)
        total = cut + whole
        for ranks in self.norm_axes():
            dist.all_reduce(total, group=ranks)
        return total


class _InOneGo(PrivateParts):
    """The whole model lies between a rank's inputs and its loss."""

    _norms: SampleNorms

    @override
    def cut_anew(self) -> None:
        super().cut_anew()
        self._norms = SampleNorms(sequence=self.config.parallelism.sequence)
        self._norms.follow(self.model)

    @override
    def backward(self, batch: Batch, share_of: float) -> Tensor:
        mean = torch.zeros((), device=self.device)
        self._keep_buffers()
        for micro in self.passes(batch):
            with nullcontext() if micro.is_last else self.unsynchronised():
                mean += self._clipped(micro, batch.share.step, micro.loss_fraction * share_of) * micro.loss_fraction
        return mean

    def _clipped(self, micro: Microbatch, step: int, share_of: float) -> Tensor:
        """Adds the clipped gradients of its samples to those that are there. Gives the mean loss."""
        loss, outputs, gradient, squares = self._listened(micro.inputs, micro.targets)
        require_finite(loss, step, self.group.rank)
        torch.autograd.backward(outputs, gradient * rows(self.factors(squares) * share_of, gradient))
        return loss

    def _listened(self, inputs: Any, targets: Any) -> tuple[Tensor, Tensor, Tensor, Squares]:
        """Mean loss, outputs with their graph, the loss's gradient there, and what the layers tell."""
        self.enter(Phase.SYNCHRONIZING)
        with self._norms.listening(samples_in(targets)):
            outputs = call_model(self.forward_model, inputs)
        loss, gradient = loss_of(self.task, outputs, targets)
        self.enter(Phase.BACKWARD)
        samples = len(gradient)
        torch.autograd.grad(outputs, self._norms.edges, gradient * samples, retain_graph=True, allow_unused=True)
        self._norms.forget()
        return loss, outputs, gradient, self._norms.squares(0, gradient.new_zeros(samples, dtype=torch.float64))

    @override
    def hear(self, batch: Batch) -> Tensor:
        _, outputs, gradient, squares = self._listened(batch.inputs, batch.targets)
        torch.autograd.backward(outputs, gradient)
        return self.over_parts(squares)


class PrivateTensor(_InOneGo, TensorParallel):
    """Ranks that share layers see the same samples."""


class PrivateShard(_InOneGo, FullyShard):
    """Each rank has all of a layer while it computes, and so all of its samples' norms."""

    @override
    def _listened(self, inputs: Any, targets: Any) -> tuple[Tensor, Tensor, Tensor, Squares]:
        """No parameter gets a gradient: or zeros for all of them would go round."""
        model = self.model
        assert isinstance(model, FSDPModule), "fully_shard makes it one"
        model.set_reduce_scatter_unused_params(False)
        try:
            return super()._listened(inputs, targets)
        finally:
            model.set_reduce_scatter_unused_params(True)


class PrivatePipeline(PrivateParts, Pipeline):
    """All microbatches go through the stages twice."""

    _norms: SampleNorms

    @override
    def cut_anew(self) -> None:
        super().cut_anew()
        self._norms = SampleNorms(sequence=self.config.parallelism.sequence)
        for chunk in self._chunks.values():
            self._norms.follow(chunk, partial(_microbatch, chunk))

    @override
    def through(self, cut: Sequence[PaddedMicrobatch], *, allow_split_backward: bool = True) -> None:
        rewind = capture_rng_state()
        counts = self.factors(self._listened(cut))
        self.optimizer.zero_grad(set_to_none=True)
        rewind()  # both times the same dropout
        super().through(
            [replace(piece, sample_weights=each) for piece, each in zip(cut, counts, strict=True)],
            allow_split_backward=allow_split_backward,
        )

    def _listened(self, cut: Sequence[PaddedMicrobatch]) -> Squares:
        """What the layers that are here tell: (microbatches, samples). Leaves the sum of all samples' gradients behind."""
        with self._norms.listening(cut[0].size):
            super().through(
                [replace(piece, weight=1.0) for piece in cut], allow_split_backward=False
            )  # each half would be heard
        like = torch.zeros(cut[0].size, dtype=torch.float64, device=self.device)
        parts, wholes = zip(*(self._norms.squares(number, like) for number in range(len(cut))), strict=True)
        self._norms.forget()
        return torch.stack(parts), torch.stack(wholes)

    @override
    def hear(self, batch: Batch) -> Tensor:
        return self.over_parts(self._listened(split_and_pad(batch, self._count, 1.0))).sum()

    @override
    def _loss(self, outputs: Any, piece: PaddedMicrobatch) -> Tensor:
        """A number whose gradient is that of the samples' losses, each as many times as it counts; once, as long as layers are listened to."""
        if not piece.valid_samples:
            return zero_loss(outputs)
        own = strip_padding(piece, outputs)
        loss, gradient = loss_of(self.task, own, piece.targets)
        self._losses.append((loss, piece.weight))
        counts = torch.full((piece.valid_samples,), float(piece.valid_samples), device=self.device)
        if piece.sample_weights is not None:
            counts = piece.sample_weights[: piece.valid_samples]
        surrogate: Tensor = (own * gradient * rows(counts, gradient)).sum()
        return surrogate


def _microbatch(chunk: VirtualStage) -> int:
    return chunk.step_state.microbatch


def loss_of(task: Task, outputs: Any, targets: Any) -> tuple[Tensor, Tensor]:
    """The mean loss, and its gradient: a row for each sample. Raises TaskError for outputs that have no rows."""
    if not isinstance(outputs, Tensor):
        raise TaskError(
            f"Task: with strategy.privacy and a model that is split, the model must give one tensor, a row for each sample, and not "
            f"{type(outputs).__name__}: leave parallelism out, or let it give a tensor"
        )
    if len(outputs) != (samples := samples_in(targets)):
        raise TaskError(
            f"Task: with strategy.privacy and a model that is split, the model must give a row for each sample, and gave {len(outputs)} for "
            f"{samples}: leave the flattening of sequences to the loss"
        )
    leaf = outputs.detach().requires_grad_()
    loss = task.loss(leaf, targets)
    if not isinstance(loss, Tensor) or loss.dim() != 0 or not loss.requires_grad:
        raise TaskError("Task: loss must give a scalar tensor that depends on the model's outputs")
    (gradient,) = torch.autograd.grad(loss, leaf)
    return loss.detach(), gradient


def samples_in(targets: Any) -> int:
    """As many as there are rows in the first tensor."""
    tensors = [leaf for leaf in tree_leaves(targets) if isinstance(leaf, Tensor) and leaf.dim()]
    if not tensors:
        raise TaskError(
            "Task: with strategy.privacy and a model that is split, targets must have a tensor with a row for each sample: leave parallelism out"
        )
    return len(tensors[0])


def rows(factors: Tensor, like: Tensor) -> Tensor:
    """A factor for each sample, to multiply rows with."""
    return factors.to(like.dtype).view(-1, *[1] * (like.dim() - 1))
