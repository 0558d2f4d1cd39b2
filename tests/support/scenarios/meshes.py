"""`MeshCase`, which describes one cell of the strategy matrix, with its scenarios and single-process references."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

from disttrain_contract.checkpoint_files import SHARD_KEY_PREFIX
from disttrain_contract.strategy import NONE, Parallelism, StrategyConfig
from disttrain_runtime.distributed.buckets import WeightedSum
from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.task import Task
from disttrain_runtime.task.checkpoint.slices import merge_shards
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import Strategy
from disttrain_runtime.task.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.task.strategies.parallel.pipeline.partition import VIRTUAL_STAGES_PER_RANK
from disttrain_runtime.task.strategies.precision import SCALER_KEY
from disttrain_runtime.task.strategies.sync.synchronizer import StepInfo
from support.full_state import gather_full_state
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import build, build_sequences

STEPS = 7
"""More than two epochs of each data set."""
DATA = ((29, 8), (33, 16), (22, 10), (24, 8))
"""Data set and batch sizes. The last batch of an epoch has 5, 1 or 2 samples, or is full."""
BLOCKS = 6
"""With the first and last layer, this is enough for four ranks with two virtual stages each."""
CPU = torch.device("cpu")


@dataclass(frozen=True)
class MeshCase:
    """A strategy with the world size and the task to run it on."""

    world: int
    config: StrategyConfig
    samples: int = 29
    batch_size: int = 8
    per_worker: int = 1
    sequences: bool = False
    """Whether the model is a transformer instead of a chain of residual blocks."""
    use_sgd: bool = False
    """Whether to use SGD even in fp32 without compression, for comparison with a case that rounds."""
    steps: int = STEPS

    def __str__(self) -> str:
        plan, config = self.config.parallelism, self.config
        data = self.world // (plan.stages * plan.tensor)
        labels = [f"{data}x{plan.stages}x{plan.tensor}"]
        labels += (
            [f"{plan.schedule}-{plan.microbatches or 'default'}-{'+'.join(plan.split) or 'balanced'}"]
            if plan.stages > 1
            else []
        )
        labels += [plan.shard] * (plan.shard != NONE) + ["sequence"] * plan.sequence + ["transformer"] * self.sequences
        labels += [f"accumulate{config.accumulate}"] * (config.accumulate > 1)
        labels += ["clipped"] * (config.max_grad_norm is not None) + ["recomputed"] * config.activation_checkpointing
        return "-".join([*labels, f"{self.samples}in{self.batch_size}"])

    def task(self) -> Task:
        """Build the task, which is deterministic and equal on all ranks."""
        torch.manual_seed(3)
        sizes: dict[str, Any] = {"steps": self.steps, "batch_size": self.batch_size, "samples": self.samples}
        task = build_sequences(**sizes) if self.sequences else build(blocks=BLOCKS, width=12, planned=True, **sizes)
        if self.config.precision == "fp32" and self.config.compression.method == NONE and not self.use_sgd:
            return task
        # AdamW would hide a wrong gradient scale, and amplify the rounding errors of small gradients.
        return replace(task, optimizer=partial(torch.optim.SGD, lr=0.1, momentum=0.9))


def sample_cases(world: int, count: int, seed: str) -> Iterator[MeshCase]:
    """Yield `count` distinct random cases that the API accepts."""
    random, seen = Random(f"{seed}-{world}"), set[str]()
    while len(seen) < count:
        case = _sample_case(world, random)
        if str(case) not in seen:
            seen.add(str(case))
            yield case


def _sample_case(world: int, random: Random) -> MeshCase:
    sizes = range(1, world + 1)
    stages, tensor = random.choice([(s, t) for s in sizes for t in sizes if world % (s * t) == 0])
    sequences = tensor < 3 and random.random() < 0.4  # The transformer has 4 heads and 6 positions.
    names = [name for name, _ in MeshCase(world, StrategyConfig(), sequences=sequences).task().model.named_children()]
    dp_size = world // (tensor * stages)
    shard = random.choice((NONE, "full", "hybrid") if dp_size == 4 else (NONE, "full")) if dp_size > 1 else NONE
    plan = Parallelism(tensor=tensor, shard=shard, sequence=sequences and tensor == 2 and random.random() < 0.6)
    if stages > 1:
        plan = _with_stages(plan, stages, names, random)
    config = StrategyConfig(
        parallelism=plan,
        accumulate=random.choice((1, 2, 3)) if stages == 1 else 1,
        max_grad_norm=random.choice((None, 0.5)),
        activation_checkpointing=random.random() < 0.3 and plan.schedule != "zeroBubble",
    )
    samples, batch_size = random.choice(DATA)
    return MeshCase(world, config, samples, batch_size, 2 if shard == "hybrid" else 1, sequences)


def _with_stages(plan: Parallelism, stages: int, names: list[str], random: Random) -> Parallelism:
    schedule = random.choice(
        [s for s in sorted(VIRTUAL_STAGES_PER_RANK) if VIRTUAL_STAGES_PER_RANK[s] * stages <= len(names)]
    )
    counts: list[int | None] = [None, *(m for m in range(1, 9) if _is_supported(schedule, m, stages))]
    num_chunks = VIRTUAL_STAGES_PER_RANK[schedule] * stages
    split = sorted(random.sample(names[1:], num_chunks - 1), key=names.index) if random.random() < 0.5 else []
    return replace(plan, stages=stages, schedule=schedule, microbatches=random.choice(counts), split=tuple(split))


def _is_supported(schedule: str, microbatches: int, stages: int) -> bool:
    """Return whether PyTorch's schedule supports this number of microbatches."""
    if schedule == "interleaved1f1b":
        return microbatches % max(1, microbatches // stages) == 0
    return schedule != "1f1b" or microbatches >= stages


def start_case(join_group: JoinGroup, case: MeshCase) -> RankTrainer:
    return RankTrainer(join_group, case.config, case.task(), per_worker=case.per_worker)


def collect_weights(trainer: RankTrainer) -> dict[str, Any] | None:
    """Return the full model on rank 0, as lists, because a tensor's shared memory would end with its process."""
    state = gather_full_state(trainer.strategy)
    trainer.done()
    return {name: tensor.tolist() for name, tensor in state["model"].items()} if trainer.group.is_rank_zero else None


def train_case(join_group: JoinGroup, case: MeshCase) -> dict[str, Any] | None:
    """Train a case deterministically, and return the full model on rank 0."""
    trainer = start_case(join_group, case)
    if case.config.precision == "fp16":
        # At the default scale, the first step would overflow or not depending on the microbatch size.
        precision = trainer.strategy.precision
        precision.load_state_dict({SCALER_KEY: {**precision.state_dict()[SCALER_KEY], "scale": 2.0**10}})
    # A round of the asynchronous ring then completes only when it is awaited.
    with patch.object(WeightedSum, "is_done", lambda self: False):
        return collect_weights(trainer.train(range(case.steps)))


def train_with_evaluations(join_group: JoinGroup, case: MeshCase) -> dict[str, Any] | None:
    """Train a case, with an evaluation forward pass before the first step and after each sync point."""
    trainer = start_case(join_group, case)
    (batch,) = training_batches(trainer.task, trainer.order, [trainer.order.batch_slice(0, 0, 1)], CPU)
    for step in range(case.steps):
        if not step or trainer.strategy.is_sync_step(step):
            with torch.no_grad():
                trainer.strategy.evaluation_model()(batch.inputs)
        trainer.train(range(step, step + 1))
    return collect_weights(trainer)


def resume_from_checkpoint(join_group: JoinGroup, before: MeshCase, after: MeshCase) -> tuple[bool, bool]:
    """Train one case up to its first sync point, and train another one to the end from that checkpoint.

    A pipeline measures that its last layer is the slowest in the first run, and its first layer in the second.

    Returns:
        Whether this rank's optimizer had moments after the load, and whether the final model is that of the first case.
    """

    def start(case: MeshCase, slowest_layer: int) -> RankTrainer:
        costs = [1.0] * len(list(case.task().model.children()))
        costs[slowest_layer] = 100.0
        with patch(
            "disttrain_runtime.task.strategies.parallel.pipeline.trace.Tracer.measure_costs", return_value=costs
        ):
            return start_case(join_group, case)

    trainer = start(before, slowest_layer=-1)
    step = next(step for step in range(1, before.steps) if trainer.strategy.is_sync_step(step))
    states: list[Any] = [None] * before.world
    dist.all_gather_object(states, trainer.train(range(step)).strategy.checkpoint_state())
    entries = {key: value for state in states for key, value in state.items()}
    shards = [entries.pop(key) for key in list(entries) if key.startswith(SHARD_KEY_PREFIX)]
    expected = collect_weights(trainer.train(range(step, before.steps)))

    trainer = start(after, slowest_layer=0)
    trainer.strategy.load_checkpoint_state(merge_shards(shards) | entries)
    has_moments = bool(trainer.strategy.optimizer.state)
    differs = collect_weights(trainer.train(range(step, after.steps))) != expected
    return has_moments, not trainer.group.all_reduce_max([differs])[0]


def get_unsharded_parameters(join_group: JoinGroup, case: MeshCase, steps: int) -> list[Any]:
    """Train, and return this rank's copies of the parameters that tensor parallelism does not shard.

    Rounds of the asynchronous ring complete at random times that differ between the ranks.
    """
    trainer = start_case(join_group, case)
    random = Random(trainer.group.rank)
    WeightedSum.is_done = lambda self: random.random() < 0.3  # type: ignore[method-assign]
    model = trainer.train(range(steps)).strategy.model
    values = [to_local(p).tolist() for p in model.parameters() if not is_sharded(p, TENSOR)]
    trainer.done()
    return values


class ReferenceTrainer:
    """A plain PyTorch training loop over the samples of one replica, which uses no strategy code."""

    def __init__(self, case: MeshCase, replica: int = 0, replicas: int = 1) -> None:
        self.case, self.task, self._position = case, case.task(), (replica, replicas)
        self._order = SampleOrder(seed=0, samples=case.samples, batch_size=case.batch_size)
        self._optimizer = self.task.optimizer(self.task.model.parameters())
        assert self.task.schedule is not None
        self._schedule = self.task.schedule(self._optimizer)

    def step(self, index: int, gradient_at: Tensor | None = None) -> tuple[int, int]:
        """Take a step, and return the local and the global number of samples. Without samples, the gradient is zero.

        Args:
            index: The step.
            gradient_at: Parameters at which to compute the gradient instead of the current ones.
        """
        current = self.get_parameters()
        self.set_parameters(current if gradient_at is None else gradient_at)
        share = self._order.batch_slice(index, *self._position)
        (batch,) = training_batches(self.task, self._order, [share], CPU)
        self._optimizer.zero_grad()
        loss = self.task.loss(self.task.model(batch.inputs), batch.targets)
        torch.autograd.backward(loss * (1.0 if share.num_samples else 0.0))
        self.set_parameters(current)
        if self.case.config.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(self.task.model.parameters(), self.case.config.max_grad_norm)
        self._optimizer.step()
        self._schedule.step()
        return share.num_samples, share.global_batch_size

    def get_parameters(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.task.model.parameters()).detach()

    def set_parameters(self, values: Tensor) -> None:
        nn.utils.vector_to_parameters(values, self.task.model.parameters())


def train_reference(case: MeshCase) -> dict[str, Tensor]:
    """Return the model that a single process trains on the global batches."""
    trainer = ReferenceTrainer(case)
    for step in range(case.steps):
        trainer.step(step)
    return trainer.task.model.state_dict()


def train_stale_reference(case: MeshCase, staleness: int, sync_every: int) -> dict[str, Tensor]:
    """Train in one process with gradients that are `staleness` updates old, but no older than the last sync point."""
    trainer = ReferenceTrainer(case)
    versions = [trainer.get_parameters()]
    for step in range(case.steps):
        trainer.step(step, gradient_at=versions[max(step - staleness, step - step % sync_every)])
        versions.append(trainer.get_parameters())
    return trainer.task.model.state_dict()


def train_round_robin_reference(case: MeshCase) -> dict[str, Tensor]:
    """Apply the round-robin formula: c ← c + w_r (x_r - c) in replica r's turn, and for all after the last step."""
    count, every = case.world // case.config.parallelism.tensor, case.config.synchronization.every_steps or 1
    replicas = [ReferenceTrainer(case, r, count) for r in range(count)]
    center, local, total = replicas[0].get_parameters(), [0] * count, [0] * count
    for step in range(case.steps):
        for r, replica in enumerate(replicas):
            samples, global_samples = replica.step(step)
            local[r], total[r] = local[r] + samples, total[r] + global_samples
        turn, remainder = divmod(step + 1, every)
        senders = range(count) if step + 1 == case.steps else [] if remainder else [(turn - 1) % count]
        deltas = (local[r] / total[r] * (replicas[r].get_parameters() - center) for r in senders)
        change = sum(deltas, torch.zeros_like(center))
        for r, replica in enumerate(replicas):
            replica.set_parameters(center + change if r in senders else replica.get_parameters() + change)
        center = center + change
        for r in senders:
            local[r] = total[r] = 0
    return replicas[0].task.model.state_dict()


def overflow_in_shard(join_group: JoinGroup, case: MeshCase, victim: int) -> tuple[list[float], bool, bool]:
    """Overflow two steps on one rank, restart from the state between them, and take a normal step.

    Returns:
        The loss scale before, after each overflow and after the load; whether the first overflow left this rank's
        shard unchanged; and whether the normal step changed it.
    """
    trainer = start_case(join_group, case).train(range(2))
    strategy = trainer.strategy
    before, scales = deepcopy(strategy.state_dict()), [strategy.precision.scale]
    with inject_overflow(strategy) if trainer.group.rank == victim else nullcontext():
        trainer.train(range(2, 3))
        scales.append(strategy.precision.scale)
        between = deepcopy(strategy.state_dict())
        trainer.train(range(3, 4))
        scales.append(strategy.precision.scale)
    trainer = RankTrainer(join_group, case.config, case.task(), state=(between, trainer.copy_state()[1]))
    strategy = trainer.strategy
    scales.append(strategy.precision.scale)
    trainer.train(range(3, 4)).done()
    return scales, _has_same_model(before, between), not _has_same_model(before, strategy.state_dict())


def overflow_in_compression(join_group: JoinGroup, case: MeshCase, victim: int) -> tuple[float, bool, bool]:
    """Give one rank a finite gradient beyond the range of fp16 for one step, and then take a normal step.

    Returns:
        The factor by which the loss scale changed, whether that step left this rank's shard unchanged, and whether the
        normal step changed it.
    """
    trainer = start_case(join_group, case).train(range(2))
    strategy = trainer.strategy
    before, scale = deepcopy(strategy.state_dict()), strategy.precision.scale
    last = [p for p in strategy.model.parameters() if not p.is_meta][-1]
    with last.register_post_accumulate_grad_hook(_enlarge_gradient) if trainer.group.rank == victim else nullcontext():
        trainer.train(range(2, 3))
    skipped, factor = _has_same_model(before, strategy.state_dict()), strategy.precision.scale / scale
    trainer.train(range(3, 4)).done()
    return factor, skipped, not _has_same_model(before, strategy.state_dict())


def inject_overflow(strategy: Strategy) -> AbstractContextManager[Any]:
    """Return a context in which one of this rank's gradients becomes infinite just before each update."""
    update = strategy.update

    def overflow_and_update(step: StepInfo) -> None:
        gradients = (to_local(p.grad) for p in strategy.model.parameters() if p.grad is not None)
        next(gradient for gradient in gradients if gradient.numel()).fill_(torch.inf)
        update(step)

    return patch.object(strategy, "update", overflow_and_update)


def _enlarge_gradient(parameter: Tensor) -> None:
    assert parameter.grad is not None
    to_local(parameter.grad).fill_(1e6)


def _has_same_model(one: Mapping[str, Any], other: Mapping[str, Any]) -> bool:
    return all(torch.equal(value, other["model"][name]) for name, value in one["model"].items())
