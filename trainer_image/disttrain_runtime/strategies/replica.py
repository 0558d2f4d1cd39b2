"""A whole model with its optimizer on one rank: what every strategy has in which each rank can train alone."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.checkpoint.manifest import Fingerprint, ParameterShape
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.consistency import require_finite
from disttrain_runtime.strategies.batch_norm import BatchNormCheck
from disttrain_runtime.strategies.blocks import apply_activation_checkpointing, find_blocks
from disttrain_runtime.strategies.microbatch import Microbatch, split_batch
from disttrain_runtime.strategies.optimizers import build_optimizer, reapply_hyperparameters
from disttrain_runtime.strategies.precision import Precision
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.task import Task, call_model, zero_loss
from disttrain_runtime.trainer.data import Batch

_SHAPES = 8
"""So many are given time for it. With padding by batch nearly every step has a new one, and is a step like any other to who looks for hangs."""


class Replica(Strategy):
    """Forward and backward over a batch, one update, and how to take a step back."""

    mixes = False
    """Parameters of others arrive between two steps."""
    tells_buffers = False
    """Rank 0's arrive at the beginning of a forward pass."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        self.task, self.config, self.device = task, config, device
        self.precision = Precision(config.precision, device)
        self._group: Group | None = None
        self._before: dict[str, Tensor] = {}
        """The buffers as they were before the step under way."""
        self._tries = False
        """The pass under way, forward and back, is the first of its kind on a GPU."""
        self._tried = set[tuple[torch.Size, ...]]()
        """Shapes of inputs for which a GPU has chosen its kernels."""
        for part in (task.loss, *task.metrics.values()):  # those with class weights, say
            if isinstance(part, nn.Module):
                part.to(device)
        self.adopt(self.at_first(task.model))
        self._batch_norms = BatchNormCheck(self.model)

    def at_first(self, model: nn.Module) -> nn.Module:
        """What to train, made of the task's model, before there is a group."""
        model = model.to(self.device)
        if self.config.activation_checkpointing:
            apply_activation_checkpointing(find_blocks(model))
        return model

    def adopt(self, model: nn.Module) -> None:
        """Train this model from now on, with an optimizer and a schedule that have not stepped."""
        self.model = model.train()
        # A GPU waits for rank 0's buffers, or for another's model, by itself: the processor runs ahead, and stops anywhere.
        self._waits_inside = self.device.type == "cuda" and (
            self.mixes or (self.tells_buffers and any(True for _ in lasting(model)))
        )
        synced = any(isinstance(module, nn.SyncBatchNorm) for module in model.modules())
        if not (self.is_sharded or synced):  # such layers wait for other ranks
            self.model.register_forward_pre_hook(self._forward_begins, with_kwargs=True)
        self.optimizer, self.schedule = build_optimizer(self.task, list(self.model.parameters()))
        trained = {id(p) for group in self.optimizer.param_groups for p in group["params"]}
        for parameter in self.model.parameters():
            if id(parameter) not in trained:  # nobody would clear its gradient, which counts when all are clipped
                parameter.requires_grad_(False)

    @property
    @override
    def microbatches(self) -> int:  # type: ignore[override]
        """As it accumulates."""
        return self.config.accumulate

    @override
    def autocast(self) -> AbstractContextManager[Any]:
        return self.precision.autocast()

    @override
    def reapply_hyperparameters(self, finished: int) -> None:
        if reapply_hyperparameters(self.task, list(self.model.parameters()), self.optimizer, self.schedule, finished):
            self.say(
                "the task has other arguments than the run that made this checkpoint: the learning rate follows the present ones"
            )

    @override
    def join(self, group: Group) -> None:
        self._batch_norms.validate(
            self.task, group.world_size // self.config.parallelism.tensor, self.config.accumulate
        )
        self._group = group

    @override
    def broadcast_initial_state(self) -> None:
        self.group.broadcast_tensors(t for t in self.model.state_dict().values() if isinstance(t, Tensor))

    @property
    @override
    def group(self) -> Group:
        """The present one."""
        assert self._group is not None, "join a group first"
        return self._group

    def passes(self, batch: Batch) -> Iterable[Microbatch]:
        """What goes through the model one after the other."""
        return split_batch(batch, self.config.accumulate)

    @property
    def forward_model(self) -> nn.Module:
        """What the inputs go through in training."""
        return self.model

    def total(self, batch: Batch) -> float:
        """What the mean loss of the global batch averages over; `batch.loss_weight` is this rank's part of it.

        A collective if the task says what counts: nobody knows what the others have.
        """
        if batch.weights is None:
            return batch.share.global_batch_size
        self.enter(Phase.SYNCHRONIZING)
        return self.group.sum_floats([batch.loss_weight if self.dp_info.owns_loss else 0.0])[0]

    def weight(self, batch: Batch, ranks: int) -> float:
        """The factor on this rank's mean loss with which the sum of all gradients, divided by `ranks`, is that of the global
        batch's mean loss. A collective as `total` is."""
        total = self.total(batch)
        return batch.loss_weight * ranks / total if total else 0.0

    def backward(self, batch: Batch, share_of: float) -> Tensor:
        """Gradients of the batch's mean loss times `share_of` (see `weight`), added to those that are there. Gives the mean loss."""
        parts: list[Tensor] = []
        self._keep_buffers()
        for micro in self.passes(batch):
            with nullcontext() if micro.is_last else self.unsynchronised():
                loss = self.loss(micro)
                require_finite(loss, batch.share.step, self.group.rank)
                if not self._tries:
                    self.enter(Phase.BACKWARD)
                torch.autograd.backward(self.precision.scale_loss(_times(loss, micro.loss_fraction * share_of)))
            parts.append(_times(loss.detach(), micro.loss_fraction).float())
        return sum(parts[1:], parts[0])

    def update(self) -> bool:
        """One step of optimizer and schedule with the gradients that are there. False: it was left out, they overflowed."""
        self.before_update()
        self.enter(Phase.UPDATING)
        taken = self.precision.step_optimizer(self.optimizer, self.config.max_grad_norm, self.model.parameters())
        if self.schedule is not None:
            self.schedule.step()
        self._before = {}
        return taken

    def unsynchronised(self) -> AbstractContextManager[None]:
        """Inside, backward passes add up gradients and exchange nothing."""
        return nullcontext()

    def loss(self, batch: Batch | Microbatch) -> Tensor:
        """Of a part of the batch, with its graph."""
        self.enter(Phase.SYNCHRONIZING)
        with self.precision.autocast():
            outputs = call_model(self.forward_model, batch.inputs)
            loss = zero_loss(outputs) if batch.empty else self.task.loss(outputs, batch.targets)
        if not isinstance(loss, Tensor) or loss.dim() != 0 or not loss.requires_grad:
            raise TaskError(
                f"Task: loss must give a scalar tensor that depends on the parameters, got {_describe(loss)}"
            )
        return loss

    @override
    def rollback(self) -> None:
        for name, value in self.model.named_buffers():
            before = self._before.get(name)
            if before is not None and before.shape == value.shape:  # else a cache, made anew for another length
                value.copy_(before)
        self._before = {}
        self.optimizer.zero_grad(set_to_none=True)

    def _keep_buffers(self) -> None:
        """A forward pass changes batch statistics; parameters change only when all gradients have arrived."""
        self._before = {name: value.clone() for name, value in self.model.named_buffers()}

    @override
    def state_dict(self) -> Mapping[str, Any]:
        state = {"model": dict(bare(self.model).state_dict()), "optimizer": self.optimizer.state_dict()}
        state |= {"schedule": self.schedule.state_dict()} if self.schedule is not None else {}
        return state | self.precision.state_dict()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._before = {}
        self.optimizer.zero_grad(set_to_none=True)
        bare(self.model).load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["optimizer"])
        if self.schedule is not None:
            self.schedule.load_state_dict(state["schedule"])
        self.precision.load_state_dict(state)

    def share_scale(self) -> None:
        """A collective. Ranks scale their losses by themselves; where that has to be alike, rank 0's counts."""
        if scale := self.precision.state_dict():
            self.precision.load_state_dict(json.loads(self.group.broadcast_bytes(json.dumps(scale).encode())))

    @override
    def replicated_tensors(self) -> Sequence[Tensor]:
        return list(self.model.parameters())

    @override
    def fingerprint(self) -> Fingerprint:
        tensors = {name: value for name, value in bare(self.model).state_dict().items() if isinstance(value, Tensor)}
        return Fingerprint(
            parameters=tuple(
                ParameterShape(n, str(t.dtype).removeprefix("torch."), tuple(t.shape)) for n, t in tensors.items()
            ),
            optimizer=_kind(self.optimizer),
            schedule=_kind(self.schedule) if self.schedule is not None else "",
        )

    @property
    @override
    def learning_rate(self) -> float | None:
        return rate_of(self.optimizer.param_groups)

    @override
    def evaluation_model(self) -> nn.Module:
        """Buffers (batch statistics) differ between ranks until the next forward pass: rank 0's count."""
        self.group.broadcast_tensors(lasting(self.model))
        return self.model

    def _forward_begins(self, _: nn.Module, *inputs: Any) -> None:
        """Called after what a wrapper around the model does first: what comes now waits for nobody."""
        if self.model.training:
            self._tries = self._tries_kernels(inputs)
            if self._tries or not (self._waits_inside and self.mixes):
                self.enter(Phase.STARTING if self._tries else Phase.FORWARD)
            if self._waits_inside and not self._tries:  # what came before tells all the same who is slow
                self.enter(Phase.SYNCHRONIZING)

    def _tries_kernels(self, inputs: Any) -> bool:
        """With `torch.backends.cudnn.benchmark` a GPU does so for each new shape, such as the last batch of an epoch. That is slow, and no hang."""
        if self.device.type != "cuda" or not torch.backends.cudnn.benchmark:
            return False
        shapes = tuple(value.shape for value in tree_leaves(inputs) if isinstance(value, Tensor))
        if shapes in self._tried or len(self._tried) >= _SHAPES:
            return False
        self._tried.add(shapes)
        return True


def bare(model: nn.Module) -> nn.Module:
    """Without what torch.compile has put around it, whose word would be in every name of a checkpoint."""
    inner = getattr(model, "_orig_mod", None)
    return bare(inner) if isinstance(inner, nn.Module) else model


def passing(model: nn.Module) -> set[str]:
    """Names of the buffers that do not belong to its state: what a rank has noted for itself, of any size, or has yet to note."""
    return {
        f"{path}.{name}" if path else name
        for path, module in model.named_modules()
        for name in module._non_persistent_buffers_set
    }


def lasting(model: nn.Module) -> Iterator[Tensor]:
    """Buffers that belong to its state."""
    for module in model.modules():
        for name, buffer in module.named_buffers(recurse=False):
            if name not in module._non_persistent_buffers_set:
                yield buffer


def rate_of(groups: Sequence[Mapping[str, Any]]) -> float | None:
    """A number or a tensor, as the optimizer has it."""
    rate = groups[0].get("lr")
    return float(rate) if rate is not None else None


def _times(loss: Tensor, factor: float) -> Tensor:
    """Mostly it is 1, and an operation with its place in the graph is felt in a short step."""
    return loss if factor == 1.0 else loss * factor


def _kind(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}"


def _describe(loss: object) -> str:
    if not isinstance(loss, Tensor):
        return type(loss).__name__
    return f"one of shape {tuple(loss.shape)}" if loss.dim() else "one without a gradient"
