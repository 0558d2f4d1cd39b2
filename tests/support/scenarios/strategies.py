"""What ranks do in stories about strategies; see gloo_group.together."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.abort import GroupSockets
from disttrain_runtime.distributed.buckets import Sum
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.recovery.state_transfer import recv_state, send_state
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.sync.parameter_server.push_pull import SyncInterval
from disttrain_runtime.task import Task
from disttrain_runtime.trainer.data import training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.tasks.basic import Points

JoinGroup = Callable[[], tuple[Group, GroupSockets]]
M_MMAP_THRESHOLD = -3
"""Of glibc's mallopt."""
LOOK_SECONDS = 0.0005
"""Between two looks of who is late on purpose."""


def build_deterministic_task(
    steps: int = 32,
    samples: int = 44,
    batch_size: int = 8,
    width: int = 16,
    learning_rate: float = 0.05,
    classes: int = 2,
) -> Task:
    """Nothing random in it: what one rank trains, many must train."""
    torch.manual_seed(3)
    return Task(
        model=nn.Sequential(nn.Linear(12, width), nn.Tanh(), nn.Linear(width, classes)),
        train_data=Points(samples, 0.0),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=learning_rate, momentum=0.9),
        schedule=partial(torch.optim.lr_scheduler.StepLR, step_size=5, gamma=0.9),
        batch_size=batch_size,
        steps=steps,
    )


class RankTrainer:
    """One rank's strategy in a real group, step by step as the training loop would do it."""

    def __init__(
        self, join_group: JoinGroup, config: StrategyConfig, task: Task, seed: int = 0, per_worker: int = 1
    ) -> None:
        leave_group()  # what it did before is over
        self.task, self.order = task, SampleOrder(seed=seed, samples=len(task.train_data), batch_size=task.batch_size)
        device = torch.device("cpu")
        self.strategy = make_strategy(config, task, device)
        first = next(training_batches(task, self.order, [self.order.batch_slice(0, 0, 1)], device))
        with single_rank_group():
            self.strategy.warm_up(first)
        group, self.connections = join_group()
        self.group = replace(group, local_world_size=per_worker)
        self.strategy.join(self.group)
        self.strategy.broadcast_initial_state()

    def train(self, steps: range) -> RankTrainer:
        """These steps of the task."""
        shares = (self.strategy.select_samples(self.order, step) for step in steps)
        for batch in training_batches(self.task, self.order, shares, self.group.device):
            self.strategy.step(batch)
        return self

    def done(self) -> RankTrainer:
        """Nobody leaves before everybody is here."""
        self.group.barrier()
        return self

    @property
    def weights(self) -> Tensor:
        """All parameters in one row."""
        return torch.cat([p.detach().reshape(-1) for p in self.strategy.replicated_tensors()]).clone()


def run_each(
    join_group: JoinGroup, configs: Mapping[str, Any], scenario: Callable[..., Any], *args: Any
) -> dict[str, Any]:
    """One story with every configuration, one after the other: starting processes takes longer than the stories."""
    return {name: scenario(join_group, config, *args) for name, config in configs.items()}


def trained(join_group: JoinGroup, config: StrategyConfig, task: dict[str, Any], steps: int) -> list[float]:
    """The weights after so many steps."""
    return RankTrainer(join_group, config, build_deterministic_task(**task)).train(range(steps)).done().weights.tolist()


def measure_bytes_per_step(join_group: JoinGroup, config: StrategyConfig, task: dict[str, Any], steps: int) -> float:
    """What this rank's kernel has sent, without what comes once."""
    run = RankTrainer(join_group, config, build_deterministic_task(**task)).train(range(steps))
    run.group.barrier()
    before = run.connections.sent()
    run.train(range(steps, 2 * steps))
    sent = run.connections.sent() - before
    run.done()
    return sent / steps


def deep(blocks: int = 12, batch_size: int = 4096, width: int = 32) -> Task:
    """Small weights and large activations: of each block 2 × 16 · width numbers for each sample."""
    torch.manual_seed(3)
    block = partial(nn.Linear, width, 16 * width), nn.GELU, partial(nn.Linear, 16 * width, width)
    return Task(
        model=nn.Sequential(*(nn.Sequential(*(layer() for layer in block)) for _ in range(blocks))),
        train_data=TensorDataset(torch.randn(batch_size, width), torch.randint(width, (batch_size,))),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.01),
        batch_size=batch_size,
        steps=8,
    )


def peak_of_a_deep_model(join_group: JoinGroup, config: StrategyConfig) -> tuple[float, float]:
    """Megabytes that a step needs beyond what is there before it, and the seconds that it computes."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 20)  # so that what is freed is gone at once
    run = RankTrainer(join_group, config, deep()).train(range(1))
    Path("/proc/self/clear_refs").write_text("5")  # forget the highest so far
    before, began = _resident("VmRSS"), time.process_time()
    run.train(range(1, 2))
    seconds = time.process_time() - began
    return _resident("VmHWM") - before, seconds


def _resident(field: str) -> float:
    """Megabytes."""
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1000


def again(join_group: JoinGroup, config: StrategyConfig, at: int, steps: int) -> tuple[RankTrainer, list[float]]:
    """A run that was trained to the end in quiet, and then anew up to step `at`; the weights of that end."""
    run = RankTrainer(join_group, config, build_deterministic_task())
    state, own = deepcopy(run.strategy.state_dict()), deepcopy(run.strategy.rank_local_state())
    expected = run.train(range(steps)).weights.tolist()
    run.strategy.load_state_dict(state)
    run.strategy.load_rank_local_state([own] * run.group.world_size)
    return run.train(range(at)), expected


def train_with_aborted_step(
    join_group: JoinGroup, config: StrategyConfig, at: int, steps: int
) -> tuple[list[float], list[float]]:
    """Weights of a quiet run, and of one whose step `at` was begun twice: its gradients went round, then it was undone."""
    quiet, expected = again(join_group, config, at, steps)
    update, quiet.strategy.update = quiet.strategy.update, lambda: _break()  # type: ignore[attr-defined]
    with suppress(InjectedAbort):
        quiet.train(range(at, at + 1))
    quiet.strategy.update = update  # type: ignore[attr-defined]
    quiet.strategy.rollback()
    return expected, quiet.train(range(at, steps)).done().weights.tolist()


def train_with_lagging_rank(
    join_group: JoinGroup, config: StrategyConfig, at: int, steps: int, method: str = "update"
) -> tuple[list[float], list[float]]:
    """Weights of a quiet run, and of one in which the last rank had not finished step `at` when all others had: its strategy never came to
    this `method`.

    It is given their state, and goes on with the residual of the step in which it took part.
    """
    run, expected = again(join_group, config, at, steps)
    late = run.group.rank == run.group.world_size - 1
    rest = getattr(run.strategy, method)
    if late:
        setattr(run.strategy, method, lambda *_: _break())
    with suppress(InjectedAbort):
        run.train(range(at, at + 1))
    setattr(run.strategy, method, rest)
    if late:
        run.strategy.load_state_dict(recv_state(run.group, 0))
    else:
        run.strategy.rollback()
    if run.group.is_rank_zero:
        send_state(run.strategy.state_dict(), run.group, run.group.world_size - 1)
    return expected, run.train(range(at + 1, steps)).done().weights.tolist()


def stale(join_group: JoinGroup, config: StrategyConfig, steps: int) -> tuple[list[int], list[float], dict[str, float]]:
    """How old the parameters of each step were while the last rank is slow; the weights at the end; the metrics."""
    run = RankTrainer(join_group, config, build_deterministic_task())
    ages: list[int] = []
    for step in range(steps):
        if run.group.rank == run.group.world_size - 1:
            time.sleep(0.05)
        run.train(range(step, step + 1))
        ages.append(run.strategy._ages[-1])  # type: ignore[attr-defined]
    return ages, run.done().weights.tolist(), dict(run.strategy.metrics())


def overflowing(join_group: JoinGroup, config: StrategyConfig, quiet: int) -> tuple[bool, bool, bool]:
    """After some steps one overflows: whether the scale fell; whether weights, and residuals, are as they were."""
    run = RankTrainer(join_group, config, build_deterministic_task()).train(range(quiet))
    strategy = run.strategy
    weights, own = run.weights, deepcopy(strategy.rank_local_state())
    strategy.precision._scaler = torch.amp.GradScaler("cpu", init_scale=2.0**60)  # type: ignore[attr-defined]
    run.train(range(quiet, quiet + 1)).done()
    left = strategy.rank_local_state()["residual"]
    same = all(torch.equal(value, left[name]) for name, value in own["residual"].items())
    return strategy.precision.scale < 2.0**60, torch.equal(run.weights, weights), same  # type: ignore[attr-defined]


def accuracies(
    join_group: JoinGroup, config: StrategyConfig, seeds: Sequence[int], epochs: int, late: bool = False
) -> tuple[list[float], Mapping[str, float]]:
    """On digits that training has not seen, by seed; and what the strategy says of the last seed's run.

    `late`: whatever may be late is as late as it may be.
    """
    if late:
        be_late()
    found = []
    for seed in seeds:
        task, images, labels = build_digits_task(seed, epochs)
        run = RankTrainer(join_group, config, task, seed).train(range(task.total_steps)).done()
        model = run.strategy.evaluation_model()
        found.append(float((model(images).argmax(1) == labels).double().mean()))
    return found, dict(run.strategy.metrics())


def be_late() -> None:
    """In this process: rounds of the asynchronous ring never come back before they are waited for, and parameters from
    servers are taken in only when the rank cannot go on without them. What is random otherwise, is not."""
    arrived = SyncInterval._arrived

    def arrive_late(leg: SyncInterval, number: int, row: Tensor) -> None:
        while leg._pushed - leg._updates[number] <= leg._staleness and leg._pushed < leg._length:
            time.sleep(LOOK_SECONDS)
        arrived(leg, number, row)

    Sum.arrived = lambda self: False  # type: ignore[method-assign]
    SyncInterval._arrived = arrive_late  # type: ignore[method-assign]


def build_digits_task(seed: int, epochs: int) -> tuple[Task, Tensor, Tensor]:
    """Written digits, 8 × 8 (from scikit-learn): a task of 25 steps an epoch, and the images and labels that are kept apart.

    The learning rate suits parameters that are 4 updates old: at twice of it they swing to and fro.
    """
    from sklearn.datasets import load_digits

    images, labels = load_digits(return_X_y=True)
    inputs, targets = torch.tensor(images, dtype=torch.float32) / 16, torch.tensor(labels)
    torch.manual_seed(seed)
    task = Task(
        model=nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10)),
        train_data=TensorDataset(inputs[:1200], targets[:1200]),
        loss=nn.functional.cross_entropy,
        optimizer=partial(torch.optim.SGD, lr=0.1),
        batch_size=48,
        epochs=epochs,
    )
    return task, inputs[1200:], targets[1200:]


class InjectedAbort(Exception):
    """The group is gone."""


def _break() -> bool:
    raise InjectedAbort
