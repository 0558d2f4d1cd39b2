"""Lists the optimizers of each library. All but those of torch need the overlay `optimizers`."""

from __future__ import annotations

import importlib
import inspect
import tempfile
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import nn

from support.optimizers.trial import Factory

_SMALL_LIBRARIES = (
    "came_pytorch", "dadaptation", "lion_pytorch", "madgrad", "optimi", "prodigyopt", "prodigyplus", "schedulefree",
    "torchao.optim",
)  # fmt: skip
_OPTIONS = {"num_iterations": 100, "num_data": 100, "triton": False}
"""What some optimizers need to run on a CPU."""


def _create(cls: Any, model: nn.Module, **options: Any) -> Any:
    """Create an optimizer with a learning rate that changes even bfloat16 weights."""
    parameters = inspect.signature(cls).parameters
    if "lr" in parameters and parameters["lr"].default != 1:  # An optimizer that adapts the rate starts from 1.
        options["lr"] = 0.01
    options |= {name: value for name, value in _OPTIONS.items() if name in parameters}
    return cls(model if next(iter(parameters)) == "model" else list(model.parameters()), **options)


def _list_module(name: str) -> dict[str, Factory]:
    members = inspect.getmembers(importlib.import_module(name), inspect.isclass)
    return {
        f"{name}.{key}": partial(_create, cls)
        for key, cls in members
        if issubclass(cls, torch.optim.Optimizer) and cls is not torch.optim.Optimizer and not key.startswith("_")
        if not key.endswith(("Base", "CoreOptimiser"))
    }


def _list_torch() -> dict[str, Factory]:
    return _list_module("torch.optim") | {
        "torch.optim.AdamW, fused": partial(_create, torch.optim.AdamW, fused=True),
        "torch.optim.SGD, momentum": partial(_create, torch.optim.SGD, momentum=0.9),
    }


def _list_trainer() -> dict[str, Factory]:
    from bitsandbytes.optim import GlobalOptimManager
    from transformers import Trainer, TrainingArguments
    from transformers.training_args import OptimizerNames

    def create(name: str, model: nn.Module) -> Any:
        GlobalOptimManager.get_instance().initialize()  # A new process would not know the earlier models.
        is_low_rank = name.startswith(("galore", "apollo"))
        options = {"optim_target_modules": ["mlp"], "optim_args": "rank=4,update_proj_gap=5"} if is_low_rank else {}
        with tempfile.TemporaryDirectory() as folder:
            arguments = TrainingArguments(folder, optim=name, learning_rate=0.01, use_cpu=True, **options)
            return Trainer(model, arguments).create_optimizer()

    return {f"TrainingArguments.{name.value}": partial(create, name.value) for name in OptimizerNames}


def _list_timm() -> dict[str, Factory]:
    from timm.optim import create_optimizer_v2, list_optimizers

    names = [*list_optimizers(), "lookahead_adamw"]
    return {f"timm.{name}": partial(create_optimizer_v2, opt=name, lr=0.01) for name in names}


def _list_pytorch_optimizer() -> dict[str, Factory]:
    import pytorch_optimizer as library

    def create(name: str, model: nn.Module) -> Any:
        cls = library.load_optimizer(name)
        if "muon" in name or name in ("adago", "spectralsphere"):
            return cls([{"params": [p], "use_muon": p.ndim == 2} for p in model.parameters()], lr=0.01)
        return _create(cls, model)

    factories = {name: partial(create, name) for name in library.get_supported_optimizers()}
    for cls in (library.Lookahead, library.OrthoGrad, library.ScheduleFreeWrapper, library.TRAC):
        factories[cls.__name__] = lambda model, cls=cls: cls(_create(torch.optim.AdamW, model))
    factories["SAM"] = lambda model: library.SAM(model.parameters(), torch.optim.AdamW, lr=0.01)
    return {f"pytorch_optimizer.{name}": factory for name, factory in factories.items()}


def _list_heavyball() -> dict[str, Factory]:
    import heavyball

    return _list_module("heavyball") | {
        "heavyball.SplitOpt": lambda model: heavyball.SplitOpt(
            [{"params": [parameter], "optimizer": heavyball.AdamW} for parameter in model.parameters()]
        )
    }


def _list_others() -> dict[str, Factory]:
    from adam_mini import Adam_mini
    from muon import SingleDeviceMuon
    from schedulefree import ScheduleFreeWrapper

    return {key: factory for name in _SMALL_LIBRARIES for key, factory in _list_module(name).items()} | {
        "adam_mini.Adam_mini": lambda model: Adam_mini(model.named_parameters(), lr=0.01, dim=16, n_heads=2),
        "muon.SingleDeviceMuon": partial(_create, SingleDeviceMuon),
        "schedulefree.ScheduleFreeWrapper": lambda model: ScheduleFreeWrapper(_create(torch.optim.SGD, model)),
    }


LIBRARIES: dict[str, Callable[[], dict[str, Factory]]] = {
    "torch": _list_torch,
    "trainer": _list_trainer,
    "timm": _list_timm,
    "pytorch-optimizer": _list_pytorch_optimizer,
    "heavyball": _list_heavyball,
    "others": _list_others,
}
