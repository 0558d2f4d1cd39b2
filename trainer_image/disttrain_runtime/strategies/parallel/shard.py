"""A model of which a rank holds a part: what pipeline, FSDP and tensor parallel have in common.

The task's model stays on the CPU as it was built: a group that has no checkpoint starts from it again. Each group makes its own
parts of a copy. Tensors of other stages have no memory (device `meta`), get no gradient, and the optimizer passes them by: so its
state has the same names in every split, and a checkpoint is the whole model's, whoever held what.
"""

from __future__ import annotations

import json
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.experimental import implicit_replication
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.checkpoint.slices import merge_shards
from disttrain_runtime.checkpoint.snapshot import SHARD_KEY_PREFIX
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.recovery.state_transfer import gather_state
from disttrain_runtime.strategies.compression.half import Narrow, narrowing, remembers
from disttrain_runtime.strategies.compression.sharded import PartCompressor
from disttrain_runtime.strategies.parallel.dtensor import (
    copy_from_full,
    from_local_like,
    get_local_slice,
    is_sharded,
    shard_optimizer_state,
    to_local,
    to_local_value,
)
from disttrain_runtime.strategies.parallel.source_model import check_state_is_tensors
from disttrain_runtime.strategies.parallel.stale_model import StaleModelGuard
from disttrain_runtime.strategies.precision import Precision
from disttrain_runtime.strategies.replica import Replica, bare
from disttrain_runtime.strategies.strategy import OWN
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

_CUT = "cut"
_EPSILON = 1e-6
"""As in torch.nn.utils.clip_grad_norm_."""


class ShardedStrategy(Replica):
    """A rank dies and takes its part along: see `buddies`."""

    is_sharded = lockstep = True

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        self._layout: Mapping[str, Any] = {}
        self._ready = self._overflowed = False
        self._compressor: PartCompressor | None = None
        self.shard_index = 0
        """Which part this is: of the group in which it was cut."""
        check_state_is_tensors(task.model)
        self._state_names = list(bare(task.model).state_dict())
        super().__init__(task, config, device)
        self._stale_guard = StaleModelGuard(task.model)
        # The optimizer factory is given the original's parameters, and may read them to initialize its state.
        self.task = replace(task, optimizer=self._stale_guard.suspended()(task.optimizer))
        self._batch_norms.remove_hooks()

    @override
    def at_first(self, model: nn.Module) -> nn.Module:
        return model

    @override
    def warm_up(self, batch: Batch) -> None:
        """The parts are known only in a group."""

    @abstractmethod
    def part(self, model: nn.Module) -> nn.Module:
        """Keep this rank's part of a copy of the model, on its device. A collective."""

    @property
    @abstractmethod
    def num_shards(self) -> int:
        """How many ranks of the present group hold a whole model together: rank r holds part r modulo this."""

    def find_remote_modules(self) -> Collection[nn.Module]:
        """Return the modules of `self.model` whose forward pass runs only on other ranks."""
        return ()

    def cuts(self) -> Mapping[str, Any]:
        """What else decides which rank holds what: plain values."""
        return {}

    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        """Cut the next model as this layout says, if ranks could come to another one by themselves."""

    def layout(self) -> Mapping[str, Any]:
        """How the model that is here was cut."""
        return self._layout

    def cut_anew(self) -> None:
        """Begin with this rank's part of a copy of the task's model. A collective."""
        self.precision, unsent = Precision(self.config.precision, self.device), self._unsent()
        with self._stale_guard.suspended():
            model = self._stale_guard.copy_model()
            modules = list(model.modules())
            self.adopt(self.part(model))
            self._stale_guard.track(modules, self.find_remote_modules())
        self._ready = False
        self._layout, self.shard_index = {"parts": self.num_shards, **self.cuts()}, self.group.rank % self.num_shards
        self.keys_stable_until_update = frozenset({self._key})
        if self.remembers:
            self._compressor = PartCompressor(self.config, self.model, self._unshared(), self.twins())
            self._go_on_with(unsent)

    @property
    def remembers(self) -> bool:
        """Whether compression leaves something for later that has to be kept."""
        return remembers(self.config.compression)

    def _unshared(self) -> dict[str, nn.Parameter]:
        """What no other rank of this replica has the same of. Compression would make of that something else on each of them."""
        here = {n: p for n, p in self.model.named_parameters() if p.requires_grad and not p.is_meta}
        return here if TENSOR not in self.cut_axes() else {name: p for name, p in here.items() if is_sharded(p, TENSOR)}

    def twins(self) -> dist.ProcessGroup:
        """The ranks that hold this part, one in each replica."""
        raise NotImplementedError

    def _unsent(self) -> dict[str, Any]:
        """What compression has left for later and goes on from, and of which part."""
        if self._compressor is None:
            return {}
        cut = json.dumps([self._layout, self.shard_index])
        return {_CUT: cut, **self._compressor.state_dict(), **self._compressor.rank_local_state()}

    def _go_on_with(self, unsent: Mapping[str, Any]) -> None:
        """Of another part it would be of no use."""
        if self._compressor is not None and unsent.get(_CUT) == json.dumps([self._layout, self.shard_index]):
            self._compressor.load_state_dict(unsent)
            self._compressor.load_rank_local_state([unsent], 0, 1)

    @property
    def donor(self) -> bool:
        """Whether this rank gives a whole state the tensors that are not cut."""
        return self.group.is_rank_zero

    @override
    def broadcast_initial_state(self) -> None:
        with self._stale_guard.suspended():
            self.group.broadcast_tensors(t for t in self.task.model.state_dict().values() if isinstance(t, Tensor))
            self._compressor = None
            self.cut_anew()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        """Nothing is alike on all ranks; see `whole`."""
        return {}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        raise AssertionError("parts are loaded from a whole state")

    @property
    @override
    def num_checkpoint_writers(self) -> int:
        return self.num_shards if self._compressor is None else self.group.world_size

    @override
    def checkpoint_state(self) -> Mapping[str, Any]:
        """This rank's part, each tensor with its place in the whole. Of what several ranks hold one gives it."""
        own = {f"{OWN}{self.group.rank}": self._unsent()} if self._compressor is not None else {}
        return own if self.group.rank >= self.num_shards else {self._key: self._state(self._given), **own}

    @property
    def _key(self) -> str:
        return f"{SHARD_KEY_PREFIX}{self.group.rank}"

    def _given(self, held: Mapping[str, Any]) -> dict[str, Any]:
        found = {name: get_local_slice(value) if isinstance(value, DTensor) else value for name, value in held.items()}
        return {
            name: value
            for name, value in found.items()
            if value is not None and (self.donor or not isinstance(value, Tensor) or not value.dim())
        }

    @override
    def full_state_dict(self) -> Mapping[str, Any]:
        mine: Mapping[str, Any] = self.checkpoint_state().get(self._key, {"model": {}})
        found = gather_state({"model": mine["model"]}, self.group)
        if not self.group.is_rank_zero:
            return {}
        model = merge_shards(found)["model"]
        return {"model": {name: model[name] for name in self._state_names}}

    @override
    def forward_mutable_tensors(self) -> Iterable[Tensor]:
        return [to_local(tensor) for tensor in self._tensors().values()]

    @override
    def load_checkpoint_state(self, whole: Mapping[str, Any]) -> None:
        self._compressor = None
        self.cut_anew()
        for key, tensors in self._held().items():
            for name, tensor in tensors.items() if key in whole else ():
                copy_from_full(tensor, whole[key][name])
        parameters = self._parameters()
        entries = whole["optimizer"]["state"]
        mine = {i: shard_optimizer_state(entry, parameters[i]) for i, entry in entries.items() if i in parameters}
        self.optimizer.load_state_dict({**whole["optimizer"], "state": mine})
        if self.schedule is not None:
            self.schedule.load_state_dict(whole["schedule"])
        self.precision.load_state_dict(whole)
        self._go_on_with(whole.get(f"{OWN}{self.group.rank}", {}))

    def shard_state_dict(self) -> dict[str, Any]:
        """What this rank holds, with the live tensors, as they lie here: no rank is asked."""
        remembered = self._compressor.state_dict() if self._compressor is not None else {}
        return {**self._state(lambda held: {name: to_local_value(value) for name, value in held.items()}), **remembered}

    def _state(self, told: Callable[[Mapping[str, Any]], Mapping[str, Any]]) -> dict[str, Any]:
        """What is here, as it is to be told, and beside it what is alike on all ranks."""
        state = {
            **{key: told(tensors) for key, tensors in self._held().items()},
            "optimizer": {**self.optimizer.state_dict(), "state": {i: told(m) for i, m in self._moments().items()}},
            **self.precision.state_dict(),
        }
        return state | ({"schedule": self.schedule.state_dict()} if self.schedule is not None else {})

    def load_shard_state_dict(self, part: Mapping[str, Any]) -> None:
        """Become what `shard_state_dict` said on a rank that held the same part of an equal cut. A collective."""
        self.cut_anew()
        with torch.no_grad():
            for key, tensors in self._held().items():
                for name, tensor in tensors.items():
                    to_local(tensor).copy_(part[key][name])
        self.load_moments(part["optimizer"])
        if self.schedule is not None:
            self.schedule.load_state_dict(part["schedule"])
        self.precision.load_state_dict(part)
        if self._compressor is not None:
            self._compressor.load_state_dict(part)

    def load_moments(self, state: Mapping[str, Any]) -> None:
        """The optimizer's state, of plain tensors."""
        held = self._parameters()
        mine = {
            i: {name: from_local_like(v, held[i]) for name, v in entry.items()} for i, entry in state["state"].items()
        }
        self.optimizer.load_state_dict({**state, "state": mine})

    @override
    def rollback(self) -> None:
        self._ready = False
        if self._compressor is not None:
            self._compressor.settle(taken=False)
        super().rollback()

    @override
    def update(self) -> bool:
        """In `lockstep` all ranks wait for each other in `before_update`. So once one of them has updated its part, none lacks
        anything to update its own: who is broken off while it waits can still do it (`complete`)."""
        self._overflowed = self._overflows()
        if self.config.max_grad_norm is not None and not self._overflowed:
            self.enter(Phase.BACKWARD)
            self._clip(self.config.max_grad_norm)
        self.take()
        return not self._overflowed

    def take(self) -> None:
        """The step that the gradients say."""
        self._ready = self.lockstep  # else that a peer is ahead does not say that its gradients have reached this GPU
        self.before_update()
        self.commit_update()

    def _overflows(self) -> bool:
        """Gradients lose the loss's scale. Whether those of any part of the model overflowed: then no rank takes the step."""
        if self.config.precision != "fp16":
            return False
        self.enter(Phase.BACKWARD)
        sound = self.precision.unscale_gradients(
            to_local(p.grad) for p in self.model.parameters() if p.grad is not None
        )
        return self.anywhere(not sound)

    def anywhere(self, found: bool) -> bool:
        """Whether it is so on any rank that must step alike. A collective."""
        return bool(self.group.all_reduce_max([found])[0])

    @property
    def has_pending_update(self) -> bool:
        """Broken off with all that an update needs, and before it."""
        return self._ready

    def commit_update(self) -> None:
        """Update this rank's part. Asks nobody."""
        self.enter(Phase.UPDATING)
        self._ready = False
        if self._compressor is not None:
            self._compressor.settle(taken=not self._overflowed)
        if not self._overflowed:
            # On a GPU all parameters are updated as one list, those that are cut and those that are whole.
            with implicit_replication():
                self.optimizer.step()
        self.precision.update_scale(self._overflowed)
        if self.schedule is not None:
            self.schedule.step()
        self._stale_guard.check_attributes()
        self._before = {}

    def norm_axes(self) -> Sequence[dist.ProcessGroup]:
        """Groups over which the model's parameters are spread whole, not cut."""
        return ()

    def cut_axes(self) -> Mapping[str, dist.ProcessGroup]:
        """The groups over which single parameters are cut, by the names of these axes in the parameters' meshes."""
        return {}

    def _clip(self, limit: float) -> None:
        """By the norm of the whole model's gradient."""
        gradients = [None if p.grad is None else to_local(p.grad) for p in self.model.parameters()]
        factor = (limit / (self.squares(gradients).sqrt() + _EPSILON)).clamp(max=1.0)
        for gradient in gradients:
            if gradient is not None:
                gradient.mul_(factor.to(gradient.dtype))

    def squares(self, values: Sequence[Tensor | None]) -> Tensor:
        """Their sum over the whole model, of this rank's parts of something that each parameter has, in the model's order. A collective.

        They are added up parameter by parameter, so the last bit does not depend on who holds what.
        """
        parameters = list(self.model.parameters())
        squares = torch.zeros(len(parameters), dtype=torch.float64, device=self.device)
        for number, value in enumerate(values):
            if value is not None:
                squares[number] = value.abs().double().square().sum()
        for axis, group in self.cut_axes().items():
            cut = torch.tensor([is_sharded(p, axis) for p in parameters], device=self.device)
            totals = squares.clone()
            dist.all_reduce(totals, group=group)
            squares = torch.where(cut, totals, squares)
        for group in self.norm_axes():
            dist.all_reduce(squares, group=group)
        return squares.sum()

    @override
    def replicated_tensors(self) -> Sequence[Tensor]:
        return ()

    @override
    def rank_local_tensors(self) -> Sequence[Tensor]:
        return [to_local(p) for p in self.model.parameters() if not p.is_meta]

    def beside(self) -> Mapping[str, Mapping[str, Tensor]]:
        """More tensors that are cut as the model's are, by their key in the state and the model's names."""
        return {}

    def over_replicas(self) -> None:
        """Gradients become their sums over the ranks that hold the same part."""
        if self._compressor is not None:
            named = dict(self.model.named_parameters())
            add_up([p for name, p in named.items() if name not in self._compressor], self.twins())
            own = {name: _gradient(p) for name, p in named.items() if name in self._compressor}
            self._compressor.add_up(own, self.precision.scale)
        elif self.twins().size() > 1:
            add_up(self.model.parameters(), self.twins(), self.narrow)

    @property
    def narrow(self) -> Narrow | None:
        """How gradients travel between replicas; None: as they are."""
        return narrowing(self.config)

    def _held(self) -> dict[str, Mapping[str, Tensor]]:
        return {"model": self._tensors(), **self.beside()}

    def _tensors(self) -> dict[str, Tensor]:
        """The model's, as far as they are here."""
        held = bare(self.model).state_dict()
        return {name: value for name, value in held.items() if isinstance(value, Tensor) and not value.is_meta}

    def _moments(self) -> dict[int, dict[str, Any]]:
        """The optimizer's state of the parameters that are here."""
        here = self._parameters()
        return {i: entry for i, entry in self.optimizer.state_dict()["state"].items() if i in here}

    def _parameters(self) -> dict[int, nn.Parameter]:
        """By their number in the optimizer, which is the same in every split."""
        ordered = [p for group in self.optimizer.param_groups for p in group["params"]]
        return {i: p for i, p in enumerate(ordered) if not p.is_meta}


def add_up(parameters: Iterable[nn.Parameter], group: dist.ProcessGroup, narrow: Narrow | None = None) -> None:
    """Gradients become their sums over a group: one all-reduce for each dtype. `narrow`: how they travel, if not as they are.

    A rank whose pass has left a parameter out adds zeros, if there is a gradient elsewhere: so who has which comes along.
    """
    by_dtype: dict[torch.dtype, list[nn.Parameter]] = {}
    for parameter in parameters:
        if parameter.requires_grad and not parameter.is_meta:
            by_dtype.setdefault(parameter.dtype, []).append(parameter)
    for held in by_dtype.values():
        there = [p.grad is not None for p in held]
        gradients = [_gradient(p) for p in held]
        flat = torch.cat([*(g.reshape(-1) for g in gradients), gradients[0].new_tensor(there)])
        if narrow is not None:
            flat = narrow(flat, group.size())
        dist.all_reduce(flat, group=group)
        *totals, anywhere = torch.split(flat, [*(g.numel() for g in gradients), len(held)])
        for gradient, total in zip(gradients, totals, strict=True):
            gradient.copy_(total.view_as(gradient))
        if not all(there):
            for parameter, known in zip(held, anywhere.tolist(), strict=True):
                parameter.grad = parameter.grad if known else None


def _gradient(parameter: nn.Parameter) -> Tensor:
    """What is here of it; zeros where a pass has left the parameter out."""
    if parameter.grad is None:
        parameter.grad = torch.zeros_like(parameter)
    return to_local(parameter.grad)
