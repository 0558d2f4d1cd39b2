"""Scenarios for `run_on_ranks` that measure shards or copy them to buddies."""

from __future__ import annotations

import time

from torch import Tensor
from torch.distributed.tensor import DTensor

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.recovery.memory.buddy import BuddyCopies
from disttrain_runtime.recovery.memory.pod import PodMemory
from support.scenarios.pod_memory import create_pod
from support.scenarios.strategies import JoinGroup, RankTrainer, build_deterministic_task


def measure_state_bytes(join_group: JoinGroup, config: StrategyConfig) -> int:
    """Return the bytes of parameters, gradients and optimizer state on this rank after a step."""
    trainer = RankTrainer(join_group, config, build_deterministic_task()).train(range(1))
    parameters = list(trainer.strategy.model.parameters())
    moments = [value for state in trainer.strategy.optimizer.state.values() for value in state.values()]
    tensors = [t for t in (*parameters, *(p.grad for p in parameters), *moments) if isinstance(t, Tensor)]
    trainer.done()
    return sum((t.to_local() if isinstance(t, DTensor) else t).nbytes for t in tensors)


def is_buddy_copy_due_with_mixed_settings(join_group: JoinGroup) -> bool:
    """Return whether a buddy copy is due if the copies are enabled on one rank and disabled on the other."""
    group, _ = join_group()
    copies = BuddyCopies(group.rank and None, time.monotonic, PodMemory(create_pod(), 0), "call")
    copies.join(group, group.world_size)
    return copies.is_due(1, 0.0)
