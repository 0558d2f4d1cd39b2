"""The `diLoCo` method: after H local steps, an outer optimizer applies the replicas' mean change to a global model.

    Δ = Σ_r w_r (c - x_r)        v ← μ v + Δ        c ← c - η (Δ + μ v)        x_r ← c

Here c holds the global parameters, x_r the parameters of replica r, and w_r is its share of the samples. η and μ are
the outer learning rate and Nesterov momentum. See Douillard et al. 2023, "DiLoCo: Distributed Low-Communication
Training of Language Models". With η = 1 and μ = 0 this is model averaging in which only deltas are sent, which is how
`modelAveraging` runs with compression or worker-level privacy. Error feedback helps more here than with gradients,
because small changes add up over many steps (Sarfi et al. 2025, "Communication Efficient LLM Pre-training with
SparseLoCo").

As in the paper, each worker is one replica, whose ranks sum their gradients in every step.

With P fragments, each fragment of the model is exchanged every H steps, at offsets of H / P. This sends the same bytes
in smaller messages (Douillard et al. 2025, "Streaming DiLoCo with overlapping communication", here without the
overlap). There is still only one sync point in H steps.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_contract.stall import Phase
from disttrain_contract.strategy import MODEL_AVERAGING, Synchronization
from disttrain_runtime.distributed.buckets import copy_all, count_all_reduce_bytes, count_bucket_bytes, weighted_sum
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.task.strategies.compression import make_compressor
from disttrain_runtime.task.strategies.parallel.shard import unwrap_compiled
from disttrain_runtime.task.strategies.sync.local_sgd import (
    LocalSynchronizer,
    SampleCount,
    load_local_progress,
    save_local_progress,
)
from disttrain_runtime.task.strategies.sync.model_averaging import ModelAveraging
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo, SyncContext

OUTER_LEARNING_RATE, OUTER_MOMENTUM = 0.7, 0.9
"""The best values in the paper."""
VELOCITY_KEY = "outer"


@dataclass(frozen=True, slots=True)
class OuterOptimizer:
    """SGD with Nesterov momentum, for the global parameters."""

    learning_rate: float
    momentum: float

    @classmethod
    def from_config(cls, config: Synchronization) -> OuterOptimizer:
        """Use the job's values, or else the paper's."""
        if config.method == MODEL_AVERAGING:
            return cls(learning_rate=1.0, momentum=0.0)
        rate = config.outer_learning_rate
        momentum = config.outer_momentum
        return cls(OUTER_LEARNING_RATE if rate is None else rate, OUTER_MOMENTUM if momentum is None else momentum)

    def step(self, param: Tensor, velocity: Tensor, delta: Tensor) -> None:
        """Update a parameter and its velocity in place. Without momentum, the velocity is not written."""
        if self.momentum:
            delta = delta.add(torch.add(delta, velocity, alpha=self.momentum, out=velocity), alpha=self.momentum)
        param.sub_(delta, alpha=self.learning_rate)


class DiLoCo(LocalSynchronizer):
    """Trains with the task's optimizer inside each replica and with `OuterOptimizer` between them.

    Attributes:
        velocity: The outer optimizer's momentum buffers.
        fragments: The names of this rank's parameters in each fragment.
        unsynced: For each fragment, the samples that were trained on since it was last exchanged.
    """

    reduces_inside_worker = True
    default_every = 50
    """The paper's 500 is meant for runs with tens of thousands of steps."""
    global_params: dict[str, Tensor]

    def __init__(self, ctx: SyncContext) -> None:
        super().__init__(ctx)
        options = self.config.synchronization
        params = self.shard.params
        if options.method == MODEL_AVERAGING:
            self.every = options.every_steps or ModelAveraging.default_every
        self._outer = OuterOptimizer.from_config(options)
        self.global_params = {name: param.detach().clone() for name, param in params.items()}
        self.velocity = {name: torch.zeros_like(param) for name, param in params.items()}
        # Fragments divide the whole model, so that all ranks agree on them whatever shard they hold.
        named = unwrap_compiled(self.shard.model).named_parameters()
        sizes = {name: param.numel() for name, param in named if param.requires_grad or name in params}
        names = list(sizes)
        groups = split_into_fragments(list(sizes.values()), options.fragments or 1)
        self.fragments = [[names[i] for i in group if names[i] in params] for group in groups]
        self.unsynced = [SampleCount() for _ in self.fragments]
        self.replicas_drift = len(self.fragments) > 1
        self.compressor = make_compressor(self.config.compression, self.shard.exclusive_params)
        # With privacy the optimizer state is discarded at every sync point, so none of it is ever saved.
        self.shares_optimizer_state = ctx.average_deltas is not None

    @override
    def join(self, group: Group) -> None:
        if self.compressor is not None:
            self.compressor.group = self.shard.peers

    def get_due_fragments(self, finished: int) -> list[int]:
        """Return the fragments that are exchanged after this many steps."""
        count = len(self.fragments)
        if finished == self.total_steps or 0 < finished <= (self.config.synchronization.synchronous_steps or 0):
            return list(range(count))
        return [f for f in range(count) if finished % self.every == (f + 1) * self.every // count % self.every]

    @override
    def is_sync_step(self, finished: int) -> bool:
        # No fragment may be exchanged twice between sync points, because only sync points commit the compressor's
        # residuals. The last step exchanges all fragments, so the turns just before it need one each.
        is_near_end = self.total_steps - finished < self.every
        is_synchronous = finished <= (self.config.synchronization.synchronous_steps or 0)
        return bool(self.get_due_fragments(finished)) and (finished % self.every == 0 or is_synchronous or is_near_end)

    @override
    def count_samples(self, local: float, total: float) -> None:
        super().count_samples(local, total)
        for count in self.unsynced:
            count.add(local, total)

    @override
    def exchange(self, step: StepInfo) -> None:
        if self.replicas_drift and self.get_due_fragments(step.finished) and not self.is_sync_step(step.finished):
            self.hooks.enter(Phase.EXCHANGING)
            self.synchronize(step)

    @override
    @torch.no_grad()
    def merge_replicas(self, step: StepInfo) -> None:
        for fragment in self.get_due_fragments(step.finished):
            for name, delta in zip(self.fragments[fragment], self._average_deltas(fragment, step), strict=True):
                self._outer.step(self.global_params[name], self.velocity[name], delta)
                self.shard.params[name].copy_(self.global_params[name])
            self.unsynced[fragment] = SampleCount()
        if self.ctx.average_deltas is not None:
            self.state.optimizer.state.clear()  # No noise covers it.

    def _average_deltas(self, fragment: int, step: StepInfo) -> list[Tensor]:
        """Return the outer gradient Δ of this rank's parameters in a fragment. Collective."""
        global_params = {name: self.global_params[name] for name in self.fragments[fragment]}
        local_params = {name: self.shard.params[name] for name in global_params}
        if self.ctx.average_deltas is not None:
            return self.ctx.average_deltas(step.finished, global_params, local_params)
        weight = self.unsynced[fragment].weight
        local = list(local_params.values())
        if self.compressor is not None:
            return self.compressor.weighted_sum(global_params, weight, self.pool, minus=local)
        return weighted_sum(list(global_params.values()), weight, self.pool, local, group=self.shard.peers)

    def count_sent_bytes(self) -> int:
        """Return the bytes that this replica sends to exchange each fragment of an unsharded model once."""
        if self.compressor is not None:
            return self.compressor.count_sent_bytes()
        return count_all_reduce_bytes(count_bucket_bytes(self.params), self.shard.num_replicas)

    @override
    def commit(self) -> None:
        if self.compressor is not None:
            self.compressor.commit()

    @override
    def reset(self) -> None:
        copy_all(self.params, list(self.global_params.values()))

    @override
    def per_param_state(self) -> Mapping[str, Mapping[str, Tensor]]:
        return {VELOCITY_KEY: self.velocity}

    @override
    def state_dict(self) -> Mapping[str, Any]:
        return {} if self.compressor is None else self.compressor.state_dict()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self.compressor is not None:
            self.compressor.load_state_dict(state)

    @override
    def rank_local_state_dict(self) -> Mapping[str, Any]:
        state = save_local_progress(self.shard, self.unsynced) if self.replicas_drift else {}
        return state if self.compressor is None else {**state, **self.compressor.rank_local_state_dict()}

    @override
    def load_rank_local_state_dict(
        self, states: Sequence[Mapping[str, Any]], replica_index: int, num_replicas: int
    ) -> None:
        if self.compressor is not None:
            self.compressor.load_rank_local_state_dict(states, replica_index, num_replicas)
        if self.replicas_drift:
            # After a resize, taking over another replica's progress would count it twice.
            state = states[replica_index] if len(states) == num_replicas else {}
            self.unsynced = load_local_progress(self.shard, self.global_params, state, len(self.fragments))


def split_into_fragments(sizes: Sequence[int], count: int) -> list[tuple[int, ...]]:
    """Divide the indices of parameters with these sizes into at most `count` non-empty groups of similar total size."""
    total = sum(sizes)
    count = min(count, len(sizes))
    fragments: list[list[int]] = [[] for _ in range(count)]
    for index, (size, end) in enumerate(zip(sizes, accumulate(sizes), strict=True)):
        by_midpoint = int((end - size / 2) * count / max(1, total))
        lowest = max(0, count - (len(sizes) - index))
        highest = min(index, count - 1)
        fragments[min(max(by_midpoint, lowest), highest)].append(index)
    return [tuple(indices) for indices in fragments]
