"""Task code that uses the original model while a copy is trained either gets the right result or is refused."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel
from torch.utils.data import TensorDataset
from typing_extensions import override

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.parallel.stale_model import StaleModelGuard
from disttrain_runtime.task import Loss, Task
from support.cases import chosen
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.strategies import JoinGroup, RankTrainer
from support.tasks.parallel import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

STEPS = 4
PARTITIONED = {
    "full": StrategyConfig(parallelism=Parallelism(shard="full")),
    "hybrid": StrategyConfig(parallelism=Parallelism(shard="hybrid")),
    "tensor": StrategyConfig(parallelism=Parallelism(tensor=2)),
    "pipeline": StrategyConfig(parallelism=Parallelism(stages=2, microbatches=2, split=("3",))),
}
SERVER = Synchronization(method="parameterServer")
COPYING = PARTITIONED | {
    "server": StrategyConfig(synchronization=SERVER),
    "tensor-server": replace(PARTITIONED["tensor"], synchronization=SERVER),
    "tensor-diloco": replace(PARTITIONED["tensor"], synchronization=Synchronization(method="diLoCo", every_steps=2)),
}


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


def guard_model(model: nn.Module) -> Any:
    """Guard `model`, and return its copy after one forward pass."""
    guard = StaleModelGuard(model)
    with guard.suspended():
        trained = guard.copy_model()
        guard.track(list(trained.modules()))
    trained(torch.ones(2, 8))
    return trained


REFUSED: dict[str, tuple[Callable[[Any], object], str]] = {
    "norm": (lambda m: m[0].weight.norm(), "uses the model's parameter '0.weight'"),
    "item": (lambda m: m[0].bias.tolist(), "parameter '0.bias'"),
    "data": (lambda m: m[0].weight.data.clamp_(-1, 1), "parameter '0.weight'"),
    "keyword": (lambda m: torch.add(torch.ones(16), other=m[0].bias), "parameter '0.bias'"),
    "foreach": (lambda m: torch._foreach_norm(list(m.parameters())), "parameter '0.weight'"),
    "state-dict": (lambda m: m.state_dict()["2.bias"].sum(), "parameter '2.bias'"),
    "deepcopy": (lambda m: copy.deepcopy(m[0].weight), "parameter '0.weight'"),
    "deepcopy-module": (copy.deepcopy, "copies or pickles the model"),
    "clip": (lambda m: nn.utils.clip_grad_norm_(m.parameters(), 1.0), "parameter '0.weight'"),
    "submodule": (lambda m: m[2](torch.ones(16)), "parameter '2.weight'"),
    "changed-buffer": (lambda m: float(m[4].seen), "uses the model's buffer '4.seen'"),
    "write-buffer": (lambda m: m[4].constant.mul_(2), "changes the model's buffer '4.constant'"),
    "write-view": (lambda m: m[4].frozen.data[:2].zero_(), "changes the model's parameter '4.frozen'"),
    "write-tensor": (lambda m: m[4].temperature.mul_(2), "changes the model's tensor '4.temperature'"),
    "set-data": (lambda m: setattr(m[4].frozen, "data", torch.ones(4)), "changes the model's parameter '4.frozen'"),
    "unfreeze": (lambda m: m[4].requires_grad_(), "changes the model's parameter '4.frozen'"),
    "replace-buffer": (lambda m: setattr(m[4], "constant", torch.ones(4)), "replaces the model's attribute"),
    "aux-loss": (lambda m: m[4].aux_loss, "attribute '4.aux_loss'"),
    "list-of-outputs": (lambda m: m[4].outputs, "attribute '4.outputs'"),
    "late-hook": (lambda m: m[0].register_forward_hook(print), "0.register_forward_hook"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_stale_use_is_refused(name: str) -> None:
    model, (use, message) = make_model(), REFUSED[name]
    guard_model(model)
    with pytest.raises(TaskError, match=message):
        use(model)


def test_nested_attribute_changed_by_forward_is_refused() -> None:
    model = make_model()
    model[4].losses = {"router": []}
    guard_model(model)[4].losses["router"].append(torch.ones(()))
    with pytest.raises(TaskError, match="attribute '4.losses'"):
        sum(model[4].losses["router"])


def test_alias_taken_before_training_is_refused() -> None:
    model = make_model()
    state, transposed = model.state_dict(), model[2].weight.t()
    guard_model(model)
    for alias in (state["0.weight"], transposed):
        with pytest.raises(TaskError, match="uses the model's parameter"):
            alias.sum()


def test_gradient_hook_on_parameter_is_refused() -> None:
    model = make_model()
    model[0].weight.register_hook(torch.zeros_like)
    with pytest.raises(TaskError, match="'0.weight' has a gradient hook"):
        guard_model(model)


def test_attribute_of_layer_on_other_stage_is_refused() -> None:
    model = nn.Sequential(nn.Linear(8, 4), Gate())
    guard = StaleModelGuard(model)
    with guard.suspended():
        trained = guard.copy_model()
        guard.track(list(trained.modules()), list(trained.children()))
    assert (model[0].out_features, model[1].scale, model[1].frozen.shape) == (4, 1.0, (4,))
    for name in ("aux_loss", "set_only_in_forward"):
        with pytest.raises(TaskError, match=f"attribute '1.{name}'"):
            getattr(model[1], name, 0.0)


def test_metadata_and_constants_can_be_read() -> None:
    model = make_model()
    trained, weight = guard_model(model), model[0].weight
    assert isinstance(weight, nn.Parameter) and isinstance(model[0], nn.Linear)
    assert (weight.shape, weight.size(1), len(weight), weight.dtype) == ((16, 8), 8, 16, torch.float32)
    assert sum(p.numel() for p in model.parameters() if p.requires_grad) == 228
    assert torch.ones(1).double().to(weight).dtype == weight.new_zeros(1).dtype == torch.float32
    assert list(model.state_dict()) == list(trained.state_dict())
    assert (model[4].frozen + model[4].constant).tolist() == [5.0] * 4
    assert model.training and not trained.eval().training and not model.training


def test_suspended_guard_restores_original_classes() -> None:
    model = make_model()
    guard, expected = StaleModelGuard(model), model[0].weight.tolist()
    with guard.suspended():
        guard.track(list(guard.copy_model().modules()))
    with guard.suspended():
        again: Any = guard.copy_model()
    assert (type(again), type(again[0].weight), type(again[4].seen)) == (nn.Sequential, nn.Parameter, Tensor)
    assert again[0].weight.tolist() == expected
    with pytest.raises(TaskError):
        model[0].weight.sum()


class Recorder:
    """Keeps the output of a module, as a loss on features does."""

    output = torch.zeros(())

    def record(self, module: nn.Module, inputs: Any, output: Tensor) -> None:
        self.output = output


def build_task(use: str = "ema") -> Task:  # noqa: C901 - one branch for each use
    """Build a task that uses its model through a closure in the way that `use` names."""
    model, recorder = make_model(), Recorder()
    average, first = AveragedModel(model), model[0].weight
    config = model[4].config if use == "shared-config" else None
    outputs_of_gate = model[4].outputs if use == "shared-list" else []
    if use == "config-with-function":
        model[4].config.activation = torch.tanh
    means = [torch.zeros_like(p) for p in model.parameters()]

    def after_step(optimizer: torch.optim.Optimizer, *_: Any) -> None:
        if use == "ema":
            for mean, parameter in zip(means, model.parameters(), strict=True):
                mean.lerp_(parameter.detach(), 0.5)
        elif use == "averaged-model":
            average.update_parameters(model)
        elif config is not None:
            config.shift += 0.1
        elif use == "config-with-function":
            model[4].config.shift += 0.1
        elif use == "harmless":
            model[4].scale *= 0.9
            model[4].config.shift += 0.1

    def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizer = torch.optim.SGD([p for p in parameters if p.requires_grad], lr=0.1)
        optimizer.register_step_post_hook(after_step)
        if use == "pre-hook":
            optimizer.register_step_pre_hook(lambda *_: (nn.utils.clip_grad_norm_(model.parameters(), 0.1), None)[1])
        return optimizer

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        value = cross_entropy(outputs, targets) + sum(each.mean() for each in outputs_of_gate)
        if use == "penalty":
            return value + first.square().sum()
        if use == "harmless":
            value = (value + recorder.output.square().mean()) * model[4].constant[0] / first.shape[1]
            return value if model.training else 10 * value
        return value

    def rate(step: int) -> float:
        return 1 / float(first.detach().norm()) if use == "schedule" and step else 1.0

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


@pytest.mark.parametrize("name", chosen(COPYING, "full", "tensor", "pipeline", "server"))
def test_ema_in_optimizer_hook_fails_before_saving(tmp_path: Path, name: str) -> None:
    with start_ranks(tmp_path, COPYING[name], "ema") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        assert ranks.reports.all_failed_with("'0.weight'")
    assert not list(tmp_path.glob("job/checkpoints/step-*"))


def collect_errors(join_group: JoinGroup, config: StrategyConfig, uses: list[str]) -> list[str]:
    """Train each use on every rank, and return the error messages."""
    messages = []
    for use in uses:
        with pytest.raises(TaskError) as raised:
            RankTrainer(join_group, config, build_task(use), per_worker=2).train(range(STEPS))
        messages.append(str(raised.value))
    return messages


@pytest.mark.parametrize("name", chosen(["full", "hybrid", "tensor"], "full"))
def test_every_kind_of_closure_is_refused(name: str) -> None:
    uses = ["averaged-model", "pre-hook", "penalty", "schedule", "forward-hook"]
    for messages in run_on_ranks(2, collect_errors, PARTITIONED[name], uses):
        assert ["uses the model's parameter" in message for message in messages] == [True] * len(uses)


@pytest.mark.parametrize("name", chosen(["full", "tensor"], "full"))
def test_change_to_shared_object_is_refused(name: str) -> None:
    uses = {"shared-config": "'4.config'", "shared-list": "'4.outputs'", "config-with-function": "'4.config'"}
    for messages in run_on_ranks(2, collect_errors, PARTITIONED[name], list(uses)):
        for message, attribute in zip(messages, uses.values(), strict=True):
            assert f"shares the model's attribute {attribute}" in message


@pytest.mark.more
@pytest.mark.parametrize(
    ("name", "use"),
    [
        *(("pipeline", use) for use in ("averaged-model", "pre-hook", "penalty", "schedule", "forward-hook", "metric")),
        *(("server", use) for use in ("averaged-model", "pre-hook", "schedule")),
        ("full", "metric"),
    ],
)
def test_stale_closure_fails_job(tmp_path: Path, name: str, use: str) -> None:
    with start_ranks(tmp_path, COPYING[name], use) as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        assert ranks.reports.all_failed_with("uses the model's")


def train_harmless_task(folder: Path, strategy: StrategyConfig, world: int) -> tuple[dict[str, Tensor], float]:
    with start_ranks(folder, strategy, "harmless", world) as ranks:
        assert ranks.wait_for_exit() == [0] * world, ranks.output(world - 1)
    (saved,) = folder.glob(f"job/checkpoints/step-{STEPS:08d}/model.safetensors")
    return {k: v for k, v in load_file(saved).items() if k != "4.seen"}, ranks.reports.progress.metrics["evalLoss"]


@pytest.fixture(scope="module")
def single_process(tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, Tensor], float]:
    return train_harmless_task(tmp_path_factory.mktemp("single"), StrategyConfig(), 1)


@pytest.mark.parametrize("name", chosen(PARTITIONED, "full", "pipeline"))
def test_harmless_closures_train_like_single_process(tmp_path: Path, single_process: Any, name: str) -> None:
    torch.testing.assert_close(
        train_harmless_task(tmp_path, PARTITIONED[name], 2), single_process, rtol=1e-4, atol=1e-6
    )


def test_only_loss_that_uses_model_parameters_is_refused() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    trained, inputs, targets = copy.deepcopy(model), torch.randn(3, 4), torch.randint(4, (3,))
    weighted = nn.CrossEntropyLoss(weight=torch.ones(4))

    def through(layer: nn.Module) -> Loss:
        return lambda outputs, targets: weighted(layer(outputs), targets)

    losses = (weighted, through(nn.Linear(4, 4)), through(copy.deepcopy(model[1]).requires_grad_(requires_grad=False)))
    expected = [loss(trained(inputs), targets) for loss in losses]
    guard = StaleModelGuard(model)
    with guard.suspended():
        guard.track(list(trained.modules()))
    for loss, value in zip(losses, expected, strict=True):
        assert torch.equal(loss(trained(inputs), targets), value)
    for outputs in (trained(inputs), trained(inputs).detach().requires_grad_()):
        with pytest.raises(TaskError, match="uses the model's parameter '1.(weight|bias)'"):
            through(model[1])(outputs, targets)


def build_penalty_task() -> Task:
    task = build(samples=60, batch_size=10)

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        penalty = torch.stack([p.square().sum() for p in task.model.parameters()]).sum()
        return cross_entropy(outputs, targets) + 0.1 * penalty

    return replace(task, loss=loss)


@pytest.mark.parametrize("name", chosen(["private-fsdp", "zero-bubble"], "private-fsdp"))
def test_weight_penalty_is_refused_with_custom_backward(tmp_path: Path, name: str) -> None:
    """These strategies differentiate the loss only with respect to the outputs or one stage's parameters."""
    strategy = {
        "private-fsdp": replace(PARTITIONED["full"], privacy=Privacy(noise_multiplier=1.0, max_grad_norm=1.0)),
        "zero-bubble": StrategyConfig(parallelism=Parallelism(stages=2, schedule="zeroBubble", microbatches=2)),
    }[name]
    config = RunConfig(entrypoint=f"{__name__}:build_penalty_task", strategy=strategy)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
        assert "uses the model's parameter" in ranks.output(0) + ranks.output(1)
