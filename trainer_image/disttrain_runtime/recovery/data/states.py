"""Turns the `state_dict` of a loader or a dataset into bytes without pickle, and limits how often that is done."""

from __future__ import annotations

import functools
import importlib
import inspect
import json
import re
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import PosixPath
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.recovery.state.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.tracking.kinds import Kind, classify_type, decode_generator, encode_generator
from disttrain_runtime.torch_compat.data import is_torchdata_loader

_SECONDS_PER_BATCH = 0.00025
"""The mean CPU time that states may take. A larger state is taken less often, and the batches since are read again."""
_COLLECTIVE = re.compile(r"all_gather|all_reduce|gather_object|broadcast(_object|$)|barrier")
_PLAIN = {type(None), bool, int, float, str}
_SEQUENCES: dict[str, Any] = {kind.__name__: kind for kind in (list, tuple, set, frozenset)}
_MAPPINGS: dict[str, Any] = {kind.__name__: kind for kind in (dict, OrderedDict, Counter)}


def has_state(value: object) -> bool:
    """Return whether an object has a `state_dict` of its own. The `state_dict` of a module holds no position."""
    kind = type(value)
    return hasattr(kind, "load_state_dict") and getattr(kind, "state_dict", None) not in (None, nn.Module.state_dict)


def has_collective_state(value: object) -> bool:
    """Return whether the `state_dict` of an object, or a method that it calls, names a collective."""
    kind: type = type(value)
    return _names_collective(kind)


@functools.cache
def _names_collective(kind: type) -> bool:
    names = ["state_dict"]
    for name in names:
        for method in filter(inspect.isfunction, (vars(base).get(name) for base in kind.__mro__)):
            code = getattr(inspect.unwrap(method), "__code__", method.__code__)
            names += [each for each in code.co_names if each not in names]
    return any(map(_COLLECTIVE.match, names))


class StateSchedule:
    """Decides for which batches a state is taken."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._remaining = 0

    def take(self, capture: Callable[[], bytes]) -> bytes | None:
        """Return the result of `capture` if it is due for this batch."""
        if self._remaining:
            self._remaining -= 1
            return None
        start = time.thread_time()
        state = capture()
        earlier, self._seconds = self._seconds, time.thread_time() - start
        self._remaining = int(min(earlier, self._seconds) / _SECONDS_PER_BATCH)  # One slow call may be an import.
        return state


class LoaderStates:
    """The recent states of loaders with a `state_dict` of their own.

    Attributes:
        encoded: The states, by the index of the batch that follows.
    """

    def __init__(self, encoded: Mapping[int, bytes]) -> None:
        self.encoded = dict(encoded)
        self._schedule: StateSchedule | None = None
        self._skipped = range(0)

    def begin(self, loaders: Sequence[Any], first: int) -> None:
        """Prepare for a pass that starts at a batch."""
        # Any other `state_dict` may communicate, so all ranks must call it for the same batches.
        if all(map(is_torchdata_loader, loaders)):
            self._schedule = StateSchedule()
            # Until all workers have yielded a batch, some have not reported their states.
            self._skipped = range(first + 1, first + max((each.num_workers for each in loaders), default=0))

    def take(self, index: int, read: Callable[[], Any]) -> None:
        """Keep the result of `read` if a state is due before this batch."""
        if index not in self.encoded and index not in self._skipped:
            encode = functools.partial(encode_state, read)
            if state := self._schedule.take(encode) if self._schedule else encode():
                self.encoded[index] = state

    def drop_before(self, first: int) -> None:
        """Forget the states that are not needed to reach a batch."""
        for index in [index for index in self.encoded if index <= first][:-1]:
            del self.encoded[index]


def encode_state(read: Callable[[], Any]) -> bytes:
    """Return the result of `read` as bytes, which are empty if it fails or holds objects of other classes."""
    parts: list[bytes] = []
    try:
        return join_parts(json.dumps(_encode(read(), parts)).encode(), *parts)
    except Exception:  # The script itself may never call `state_dict`. Without a state, the data is read again.
        return b""


def decode_state(data: bytes) -> Any:
    """Invert `encode_state`."""
    tree, *parts = split_parts(data)
    return _decode(json.loads(tree), parts)


def _encode(value: Any, parts: list[bytes]) -> Any:
    kind: type = type(value)
    if kind in _PLAIN:
        return value
    if kind is bytes:
        parts.append(value)
        return ["bytes", len(parts) - 1]
    if kind in _SEQUENCES.values():
        is_plain = set(map(type, value)) <= _PLAIN
        return [kind.__name__, *(value if is_plain else (_encode(item, parts) for item in value))]
    if kind in _MAPPINGS.values():
        return [kind.__name__, *(_encode(part, parts) for pair in value.items() for part in pair)]
    tag, *fields = _list_fields(value)
    return [tag, *(_encode(field, parts) for field in fields)]


def _list_fields(value: Any) -> list[Any]:
    kind: type = type(value)
    if kind is deque:
        return ["deque", list(value), value.maxlen]
    if kind is PosixPath:
        return ["path", str(value)]
    if kind is Tensor and value.is_cpu:
        return ["tensor", to_bytes(value), str(value.dtype).removeprefix("torch."), list(value.shape)]
    if kind.__module__ == "numpy" and value.dtype.kind not in "OV":
        return ["array", value.tobytes(), value.dtype.str, value.shape]
    if classify_type(kind) is Kind.GENERATOR:
        return ["generator", encode_generator(value)]
    raise TypeError(f"a {kind.__name__} cannot be saved without pickle")


def _decode(node: Any, parts: list[bytes]) -> Any:
    if not isinstance(node, list):
        return node
    tag, *items = (_decode(item, parts) for item in node)
    if tag in _SEQUENCES:
        return _SEQUENCES[tag](items)
    if tag in _MAPPINGS:
        return _MAPPINGS[tag](dict(zip(items[::2], items[1::2], strict=True)))
    return parts[items[0]] if tag == "bytes" else _BUILDERS[tag](*items)


def _build_tensor(data: bytes, name: str, shape: list[int]) -> Tensor:
    dtype = getattr(torch, name)
    return from_bytes(data).view(dtype).view(shape) if data else torch.empty(shape, dtype=dtype)


def _build_array(data: bytes, dtype: str, shape: tuple[int, ...]) -> Any:
    return importlib.import_module("numpy").frombuffer(bytearray(data), dtype).reshape(shape)[()]


_BUILDERS: dict[str, Callable[..., Any]] = {
    "deque": deque,
    "path": PosixPath,
    "tensor": _build_tensor,
    "array": _build_array,
    "generator": lambda text: decode_generator(text, None),
}
