"""Ways to spread a model over ranks, drawn at random, and what each of them trains; see gloo_group.together."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from disttrain_contract.strategy import NONE, Parallelism, StrategyConfig
from disttrain_runtime.distributed.buckets import Sum
from disttrain_runtime.strategies.parallel.pipeline.partition import VIRTUAL_STAGES_PER_RANK
from disttrain_runtime.strategies.parallel.shard import ShardedStrategy
from disttrain_runtime.strategies.precision import SCALER_KEY
from disttrain_runtime.strategies.replica import Replica
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import build, build_sequences

STEPS = 7
"""More than two epochs of any of the data sets."""
DATA = ((29, 8), (33, 16), (22, 10), (24, 8))
"""Samples, and how many in a batch. The last batch of an epoch has 5, 1, 2, or as many as the others."""
BLOCKS = 6
"""So many, and a layer before and behind them: enough for four stages of two runs each."""
CPU = torch.device("cpu")


@dataclass(frozen=True)
class MeshCase:
    """So many ranks, and what each of them does."""

    world: int
    config: StrategyConfig
    samples: int = 29
    batch_size: int = 8
    per_worker: int = 1
    sequences: bool = False
    """The model is a transformer, else a chain of residual blocks."""
    rounded: bool = False
    """It is compared with one whose gradients are rounded: so it has their optimizer."""
    steps: int = STEPS

    def __str__(self) -> str:
        cut, config = self.config.parallelism, self.config
        data = self.world // (cut.stages * cut.tensor)
        words = [f"{data}x{cut.stages}x{cut.tensor}"]
        words += (
            [f"{cut.schedule}-{cut.microbatches or 'default'}-{'+'.join(cut.split) or 'balanced'}"]
            if cut.stages > 1
            else []
        )
        words += [cut.shard] * (cut.shard != NONE) + ["sequence"] * cut.sequence + ["transformer"] * self.sequences
        words += [f"accumulate{config.accumulate}"] * (config.accumulate > 1)
        words += ["clipped"] * (config.max_grad_norm is not None) + ["recomputed"] * config.activation_checkpointing
        return "-".join([*words, f"{self.samples}in{self.batch_size}"])

    def task(self) -> Task:
        """The same on every rank, and without chance."""
        torch.manual_seed(3)
        sizes: dict[str, Any] = {"steps": self.steps, "batch_size": self.batch_size, "samples": self.samples}
        task = build_sequences(**sizes) if self.sequences else build(blocks=BLOCKS, width=12, planned=True, **sizes)
        if self.config.precision == "fp32" and self.config.compression.method == NONE and not self.rounded:
            return task
        # AdamW would not see whether gradients are their true size, and makes whole steps of what rounding leaves of small ones
        return replace(task, optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.9))


def drawn(world: int, count: int, seed: str) -> Iterator[MeshCase]:
    """So many different ways, all of which the API lets through."""
    random, seen = Random(f"{seed}-{world}"), set[str]()
    while len(seen) < count:
        way = _draw(world, random)
        if str(way) not in seen:
            seen.add(str(way))
            yield way


def _draw(world: int, random: Random) -> MeshCase:
    sizes = range(1, world + 1)
    stages, tensor = random.choice([(s, t) for s in sizes for t in sizes if world % (s * t) == 0])
    sequences = tensor < 3 and random.random() < 0.4  # the transformer has 4 heads and 6 places
    names = [name for name, _ in MeshCase(world, StrategyConfig(), sequences=sequences).task().model.named_children()]
    over = world // (tensor * stages)
    shard = random.choice((NONE, "full", "hybrid") if over == 4 else (NONE, "full")) if over > 1 else NONE
    cut = Parallelism(tensor=tensor, shard=shard, sequence=sequences and tensor == 2 and random.random() < 0.6)
    if stages > 1:
        cut = _with_stages(cut, stages, names, random)
    config = StrategyConfig(
        parallelism=cut,
        accumulate=random.choice((1, 2, 3)) if stages == 1 else 1,
        max_grad_norm=random.choice((None, 0.5)),
        activation_checkpointing=random.random() < 0.3 and cut.schedule != "zeroBubble",
    )
    samples, batch_size = random.choice(DATA)
    return MeshCase(world, config, samples, batch_size, 2 if shard == "hybrid" else 1, sequences)


def _with_stages(cut: Parallelism, stages: int, names: list[str], random: Random) -> Parallelism:
    schedule = random.choice(
        [s for s in sorted(VIRTUAL_STAGES_PER_RANK) if VIRTUAL_STAGES_PER_RANK[s] * stages <= len(names)]
    )
    counts: list[int | None] = [None, *(m for m in range(1, 9) if fits(schedule, m, stages))]
    runs = VIRTUAL_STAGES_PER_RANK[schedule] * stages
    split = sorted(random.sample(names[1:], runs - 1), key=names.index) if random.random() < 0.5 else []
    return replace(cut, stages=stages, schedule=schedule, microbatches=random.choice(counts), split=tuple(split))


def fits(schedule: str, microbatches: int, stages: int) -> bool:
    """What torch's schedules ask for."""
    if schedule == "interleaved1f1b":
        return microbatches % max(1, microbatches // stages) == 0
    return schedule != "1f1b" or microbatches >= stages


def trained(join_group: JoinGroup, way: MeshCase) -> dict[str, Any] | None:
    """The whole model, on rank 0, as lists: tensors would travel in memory that ends with their process."""
    run = RankTrainer(join_group, way.config, way.task(), per_worker=way.per_worker)
    if way.config.precision == "fp16":
        _scale(run, 2.0**10)  # or the first step overflows in a large piece of a batch and not in a small one
    whole = run.train(range(way.steps)).strategy.full_state_dict()
    run.done()
    return {name: tensor.tolist() for name, tensor in whole["model"].items()} if run.group.is_rank_zero else None


def trained_and_evaluated(join_group: JoinGroup, way: MeshCase) -> dict[str, Any] | None:
    """The same, but some samples go through the model before the first step and behind each meeting."""
    run = RankTrainer(join_group, way.config, way.task(), per_worker=way.per_worker)
    (batch,) = training_batches(run.task, run.order, [run.order.batch_slice(0, 0, 1)], CPU)
    for step in range(way.steps):
        if not step or run.strategy.is_sync_step(step):
            with torch.no_grad():
                run.strategy.evaluation_model()(batch.inputs)
        run.train(range(step, step + 1))
    whole = run.strategy.full_state_dict()
    run.done()
    return {name: tensor.tolist() for name, tensor in whole["model"].items()} if run.group.is_rank_zero else None


def trained_with_slow_ring(join_group: JoinGroup, way: MeshCase) -> dict[str, Any] | None:
    """Rounds of the asynchronous ring never come back before they are waited for: what is random otherwise, is not."""
    Sum.arrived = lambda self: False  # type: ignore[method-assign]
    return trained(join_group, way)


def shared_by_neighbours(join_group: JoinGroup, way: MeshCase) -> list[list[float]]:
    """Between two meetings: this rank's values of what tensor parallelism does not cut. Rounds come back whenever they like."""
    run = RankTrainer(join_group, way.config, way.task())
    random = Random(run.group.rank)
    Sum.arrived = lambda self: random.random() < 0.3  # type: ignore[method-assign]
    model = run.train(range(4)).strategy.model  # type: ignore[attr-defined]
    found = [p.tolist() for p in model.parameters() if not isinstance(p, DTensor)]
    run.done()
    return found


class ReferenceTrainer:
    """The textbook's loop, which knows nothing of strategies, over the batches of a replica: of all, if there is one."""

    def __init__(self, way: MeshCase, replica: int = 0, replicas: int = 1) -> None:
        self.way, self.task, self._seat = way, way.task(), (replica, replicas)
        self._order = SampleOrder(seed=0, samples=way.samples, batch_size=way.batch_size)
        self._optimizer = self.task.optimizer(self.task.model.parameters())
        assert self.task.schedule is not None
        self._schedule = self.task.schedule(self._optimizer)

    def step(self, number: int, at: Tensor | None = None) -> tuple[int, int]:
        """A replica without samples makes its step with a gradient of zero. Gives how many it has seen, and all. `at`: other parameters to
        take the gradient at."""
        now = self.values()
        self.put(now if at is None else at)
        share = self._order.batch_slice(number, *self._seat)
        (batch,) = training_batches(self.task, self._order, [share], CPU)
        self._optimizer.zero_grad()
        (self.task.loss(self.task.model(batch.inputs), batch.targets) * (1.0 if share.num_samples else 0.0)).backward()  # type: ignore[no-untyped-call]
        self.put(now)
        if self.way.config.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(self.task.model.parameters(), self.way.config.max_grad_norm)
        self._optimizer.step()
        self._schedule.step()
        return share.num_samples, share.global_batch_size

    def named(self) -> dict[str, Tensor]:
        """The model's state."""
        return self.task.model.state_dict()

    def values(self) -> Tensor:
        """All parameters, as one vector."""
        return nn.utils.parameters_to_vector(self.task.model.parameters()).detach()

    def put(self, values: Tensor) -> None:
        """Its inverse."""
        nn.utils.vector_to_parameters(values, self.task.model.parameters())


def train_reference(way: MeshCase) -> dict[str, Tensor]:
    """What it trains alone."""
    alone = ReferenceTrainer(way)
    for step in range(way.steps):
        alone.step(step)
    return alone.named()


def train_stale_reference(way: MeshCase, staleness: int, meeting: int) -> dict[str, Tensor]:
    """The same if the gradient of step t is that of the parameters after t - staleness updates, or of those at the last meeting."""
    alone = ReferenceTrainer(way)
    versions = [alone.values()]
    for step in range(way.steps):
        alone.step(step, at=versions[max(step - staleness, step - step % meeting)])
        versions.append(alone.values())
    return alone.named()


def overflowing(join_group: JoinGroup, way: MeshCase, victim: int) -> tuple[list[float], bool, bool]:
    """Two steps, then one whose gradient overflows in the part of one rank, then that again, and again from a copy made between.

    The scale before, after one, after two, and after the copy came back; whether this rank's part stayed as it was; whether it
    moved in a step without overflow."""
    run = RankTrainer(join_group, way.config, way.task(), per_worker=way.per_worker).train(range(2))
    strategy = run.strategy
    assert isinstance(strategy, ShardedStrategy)
    quiet, update = strategy.update, partial(_spoilt, strategy, strategy.update)
    before, scales = deepcopy(strategy.shard_state_dict()), [strategy.precision.scale]
    strategy.update = update if run.group.rank == victim else quiet  # type: ignore[method-assign]
    run.train(range(2, 3))
    scales.append(strategy.precision.scale)
    copy = deepcopy(strategy.shard_state_dict())
    stayed = _same(before, copy)
    run.train(range(3, 4))
    scales.append(strategy.precision.scale)
    strategy.load_shard_state_dict(copy)
    scales.append(strategy.precision.scale)
    strategy.update = quiet  # type: ignore[method-assign]
    run.train(range(3, 4)).done()
    return scales, stayed, not _same(before, strategy.shard_state_dict())


def too_large(join_group: JoinGroup, way: MeshCase, victim: int) -> tuple[float, bool, bool]:
    """Two steps, then one in which the victim has a gradient that is finite, but beyond the range of fp16; then one without.

    By how much the scale fell; whether this rank's part stayed as it was, and whether it moved in the step behind."""
    run = RankTrainer(join_group, way.config, way.task(), per_worker=way.per_worker).train(range(2))
    strategy = run.strategy
    assert isinstance(strategy, ShardedStrategy)
    before, scale = deepcopy(strategy.shard_state_dict()), strategy.precision.scale
    last = [p for p in strategy.model.parameters() if not p.is_meta][-1]
    large = last.register_post_accumulate_grad_hook(_enlarge)
    if run.group.rank != victim:
        large.remove()
    run.train(range(2, 3))
    large.remove()
    stayed, fell = _same(before, strategy.shard_state_dict()), strategy.precision.scale / scale
    run.train(range(3, 4)).done()
    return fell, stayed, not _same(before, strategy.shard_state_dict())


def _enlarge(parameter: Tensor) -> None:
    _local(parameter.grad).fill_(1e6)


def _scale(run: RankTrainer, scale: float) -> None:
    assert isinstance(run.strategy, Replica)
    state = run.strategy.precision.state_dict()
    run.strategy.precision.load_state_dict({SCALER_KEY: {**state[SCALER_KEY], "scale": scale}})


def _spoilt(strategy: ShardedStrategy, update: Callable[[], bool]) -> bool:
    gradient = next(p.grad for p in strategy.model.parameters() if p.grad is not None and p.grad.numel())
    _local(gradient).fill_(torch.inf)
    return update()


def _local(gradient: Tensor | None) -> Tensor:
    assert gradient is not None
    return gradient.to_local() if isinstance(gradient, DTensor) else gradient


def _same(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return all(torch.equal(value, other["model"][name]) for name, value in one["model"].items())
