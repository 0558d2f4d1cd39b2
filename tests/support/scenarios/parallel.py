"""Scenarios for `run_on_ranks` that measure shards."""

from __future__ import annotations

from torch import Tensor
from torch.distributed.tensor import DTensor

from disttrain_contract.strategy import StrategyConfig
from support.scenarios.strategies import JoinGroup, RankTrainer, build_deterministic_task


def measure_state_bytes(join_group: JoinGroup, config: StrategyConfig) -> int:
    """Return the bytes of parameters, gradients and optimizer state on this rank after a step."""
    trainer = RankTrainer(join_group, config, build_deterministic_task()).train(range(1))
    parameters = list(trainer.strategy.model.parameters())
    moments = [value for state in trainer.strategy.optimizer.state.values() for value in state.values()]
    tensors = [t for t in (*parameters, *(p.grad for p in parameters), *moments) if isinstance(t, Tensor)]
    trainer.done()
    return sum((t.to_local() if isinstance(t, DTensor) else t).nbytes for t in tensors)
