"""Computes a fingerprint of a call's training data, which tells the folds of a script apart.

It reads the data that the objects hold and never loads a sample. A dataset's `__getitem__` may be slow, draw from a
generator of its own, or open a file that the loader's workers must not inherit.
"""

from __future__ import annotations

import hashlib
import itertools
import math
import os
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import is_dataclass
from pathlib import PurePath
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, DistributedSampler

from disttrain_runtime.rank.identity import remove_times
from disttrain_runtime.recovery.state.rank_state import to_bytes

_MAX_OBJECTS = 20_000
_MAX_BYTES = 8 * 1024 * 1024
"""Both limits apply to one fingerprint, so its cost does not grow with the data."""
_REFERENCE_BYTES = 32
_MAX_ITEMS = 256
_MAX_ELEMENTS = 65_536
_MAX_TEXT = 1024
_ROWS = 16
"""The number of places at which a table or a large array is read. Each may be on a disk."""
_BLOCK = 1024
_MIN_TIMESTAMP = 1e9
_MIN_SAMPLES = 8
"""A shorter list or array is taken for a setting."""

_Contents = tuple[object, Sequence[Any]]
"""The value that an object adds to the fingerprint, and the objects inside it."""


def fingerprint_data(source: object) -> int:
    """Return a 56-bit hash of a dataset, a loader or a container of them. Data that cannot be read is left out."""
    digest = hashlib.sha256()
    for value, summary, _ in _walk(source):
        digest.update(type(value).__name__.encode() + summary)
    return int.from_bytes(digest.digest()[:7], "big")


def fingerprint_samples(source: object) -> str:
    """Return the number of ranks and a hash of only the samples in the data, separated by a space.

    These are the values in its arrays, tables and long lists. Other attributes and the folders of files are left out,
    because they may hold a process ID or the name of a temporary directory.
    """
    digest = hashlib.sha256()
    for value, summary, is_sample in _walk(source):
        if is_sample and (isinstance(value, PurePath) or (isinstance(value, str) and value.startswith("/"))):
            digest.update(repr(PurePath(value).name).encode())
        elif is_sample:
            digest.update(summary)
    return f"{os.environ.get('WORLD_SIZE', '1')} {digest.hexdigest()[:16]}"


def _walk(source: object) -> Iterator[tuple[object, bytes, bool]]:
    """Yield each object within the limits, its summary, and whether it is a collection of samples or inside one."""
    size = 0
    queue = deque(
        [(source, False)]
    )  # Breadth first, so that a subset's indices are read before the limits are reached.
    visited: dict[int, object] = {}  # It keeps the objects alive, so that no ID is used twice.
    for _ in range(_MAX_OBJECTS):
        if not queue or size > _MAX_BYTES:
            break
        value, is_sample = queue.popleft()
        if id(value) in visited:
            continue
        try:
            summary, children = _read(value)
            data = summary if isinstance(summary, bytes) else repr(summary).encode()
            is_sample = is_sample or _is_collection(value)
        except Exception:  # The script's objects may fail in any way when they are inspected.
            continue
        yield value, data, is_sample
        size += len(data) + _REFERENCE_BYTES * len(children)
        if children:
            visited[id(value)] = value
            queue.extend((child, is_sample) for child in children)


def _is_collection(value: Any) -> bool:
    if isinstance(value, list | tuple | range):
        return len(value[:_MIN_SAMPLES]) == _MIN_SAMPLES
    packages = {base.__module__.partition(".")[0] for base in type(value).__mro__}
    if isinstance(value, Tensor) or packages & {"numpy", "pandas", "datasets"}:
        return math.prod(getattr(value, "shape", ())) >= _MIN_SAMPLES
    return False


def _read(value: Any) -> _Contents:
    if isinstance(value, str | bytes):
        return (len(value), value[:_MAX_TEXT], value[-_MAX_TEXT:]), ()
    if isinstance(value, int | float | range | PurePath):
        return value, ()
    if isinstance(value, list | tuple):
        return _read_sequence(value)
    if isinstance(value, dict):
        items = list(itertools.islice(dict.items(value), _MAX_ITEMS))
        return dict.__len__(value), [_remove_time(part) for item in items for part in item]
    if isinstance(value, Tensor):
        return _read_tensor(value)
    if isinstance(value, DataLoader):
        return None, [value.dataset, value.sampler, value.batch_sampler]
    if isinstance(value, nn.Module | DistributedSampler):  # They change with training or with the number of ranks.
        return None, ()
    return _read_other(value)


def _read_other(value: Any) -> _Contents:
    """Read the types of packages that may not be installed, and the attributes of datasets, samplers and settings."""
    kind = type(value)
    bases = {(base.__module__.partition(".")[0], base.__name__) for base in kind.__mro__}
    if ("numpy", "generic") in bases:
        return None, [value.item()]
    if ("numpy", "ndarray") in bases:
        blocks = [value.flat[block.start : block.stop] for block in _choose_blocks(value.size)]
        if value.dtype.kind in "OSUT":
            return value.shape, [block.tolist() for block in blocks]
        return b"".join([repr(value.shape).encode(), *(block.tobytes() for block in blocks)]), ()
    if bases & {("pandas", "DataFrame"), ("pandas", "Series")}:
        rows = value.iloc[_spread(len(value), _MAX_ITEMS)]
        return value.shape, [rows.index.tolist(), rows.to_numpy()]
    if ("datasets", "Dataset") in bases:  # Its own fingerprint is random if a transform cannot be pickled.
        table = value.data.table
        indices = value._indices
        samples = [table.slice(row, 1).to_pylist() for row in _spread(len(table), _ROWS)]
        return len(table), [indices.column(0).to_numpy() if indices is not None else None, samples]
    is_data = hasattr(kind, "__getitem__") or hasattr(kind, "__iter__")
    if is_data or is_dataclass(kind) or kind.__name__.endswith(("Namespace", "Config")):
        return None, [vars(value)]
    return None, ()


def _read_sequence(values: Sequence[Any]) -> _Contents:
    if values and type(values[0]) is int:  # Two lists of indices may differ in only a few places.
        numbers = values[:: math.ceil(len(values) / _MAX_ELEMENTS)]
        if set(map(type, numbers)) == {int}:
            return (len(values), numbers), ()
    return len(values), [values[index] for index in _spread(len(values), _MAX_ITEMS)]


def _read_tensor(tensor: Tensor) -> _Contents:
    if type(tensor) is not Tensor or tensor.layout != torch.strided or tensor.is_meta or not tensor.numel():
        return tuple(tensor.shape), ()
    if tensor.numel() <= _MAX_ELEMENTS:
        return repr(tensor.shape).encode() + to_bytes(tensor), ()
    blocks = [torch.arange(block.start, block.stop, device=tensor.device) for block in _choose_blocks(tensor.numel())]
    return repr(tensor.shape).encode() + to_bytes(tensor.detach().take(torch.cat(blocks))), ()


def _choose_blocks(size: int) -> list[range]:
    if size <= _MAX_ELEMENTS:
        return [range(size)]
    return [range(start, start + _BLOCK) for start in _spread(size - _BLOCK + 1, _ROWS)]


def _spread(length: int, count: int) -> list[int]:
    """Return at most `count` evenly spaced indices, including the first and the last."""
    return list(range(length)) if length <= count else [i * (length - 1) // (count - 1) for i in range(count)]


def _remove_time(value: Any) -> Any:
    """Return an attribute without the time at which the script may have started."""
    if isinstance(value, PurePath) or (isinstance(value, str) and len(value) <= _MAX_TEXT):
        return remove_times(str(value))
    return None if isinstance(value, int | float) and value >= _MIN_TIMESTAMP else value
