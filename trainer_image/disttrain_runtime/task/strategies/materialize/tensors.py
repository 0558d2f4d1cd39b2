"""The tensors of a model, which stay the same entries while the objects in its modules are replaced.

Partitioning and materializing a model both replace its `nn.Parameter` objects. The task's code may have kept the
objects that the model was built with, so `redirect` turns these objects into references to their successors.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.torch_compat.modules import get_buffer_table, get_non_persistent_names, get_parameter_table
from disttrain_runtime.torch_compat.pytree import tree_map_only

_RESOLVE = "_disttrain_resolve"


@dataclass(eq=False)
class ModelTensor:
    """One parameter or buffer, with all the names under which the model holds it.

    Attributes:
        original: The object that the model was built with.
        template: A tensor on the meta device with the full shape and the dtype.
        is_parameter: Whether it is a parameter rather than a buffer.
        is_persistent: Whether it belongs to the model's state dict.
        names: Its qualified names. A tied tensor has several.
        slots: The modules that hold it, each with the name of the attribute.
        pinned: The tensors that `list_current` returns while other objects are in the slots.
    """

    original: Tensor
    template: Tensor
    is_parameter: bool
    is_persistent: bool = False
    names: list[str] = field(default_factory=list)
    slots: list[tuple[nn.Module, str]] = field(default_factory=list)
    pinned: list[Tensor] | None = None

    def list_current(self) -> list[Tensor]:
        """Return the distinct objects that are in the slots."""
        if self.pinned is not None:
            return self.pinned
        found = (self._get_table(module)[key] for module, key in self.slots)
        return list({id(tensor): tensor for tensor in found if tensor is not None}.values())

    def list_local(self) -> list[Tensor]:
        """Return the current objects that have memory on this rank."""
        return [tensor for tensor in self.list_current() if not tensor.is_meta]

    def get_current(self) -> Tensor:
        """Return the object that the first slot holds."""
        return self.list_current()[0]

    def install(self, tensor: Tensor) -> None:
        """Put an object into all slots."""
        for module, key in self.slots:
            self._get_table(module)[key] = tensor

    def make_meta(self) -> Tensor:
        """Return a new parameter or buffer of the full shape on the meta device."""
        empty = torch.empty_like(self.template)
        return nn.Parameter(empty, self.template.requires_grad) if self.is_parameter else empty

    def _get_table(self, module: nn.Module) -> Any:
        return get_parameter_table(module) if self.is_parameter else get_buffer_table(module)


def list_model_tensors(model: nn.Module) -> list[ModelTensor]:
    """Return the model's distinct parameters and buffers."""
    found: dict[int, ModelTensor] = {}
    for path, module in model.named_modules(remove_duplicate=False):
        tables: tuple[Mapping[str, Tensor | None], ...] = (get_parameter_table(module), get_buffer_table(module))
        for is_parameter, table in zip((True, False), tables, strict=True):
            for key, tensor in table.items():
                if tensor is None:
                    continue
                if id(tensor) not in found:
                    template = torch.empty_like(tensor, device="meta", requires_grad=tensor.requires_grad)
                    found[id(tensor)] = ModelTensor(tensor, template, is_parameter)
                entry = found[id(tensor)]
                entry.names.append(f"{path}.{key}" if path else key)
                entry.slots.append((module, key))
                entry.is_persistent |= key not in get_non_persistent_names(module)
    return list(found.values())


class ModuleStructure:
    """The classes, attributes, children and hooks of some modules. Lists and other values are not copied."""

    _TABLES = tuple(name for name, value in vars(nn.Module()).items() if isinstance(value, (dict, set)))

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        self._states = [
            (module, type(module), dict(vars(module)), [(table, table.copy()) for table in self._list_tables(module)])
            for module in modules
        ]

    @property
    def modules(self) -> list[nn.Module]:
        """The modules that the snapshot describes."""
        return [module for module, *_ in self._states]

    def restore(self) -> None:
        """Undo all changes since the snapshot was taken."""
        for module, module_class, attributes, tables in self._states:
            object.__setattr__(module, "__class__", module_class)
            # The tables keep their identity, because the handle of a hook refers to its table.
            for table, contents in [(object.__getattribute__(module, "__dict__"), attributes), *tables]:
                table.clear()
                table.update(contents)

    def _list_tables(self, module: nn.Module) -> Iterator[Any]:
        return (table for name in self._TABLES if isinstance(table := vars(module).get(name), (dict, set)))


class _Reference:
    """Mixin for a tensor without values of its own. Every operation on it is applied to another tensor."""

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        args, kwargs = tree_map_only(Tensor, resolve, (args, kwargs or {}))
        if getattr(func, "__name__", "") == "__set__" and func.__self__.__name__ == "data":
            args[0].detach().copy_(args[1])  # The other tensor must keep its memory.
            return None
        return func(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, Any]) -> Tensor:
        return copy.deepcopy(resolve(self), memo)


def redirect(tensor: Tensor, get_target: Callable[[], Tensor]) -> Tensor:
    """Release a tensor's memory, make it stand for whatever `get_target` returns at each use, and return it."""
    tensor.grad = None
    tensor.data = torch.empty(0, dtype=tensor.dtype, device=tensor.device)
    vars(tensor)[_RESOLVE] = get_target
    tensor.__class__ = _make_reference_class(type(tensor))
    return tensor


def is_reference(tensor: Tensor) -> bool:
    """Return whether `redirect` was applied to the tensor."""
    return isinstance(tensor, _Reference)


def resolve(tensor: Any) -> Tensor:
    """Return the tensor that a reference stands for, or any other tensor itself."""
    target: Tensor = vars(tensor)[_RESOLVE]() if is_reference(tensor) else tensor
    return target


@cache
def _make_reference_class(base: type) -> type[Tensor]:
    return type(base.__name__, (_Reference, base), {"__module__": base.__module__})
