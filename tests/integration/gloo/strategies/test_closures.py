"""Task code that reaches a partitioned model through a closure either gets the right result or is refused."""

from __future__ import annotations

import copy
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

from typing import override

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies import make_strategy
from support.full_state import gather_full_state
from support.harness.gloo_group import run_on_shared_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.reference import assert_matches_reference, find_differences, train_reference
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import build

pytestmark = pytest.mark.torch

STEPS = 4
PARTITIONED = {
    "full": StrategyConfig(parallelism=Parallelism(shard="full")),
    "tensor": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "pipeline": StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2, split=("3",))),
}
SERVER = Synchronization(method="parameterServer")
STRATEGIES = PARTITIONED | {"server": StrategyConfig(synchronization=SERVER)}


class Gate(nn.Module):
    """A layer with every kind of state that is not a trainable parameter."""

    def __init__(self) -> None:
        super().__init__()
        self.frozen = nn.Parameter(torch.tensor([1.0, 2.0, 3.0, 4.0]), requires_grad=False)
        self.register_buffer("constant", torch.tensor([4.0, 3.0, 2.0, 1.0]))
        self.seen = nn.Buffer(torch.zeros(()))
        self.temperature = torch.ones(())
        self.scale, self.config = 1.0, SimpleNamespace(shift=0.0)
        self.aux_loss: Tensor | float = 0.0
        self.outputs: list[Tensor] = []

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        self.seen += 1
        self.aux_loss = inputs.square().mean()
        self.outputs[:] = [inputs]
        return inputs * self.scale + self.config.shift * torch.arange(4)


def make_model() -> Any:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4), nn.Linear(4, 4, bias=False), Gate())


def test_gradient_hook_on_parameter_is_refused() -> None:
    task = build_task("harmless")
    next(task.model.parameters()).register_hook(torch.zeros_like)
    with pytest.raises(TaskError, match="'0.weight' has a gradient hook"):
        make_strategy(PARTITIONED["full"], task, torch.device("cpu"))


class Counter(nn.Module):
    """Stores a loss term in an attribute that does not exist before the first pass."""

    @override
    def forward(self, inputs: Tensor) -> Tensor:
        self.aux_loss = inputs.square().mean()
        return inputs


class Recorder:
    """Keeps the output of a module, as a loss on features does."""

    output = torch.zeros(())

    def record(self, module: nn.Module, inputs: Any, output: Tensor) -> None:
        self.output = output


def build_task(use: str = "ema") -> Task:  # noqa: C901 - one branch for each use
    """Build a task that uses its model through a closure in the way that `use` names."""
    model, recorder = make_model(), Recorder()
    first = model[0].weight
    config, state = model[4].config, model.state_dict()
    means = [torch.zeros_like(p) for p in model.parameters()]

    def after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if use == "ema":
            for mean, parameter in zip(means, model.parameters(), strict=True):
                mean.lerp_(parameter.detach(), 0.5)
        elif use == "state-dict":
            state["0.weight"].sum()
        elif use == "harmless":
            model[4].scale *= 0.9
            config.shift += 0.1
        elif use == "clamp":
            first.data.clamp_(-0.1, 0.1)

    def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD([p for p in parameters if p.requires_grad], lr=0.1)
        optimizer.register_step_post_hook(after_step)
        if use == "pre-hook":
            optimizer.register_step_pre_hook(lambda *_: (nn.utils.clip_grad_norm_(model.parameters(), 0.1), None)[1])
        return optimizer

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        value = cross_entropy(outputs, targets)
        if use == "aux-loss":
            return value + model[4].aux_loss
        if use == "remote-aux-loss":
            return value + getattr(model[1][1], "aux_loss", 0.0)
        if use == "penalty":
            return value + first.square().sum()
        if use == "harmless":
            value = (value + recorder.output.square().mean()) * model[4].constant[0] / first.shape[1]
            return value if model.training else 10 * value
        return value

    def rate(step: int) -> float:
        return 1 / float(first.detach().norm()) if use == "schedule" and step else 1.0

    if use == "remote-aux-loss":
        model[1] = nn.Sequential(nn.Tanh(), Counter())
    model[3].register_forward_hook(recorder.record)
    if use == "forward-hook":
        model[3].register_forward_hook(lambda module, inputs, output: output + model[2].bias.to(output.device))
    data = TensorDataset(torch.randn(32, 8), torch.randint(4, (32,)))
    return Task(
        model=model,
        train_data=data,
        eval_data=data,
        loss=loss,
        metrics={"norm": lambda outputs, targets: first.norm().expand(len(targets))} if use == "metric" else {},
        optimizer=make_optimizer,
        schedule=partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=rate),
        batch_size=8,
        steps=STEPS,
    )


def start_ranks(folder: Path, strategy: StrategyConfig, use: str, world: int = 2) -> Ranks:
    config = RunConfig(entrypoint=f"{__name__}:build_task", args=("--use", use), strategy=strategy)
    return Ranks(folder / "logs", config, world, job_dir=folder / "job", env={"LOCAL_WORLD_SIZE": str(world)})


class WithAverage(nn.Module):
    """A model that contains an exponential moving average of its own weights."""

    def __init__(self) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 4))
        self.ema = copy.deepcopy(self.net).requires_grad_(requires_grad=False)

    @override
    def forward(self, inputs: Tensor) -> Any:
        return self.net(inputs)


def build_average_task() -> Task:
    torch.manual_seed(0)
    model = WithAverage()
    pairs = list(zip(model.ema.parameters(), model.net.parameters(), strict=True))  # The objects before partitioning.

    def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD([p for p in parameters if p.requires_grad], lr=0.1)
        optimizer.register_step_post_hook(update_average)
        return optimizer

    @torch.no_grad()
    def update_average(*_: Any) -> None:
        for mean, weight in pairs:
            mean.lerp_(weight, 0.5)

    data = TensorDataset(torch.randn(32, 8), torch.randint(4, (32,)))
    return Task(model=model, train_data=data, loss=cross_entropy, optimizer=make_optimizer, batch_size=8, steps=STEPS)


@pytest.mark.parametrize("name", ["full", "tensor"])
def test_saved_average_follows_weights(tmp_path: Path, name: str) -> None:
    config = RunConfig(entrypoint=f"{__name__}:build_average_task", strategy=PARTITIONED[name])
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output(0)
    saved = load_file(tmp_path / f"job/checkpoints/step-{STEPS:08d}/model.safetensors")
    assert_matches_reference(saved, build_average_task())


def train_each_use(join_group: JoinGroup, config: StrategyConfig, uses: list[str]) -> list[str]:
    """Train each use, and return the error message, or the differences from a plain loop."""
    results = []
    for use in uses:
        try:
            trainer = RankTrainer(join_group, config, build_task(use), per_worker=2).train(range(STEPS))
        except TaskError as error:
            results.append(str(error))
            continue
        state = gather_full_state(trainer.strategy).get("model")
        trainer.done()
        trained = train_reference(build_task(use))
        differences = find_differences(state, *trained) if state else []
        results.append(", ".join(differences))
    return results


@pytest.mark.parametrize("name", ["full", "tensor"])
def test_closures_train_like_plain_loop_or_are_refused(name: str) -> None:
    working, refused = ["clamp", "aux-loss", "pre-hook"], ["ema", "penalty", "state-dict"]
    for results in run_on_shared_ranks(2, train_each_use, PARTITIONED[name], working + refused):
        assert results[: len(working)] == [""] * len(working)
        assert all(result.startswith("Task: a hook") for result in results[len(working) :]), results


@pytest.mark.parametrize(
    ("name", "use"),
    [
        *(("pipeline", use) for use in ("ema", "pre-hook", "penalty", "schedule", "metric", "remote-aux-loss")),
        *(("server", use) for use in ("ema", "pre-hook", "schedule")),
        ("full", "metric"),
    ],
)
def test_use_of_missing_values_fails_job(tmp_path: Path, name: str, use: str) -> None:
    with start_ranks(tmp_path, STRATEGIES[name], use) as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit(), ranks.output(0) + ranks.output(1)
        assert ranks.reports.all_failed_with("the model's")


def train_harmless_task(folder: Path, strategy: StrategyConfig, world: int) -> tuple[dict[str, Tensor], float]:
    with start_ranks(folder, strategy, "harmless", world) as ranks:
        assert ranks.wait_for_exit() == [0] * world, ranks.output(world - 1)
    (saved,) = folder.glob(f"job/checkpoints/step-{STEPS:08d}/model.safetensors")
    return {k: v for k, v in load_file(saved).items() if k != "4.seen"}, ranks.reports.progress.metrics["evalLoss"]


@pytest.fixture(scope="module")
def single_process(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Tensor], float]:
    return train_harmless_task(tmp_path_factory.mktemp("single"), StrategyConfig(), 1)


@pytest.mark.parametrize("name", PARTITIONED)
def test_harmless_closures_train_like_single_process(tmp_path: Path, single_process: Any, name: str) -> None:
    torch.testing.assert_close(
        train_harmless_task(tmp_path, PARTITIONED[name], 2), single_process, rtol=1e-4, atol=1e-6
    )


def build_penalty_task() -> Task:
    task = build(samples=60, batch_size=10)

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        penalty = torch.stack([p.square().sum() for p in task.model.parameters()]).sum()
        return cross_entropy(outputs, targets) + 0.1 * penalty

    return replace(task, loss=loss)


def test_weight_penalty_is_refused_with_split_backward(tmp_path: Path) -> None:
    """This schedule differentiates the loss only with respect to one stage's inputs and parameters."""
    strategy = StrategyConfig(parallelism=Parallelism(stages=2, schedule="zeroBubble", microbatches=2))
    config = RunConfig(entrypoint=f"{__name__}:build_penalty_task", strategy=strategy)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        assert "uses the model's tensor" in ranks.output(0) + ranks.output(1)
