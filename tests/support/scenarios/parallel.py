"""What ranks do in stories about models that are cut; see gloo_group.together."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.checkpoint import writer_process
from disttrain_runtime.checkpoint.checkpointer import Checkpointer
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.recovery.buddy import BuddyReplication
from disttrain_runtime.recovery.heartbeat import Heartbeat
from disttrain_runtime.recovery.state_transfer import NO_STATE
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.parallel.fsdp import FullyShard
from disttrain_runtime.trainer.data import training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from disttrain_runtime.trainer.strategy_state import StrategyState
from support.faulty_writer import WriterFault
from support.scenarios.strategies import InjectedAbort, JoinGroup, RankTrainer, build_deterministic_task
from support.tasks.parallel import build

STEPS, BROKEN = 8, 5


class Half:
    """One rank's strategy: a model cut in two inside a worker, with a copy in another worker."""

    def __init__(self, group: Group, synchronization: Synchronization) -> None:
        torch.manual_seed(3)
        self.task, self.group = build(steps=STEPS), group
        config = StrategyConfig(
            parallelism=Parallelism(shard="hybrid"), synchronization=synchronization, max_grad_norm=0.5
        )
        made = make_strategy(config, self.task, torch.device("cpu"))
        assert isinstance(made, FullyShard)
        self.strategy = made
        self.strategy.join(group)
        self.buddies = BuddyReplication(self.strategy, 0, time.monotonic)
        self.buddies.join(group)

    def train(self, steps: range) -> Half:
        order = SampleOrder(seed=0, samples=len(self.task.train_data), batch_size=self.task.batch_size)
        shares = (self.strategy.select_samples(order, step) for step in steps)
        for batch in training_batches(self.task, order, shares, self.group.device):
            self.strategy.step(batch)
        return self

    @property
    def weights(self) -> list[list[float]]:
        model: Mapping[str, Tensor] = self.strategy.shard_state_dict()["model"]
        return [tensor.reshape(-1).tolist() for tensor in model.values()]


def broken_off_before_its_update(
    join_group: JoinGroup, victims: tuple[int, ...], synchronization: Synchronization, before: int
) -> tuple[Any, list[list[float]], list[list[float]]]:
    """Some are broken off while they wait in step 5, which the others finish; the last rank dies. Where they go on from;
    the weights at the end, and those of a quiet run. `before`: the step of the last meeting."""
    group, _ = join_group()
    group = replace(group, local_world_size=2)
    quiet = Half(group, synchronization)
    quiet.strategy.broadcast_initial_state()
    expected = quiet.train(range(STEPS)).weights
    half = Half(group, synchronization)
    half.strategy.broadcast_initial_state()
    half.train(range(BROKEN))
    met = BROKEN + 1
    if group.rank in victims:
        half.strategy.before_update = _break
        met = before
    with suppress(InjectedAbort):
        half.train(range(BROKEN, BROKEN + 1))
    half.strategy.before_update = lambda: None
    group.barrier()  # or the end of the group would break off others, too
    leave_group()
    group = replace(join_group()[0], local_world_size=2)
    if group.rank == group.world_size - 1:
        half, met = Half(group, synchronization), NO_STATE
    else:
        half.group = group
        half.strategy.join(group)
        half.buddies.join(group)
    went_on = half.buddies.restore(met, 0)
    return went_on, half.train(range(BROKEN + 1, STEPS)).weights, expected


def best_while_a_part_is_written(join_group: JoinGroup, folder: str) -> tuple[bool, tuple[int, ...]]:
    """The last rank's disk is slow with its part of step 1, and step 2 has the best evaluation. Whether that is held, and what is there at last."""
    run = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(shard="full")), build_deterministic_task())
    rank, world = run.group.rank, run.group.world_size
    if rank == world - 1:
        writer_process.PROGRAM = WriterFault(at=1, fault="slow").program()
    config = WorkerConfig(
        rank_info=RankInfo(rank=rank, world_size=world),
        identity=JobIdentity(),
        job_dir=Path(folder),
        run=RunConfig(entrypoint="a:b"),
    )
    state = StrategyState(run.strategy, run.order)
    checkpoints = Checkpointer(config, state, Reporter(None, time.monotonic), Heartbeat())
    checkpoints.join(run.group, config.identity)
    checkpoints.restore(0.0)
    run.strategy.before_update = checkpoints.wait_for_copy
    run.train(range(1))
    checkpoints.save(1, 0.0)
    run.train(range(1, 2))
    checkpoints.protect_best([2], 2)
    checkpoints.save_best(2, 0.0)
    held = checkpoints.has_checkpoint(2)
    checkpoints.save_and_wait(2, 0.0)
    run.done()
    return held, Volume(Path(folder)).steps()


def bytes_held(join_group: JoinGroup, config: StrategyConfig) -> int:
    """Of parameters, gradients and moments, on this rank behind a step."""
    run = RankTrainer(join_group, config, build_deterministic_task()).train(range(1))
    parameters = list(run.strategy.model.parameters())
    moments = [value for state in run.strategy.optimizer.state.values() for value in state.values()]
    found = [t for t in (*parameters, *(p.grad for p in parameters), *moments) if isinstance(t, Tensor)]
    run.done()
    return sum((t.to_local() if isinstance(t, DTensor) else t).nbytes for t in found)


def _break() -> None:
    raise InjectedAbort


def some_copy(join_group: JoinGroup) -> bool:
    """One rank's pod was made when copies were wished for, the other's behind an edit. Whether there are any."""
    run = RankTrainer(join_group, StrategyConfig(parallelism=Parallelism(shard="full")), build_deterministic_task())
    assert isinstance(run.strategy, FullyShard)
    buddies = BuddyReplication(run.strategy, run.group.rank and None, time.monotonic)
    buddies.join(run.group)
    run.done()
    return buddies.is_due(1, 0.0)
