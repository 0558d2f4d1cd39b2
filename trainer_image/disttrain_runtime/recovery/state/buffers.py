"""Lets a new process load buffers that training has created, resized or converted, such as a quantizer's scales.

Each client calls `fit_buffers` before it loads its weights. A buffer that the set-up has not registered at all is left
to the tracker, which carries each new member of a module. `CheckedState` then compares the weights with their record,
and uses `describe_buffers` to tell a change by training from an edit of the script.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.torch_compat.modules import get_buffer_table, get_non_persistent_names

_initial: MutableMapping[nn.Module, dict[str, str]] = WeakIdKeyDictionary()
"""The dtypes and shapes of each module's buffers when `list_buffers` first saw it."""


def list_buffers(model: nn.Module, prefix: str = "") -> dict[str, tuple[nn.Module, str]]:
    """Return the owner and the key of each persistent buffer by its name, even if it is None.

    The first call for a model notes its initial buffers, so it must precede any load and any forward pass.
    """
    buffers = {}
    is_first = model not in _initial
    if not is_first and not any(
        map(_list_persistent_keys, dict(list_model_members(model).list_buffer_owners()).values())
    ):
        return {}
    for path, module in model.named_modules(prefix=prefix, remove_duplicate=False):
        table = get_buffer_table(module)
        if module not in _initial:  # A module that is added later had no buffers at first.
            _initial[module] = {key: _describe(buffer) for key, buffer in table.items() if is_first}
        for key in _list_persistent_keys(module):
            buffers[f"{path}.{key}".lstrip(".")] = module, key
    return buffers


def _list_persistent_keys(module: nn.Module) -> list[str]:
    items = get_buffer_table(module).items()  # The table of a scripted module is not iterable.
    return [key for key, _ in items if key not in get_non_persistent_names(module)]


def describe_buffers(models: Mapping[str, nn.Module]) -> dict[str, list[str]]:
    """Return the initial and the current form of each persistent buffer, such as `["None", "float32[8]"]`."""
    return {
        name: [_initial[module].get(key, "None"), _describe(get_buffer_table(module)[key])]
        for prefix, model in models.items()
        for name, (module, key) in list_buffers(model, prefix).items()
    }


def fit_buffers(
    buffers: Mapping[str, tuple[nn.Module, str]], saved: Mapping[str, Any], list_live: Callable[[], Mapping[str, Any]]
) -> Mapping[str, Any]:
    """Give buffers their saved shapes and dtypes. Parameters and sharded tensors are never changed.

    Args:
        buffers: The result of `list_buffers`.
        saved: The weights to load, named as in a state dict or by `export_weights`.
        list_live: Returns the live weights under such names.

    Returns:
        A value for each live weight, or `saved` itself if it lacks a parameter, so that the load can refuse it.
    """

    def find(name: str) -> tuple[nn.Module, str] | None:
        return buffers.get(name.replace(":", ".").lstrip("."))

    for name, value in saved.items():
        if type(value) is Tensor and (found := find(name)):
            module, key = found
            table = get_buffer_table(module)
            if (buffer := table[key]) is None:
                table[key] = value.to(next(module.parameters(), restore_layouts(value)).device, copy=True)
            elif type(buffer) is Tensor and _describe(buffer) != _describe(value):
                buffer.data = value.to(buffer.device, copy=True)  # Other objects may refer to the tensor.
    live = list_live()
    is_complete = all(name in saved or find(name) for name in live)
    return {name: saved.get(name, value) for name, value in live.items()} if is_complete else saved


def describe_lost_buffers(names: list[str]) -> tuple[str, str]:
    """Return the problem and the fix for changed buffers that a client cannot load."""
    return (
        f"the buffers that training has created or resized ({summarize_names(names)})",
        "Register them with their final shapes when the model is built",
    )


def _describe(buffer: Tensor | None) -> str:
    if buffer is None or torch.nn.parameter.is_lazy(buffer):
        return "None"
    return f"{buffer.dtype}{list(buffer.shape)}".removeprefix("torch.")
