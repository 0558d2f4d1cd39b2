"""The parameter server method: ranks push gradients, and servers average them, update and send the parameters back.

See Li et al. 2014, "Scaling Distributed Machine Learning with the Parameter Server". The servers of a shard are the
ranks that hold it in the first k replicas. Each trains like any other rank, and also owns a partition of the shard's
parameters and their optimizer state. This needs no other kind of pod and leaves no processor idle.

    rank → server: g      server, with g from all D replicas: p ← optimizer(p, mean g)      server → rank: p

For N parameters, all ranks together send 2 (D-1) · 4N bytes per step, whatever k is. k = D spreads them evenly, like a
ring. Compression applies to gradients only, because compressing the parameters would change the model.

**Staleness.** Step t may begin when every partition has at least t - s updates (Ho et al. 2013, "More Effective
Distributed ML via a Stale Synchronous Parallel Parameter Server"), and s = 0 is synchronous training. Update t always
uses the gradients of step t from all replicas, so only the age of the parameters depends on s. An unsharded model takes
updates as soon as they arrive. A sharded model is exactly s updates behind, because tensor-parallel ranks hold copies
of some parameters, which would diverge if one rank took an update earlier than another.

**Loss scaling.** Each replica scales its own loss and sends unscaled gradients. An overflow makes them infinite, and
all servers skip that step. At a sync point, all ranks adopt the smallest scale.

**Sync points.** Every `SYNC_EVERY_STEPS` steps, the ranks wait for all updates, and the servers send their optimizer
state to all replicas. Training can resume from there whichever rank fails, also with another number of servers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any

from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.distributed.state_transfer import broadcast_state, recv_state, send_state
from disttrain_runtime.task.strategies.compression import Compressor, is_stateful, make_compressor
from disttrain_runtime.task.strategies.parallel.dtensor import is_sharded
from disttrain_runtime.task.strategies.parallel.shard import unwrap_compiled
from disttrain_runtime.task.strategies.sync.parameter_server.push_pull import ServerTopology, SyncInterval
from disttrain_runtime.task.strategies.sync.parameter_server.server import Server, partition_parameters
from disttrain_runtime.task.strategies.sync.synchronizer import (
    LossScope,
    NoisePlacement,
    StepInfo,
    SyncContext,
    Synchronizer,
)
from disttrain_runtime.task.strategies.train_state import OPTIMIZER

SYNC_EVERY_STEPS = 16
"""Steps between sync points. The optimizer state is sent this often."""


class ParameterServer(Synchronizer):
    """One rank's side of the method. Every rank is a worker, and the ranks of the first replicas are also servers.

    The rank's own optimizer never steps. It only holds the servers' state as of the last sync point, from which
    snapshots and checkpoints are made and new servers start.
    """

    loss_scope = LossScope.GLOBAL_MEAN
    has_local_steps = True
    owns_update = True
    uses_channel = True
    noise_placement = NoisePlacement.ONCE

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        self.is_asynchronous = bool(self.config.synchronization.max_staleness) and not self.shard.is_sharded
        self.has_rank_local_state = is_stateful(self.config.compression)
        self._compressor: Compressor | None = None
        self._server: Server | None = None
        self._interval: SyncInterval | None = None
        self._staleness_per_step: list[int] = []

    @override
    def join(self, group: Group) -> None:
        assert self.channel is not None
        shard = self.shard
        params = {name: value for name, value in shard.params.items() if value.numel()}
        self._names = list(params)
        serving_replicas = -(-(self.config.synchronization.servers or group.world_size) // shard.count)
        if self.needs_whole_model:
            serving_replicas = 1
        partitions = partition_parameters(
            [value.numel() for value in params.values()], min(serving_replicas, shard.num_replicas)
        )
        is_server = group.all_gather_int(int(shard.replica_index < len(partitions)))
        self._topology = ServerTopology(
            rank=group.rank,
            replica_ranks=range(shard.index, group.world_size, shard.count),
            all_servers=[rank for rank, serves in enumerate(is_server) if serves],
            channel=self.channel,
            params=list(params.values()),
            partitions=partitions,
        )
        self._compressor = make_compressor(
            self.config.compression,
            params,
            buckets=[[self._names[i] for i in indices] for indices in partitions],
            per_parameter=TENSOR in shard.shard_groups,
        )

    @override
    def is_sync_step(self, finished: int) -> bool:
        return finished % SYNC_EVERY_STEPS == 0 or finished == self.total_steps

    @override
    def before_forward(self, step: int) -> None:
        self.hooks.enter(Phase.SYNCHRONIZING)
        if self._interval is None:
            self.shard.reshard()
            self._server = self._server or self._build_server()
            self._interval = SyncInterval(
                self._topology,
                self._server,
                self._compressor,
                length=next(n for n in range(1, SYNC_EVERY_STEPS + 1) if self.is_sync_step(step + n)),
                staleness=self.config.synchronization.max_staleness or 0,
                exact_staleness=self.shard.is_sharded,
            )
        self._staleness_per_step.append(self._interval.pull())

    @override
    def before_optimizer_step(self, step: StepInfo, *, overflowed: bool) -> None:
        assert self._interval is not None
        self.hooks.enter(Phase.SYNCHRONIZING)
        is_used = [self.shard.trainable[name].grad is not None for name in self._names]
        gradients = self.shard.materialize_gradients()
        self._interval.push([gradients[name] for name in self._names], is_used)
        if self._compressor is not None:
            self._compressor.discard() if overflowed else self._compressor.commit()

    @override
    def synchronize(self, step: StepInfo) -> None:
        assert self._interval is not None
        self._interval.finish()
        self._interval = None
        self.state.precision.synchronize_scale(self.group.all_gather_floats)
        self.shard.broadcast_from_first_replica(self.shard.buffers)
        for src in self._topology.replica_ranks[: len(self._topology.partitions)]:
            self._adopt_server_state(self._share_server_state(src)[OPTIMIZER])

    @override
    def rank_local_state_dict(self) -> Mapping[str, Any]:
        return {} if self._compressor is None else self._compressor.rank_local_state_dict()

    @override
    def load_rank_local_state_dict(
        self, states: Sequence[Mapping[str, Any]], replica_index: int, num_replicas: int
    ) -> None:
        if self._compressor is not None:
            self._compressor.load_rank_local_state_dict(states, replica_index, num_replicas)

    @override
    def metrics(self) -> Mapping[str, float]:
        """Return the mean and maximum staleness over all ranks and the steps since the last call. Collective."""
        values = self._staleness_per_step
        self._staleness_per_step = []
        total, steps = self.group.sum_floats([sum(values), len(values)])
        (largest,) = self.group.all_reduce_max([max(values, default=0)])
        return {"stalenessMean": total / steps, "stalenessMax": float(largest)} if steps else {}

    def _build_server(self) -> Server | None:
        """Return a server that starts from this rank's parameters and optimizer, or None if the rank is no server."""
        shard = self.shard
        partitions = self._topology.partitions
        if shard.replica_index >= len(partitions):
            return None
        partition = [shard.trainable[self._names[i]] for i in partitions[shard.replica_index]]
        server = Server(
            self.task,
            unwrap_compiled(shard.model),
            partition,
            self.config.max_grad_norm,
            skip_overflow=self.config.precision == "fp16",
            copies=[1 if is_sharded(param, TENSOR) else self.config.parallelism.tensor for param in partition],
        )
        server.load_state_dict(self.state.state_dict())
        return server

    def _share_server_state(self, src: int) -> Mapping[str, Any]:
        """Return the optimizer state of the server on rank `src`. Collective over the replica group."""
        state = {}
        if src == self.group.rank:
            assert self._server is not None
            state = {OPTIMIZER: self._server.get_optimizer_state()}
        if self.shard.count == 1:  # All ranks need it, and one broadcast is faster than separate transfers.
            return broadcast_state(state, self.group, src)
        if src != self.group.rank:
            return recv_state(self.group, src)
        for dst in self._topology.replica_ranks:
            if dst != src:
                send_state(state, self.group, dst)
        return state

    def _adopt_server_state(self, state: Mapping[str, Any]) -> None:
        """Put one server's state into the rank's optimizer, without the copy to the device that a load would make."""
        optimizer = self.state.optimizer
        params = [param for group in optimizer.param_groups for param in group["params"]]
        for index, entry in state["state"].items():
            optimizer.state[params[index]] = dict(entry)
        for group, served in zip(optimizer.param_groups, state["param_groups"], strict=True):
            group.update(deepcopy({key: value for key, value in served.items() if key != "params"}))
