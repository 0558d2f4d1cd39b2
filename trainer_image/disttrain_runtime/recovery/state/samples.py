"""Selects the members of datasets that the comparison reads, such as the pseudo-labels that training writes.

Loading changes a data pipeline too, and the data position covers that. So only the datasets whose loading code assigns
to none of their attributes are compared.
"""

from __future__ import annotations

import ast
import functools
import inspect
import sys
import textwrap
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Dataset, IterableDataset, Subset, TensorDataset

from disttrain_runtime.recovery.tracking.classes import cache_by_class
from disttrain_runtime.recovery.tracking.kinds import is_script_module
from disttrain_runtime.serialization.digests import digest_tensor

_LOADING_METHODS = ("__getitem__", "__getitems__", "__len__")
_MUTATORS = frozenset({"append", "extend", "add", "update", "setdefault", "pop", "popitem", "copy_"})


def list_datasets(path: str, value: Any) -> Iterator[tuple[str, Dataset[Any]]]:
    """Yield the datasets to compare behind a loader or a dataset, each after its path."""
    cls: type = type(value)
    if issubclass(cls, DataLoader | Subset):
        yield from list_datasets(f"{path}.dataset", getattr(value, "dataset", None))
    elif issubclass(cls, ConcatDataset):
        for index, part in enumerate(getattr(value, "datasets", ())):
            yield from list_datasets(f"{path}.datasets[{index}]", part)
    elif issubclass(cls, Dataset) and is_constant_while_loading(cls):
        yield path, value


def read_numbers(dataset: Any) -> dict[str, Any]:
    """Return the members of a dataset that are tensors, arrays or lists of numbers."""
    members = vars(dataset)
    if isinstance(dataset, TensorDataset):
        members = {f"tensors[{index}]": tensor for index, tensor in enumerate(dataset.tensors)}
    return {name: value for name, value in members.items() if _is_numeric(value)}


def read_records(dataset: Any) -> dict[str, Any]:
    """Return the other lists and dicts of a dataset."""
    return {name: each for name, each in vars(dataset).items() if type(each) in (list, dict) and not _is_numeric(each)}


@cache_by_class
def is_constant_while_loading(cls: type) -> bool:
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
        return bool(value) and type(value[0]) in (int, float)
    if type(value) is Tensor:
        return value.is_cpu and value.layout is torch.strided and not value.is_inference()
    is_array = "numpy" in sys.modules and type(value) is sys.modules["numpy"].ndarray
    return is_array and value.flags.writeable and value.dtype.kind in "biuf"


def digest_numbers(value: Any) -> str:
    """Return a digest that ignores the order of indices, because the data position covers a shuffle."""
    with suppress(TypeError, ValueError, RuntimeError):  # torch has no type for these values.
        tensor = value.detach() if type(value) is Tensor else torch.tensor(value)
        if tensor.ndim == 1 and not tensor.is_floating_point():
            tensor = tensor.sort().values
        return digest_tensor(tensor)
    return ""
