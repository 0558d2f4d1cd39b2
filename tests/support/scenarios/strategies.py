"""`RankTrainer`, which drives a strategy without the training loop, and general scenarios for `run_on_ranks`."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor.debug import _clear_sharding_prop_cache
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import WeightedSum
from disttrain_runtime.distributed.buffer_pool import Message
from disttrain_runtime.distributed.group import Group, leave_group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.distributed.traffic import GroupSockets
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.loop.loop import add_transformers_weight
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import StrategyHooks, make_strategy
from disttrain_runtime.task.strategies.sync.parameter_server.push_pull import SyncInterval
from support.tasks.basic import Points

JoinGroup = Callable[[], tuple[Group, GroupSockets]]
M_MMAP_THRESHOLD = -3
"""A parameter of glibc's mallopt."""
POLL_SECONDS = 0.0005


def build_deterministic_task(
    steps: int = 32,
    samples: int = 44,
    batch_size: int = 8,
    width: int = 16,
    learning_rate: float = 0.05,
    classes: int = 2,
) -> Task:
    """Build a task without randomness, so that any number of ranks must train the same weights."""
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
    """Runs one rank's strategy in a real process group, step by step like the training loop."""

    def __init__(
        self,
        join_group: JoinGroup,
        config: StrategyConfig,
        task: Task,
        seed: int = 0,
        per_worker: int = 1,
        hooks: StrategyHooks | None = None,
        state: tuple[Mapping[str, Any], Mapping[str, Any]] | None = None,
    ) -> None:
        """Start from the initial weights, or from a `state` that `copy_state` has returned."""
        leave_group()  # A previous scenario may have left one.
        _clear_sharding_prop_cache()  # It refers to the meshes of that group.
        task = add_transformers_weight(task, config)
        self.task, self.order = task, SampleOrder(seed=seed, samples=len(task.train_data), batch_size=task.batch_size)
        device = torch.device("cpu")
        self.strategy = make_strategy(config, task, device, hooks)
        first = next(training_batches(task, self.order, [self.order.batch_slice(0, 0, 1)], device))
        with single_rank_group():
            self.strategy.warm_up(first)
        group, self.connections = join_group()
        self.group = replace(group, local_world_size=per_worker)
        self.strategy.join(self.group)
        if state is None:
            self.strategy.broadcast_initial_state()
        else:
            self.strategy.load_state_dict(*state)

    def train(self, steps: range) -> RankTrainer:
        shares = (self.strategy.select_samples(self.order, step) for step in steps)
        for batch in training_batches(self.task, self.order, shares, self.group.device):
            self.strategy.step(batch)
        return self

    def done(self) -> RankTrainer:
        """Wait for all ranks, so that none closes its connections early."""
        self.group.barrier()
        return self

    def copy_state(self) -> tuple[Mapping[str, Any], Mapping[str, Any]]:
        """Return a copy of the shared and the rank-local state, as a snapshot has them."""
        return deepcopy((self.done().strategy.state_dict(), self.strategy.rank_local_state()))

    @property
    def weights(self) -> Tensor:
        """All parameters as one vector."""
        return torch.cat([p.detach().reshape(-1) for p in self.strategy.replicated_tensors()]).clone()


def run_each(
    join_group: JoinGroup, configs: Mapping[str, Any], scenario: Callable[..., Any], *args: Any
) -> dict[str, Any]:
    """Run a scenario with each configuration in the same processes, which are slower to start than a scenario."""
    return {name: scenario(join_group, config, *args) for name, config in configs.items()}


def train_and_get_weights(
    join_group: JoinGroup, config: StrategyConfig, task: dict[str, Any], steps: int
) -> list[float]:
    """Return the weights after `steps` steps. `task` holds arguments of `build_deterministic_task`."""
    return RankTrainer(join_group, config, build_deterministic_task(**task)).train(range(steps)).done().weights.tolist()


def measure_bytes_per_step(join_group: JoinGroup, config: StrategyConfig, task: dict[str, Any], steps: int) -> float:
    """Return the bytes per step that this rank sends according to the kernel, excluding one-time traffic."""
    trainer = RankTrainer(join_group, config, build_deterministic_task(**task)).train(range(steps))
    trainer.group.barrier()
    before = trainer.connections.sent()
    trainer.train(range(steps, 2 * steps))
    sent = trainer.connections.sent() - before
    trainer.done()
    return sent / steps


def build_deep_task(blocks: int = 12, batch_size: int = 4096, width: int = 32) -> Task:
    """Build a model with small weights and large activations: 2 × 16 · width values per block and sample."""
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


def measure_peak_memory(join_group: JoinGroup, config: StrategyConfig) -> tuple[float, float]:
    """Return the additional megabytes and the CPU seconds that one step of a deep model needs."""
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 20)  # Return freed memory to the kernel at once.
    trainer = RankTrainer(join_group, config, build_deep_task()).train(range(1))
    Path("/proc/self/clear_refs").write_text("5")  # Reset the peak.
    before, start = _read_megabytes("VmRSS"), time.process_time()
    trainer.train(range(1, 2))
    seconds = time.process_time() - start
    return _read_megabytes("VmHWM") - before, seconds


def _read_megabytes(field: str) -> float:
    (line,) = (line for line in Path("/proc/self/status").read_text().splitlines() if line.startswith(field))
    return int(line.split()[1]) / 1000


def train_with_restart(
    join_group: JoinGroup, config: StrategyConfig, fault_step: int, steps: int
) -> tuple[list[float], list[float]]:
    """Return the weights of an undisturbed run, and of one that restarts before `fault_step`."""
    expected = train_and_get_weights(join_group, config, {}, steps)
    trainer = RankTrainer(join_group, config, build_deterministic_task()).train(range(fault_step))
    trainer = RankTrainer(join_group, config, build_deterministic_task(), state=trainer.copy_state())
    return expected, trainer.train(range(fault_step, steps)).done().weights.tolist()


def overflow_one_step(join_group: JoinGroup, config: StrategyConfig, steps_before: int) -> tuple[bool, bool, bool]:
    """Overflow one step. Return whether the scale fell, and whether the weights and the residuals are unchanged."""
    trainer = RankTrainer(join_group, config, build_deterministic_task()).train(range(steps_before))
    strategy = trainer.strategy
    weights, rank_local = trainer.weights, deepcopy(strategy.rank_local_state())
    strategy.precision._scaler = torch.amp.GradScaler("cpu", init_scale=2.0**60)
    trainer.train(range(steps_before, steps_before + 1)).done()
    residuals = strategy.rank_local_state()["residual"]
    same = all(torch.equal(value, residuals[name]) for name, value in rank_local["residual"].items())
    return strategy.precision.scale < 2.0**60, torch.equal(trainer.weights, weights), same


def measure_accuracies(
    join_group: JoinGroup, config: StrategyConfig, seeds: Sequence[int], epochs: int, late: bool = False
) -> tuple[list[float], Mapping[str, float]]:
    """Return the test accuracy on digits for each seed, and the strategy's metrics from the last run.

    If `late` is set, every update is delayed as long as the method allows.
    """
    if late:
        delay_all_updates()
    accuracies = []
    for seed in seeds:
        task, images, labels = build_digits_task(seed, epochs)
        trainer = RankTrainer(join_group, config, task, seed).train(range(task.total_steps)).done()
        model = trainer.strategy.evaluation_model()
        accuracies.append(float((model(images).argmax(1) == labels).double().mean()))
    return accuracies, dict(trainer.strategy.metrics())


def delay_all_updates() -> None:
    """Make asynchronous methods deterministic in this process, by delivering each update only when it is needed."""
    on_parameters = SyncInterval._on_parameters

    def deliver_late(interval: SyncInterval, index: int, message: Message) -> None:
        while interval._pushed <= min(interval._versions[index] + interval._staleness, interval._length - 1):
            time.sleep(POLL_SECONDS)
        on_parameters(interval, index, message)

    WeightedSum.is_done = lambda self: False  # type: ignore[method-assign]
    SyncInterval._on_parameters = deliver_late  # type: ignore[method-assign,assignment]


def build_digits_task(seed: int, epochs: int) -> tuple[Task, Tensor, Tensor]:
    """Return a task of 25 steps per epoch on scikit-learn's 8 × 8 digits, and the test images and labels.

    The learning rate suits a staleness of 4 updates. Training oscillates at twice this rate.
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
