"""Scenarios for `run_on_ranks` that combine a sharded strategy with buddy replication or checkpointing."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from disttrain_runtime.checkpoint.checkpointer import Checkpointer
from disttrain_runtime.trainer.strategy_state import StrategyState
from torch import Tensor
from torch.distributed.tensor import DTensor

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.checkpoint import writer_process
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.state_transfer import NO_STATE
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.recovery.memory.buddy import BuddyCopies, BuddyReplication
from disttrain_runtime.strategies import StrategyHooks, make_strategy
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.sampler import SampleOrder
from support.faulty_writer import WriterFault
from support.scenarios.strategies import InjectedAbort, JoinGroup, RankTrainer, build_deterministic_task
from support.tasks.parallel import build

STEPS, ABORTED_STEP = 8, 5


class HybridRank:
    """One rank of a model that is sharded within a worker of two ranks, with a replica in another worker."""

    def __init__(self, group: Group, synchronization: Synchronization) -> None:
        torch.manual_seed(3)
        self.task, self.group, self.aborts = build(steps=STEPS), group, False
        config = StrategyConfig(
            parallelism=Parallelism(shard="hybrid"), synchronization=synchronization, max_grad_norm=0.5
        )
        hooks = StrategyHooks(before_update=self._before_update)
        self.strategy = make_strategy(config, self.task, torch.device("cpu"), hooks)
        self.strategy.join(group)
        self.buddies = BuddyReplication(self.strategy, BuddyCopies(0, time.monotonic))
        self.buddies.join(group)

    def _before_update(self) -> None:
        if self.aborts:
            raise InjectedAbort

    def train(self, steps: range) -> HybridRank:
        order = SampleOrder(seed=0, samples=len(self.task.train_data), batch_size=self.task.batch_size)
        shares = (self.strategy.select_samples(order, step) for step in steps)
        for batch in training_batches(self.task, order, shares, self.group.device):
            self.strategy.step(batch)
        return self

    @property
    def weights(self) -> list[list[float]]:
        model: Mapping[str, Tensor] = self.strategy.shard_state_dict()["model"]
        return [tensor.reshape(-1).tolist() for tensor in model.values()]


def abort_before_update(
    join_group: JoinGroup, victims: tuple[int, ...], synchronization: Synchronization, before: int
) -> tuple[Any, list[list[float]], list[list[float]]]:
    """Abort the victims just before they commit step 5, which the others finish, and then replace the last rank.

    Args:
        victims: The ranks to abort.
        synchronization: The method.
        before: The last sync point before step 5.

    Returns:
        The step and source of the recovery, the final weights, and those of an undisturbed run.
    """
    group, _ = join_group()
    group = replace(group, local_world_size=2)
    baseline = HybridRank(group, synchronization)
    baseline.strategy.broadcast_initial_state()
    expected = baseline.train(range(STEPS)).weights
    rank = HybridRank(group, synchronization)
    rank.strategy.broadcast_initial_state()
    rank.train(range(ABORTED_STEP))
    last_sync_step = ABORTED_STEP + 1
    if group.rank in victims:
        rank.aborts = True
        last_sync_step = before
    with suppress(InjectedAbort):
        rank.train(range(ABORTED_STEP, ABORTED_STEP + 1))
    rank.aborts = False
    group.barrier()  # Leaving the group earlier would abort the other ranks too.
    leave_group()
    group = replace(join_group()[0], local_world_size=2)
    if group.rank == group.world_size - 1:
        rank, last_sync_step = HybridRank(group, synchronization), NO_STATE
    else:
        rank.group = group
        rank.strategy.join(group)
        rank.buddies.join(group)
    restore = rank.buddies.restore(last_sync_step, 0)
    return restore, rank.train(range(ABORTED_STEP + 1, STEPS)).weights, expected


def save_best_during_slow_write(join_group: JoinGroup, folder: str) -> tuple[bool, tuple[int, ...]]:
    """Save step 2 as the best while the last rank is still writing its shard of step 1.

    Returns:
        Whether the checkpoint of step 2 exists right after that, and the steps on the volume at the end.
    """
    hooks = StrategyHooks(before_update=lambda: checkpoints.wait_for_copy())
    strategy_config = StrategyConfig(parallelism=Parallelism(shard="full"))
    trainer = RankTrainer(join_group, strategy_config, build_deterministic_task(), hooks=hooks)
    rank, world = trainer.group.rank, trainer.group.world_size
    if rank == world - 1:
        writer_process.PROGRAM = WriterFault(at=1, fault="slow").program()
    config = WorkerConfig(
        rank_info=RankInfo(rank=rank, world_size=world),
        identity=JobIdentity(),
        job_dir=Path(folder),
        run=RunConfig(entrypoint="a:b"),
    )
    checkpoints = Checkpointer(
        config, StrategyState(trainer.strategy, trainer.order), Reporter(None, time.monotonic), Heartbeat()
    )
    checkpoints.join(trainer.group, config.identity)
    checkpoints.restore(0.0)
    trainer.train(range(1))
    checkpoints.save(1, 0.0)
    trainer.train(range(1, 2))
    checkpoints.protect_best([2], 2)
    checkpoints.save_best(2, 0.0)
    exists = checkpoints.has_checkpoint(2)
    checkpoints.save_and_wait(2, 0.0)
    trainer.done()
    return exists, Volume(Path(folder)).steps()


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
    trainer = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(shard="full")), build_deterministic_task())
    buddies = BuddyReplication(trainer.strategy, BuddyCopies(trainer.group.rank and None, time.monotonic))
    buddies.join(trainer.group)
    trainer.done()
    return buddies.copies.is_due(1, 0.0)
