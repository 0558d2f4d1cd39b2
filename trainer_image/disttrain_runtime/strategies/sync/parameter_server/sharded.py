"""Parameter servers where no rank has the whole model.

The ranks of a replica exchange in each step what their cut asks for. Between replicas each part of the model goes the way of
`parameter_server`, among the ranks that hold it: those of the first replicas serve it. Servers of all parts add up one number where
the whole gradient's norm is asked for.

Parameters are *exactly* `maxStaleness` updates late, or those of the last meeting. Ranks that share layers hold some parameters
alike, and these would part for good if one rank took an update sooner than its neighbour. So no clock decides anything.

A meeting happens on all ranks or on none, and a group that breaks goes back to the last one, as in `apart`.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import NONE, StrategyConfig
from disttrain_runtime.distributed.group import Group, new_p2p_group
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.errors import TaskError
from disttrain_runtime.recovery.state_transfer import recv_state, send_state
from disttrain_runtime.strategies.compression.half import Narrow, remembers
from disttrain_runtime.strategies.compression.payload import Letters
from disttrain_runtime.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.strategies.parallel.fsdp import FullyShard, let_go
from disttrain_runtime.strategies.parallel.pipeline.plan import Pipeline
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.parallel.tensor import TensorParallel
from disttrain_runtime.strategies.replica import bare
from disttrain_runtime.strategies.snapshot import Kept
from disttrain_runtime.strategies.strategy import OWN
from disttrain_runtime.strategies.sync.parameter_server.push_pull import Parts, Peers, ServerTopology, SyncInterval
from disttrain_runtime.strategies.sync.parameter_server.server import ShardServer, joined
from disttrain_runtime.strategies.sync.parameter_server.synchronizer import ages_of, is_sync_step, leg_length
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import Batch

_WHOSE, _STEP = "whose", "step"
_OF_WHOLE_TENSORS = (torch.optim.Adafactor, torch.optim.Muon)
"""torch's optimizers that make of a piece of a matrix something else than of the matrix."""


class Served(ShardedStrategy):
    """Comes before one of the ways to cut a model, and gives its gradients to servers."""

    def __init__(self, task: Task, config: StrategyConfig, device: torch.device) -> None:
        self._met, self._rest = Kept(), Kept()
        """At the last meeting: this rank's part, and what it had left to send."""
        self._route: ServerTopology | None = None
        """None: the next step lays it out, from what was kept."""
        self._leg: SyncInterval | None = None
        self._finished = 0
        """Steps, with the one under way."""
        self._ages: list[int] = []
        super().__init__(task, config, device)
        cut = config.parallelism
        if isinstance(self.optimizer, _OF_WHOLE_TENSORS) and (cut.tensor > 1 or cut.shard != NONE):
            raise TaskError(
                f"Task: {type(self.optimizer).__name__} needs whole matrices, and with parallelism.tensor or shard a parameter server has pieces of "
                "them: choose an optimizer that works element by element (SGD, AdamW), or leave synchronization.method out"
            )

    @override
    def is_sync_step(self, finished: int) -> bool:
        return is_sync_step(finished, self.task.total_steps)

    @override
    def join(self, group: Group) -> None:
        super().join(group)
        if self._leg is not None:
            self._leg.forsake()
        self._leg, self._channel = None, new_p2p_group()

    @override
    def cut_anew(self) -> None:
        super().cut_anew()
        self.keys_stable_until_update, self._route = frozenset(), None

    @property
    @override
    def remembers(self) -> bool:
        """Letters do that."""
        return False

    @property
    @override
    def narrow(self) -> Narrow | None:
        """Inside a replica gradients travel as they are."""
        return None

    @override
    def total(self, batch: Batch) -> float:
        """Servers take the mean over the replicas, not the sum."""
        return super().total(batch) / self.twins().size()

    @override
    def over_replicas(self) -> None:
        """Servers do that."""

    @override
    def step(self, batch: Batch) -> Tensor:
        self.enter(Phase.SYNCHRONIZING)
        if self._leg is None:
            self._route = self._route or self._laid_out()
            self._leg = SyncInterval(self._route, leg_length(batch.share.step, self.task.total_steps))
        self._finished = batch.share.step + 1
        self._ages.append(self._leg.pull())
        return super().step(batch)  # type: ignore[safe-super]  # that of the way to cut

    @override
    def update(self) -> bool:
        assert self._leg is not None and self._route is not None, "a step has begun"
        self._overflowed = self._overflows()
        self.enter(Phase.SYNCHRONIZING)
        gradients = [torch.zeros_like(p) if p.grad is None else p.grad for p in self._trained().values()]
        self._leg.push([to_local(gradient) for gradient in gradients], sound=not self._overflowed)
        self.optimizer.zero_grad(set_to_none=True)
        super().commit_update()  # scale and schedule go on; without gradients the optimizer does nothing
        if self.is_sync_step(self._finished):
            self.enter(Phase.EXCHANGING)
            self._leg.end()
            self._leg = None
            self._hear_servers(self._route)
            self.take()
        return not self._overflowed

    def _hear_servers(self, route: ServerTopology) -> None:
        """Their moments become this rank's, as their parameters have. A collective."""
        states: list[Mapping[str, Any]] = []
        for giver in route.peers.ranks[: route.parts.count]:
            if giver != self.group.rank:
                states.append(recv_state(self.group, giver))
                continue
            assert route.server is not None, "it is one of them"
            states.append(route.server.state_dict())
            for other in (rank for rank in route.peers.ranks if rank != giver):
                send_state(states[-1], self.group, other)
        if states:  # a stage may have nothing to train
            self.load_moments(joined(states)["optimizer"])

    @override
    def commit_update(self) -> None:
        """All have come to the meeting. Asks nobody."""
        self._ready = False
        self._met.keep(super().shard_state_dict())
        if self._route is not None and self._route.letters is not None:
            whose = self._whose(self._route.peers.own)
            self._rest.keep({_WHOSE: whose, _STEP: self._finished, **self._route.letters.rank_local_state()})

    def _trained(self) -> dict[str, torch.nn.Parameter]:
        """Those of which something is here."""
        named = bare(self.model).named_parameters()
        return {name: p for name, p in named if p.requires_grad and not p.is_meta and to_local(p).numel()}

    def _laid_out(self) -> ServerTopology:
        """Who serves what. A collective."""
        let_go(self.model)
        chosen, named = self.config.synchronization, self._trained()
        trained, twins = list(named.values()), dist.get_process_group_ranks(self.twins())
        values = [to_local(p.detach()) for p in trained]
        replicas = -(-(chosen.servers or self.group.world_size) // self.num_shards)
        parts = Parts.of([v.numel() for v in values], min(replicas, len(twins)))
        place = twins.index(self.group.rank)
        serving = self.group.all_gather_int(int(place < parts.count))
        peers = Peers(self.group.rank, twins, [rank for rank, serves in enumerate(serving) if serves], self._channel)
        server = self._server([trained[i] for i in parts.indices[place]]) if place < parts.count else None
        letters = self._letters(dict(zip(values, named, strict=True)), parts)
        return ServerTopology(peers, parts, values, server, letters, chosen.max_staleness or 0, punctual=True)

    def _server(self, own: list[torch.nn.Parameter]) -> ShardServer:
        shards = self.config.parallelism.tensor
        server = ShardServer(
            self.task, bare(self.model), own, self.config.max_grad_norm,
            scaled=self.config.precision == "fp16", copies=[1 if is_sharded(p, TENSOR) else shards for p in own],
        )  # fmt: skip
        server.load_state_dict(self._met.held())
        return server

    def _letters(self, names: Mapping[Tensor, str], parts: Parts) -> Letters | None:
        """A collective. What neighbours hold alike must lose the same on its way: so each parameter is compressed by itself, and what was left to
        send counts only if all of them have that of the same meeting."""
        if self.config.compression.method == NONE:
            return None
        neighbours, left = self.cut_axes().get(TENSOR), self._rest.give()
        rows = parts.divided(list(names))
        letters = Letters(self.config.compression, names, rows, rest=True, singly=neighbours is not None)
        step = left[_STEP] if left.get(_WHOSE) == self._whose(self.group.rank) else 0
        bounds = torch.tensor([step, -step], device=self.device)
        if neighbours is not None:
            dist.all_reduce(bounds, op=dist.ReduceOp.MAX, group=neighbours)
        letters.load_rank_local_state([left] if step and not bounds.sum() else [], 0, 1)
        return letters

    def _whose(self, rank: int) -> str:
        """What is left to send is of one part, of one replica."""
        return json.dumps([self._layout, rank])

    @override
    def shard_state_dict(self) -> dict[str, Any]:
        """As it was at the last meeting."""
        return self._met.held()

    @property
    @override
    def num_checkpoint_writers(self) -> int:
        return self.group.world_size if remembers(self.config.compression) else super().num_checkpoint_writers

    @override
    def checkpoint_state(self) -> Mapping[str, Any]:
        own = {f"{OWN}{self.group.rank}": self._rest.held()} if remembers(self.config.compression) else {}
        return {**super().checkpoint_state(), **own}

    @override
    def broadcast_initial_state(self) -> None:
        super().broadcast_initial_state()
        self._rest.keep({})
        self.commit_update()

    @override
    def load_checkpoint_state(self, whole: Mapping[str, Any]) -> None:
        super().load_checkpoint_state(whole)
        self._rest.keep(whole.get(f"{OWN}{self.group.rank}", {}))
        self.commit_update()

    @override
    def load_shard_state_dict(self, part: Mapping[str, Any]) -> None:
        super().load_shard_state_dict(part)
        self.commit_update()

    @override
    def reapply_hyperparameters(self, finished: int) -> None:
        super().reapply_hyperparameters(finished)
        self._route = None
        self.commit_update()

    @override
    def metrics(self) -> Mapping[str, float]:
        ages, self._ages = self._ages, []
        return ages_of(ages, self.group)


class TensorServed(Served, TensorParallel):
    """Layers are cut inside a replica."""


class PipelineServed(Served, Pipeline):
    """A replica is a pipeline."""

    inside = True


class ShardServed(Served, FullyShard):
    """`shard: hybrid`: a replica is a worker."""

    inside = True
