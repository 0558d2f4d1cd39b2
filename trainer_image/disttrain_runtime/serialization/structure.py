"""Splits a nested state dict into a JSON structure and named tensors, and reverses that.

Checkpoints and state transfers between ranks use this instead of pickle. Values that JSON and tensors cannot represent
are rejected at save time.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Callable, Collection, Hashable, Mapping, MutableMapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.utils.weak import WeakIdKeyDictionary

from disttrain_runtime.errors import TaskError
from disttrain_runtime.serialization.parts import identify_view
from disttrain_runtime.serialization.places import describe_place, find_device
from disttrain_runtime.torch_compat.pytree import tree_map_only

MAX_DEPTH = 64
"""Real state nests about five levels deep. The limit guards against malicious files."""
LAYOUTS: MutableMapping[Any, dict[str, Any]] = WeakIdKeyDictionary()
"""For loaded tensors, their place if it was a GPU, and the order of their dimensions in memory if it was unusual.

`restore_layouts` applies this object by object, because a whole state would not fit on a GPU beside the live one.
"""
_Collect = Callable[[str, Tensor], str]
"""Takes the preferred name of a tensor and the tensor, and returns the name by which the structure refers to it."""


@dataclass(frozen=True, slots=True, eq=False)
class TensorSlice:
    """A rectangular region of a larger tensor."""

    values: Tensor
    offsets: tuple[int, ...]
    """The start index in each dimension."""
    shape: tuple[int, ...]
    """The shape of the full tensor."""


def flatten_state(state: Mapping[str, Any], *, merge_tied: bool = False) -> tuple[bytes, dict[str, dict[str, Tensor]]]:
    """Separate the tensors of a nested state dict from its structure, without copying them.

    With `merge_tied`, a tensor that occurs several times under one top-level key is returned under its first name only.

    Returns:
        The JSON structure, which refers to tensors by name, and `{top-level key: {name: tensor}}`.

    Raises:
        TaskError: The state contains a value or key of an unsupported type.
    """
    tensors: dict[str, dict[str, Tensor]] = {}
    tree = {
        key: _encode(value, (), _make_collector(tensors.setdefault(key, {}), merge_tied), key)
        for key, value in state.items()
    }
    return json.dumps(tree, allow_nan=False).encode(), {key: group for key, group in tensors.items() if group}


def collect_tensors(state: Mapping[str, Any]) -> list[Tensor]:
    """Return all tensors in a nested state dict."""
    _, groups = flatten_state(state)
    return [tensor for tensors in groups.values() for tensor in tensors.values()]


def unflatten_state(
    structure: bytes, tensors: Mapping[str, Mapping[str, Any]], keys: Collection[str] = ()
) -> dict[str, Any]:
    """Invert `flatten_state`, for all top-level keys or for `keys`. Raises ValueError if its results do not match."""
    try:
        tree = json.loads(structure)
        return {key: _decode(node, tensors.get(key, {}), 0) for key, node in tree.items() if not keys or key in keys}
    except (KeyError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"the structure does not match the tensors ({type(error).__name__}: {error})") from error


def restore_layouts(state: Any) -> Any:
    """Return a part of the result of `unflatten_state`, with each tensor's device and memory format as saved.

    A fused optimizer silently computes wrong updates if its state has another memory format than the parameters.
    """
    return tree_map_only(Tensor, _restore_layout, state) if LAYOUTS else state


def _restore_layout(tensor: Tensor) -> Tensor:
    layout = LAYOUTS.get(tensor, {})
    if place := layout.get("gpu"):
        tensor = tensor.to(find_device(place))
    if (order := layout.get("order")) and not tensor.permute(order).is_contiguous():
        return torch.empty_permuted(tensor.shape, order, dtype=tensor.dtype, device=tensor.device).copy_(tensor)
    return tensor


def _describe_layout(tensor: Tensor) -> dict[str, Any]:
    if LAYOUTS and tensor in LAYOUTS:
        return LAYOUTS[tensor]
    layout: dict[str, Any] = {"gpu": describe_place(tensor.device)} if tensor.is_cuda else {}
    if tensor.layout is torch.strided and not tensor.is_contiguous():
        order = sorted(range(tensor.dim()), key=tensor.stride, reverse=True)
        if tensor.permute(order).is_contiguous():
            layout["order"] = order
    return layout


def _make_collector(tensors: dict[str, Tensor], merge_tied: bool) -> _Collect:
    names: dict[Hashable, str] = {}

    def collect(name: str, tensor: Tensor) -> str:
        view = identify_view(tensor) if merge_tied else None
        if view in names:
            return names[view]
        # Different paths, such as ("a.b", "c") and ("a", "b.c"), can have the same name.
        while name in tensors or not name:
            name += "'"
        tensors[name] = tensor.detach()
        if view is not None:
            names[view] = name
        return name

    return collect


def _encode(value: Any, path: tuple[str, ...], collect: _Collect, top_key: str) -> Any:
    if isinstance(value, Tensor):
        return {"tensor": collect(".".join(path), value), **_describe_layout(value)}
    if isinstance(value, TensorSlice):
        return {"slice": [_encode(value.values, path, collect, top_key), value.offsets, value.shape]}
    if value is None or isinstance(value, (bool, str)) or type(value) is int:
        return value
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else {"float": str(float(value))}
    if isinstance(value, Mapping):
        for key in value:
            if not isinstance(key, str) and type(key) is not int:
                raise _make_unsupported_error(f"a key of type {type(key).__name__}", top_key, path)
        kind = "counter" if isinstance(value, Counter) else "dict"  # MultiStepLR stores its milestones in a Counter.
        return {kind: [[key, _encode(item, (*path, str(key)), collect, top_key)] for key, item in value.items()]}
    if isinstance(value, (list, tuple)):
        kind = "tuple" if isinstance(value, tuple) else "list"
        return {kind: [_encode(item, (*path, str(i)), collect, top_key) for i, item in enumerate(value)]}
    raise _make_unsupported_error(f"a {type(value).__module__}.{type(value).__qualname__}", top_key, path)


def _decode(node: Any, tensors: Mapping[str, Any], depth: int) -> Any:
    if depth > MAX_DEPTH:
        raise ValueError("the structure is nested too deeply")
    if not isinstance(node, dict):
        if isinstance(node, list):
            raise ValueError("the structure contains an untagged list")
        return node
    layout = {key: node.pop(key) for key in ("gpu", "order") if key in node}
    ((kind, value),) = node.items()
    match kind:
        case "tensor":
            return _record_layout(tensors[value], layout)
        case "slice":
            reference, offsets, shape = value
            return TensorSlice(tensors[reference["tensor"]], _decode_bounds(offsets), _decode_bounds(shape))
        case "float":
            return float(value)
        case "dict" | "counter":
            items = {key: _decode(item, tensors, depth + 1) for key, item in value}
            return Counter(items) if kind == "counter" else items
        case "list":
            return [_decode(item, tensors, depth + 1) for item in value]
        case "tuple":
            return tuple(_decode(item, tensors, depth + 1) for item in value)
        case _:
            raise ValueError(f"the structure contains an unknown tag {str(kind)[:40]!r}")


def _record_layout(tensor: Any, layout: dict[str, Any]) -> Any:
    if layout:
        LAYOUTS[tensor] = layout
    return tensor


def _decode_bounds(values: Any) -> tuple[int, ...]:
    if not (isinstance(values, list) and all(type(value) is int and value >= 0 for value in values)):
        raise ValueError("the bounds of a slice must be lists of non-negative integers")
    return tuple(values)


def _make_unsupported_error(what: str, top_key: str, path: tuple[str, ...]) -> TaskError:
    location = ".".join((top_key, *path))
    return TaskError(
        f"{location} cannot be saved: it is {what}. Checkpoints do not use pickle, so they support only tensors, "
        "numbers, strings, lists and dicts."
    )
