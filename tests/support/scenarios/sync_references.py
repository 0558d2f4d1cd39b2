"""Single-process implementations of the formulas of the methods that exchange parameters.

Each function returns the final weights of the task in `support.tasks.local_sgd` as one vector. `compress` simulates a
lossy compressor: it maps a message to what its receiver decodes.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch
from torch import Tensor

from disttrain_runtime.task.strategies.sync.diloco import split_into_fragments
from disttrain_runtime.task.strategies.sync.gossip import choose_targets
from support.scenarios.local_sgd import STEPS
from support.tasks.local_sgd import SimulatedReplicas

Compress = Callable[[Tensor], Tensor]


def simulate_model_averaging(world: int, every: int, synchronous: int = 0) -> Tensor:
    """Average the parameters and the moments."""
    group = SimulatedReplicas(world, optimizer="adamw")
    for step in range(STEPS):
        group.step(step)
        finished = step + 1
        if not (finished <= synchronous or finished % every == 0 or finished == STEPS):
            continue
        shares = group.counts[:, 0] / group.counts[:, 1]
        assert np.isclose(shares.sum(), 1)
        mean = sum(w * group.parameters(r) for r, w in enumerate(shares))
        for rank in range(world):
            group.put(rank, mean)
        for states in zip(*(optimizer.state.values() for optimizer in group.optimizers), strict=True):
            for key in states[0]:
                if states[0][key].dim():
                    moment = sum(w * state[key] for w, state in zip(shares, states, strict=True))
                    for state in states:
                        state[key].copy_(moment)
        group.counts[:] = 0
    return group.parameters(0)


def simulate_diloco(
    world: int,
    every: int,
    fragments: int,
    rate: float,
    momentum: float,
    compress: Compress = lambda delta: delta,
    **task_arguments: object,
) -> Tensor:
    """Exchange each fragment at its own offset, and all of them after the last step."""
    group = SimulatedReplicas(world, **task_arguments)
    sizes = [p.numel() for p in group.models[0].parameters()]
    ends = np.cumsum(sizes)
    spans = [slice(ends[f[0]] - sizes[f[0]], ends[f[-1]]) for f in split_into_fragments(sizes, fragments)]
    global_params = group.parameters(0)
    velocity = torch.zeros_like(global_params)
    residuals = [torch.zeros_like(global_params) for _ in range(world)]
    unsynced = np.zeros((fragments, world, 2))
    for step in range(STEPS):
        before = group.counts.copy()
        group.step(step)
        unsynced += group.counts - before
        for f, span in enumerate(spans):
            if step + 1 != STEPS and (step + 1) % every != (f + 1) * every // fragments % every:
                continue
            delta = torch.zeros_like(global_params[span])
            for r, share in enumerate(unsynced[f, :, 0] / unsynced[f, :, 1]):
                change = world * share * (global_params - group.parameters(r))[span] + residuals[r][span]
                residuals[r][span] = change - compress(change)
                delta += compress(change) / world
            velocity[span] = momentum * velocity[span] + delta
            global_params[span] -= rate * (delta + momentum * velocity[span])
            for rank in range(world):
                values = group.parameters(rank)
                values[span] = global_params[span]
                group.put(rank, values)
            unsynced[f] = 0
    return global_params


def simulate_round_robin(world: int, every: int, compress: Compress = lambda delta: delta) -> Tensor:
    """Add one replica's progress to the global parameters per turn, and that of all after the last step."""
    group = SimulatedReplicas(world)
    global_params = group.parameters(0)
    for step in range(STEPS):
        group.step(step)
        finished, is_last = step + 1, step + 1 == STEPS
        if finished % every and not is_last:
            continue
        senders = range(world) if is_last else [(finished // every - 1) % world]
        shares = group.counts[:, 0] / group.counts[:, 1]
        progress = [group.parameters(r) - global_params for r in range(world)]
        sent = {r: progress[r] if is_last else compress(shares[r] * progress[r]) / shares[r] for r in senders}
        global_params = global_params + sum(shares[r] * delta for r, delta in sent.items())
        for rank in range(world):
            group.put(rank, global_params + progress[rank] - sent.get(rank, 0))
        for rank in senders:
            group.counts[rank] = 0
    return global_params


def gossip_matrix(step: int, world: int) -> np.ndarray:
    """Return the matrix by which the exchange after a step multiplies the replicas' values."""
    matrix = np.eye(world) / 2
    for sender, receiver in enumerate(choose_targets(step, world)):
        matrix[receiver, sender] += 0.5
    return matrix


def simulate_gossip(world: int, sync_every: int, compress: Compress | None = None) -> Tensor:
    """Mix pairs after every step, and take the mean at sync points."""
    group = SimulatedReplicas(world)
    anchor = group.parameters(0)
    for step in range(STEPS):
        before = [group.parameters(r) for r in range(world)]
        group.counts[:] = 0
        group.step(step)
        factors = group.counts[:, 0] * world / group.counts[:, 1]
        after = torch.stack([old + factors[r] * (group.parameters(r) - old) for r, old in enumerate(before)])
        matrix = torch.tensor(gossip_matrix(step + 1, world))
        mixed = matrix @ after
        if compress is not None:
            sent = torch.stack([compress(values - anchor) for values in after])
            mixed = after + matrix @ sent - sent
        if (step + 1) % sync_every == 0 or step + 1 == STEPS:
            anchor = mixed.mean(dim=0)
            mixed = anchor.expand(world, -1)
        for rank in range(world):
            group.put(rank, mixed[rank])
    return group.parameters(0)


def simulate_async_ring(
    world: int, every: int, staleness: int, sync_every: int, compress: Compress | None = None
) -> Tensor:
    """Run a ring in which every round takes exactly `staleness` steps."""
    ring = _SimulatedRing(world, compress)
    for step in range(STEPS):
        ring.group.step(step)
        finished = step + 1
        if finished % every == 0:
            ring.start_round(finished)
        while ring.rounds and finished - ring.rounds[0][0] >= staleness:
            ring.finish_round()
        if finished % sync_every == 0 or finished == STEPS:
            ring.synchronize(finished)
    return ring.global_params


class _SimulatedRing:
    def __init__(self, world: int, compress: Compress | None) -> None:
        self.group, self.compress = SimulatedReplicas(world), compress
        self.global_params = self.group.parameters(0)
        self.rounds: list[tuple[int, list[Tensor], np.ndarray]] = []
        self.counts_since_sync = np.zeros((world, 2))

    def start_round(self, finished: int) -> None:
        self.counts_since_sync += self.group.counts
        shares = self.group.counts[:, 0] / self.group.counts[:, 1]
        progress = self.get_unsent_progress()
        if self.compress is not None:
            progress = [self.compress(w * d) / w if w else 0 * d for w, d in zip(shares, progress, strict=True)]
        self.rounds.append((finished, progress, shares))
        self.group.counts[:] = 0

    def get_unsent_progress(self) -> list[Tensor]:
        ranks = range(self.group.world)
        return [self.group.parameters(r) - self.global_params - sum(d[r] for _, d, _ in self.rounds) for r in ranks]

    def finish_round(self) -> None:
        _, progress, shares = self.rounds.pop(0)
        mean = sum(w * d for w, d in zip(shares, progress, strict=True))
        self.global_params = self.global_params + mean
        for rank, local in enumerate(progress):
            self.group.put(rank, self.group.parameters(rank) + mean - local)

    def synchronize(self, finished: int) -> None:
        if self.compress is not None:
            counts = self.counts_since_sync + self.group.counts
            self.rounds.append((finished, self.get_unsent_progress(), counts[:, 0] / counts[:, 1]))
            self.group.counts[:] = 0
        elif self.group.counts.any():
            self.start_round(finished)
        while self.rounds:
            self.finish_round()
        self.counts_since_sync[:] = 0
