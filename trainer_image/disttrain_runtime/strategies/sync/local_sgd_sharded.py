"""Replicas of several ranks that train alone: the methods that exchange parameters, where no rank has the whole model.

The ranks of a replica exchange in each step what their cut asks for. At a meeting each part of the model becomes what `model_averaging` or
`di_lo_co` make of it, over the ranks that hold it, and replicas exchange nothing in between; or replicas `talk` between two meetings, as `gossip`,
`async_ring` and `round_robin` do, part by part. A replica weighs as much as the samples that it trained on.

A meeting happens on all ranks or on none: each finds out what its part becomes, then all agree, and only then does anybody change
(see `ShardedStrategy.commit_update`). A group that breaks goes back to the last meeting, of which each rank keeps a copy of its part.

Moments stay with each replica, but for modelAveraging. A checkpoint has those of the first one, and all go on from there with them.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import Room, weighted_sum
from disttrain_runtime.distributed.mesh import CUT, TENSOR
from disttrain_runtime.strategies.compression.half import Narrow, narrowing
from disttrain_runtime.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.strategies.parallel.fsdp import FullyShard, let_go
from disttrain_runtime.strategies.parallel.pipeline.plan import Pipeline
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.parallel.tensor import TensorParallel
from disttrain_runtime.strategies.replica import lasting
from disttrain_runtime.strategies.snapshot import Kept
from disttrain_runtime.strategies.strategy import OWN
from disttrain_runtime.strategies.sync.async_ring import Ring
from disttrain_runtime.strategies.sync.diloco import OUTER, DiLoCo, Outer, due, names_by_fragment
from disttrain_runtime.strategies.sync.global_params import UNTOLD, copy
from disttrain_runtime.strategies.sync.gossip import Pairs
from disttrain_runtime.strategies.sync.model_averaging import ModelAveraging
from disttrain_runtime.strategies.sync.moments import Moments
from disttrain_runtime.strategies.sync.round_robin import Turns
from disttrain_runtime.strategies.sync.synchronizer import Part, Talk, total
from disttrain_runtime.strategies.sync.unsynced_delta import Untold
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

TALKS: Mapping[str, type[Talk]] = {"gossip": Pairs, "asyncRing": Ring, "roundRobin": Turns}
"""Methods with which replicas exchange something between two meetings."""


class Apart(ShardedStrategy):
    """Comes before one of the ways to cut a model, and makes its steps those of one replica."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        chosen = config.synchronization
        self._outer = Outer.of(chosen) if config.uses_outer_optimizer else None
        self.every = chosen.every_steps or (DiLoCo if chosen.method == "diLoCo" else ModelAveraging).default_every
        self._talks = TALKS.get(chosen.method)
        self._talk: Talk | None = None
        """With the other replicas; None: they talk at meetings only."""
        self.synchronous_steps = chosen.synchronous_steps or 0
        self._velocity: dict[str, Tensor] = {}
        self._met = Kept()
        """This rank's part at the last meeting."""
        self._untold = Untold([()], "")
        """What this replica has beyond the common model."""
        self._counted, self._finished = 0.0, 0
        """What this replica has trained on since then; steps, with the one under way."""
        self._newest = self._share = 0.0
        """What it has trained on in that one, and which part of all samples."""
        self._become: Callable[[], None] = _nothing
        """Makes of this part what the exchange says."""
        super().__init__(task, config, device)

    def partners(self) -> dist.ProcessGroup | None:
        """The ranks of this replica that have samples of their own. None: all have the same."""
        return None

    @override
    def is_sync_step(self, finished: int) -> bool:
        every = self.every
        if self._talks is not None:
            every = self._talks.meets_every(self.config.synchronization, self.twins().size())
        return bool(self._due(finished, every))

    def _due(self, finished: int, every: int) -> list[int]:
        """Fragments that are exchanged after so many steps. All but diLoCo have one."""
        return due(finished, self.task.total_steps, every, len(self._untold.fragments), self.synchronous_steps)

    @override
    def cut_anew(self) -> None:
        super().cut_anew()
        self.keys_stable_until_update = frozenset()
        self._rooms, self._moments_of_all = defaultdict[int, Room](Room), Moments(self.twins(), self.device)
        fragments = names_by_fragment(self.model, self.config.synchronization)
        self._untold = Untold(fragments, json.dumps([self._layout, self.group.rank, self.group.world_size]))
        if self._outer is not None:
            trained = self.model.named_parameters()
            self._velocity = {n: torch.zeros_like(p) for n, p in trained if p.requires_grad and not p.is_meta}
        if self._talks is not None:
            self._talk = self._talks(self.config, self._held_part())

    @property
    @override
    def remembers(self) -> bool:
        """What a talk leaves out stays in the replica, and at a meeting all of it is told."""
        return self._talks is None and super().remembers

    def _held_part(self) -> Part:
        """What of the parameters that train is here."""
        here = {name: p for name, p in self.model.named_parameters() if p.requires_grad and not p.is_meta}
        alone = self._unshared()
        ordered = {name: here[name] for name in [*alone, *(name for name in here if name not in alone)]}
        live = {name: to_local(p.detach()) for name, p in ordered.items()}

        def squares(values: Sequence[Tensor]) -> Tensor:
            held = dict(zip(map(id, ordered.values()), values, strict=True))
            return self.squares([held.get(id(p)) for p in self.model.parameters()])

        names = {live[name]: name for name in alone}
        return Part(list(live.values()), names, self.device, self.twins(), self.anywhere, squares)

    @override
    def beside(self) -> Mapping[str, Mapping[str, Tensor]]:
        return {OUTER: self._velocity} if self._outer is not None else {}

    @override
    def broadcast_initial_state(self) -> None:
        super().broadcast_initial_state()
        self._keep()

    @override
    def load_checkpoint_state(self, whole: Mapping[str, Any]) -> None:
        super().load_checkpoint_state(whole)
        self._take_untold(whole.get(f"{OWN}{self.group.rank}", {}))
        self._keep()

    @override
    def load_shard_state_dict(self, part: Mapping[str, Any]) -> None:
        before = self.shard_index
        super().load_shard_state_dict(part)
        new, self.shard_index = (
            self.shard_index,
            before,
        )  # if a peer dies before all is here, what was kept is still of the old one
        self._share_moments()
        self._take_untold(part)
        self._keep()
        self.shard_index = new

    def _take_untold(self, state: Mapping[str, Any]) -> None:
        """Go on with what this replica has not told, if all of its ranks have it. A collective."""
        told = state.get(UNTOLD, {})
        if self._untold and not self.anywhere(not self._untold.fits(told)):
            self._untold.load_state_dict(told)

    @property
    @override
    def num_checkpoint_writers(self) -> int:
        return self.group.world_size if self._untold else super().num_checkpoint_writers

    @override
    def checkpoint_state(self) -> Mapping[str, Any]:
        found, key = super().checkpoint_state(), f"{OWN}{self.group.rank}"
        return {**found, key: {**found.get(key, {}), UNTOLD: self._untold.state_dict()}} if self._untold else found

    def _share_moments(self) -> None:
        """A collective. Ranks of a replica may have them from several replicas; of what they hold alike they must be alike, or it would part."""
        if (ranks := self.cut_axes().get(TENSOR)) is None:
            return
        held = [(p, self.optimizer.state) for p in self._parameters().values() if not is_sharded(p, TENSOR)]
        there = torch.tensor([p in state for p, state in held], dtype=torch.int64, device=self.device)
        dist.all_reduce(there, op=dist.ReduceOp.MIN, group=ranks)
        for (parameter, state), known in zip(held, there.tolist(), strict=True):
            if not known:  # a layer that only some replicas have used
                state.pop(parameter, None)
                continue
            for value in (v for _, v in sorted(state[parameter].items()) if isinstance(v, Tensor)):
                told = to_local(value).to(self.device)  # steps are counted on the CPU
                dist.broadcast(told, group=ranks, group_src=0)
                to_local(value).copy_(told)

    @override
    def reapply_hyperparameters(self, finished: int) -> None:
        super().reapply_hyperparameters(finished)
        self._keep()

    @override
    def shard_state_dict(self) -> dict[str, Any]:
        """As it was at the last meeting: what came after it is this replica's own."""
        return self._met.held()

    @override
    def rollback(self) -> None:
        super().rollback()
        self._become = _nothing

    @override
    def total(self, batch: Batch) -> float:
        """Of this replica's share. Each step asks once, before its first pass, and so it is counted here."""
        if self._untold:
            let_go(self.model)
            self._untold.go_on(self._live())
        found = [float(batch.loss_weight), batch.share.num_samples]
        if (partners := self.partners()) is not None:
            self.enter(Phase.SYNCHRONIZING)
            found = total(found, partners, self.device)
        self.count(batch.share.step, found[0], found[1] / batch.share.global_batch_size)
        return found[0]

    def count(self, step: int, own: float, share: float) -> None:
        """What this replica trains on in a step, and which part of all samples that is."""
        self._finished, self._newest, self._share = step + 1, own, share
        self._counted += own

    @override
    def over_replicas(self) -> None:
        """Not the gradients."""

    @property
    @override
    def narrow(self) -> Narrow | None:
        """Inside a replica gradients travel as they are."""
        return None

    @override
    def anywhere(self, found: bool) -> bool:
        told = torch.tensor([int(found)], device=self.device)
        for ranks in (*self.norm_axes(), *self.cut_axes().values()):
            dist.all_reduce(told, op=dist.ReduceOp.MAX, group=ranks)
        return bool(told)

    @override
    def take(self) -> None:
        is_sync_step = self.is_sync_step(self._finished)
        if self._talk is None:
            super().commit_update()
        else:
            self._talk.move(super().commit_update, self._share)
            self.enter(Phase.SYNCHRONIZING)
            if not is_sync_step:
                self._talk.exchange(self._finished, self._newest)
        if is_sync_step:
            self.enter(Phase.EXCHANGING)
            self._become = self._exchanged()
            super().take()

    @override
    def commit_update(self) -> None:
        """Become what the exchange has said. Asks nobody."""
        self._ready = False
        self._become()
        self._become = _nothing
        if self._compressor is not None:
            self._compressor.settle(taken=True)
        self._keep()

    @torch.no_grad()
    def _exchanged(self) -> Callable[[], None]:
        """Find out what this part becomes. A collective, which changes nothing that `undo` and the copy do not bring back."""
        twins = self.twins()
        (counted,) = total([self._counted], twins, self.device)
        weight = self._counted / counted if counted else 1 / twins.size()
        self.share_scale()
        buffers = [to_local(b) for b in lasting(self.model) if b.is_floating_point() and not b.is_meta]
        live = self._live()
        if self._outer is None and self._talk is None:
            if self.config.precision == "fp16" and total([float(not self.optimizer.state)], twins, self.device)[0]:
                self.optimizer.state.clear()  # as modelAveraging does: a replica has had nothing but overflows so far
            moments = self._moments_of_all.alike(super().shard_state_dict()["optimizer"]["state"])
            tensors = [*buffers, *live.values(), *moments]
            return partial(copy, weighted_sum(tensors, weight, self._rooms[0], over=twins), tensors)
        means = weighted_sum(buffers, weight, over=twins)
        if self._talk is not None:
            means += self._talk.agree(self._finished, self._newest)
            return partial(copy, means, [*buffers, *self._talk.part.live])
        common: Mapping[str, Tensor] = self._met.held()["model"]
        self._untold.count(*((self._counted, counted) if counted else (1, twins.size())))
        told = {f: self._untold.part(f, live) for f in self._due(self._finished, self.every)}
        deltas = {f: self._changes(f, part, common) for f, part in told.items()}

        def become() -> None:
            copy(means, buffers)
            self._untold.lay_aside(live, common, told)
            for f, part in told.items():
                self._step_outside(part, common, deltas[f])

        return become

    def _live(self) -> dict[str, Tensor]:
        """What is here of the parameters that train."""
        return {n: to_local(p) for n, p in self.model.named_parameters() if p.requires_grad and not p.is_meta}

    def _changes(self, fragment: int, live: Mapping[str, Tensor], common: Mapping[str, Tensor]) -> list[Tensor]:
        """The outer gradients of all replicas together."""
        weight = self._untold.samples[fragment].weight
        if self._compressor is None:
            before, narrow = [common[name] for name in live], narrowing(self.config, progress=True)
            return weighted_sum(before, weight, self._rooms[fragment], list(live.values()), narrow, self.twins())
        changes = {name: (common[name] - value) * weight for name, value in live.items()}
        rest = [change for name, change in changes.items() if name not in self._compressor]
        copy(weighted_sum(rest, 1.0, over=self.twins()), rest)
        compressed = {name: change for name, change in changes.items() if name in self._compressor}
        self._compressor.add_up(compressed, fragment=fragment)
        return list(changes.values())

    @torch.no_grad()
    def _step_outside(self, live: Mapping[str, Tensor], common: Mapping[str, Tensor], deltas: Sequence[Tensor]) -> None:
        """Parameters, by the outer optimizer."""
        assert self._outer is not None, "diLoCo has one"
        for (name, value), delta in zip(live.items(), deltas, strict=True):
            value.copy_(common[name])
            self._outer.step(value, to_local(self._velocity[name]), delta)

    def _keep(self) -> None:
        self._met.keep({**super().shard_state_dict(), UNTOLD: self._untold.state_dict()})
        self._counted = 0.0
        if self._talk is not None:
            self._talk.begin()

    @override
    def metrics(self) -> Mapping[str, float]:
        return self._talk.metrics(self.group) if self._talk is not None else super().metrics()


class TensorApart(Apart, TensorParallel):
    """Layers are cut inside a replica."""


class PipelineApart(Apart, Pipeline):
    """A replica is a pipeline; with `shard: hybrid` the ranks of a stage share parameters, not samples."""

    inside = True

    @override
    def partners(self) -> dist.ProcessGroup | None:
        return self.cut_axes().get(CUT)


class ShardApart(Apart, FullyShard):
    """`shard: hybrid`: a replica is a worker, and its ranks share parameters, not samples."""

    inside = True

    @override
    def partners(self) -> dist.ProcessGroup | None:
        return self._mesh.get_group(CUT)


def _nothing() -> None:
    """No meeting is under way."""
