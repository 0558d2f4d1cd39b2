"""Notices which objects have changed since training began, without copying the objects that stay the same.

A quick check compares the identity of attributes and the version counters of tensors. A write through `.data` or NumPy
advances no counter, so the full check of a snapshot or a checkpoint also compares the values. Those of
very large objects are compared only for a save, by a *deep* check.
"""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, compress, repeat
from typing import Any

import torch
from torch import Tensor

from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.serialization.digests import RunningChecksum, compute_checksum_as_on, compute_checksums
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.torch_compat.tensors import get_version

_SAMPLES_PER_WEIGHT = 16
_PLAIN_TENSORS = frozenset({Tensor, torch.nn.Parameter})
_ABSENT = object()
_CHUNK_BYTES = 16 * 1024 * 1024


def list_parts(value: Any) -> list[Tensor]:
    """Return the memory of a tensor or of a NumPy array as dense tensors."""
    if isinstance(value, Tensor):
        return list_dense_parts(value)
    return view_parts(value.copy())


def view_parts(value: Any) -> list[Tensor]:
    """Return the same as `list_parts`, without copying an ordinary array."""
    if isinstance(value, Tensor):
        return list_dense_parts(value)
    if not value.nbytes:
        return []
    if type(value) is not sys.modules["numpy"].ndarray or value.dtype.hasobject:
        return [torch.frombuffer(bytearray(value.tobytes()), dtype=torch.uint8)]
    dense = value if value.flags.c_contiguous and value.flags.writeable else value.copy()
    return [torch.from_numpy(dense.reshape(-1).view("uint8"))]


def have_same_items(first: Any, second: Any) -> bool:
    """Return whether two dicts, or two other containers, hold the very same objects."""
    if len(first) != len(second) or not all(map(operator.is_, first, second)):
        return False
    return not isinstance(first, dict) or all(map(operator.is_, first.values(), second.values()))


class ItemWatcher:
    """Finds the containers in which an item was replaced, added or removed, in about 30 ns per item."""

    def __init__(self, containers: Mapping[str, Any]) -> None:
        self._views = {path: dict.values(c) if isinstance(c, dict) else c for path, c in containers.items()}
        self._record()

    def _record(self) -> None:
        self._lengths = list(map(len, self._views.values()))
        self._items = list(chain.from_iterable(self._views.values()))

    def find_changed(self) -> list[str]:
        """Return the containers that have changed, and stop watching them."""
        items = chain.from_iterable(self._views.values())
        if list(map(len, self._views.values())) == self._lengths and all(map(operator.is_, items, self._items)):
            return []
        changed = []
        offset = 0
        for (path, view), length in zip(self._views.items(), self._lengths, strict=True):
            if not have_same_items(view, self._items[offset : offset + length]):
                changed.append(path)
            offset += length
        for path in changed:
            del self._views[path]
        self._record()
        return changed


class VariableWatcher:
    """Finds the dicts in which a variable was replaced, added or removed, without reading the `skipped` ones.

    A module has a dozen tables that are never replaced, and reading them would take most of the time.
    """

    def __init__(self, tables: Mapping[str, dict[str, Any]], skipped: Mapping[str, Collection[str]]) -> None:
        self._tables = dict(tables)
        self._skipped = skipped
        self._record()

    def _record(self) -> None:
        self._paths: list[str] = []
        self._names: list[str] = []
        for path, table in self._tables.items():
            skipped = self._skipped.get(path, ())
            names = [name for name in table if name not in skipped]
            self._paths += [path] * len(names)
            self._names += names
        self._owners = list(map(self._tables.__getitem__, self._paths))
        self._values = list(self._read())
        self._lengths = list(map(len, self._tables.values()))
        self._empty = [table for table in self._tables.values() if not table]
        self._filled = list(filter(None, self._tables.values()))
        self._total = sum(self._lengths)

    def _read(self) -> Iterator[Any]:
        return map(dict.get, self._owners, self._names, repeat(_ABSENT))

    def find_changed(self) -> list[str]:
        """Return the dicts that have changed, and stop watching them."""
        is_same = all(map(operator.is_, self._read(), self._values))  # No dict has shrunk then, so a sum is enough.
        if is_same and sum(map(len, self._filled)) == self._total and not any(self._empty):
            return []
        replaced = compress(self._paths, map(operator.is_not, self._read(), self._values))
        resized = compress(self._tables, map(operator.ne, map(len, self._tables.values()), self._lengths))
        changed = list(dict.fromkeys(chain(replaced, resized)))
        for path in changed:
            del self._tables[path]
        self._record()
        return changed


def _select_version_reader(values: Collection[Any]) -> Callable[[Any], int]:
    is_plain = _PLAIN_TENSORS.issuperset(map(type, values)) and not any(map(Tensor.is_inference, values))
    return get_version if is_plain else _read_version


def read_versions(tensors: Collection[Tensor]) -> Iterator[int]:
    """Return how often each tensor has been written to, other than through `.data` or NumPy."""
    return map(_select_version_reader(tensors), tensors)


def _read_version(value: Any) -> int:
    if not isinstance(value, Tensor) or value.is_inference():
        return 0
    if type(value) in _PLAIN_TENSORS or (local := get_local_tensor(value)) is value:
        return get_version(value)
    return get_version(value) + _read_version(local)  # A DTensor and its shard count their writes separately.


def list_addresses(weights: Collection[Tensor]) -> list[int]:
    """Return the address of each weight or of this rank's shard of it, and zero for other subclasses."""
    if _PLAIN_TENSORS.issuperset(map(type, weights)):
        return list(map(Tensor.data_ptr, weights))
    tensors = [weight if type(weight) in _PLAIN_TENSORS else get_local_tensor(weight) for weight in weights]
    return [tensor.data_ptr() if type(tensor) in _PLAIN_TENSORS else 0 for tensor in tensors]


class ConstantWatcher:
    """Finds the tensors and arrays that no longer have their initial values.

    Attributes:
        checksums: The initial checksum of each one that is still watched.
    """

    def __init__(self, values: Mapping[str, Any], large: Collection[str] = (), sampled: Collection[str] = ()) -> None:
        """Start watching.

        Args:
            values: The tensors and arrays by their paths.
            large: The ones that only a check with `is_deep` reads. Any counted write to them counts as a change.
            sampled: The large tensors of which only a few elements are ever read.
        """
        self._values = dict(values)
        self._large = large
        self._sampled = sampled
        self._read_version = _select_version_reader(values.values())
        self._versions = self._read_versions()
        self.checksums: dict[str, str] = {}
        self._expected: dict[str, tuple[str, Any]] = {}
        """The checksum of each one and the device on which it was computed, because the method depends on that."""
        self.accept(values)

    def _read_versions(self) -> dict[str, int]:
        return dict(zip(self._values, map(self._read_version, self._values.values()), strict=True))

    def _list_parts(self, path: str) -> list[Tensor]:
        value = self._values[path]
        if path not in self._large:
            return view_parts(value)
        parts = list(map(_remove_overlap, list_dense_parts(value)))
        if path in self._sampled:
            return list(map(view_samples, parts[:1]))
        return parts

    def _compute_checksums(self, paths: Sequence[str]) -> dict[str, tuple[str, Any]]:
        large = {path: self._checksum_large(path) for path in paths if path in self._large}
        paths = [path for path in paths if path not in large]
        groups = [self._list_parts(path) for path in paths]
        devices = [group[0].device if group else None for group in groups]
        return dict(zip(paths, zip(compute_checksums(groups), devices, strict=True), strict=True)) | large

    def _checksum_large(self, path: str) -> tuple[str, Any]:
        """Read a large value in chunks. A copy of a view such as `table[:, :-1]` could exhaust the pod's memory."""
        value = self._values[path]
        if not isinstance(value, Tensor):
            if value.flags.f_contiguous:
                value = value.T  # This is the order of its memory.
            checksum = RunningChecksum(device := torch.device("cpu"))
            for chunk in _split_array(value):
                checksum.add_chunk(view_parts(chunk)[0])
            return checksum.read(), device
        parts = self._list_parts(path)
        if parts[0].is_cpu:
            return compute_checksum_as_on(parts[0].device, parts), parts[0].device
        return compute_checksums([parts])[0], parts[0].device

    def find_changed(self, *, is_full: bool, is_deep: bool = False) -> list[str]:
        """Return the values that have changed, and stop watching them."""
        versions = self._read_versions()
        written = set(compress(versions, map(operator.ne, versions.values(), self._versions.values())))
        self._versions = versions
        changed = sorted(written.intersection(self._large))
        paths = list(versions) if is_full else sorted(written)
        paths = [path for path in paths if path not in self._large or (is_deep and path not in written)]
        for path, (checksum, device) in self._compute_checksums(paths).items():
            expected, previous_device = self._expected[path]
            self._expected[path] = (checksum, device)
            if device != previous_device:  # Moving a teacher to the GPU does not change it.
                checksum = compute_checksum_as_on(previous_device, self._list_parts(path))
            if checksum != expected:
                changed.append(path)
        self.remove(changed)
        return changed

    def accept(self, paths: Collection[str]) -> None:
        """Take the current values as the initial ones."""
        current = self._compute_checksums([path for path in paths if path in self._values])
        self._expected |= current
        self.checksums |= {path: checksum for path, (checksum, _) in current.items()}

    def remove(self, paths: Collection[str]) -> None:
        """Stop watching some of them."""
        for path in paths:
            if path in self._values:
                del self._values[path], self._versions[path], self.checksums[path]


def _split_array(array: Any) -> Iterator[Any]:
    """Yield views of bounded size with the elements of an array in order."""
    if array.nbytes <= _CHUNK_BYTES or array.size == 1:
        yield array
    elif len(array) == 1:
        yield from _split_array(sys.modules["numpy"].asarray(array)[0])
    else:
        yield from _split_array(array[: len(array) // 2])
        yield from _split_array(array[len(array) // 2 :])


def _remove_overlap(tensor: Tensor) -> Tensor:
    """Return each element only once if a tensor repeats its memory, as the windows of `unfold` do many times."""
    span = 1 + sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
    if span < tensor.numel():
        return tensor.as_strided((span,), (1,))
    return tensor


def view_samples(weight: Tensor) -> Tensor:
    """Return a view of a few evenly spaced elements."""
    for part in list_dense_parts(weight):
        # Unlike `view(-1)`, this also works for channels_last weights.
        flat = part.as_strided((part.numel() if 0 not in part.stride() else 1,), (1,))
        flat = flat.view(torch.uint8) if flat.element_size() == 1 else flat  # float8 cannot be promoted.
        return flat[:: len(flat) // _SAMPLES_PER_WEIGHT | 1]
    return torch.empty(0, device="cpu" if weight.is_meta else weight.device)
