"""A model on the meta device gets the values that it would have had on the CPU, or a clear error."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from functools import partial
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.testing import assert_close
from torch.utils.data import TensorDataset

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies import Strategy, make_strategy

pytestmark = pytest.mark.torch


def make_model(device: str = "meta") -> Any:
    with torch.device(device):
        return nn.Sequential(nn.Embedding(9, 8, padding_idx=2), nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 9))


def materialize(model: nn.Module, **fields: Any) -> Strategy:
    data = TensorDataset(torch.arange(8), torch.arange(8))
    defaults: dict[str, Any] = {"optimizer": partial(torch.optim.SGD, lr=0.1), "loss": nn.functional.cross_entropy}
    task = Task(model=model, train_data=data, batch_size=4, steps=1, **defaults | fields)
    torch.manual_seed(5)
    return make_strategy(StrategyConfig(), task, torch.device("cpu"))


def scale_layers(module: nn.Module) -> None:
    if isinstance(module, nn.Linear):
        module.weight.data = 0.5 * torch.randn_like(module.weight)
        module.bias = nn.Parameter(torch.ones(module.out_features))
    elif isinstance(module, nn.Sequential):
        module[1].weight.data[0].mul_(3)


@pytest.mark.parametrize("initializer", [None, scale_layers])
def test_values_equal_those_of_model_built_on_cpu(initializer: Callable[[nn.Module], None] | None) -> None:
    model = make_model()
    materialize(model, initializer=initializer)
    torch.manual_seed(5)
    expected = make_model("cpu").apply(initializer or (lambda _: None))
    assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)


def test_ties_frozen_parameters_and_real_tensors_are_kept() -> None:
    model = make_model()
    model[3].weight = model[0].weight
    model[1].bias = nn.Parameter(torch.full((8,), 7.0), requires_grad=False)
    materialize(model)
    assert model[3].weight is model[0].weight and not model[0].weight.is_meta
    assert model[1].bias.tolist() == [7.0] * 8 and not model[1].bias.requires_grad


@pytest.mark.parametrize("optimizer", [torch.optim.SGD, torch.optim.Adagrad])
def test_optimizer_may_select_parameters_by_identity(optimizer: Any) -> None:
    model = make_model()
    head = list(model[3].parameters())

    def make_optimizer(parameters: Any) -> Any:
        norm = set(model[2].parameters())
        rest = [p for p in parameters if p not in set(head) | norm]
        return optimizer([{"params": head, "lr": 0.5}, {"params": rest}], lr=0.1)

    groups = materialize(model, optimizer=make_optimizer).optimizer.param_groups
    assert [list(map(id, group["params"])) for group in groups] == [
        list(map(id, model[3].parameters())),
        list(map(id, model[:2].parameters())),
    ]
    assert torch.equal(head[0], model[3].weight)


def test_gradient_hook_is_kept() -> None:
    model = make_model()
    model[3].bias.register_hook(torch.zeros_like)
    materialize(model)
    model(torch.arange(4)).sum().backward()
    assert not model[3].bias.grad.any()


class OwnInitialization(nn.Sequential):
    def init_weights(self) -> None:
        nn.init.zeros_(next(self.parameters()))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        (lambda m: m[1].register_parameter("gain", nn.Parameter(torch.ones(2))), "'1.gain' is on the meta device"),
        (lambda m: m[1].register_buffer("mask", torch.ones(2).bool(), persistent=False), "'1.mask' is on the meta"),
        (lambda m: setattr(m[1], "table", torch.ones(2)), "attribute '1.table' is a tensor on the meta device"),
        (lambda m: m.append(OwnInitialization(nn.Linear(9, 9))), "OwnInitialization.init_weights would not be called"),
    ],
)
def test_tensor_without_values_is_refused(change: Callable[[Any], object], message: str) -> None:
    model = make_model()
    with torch.device("meta"):
        change(model)
    with pytest.raises(TaskError, match=message):
        materialize(model)


def test_initializer_for_real_model_is_refused() -> None:
    with pytest.raises(TaskError, match="initializer is for a model on the meta device"):
        materialize(make_model("cpu"), initializer=scale_layers)


@pytest.fixture
def weights() -> dict[str, Tensor]:
    return {name: torch.rand_like(t) if t.dim() else t + 3 for name, t in make_model("cpu").state_dict().items()}


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_pretrained_files_are_loaded(tmp_path: Path, weights: dict[str, Tensor], device: str) -> None:
    names = list(weights)
    save_file({name: weights[name].double() for name in names[:2]}, tmp_path / "a.safetensors")
    save_file({name: weights[name] for name in names[2:]}, tmp_path / "b.safetensors")
    model = make_model(device)
    materialize(model, pretrained=tmp_path)
    assert_close(dict(model.state_dict()), weights, rtol=0, atol=0)


def test_missing_tensor_needs_initializer(tmp_path: Path, weights: dict[str, Tensor]) -> None:
    weights["head.bias"] = weights.pop("3.bias")
    save_file(weights, path := tmp_path / "model.safetensors")
    with pytest.raises(TaskError, match="lacks '3.bias', and the model lacks its 'head.bias'"):
        materialize(make_model(), pretrained=path)
    materialize(model := make_model(), pretrained=path, initializer=scale_layers)
    assert model[3].bias.tolist() == [1.0] * 9 and torch.equal(model[3].weight, weights["3.weight"])


def test_unusable_files_are_refused(tmp_path: Path, weights: dict[str, Tensor]) -> None:
    save_file(weights | {"1.bias": torch.ones(1)}, tmp_path / "shape")
    (tmp_path / "damaged").write_bytes((tmp_path / "shape").read_bytes()[:-1])
    messages = {"shape": r"'1.bias' has the shape \[1\]", "damaged": "cannot be read", "absent": "cannot be read"}
    for name, message in (messages | {".": "has no safetensors file"}).items():
        with pytest.raises(TaskError, match=message):
            materialize(make_model(), pretrained=tmp_path / name)


@pytest.mark.parametrize("device", ["meta", "cpu"])
def test_average_starts_from_pretrained_weights(tmp_path: Path, weights: dict[str, Tensor], device: str) -> None:
    save_file(weights, tmp_path / "model.safetensors")
    model = make_model(device)
    average = deepcopy(model)
    materialize(model, pretrained=tmp_path, extra_state={"average": average})
    assert_close(dict(average.state_dict()), weights, rtol=0, atol=0)


def test_tie_between_different_values_is_refused(tmp_path: Path, weights: dict[str, Tensor]) -> None:
    model = make_model()
    model[3].weight = model[0].weight
    save_file(weights, tmp_path / "different")
    with pytest.raises(TaskError, match="ties '3.weight' to '0.weight', but the files have different values"):
        materialize(model, pretrained=tmp_path / "different")
    save_file(weights | {"3.weight": weights["0.weight"].clone()}, tmp_path / "equal")
    materialize(model, pretrained=tmp_path / "equal")
    assert model[3].weight is model[0].weight


@pytest.mark.slow
def test_only_head_of_hub_model_may_start_untrained(tmp_path: Path) -> None:
    make_hub_model = pytest.importorskip("support.tasks.hub_models").make_model
    saved = make_hub_model("vit")
    saved.save_pretrained(tmp_path)
    with torch.device("meta"):
        model = make_hub_model("vit", num_labels=saved.num_labels + 1)
        pair = nn.ModuleDict({"student": make_hub_model("vit"), "teacher": make_hub_model("vit")})
    materialize(model, pretrained=tmp_path)
    assert_close(model.vit.state_dict(), saved.vit.state_dict(), rtol=0, atol=0)
    with pytest.raises(TaskError, match="lacks 'teacher.vit"):
        materialize(pair, pretrained=tmp_path)


def test_frozen_parameter_without_source_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    model = make_model()
    model[0].requires_grad_(False)
    materialize(model)
    assert "'0.weight', are initialized instead of loaded" in caplog.text
