"""The trials that decide how a task's batches and its optimizer may be split."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

pytest.importorskip("torch")

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.data import load_example_batch
from disttrain_runtime.task.strategies import trials
from disttrain_runtime.task.strategies.batch_trial import BatchDependence, find_batch_dependence
from disttrain_runtime.task.strategies.hook_check import refuse_coupling_hooks
from disttrain_runtime.task.strategies.optimizer_trial import Coupling, OptimizerTrial
from disttrain_runtime.task.strategies.precision import Precision
from support.splits import parts
from support.splits.tasks import Case

pytestmark = pytest.mark.torch

CPU = torch.device("cpu")


class Function(nn.Module):
    def __init__(self, function):
        super().__init__()
        self.function = function

    def forward(self, x):
        return self.function(x)


def make_task(layer=None, dtype=torch.float32, **fields):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 32), nn.ReLU(), layer or nn.Identity(), nn.Linear(32, 4)).to(dtype)
    data = TensorDataset(torch.randn(8, 8, dtype=dtype), torch.arange(8) % 4)
    defaults = {"loss": cross_entropy, "optimizer": torch.optim.AdamW, "batch_size": 8, "steps": 1}
    return Task(model=model, train_data=data, **defaults | fields)


def try_batch(task, precision="fp32"):
    return find_batch_dependence(task, load_example_batch(task, 4, CPU), Precision(precision, CPU))


@pytest.mark.parametrize("precision", ["fp32", "bf16"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize(
    "function",
    [nn.Dropout(0.5), partial(nn.functional.dropout, p=0.5), lambda x: x + torch.randn_like(x), nn.Tanh()],
    ids=["dropout", "functional dropout", "noise", "plain"],
)
def test_randomness_and_rounding_are_no_dependence(function, dtype, precision):
    assert try_batch(make_task(Function(function), dtype), precision) is BatchDependence.NONE


@pytest.mark.parametrize("form", ["chain", "own loss"])
@pytest.mark.parametrize("loss", parts.COUPLING_LOSSES)
def test_coupling_loss_is_found(loss, form):
    task = Case(0, ("pair",), loss, "SGD", form).build_task()
    assert try_batch(task) is (BatchDependence.TOTAL if loss == "contrastive" else BatchDependence.PARTIAL)


@pytest.mark.parametrize("is_large", [False, True])
@pytest.mark.parametrize("device", ["cpu", "meta"])
def test_model_needs_no_values_and_no_copy(monkeypatch, device, is_large):
    monkeypatch.setattr(trials, "_LARGE_MODEL_BYTES", 0 if is_large else 1 << 30)
    for layer, expected in [(None, BatchDependence.NONE), (Function(lambda x: x - x.mean(0)), BatchDependence.PARTIAL)]:
        task = make_task(layer)
        task.model.to(device)
        assert try_batch(task) is expected


def test_token_weights_are_no_dependence():
    labels = torch.tensor([[1, 2], [3, -100], [-100, -100], [0, 1]])
    task = make_task(loss=lambda o, t: cross_entropy(torch.stack([o, -o], 2), t), weight=lambda t: t != -100)
    task = replace(task, train_data=TensorDataset(torch.randn(4, 8), labels))
    assert try_batch(task) is BatchDependence.NONE


def test_trial_that_cannot_run_has_not_passed():
    task = make_task(collate=lambda rows: (torch.randn(2 * len(rows), 8), torch.zeros(2 * len(rows), dtype=torch.long)))
    assert try_batch(task) is BatchDependence.UNKNOWN


def test_trial_leaves_no_trace():
    calls, generator = [], torch.Generator().manual_seed(1)

    def loss(outputs, targets):
        calls.append(torch.rand((), generator=generator))
        task.model.passes += 1
        return cross_entropy(outputs, targets)

    task = make_task(nn.Sequential(nn.BatchNorm1d(32), nn.Dropout()), loss=loss)
    task.model.passes = 0
    params, state = list(task.model.parameters()), {k: v.clone() for k, v in task.model.state_dict().items()}
    assert try_batch(task) is BatchDependence.PARTIAL
    torch.testing.assert_close(task.model.state_dict(), state, rtol=0, atol=0)
    assert list(map(id, task.model.parameters())) == list(map(id, params))
    assert not calls and not task.model.passes and all(param.grad is None for param in params)
    assert all(module.training and not module._forward_hooks for module in task.model.modules())
    assert torch.equal(generator.get_state(), torch.Generator().manual_seed(1).get_state())


class NoisySGD(torch.optim.SGD):
    """Draws its noise from a generator that nobody has seeded."""

    @torch.no_grad()
    def step(self):
        super().step()
        generator = torch.Generator()
        generator.seed()
        for param in self.param_groups[0]["params"]:
            param.add_(torch.randn(param.shape, generator=generator), alpha=1e-3)


class BrokenSGD(torch.optim.SGD):
    def step(self):
        raise NotImplementedError


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        *((each, Coupling.NONE) for each in (*parts.OPTIMIZERS.values(), torch.optim.RAdam, NoisySGD)),
        (parts.COUPLING_OPTIMIZERS["Muon"], Coupling.ELEMENTS),
        (torch.optim.Adafactor, Coupling.ELEMENTS),
        (parts.COUPLING_OPTIMIZERS["global norm"], Coupling.PARAMETERS),
        (parts.COUPLING_OPTIMIZERS["global norm as a number"], Coupling.PARAMETERS),
        (BrokenSGD, Coupling.UNKNOWN),
    ],
)
def test_coupling_of_optimizer(optimizer, expected):
    assert OptimizerTrial(make_task(optimizer=optimizer), CPU).find_coupling() is expected


class ClippingSGD(torch.optim.SGD):
    def __init__(self, params, lr, uses_groups):
        self.clipped = list(params)
        self.uses_groups = uses_groups
        super().__init__(self.clipped, lr)

    def step(self):
        nn.utils.clip_grad_norm_(self.param_groups[0]["params"] if self.uses_groups else self.clipped, 1.0)
        super().step()


@pytest.mark.parametrize(("lr", "uses_groups"), [(0.1, False), (0.0, True)], ids=["own list", "no rate yet"])
def test_coupling_that_miniatures_would_hide_does_not_pass(lr, uses_groups):
    task = make_task(optimizer=partial(ClippingSGD, lr=lr, uses_groups=uses_groups))
    assert OptimizerTrial(task, CPU).find_coupling() >= Coupling.PARAMETERS


def test_sparse_optimizer_can_be_tried():
    task = replace(make_task(optimizer=torch.optim.SparseAdam), model=nn.Embedding(8, 4, sparse=True))
    assert OptimizerTrial(task, CPU).find_coupling() is Coupling.NONE


def test_optimizer_trial_runs_no_hook_and_keeps_a_prebuilt_optimizer():
    task, calls = make_task(), []
    optimizer = torch.optim.Adagrad(task.model.parameters())
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    before = optimizer.state_dict()
    assert OptimizerTrial(replace(task, optimizer=lambda _: optimizer), CPU).find_coupling() is Coupling.NONE
    torch.testing.assert_close(optimizer.state_dict()["state"], before["state"])
    assert optimizer.param_groups[0]["params"][0] is task.model[0].weight and not calls
    optimizer.step()
    assert calls


def divide_by_total(params):
    total = sum(param.grad.square().sum().item() for param in params) ** 0.5
    for param in params:
        param.grad /= total


@pytest.mark.parametrize("foreach", [False, True])
@pytest.mark.parametrize(
    ("hook", "is_refused"),
    [
        (lambda params: nn.utils.clip_grad_norm_(params, 1e9), True),
        (divide_by_total, True),
        (lambda params: nn.utils.clip_grad_value_(params, 0.1), False),
        (lambda params: [nn.utils.clip_grad_norm_(param, 0.1) for param in params], False),
        (lambda params: nn.utils.get_total_norm([param.grad for param in params]).item(), False),
    ],
    ids=["total norm", "total as a number", "values", "own norms", "logging"],
)
def test_hook_that_combines_parameters_is_refused(hook, is_refused, foreach):
    model = make_task().model
    optimizer = torch.optim.AdamW(model.parameters(), foreach=foreach)
    optimizer.register_step_pre_hook(lambda *_: (hook(list(model.parameters())), None)[1])
    model(torch.randn(2, 8)).sum().backward()
    try:
        with refuse_coupling_hooks(optimizer, "a stage", "remove it"):
            optimizer.step()
    except TaskError as error:
        assert is_refused and "maxGradNorm" in str(error)
    else:
        assert not is_refused
