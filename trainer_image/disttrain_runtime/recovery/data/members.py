"""`DatasetMembers`: notices that training has changed the samples of a dataset, as it does with pseudo-labels.

A snapshot does not copy a dataset, and a sample that differs after a recovery looks like random augmentation. So each
state has a digest of the members that training has changed, and the next process compares its own with it. They agree
if the script has registered that state, or computes it again on its way to the position.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import textwrap
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
import xxhash
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from disttrain_runtime.recovery.tracking.classes import cache_by_class
from disttrain_runtime.recovery.tracking.kinds import is_script_module
from disttrain_runtime.serialization.digests import digest_tensor
from disttrain_runtime.torch_compat.tensors import get_version

_LOADING_METHODS = ("__getitem__", "__getitems__", "__len__")
_MUTATORS = frozenset({"append", "extend", "add", "update", "setdefault", "pop", "popitem", "copy_"})
_LIST_ITEMS = (int, float)


class DatasetMembers:
    """The tensors, arrays and lists of numbers that are attributes of the script's map-style datasets.

    Args:
        objects: The loaders and datasets of a training call, among other objects, by their paths.
    """

    def __init__(self, objects: Mapping[str, object]) -> None:
        found = {id(each): (path, each) for name, value in objects.items() for path, each in _walk(name, value)}
        self._datasets = dict(found.values())
        self._initial = {name: _identify(value) for name, value in self._read().items()}

    def _read(self) -> dict[str, Any]:
        members: dict[str, Any] = {}
        for path, dataset in self._datasets.items():
            attributes = vars(dataset)
            if isinstance(dataset, TensorDataset):
                attributes = {f"tensors[{index}]": tensor for index, tensor in enumerate(dataset.tensors)}
            members |= {f"{path}.{name}": value for name, value in attributes.items() if _is_numeric(value)}
        return members

    def digest_changed(self) -> dict[str, str]:
        """Return a digest of each member that has changed since this object was created, by its path."""
        changed = {name: value for name, value in self._read().items() if _identify(value) != self._initial.get(name)}
        return {name: _digest(value) for name, value in changed.items()}

    def select_different(self, digests: Mapping[str, str]) -> dict[str, str]:
        """Return those results of `digest_changed` that the members of the same datasets do not have now."""
        members = self._read()
        known = {name: digest for name, digest in digests.items() if name.rpartition(".")[0] in self._datasets}
        return {name: each for name, each in known.items() if name not in members or _digest(members[name]) != each}


def _walk(path: str, value: Any) -> Iterator[tuple[str, Dataset[Any]]]:
    cls: type = type(value)
    if issubclass(cls, DataLoader | Subset):
        yield from _walk(f"{path}.dataset", getattr(value, "dataset", None))
    elif issubclass(cls, ConcatDataset):
        for index, part in enumerate(getattr(value, "datasets", ())):
            yield from _walk(f"{path}.datasets[{index}]", part)
    elif issubclass(cls, Dataset) and _is_constant_while_loading(cls):
        yield path, value


@cache_by_class
def _is_constant_while_loading(cls: type) -> bool:
    """Return whether only training changes the instances. A dataset that fills a cache computes the same again."""
    if cls is TensorDataset:
        return True
    if issubclass(cls, IterableDataset) or not is_script_module(cls.__module__):
        return False
    names = list(_LOADING_METHODS)
    for name in names:
        member = inspect.getattr_static(cls, name, None)
        if isinstance(member, functools.cached_property):
            return False
        function = member.fget if isinstance(member, property) else member
        if not inspect.isfunction(function):
            continue
        try:
            nodes = list(ast.walk(ast.parse(textwrap.dedent(inspect.getsource(function)))))
        except (OSError, SyntaxError):  # The script may have been read from standard input.
            return False
        if any(map(_changes_instance, nodes)):
            return False
        names += {node.attr for node in nodes if isinstance(node, ast.Attribute)}.difference(names)
    return True


def _changes_instance(node: ast.AST) -> bool:
    is_stored = isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load)
    is_mutated = isinstance(node, ast.Attribute) and node.attr in _MUTATORS
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return (is_stored or is_mutated) and isinstance(node, ast.Name) and node.id == "self"


def _is_numeric(value: Any) -> bool:
    if type(value) is list:
        return bool(value) and type(value[0]) in _LIST_ITEMS
    if type(value) is Tensor:
        return value.is_cpu and value.layout is torch.strided and not value.is_inference()
    is_array = "numpy" in sys.modules and type(value) is sys.modules["numpy"].ndarray
    return is_array and value.flags.writeable and value.dtype.kind in "biuf"


def _identify(value: Any) -> object:
    """Return something that changes with a member. A tensor counts its own changes, and need not be read."""
    if type(value) is Tensor:
        return value.data_ptr(), get_version(value)
    if type(value) is list:
        with suppress(TypeError):  # A later item is no number.
            return hash(tuple(value))
        return len(value)
    return xxhash.xxh3_64_hexdigest(value if value.flags.c_contiguous else value.copy())


def _digest(value: Any) -> str:
    """Return a digest that ignores the order of indices, because the data position covers a shuffle."""
    with suppress(TypeError, ValueError, RuntimeError):  # torch has no type for these values.
        tensor = value.detach() if type(value) is Tensor else torch.tensor(value)
        if tensor.ndim == 1 and not tensor.is_floating_point():
            tensor = tensor.sort().values
        return digest_tensor(tensor)
    return ""
