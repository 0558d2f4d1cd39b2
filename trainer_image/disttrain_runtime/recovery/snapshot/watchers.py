"""Notices which objects have changed, at a small cost per step and without copying those that stay the same.

A quick check compares the identity of attributes and the version counters of tensors. A write through `.data` or NumPy
advances no counter, so a full check also compares the values. It runs in the first steps, then at growing intervals,
and always before the state is saved or rolled back.

A model may have thousands of modules, so a quick check that finds nothing runs no Python code for each of them. It
passes over flat lists with `map` and functions that are written in C.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, compress, repeat
from typing import Any

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.recovery.dtensors import get_local_tensor
from disttrain_runtime.serialization.digests import digest_tensor, flatten_to_bytes, list_dense_parts, split_into_chunks
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.tensors import get_version

_SAMPLES_PER_WEIGHT = 16
_SAMPLED_BYTES = 4096
_PLAIN_TENSORS = frozenset({Tensor, torch.nn.Parameter})
_ABSENT = object()


def list_parts(value: Any) -> list[Tensor]:
    """Return the memory of a tensor or of a NumPy array as dense tensors."""
    if isinstance(value, Tensor):
        return list_dense_parts(value)
    return [torch.frombuffer(bytearray(value.tobytes()), dtype=torch.uint8)] if value.nbytes else []


def hash_bytes(tensor: Tensor) -> bytes:
    """Return a digest of a contiguous CPU tensor."""
    return xxhash.xxh3_64_digest(view_bytes(tensor))


def compute_checksums(
    groups: Sequence[Sequence[Tensor]], hash_part: Callable[[Tensor], bytes] = hash_bytes
) -> list[str]:
    """Return a checksum of each group of dense tensors. Of a large one on a GPU, only a sum and samples are fetched."""
    return start_checksums(groups, hash_part)()


def start_checksums(
    groups: Sequence[Sequence[Tensor]], hash_part: Callable[[Tensor], bytes] = hash_bytes
) -> Callable[[], list[str]]:
    """Start `compute_checksums` for the present values, without waiting for the device."""
    rows = [[hash_part(part.contiguous()) if part.is_cpu else b"" for part in group] for group in groups]
    summaries = HostCopy([summarize_part(part) for group in groups for part in group if not part.is_cpu])

    def read() -> list[str]:
        fetched = map(hash_bytes, summaries.read())
        return [xxhash.xxh3_64_hexdigest(b"".join([digest or next(fetched) for digest in row])) for row in rows]

    return read


def compute_checksum_as_on(device: torch.device | None, parts: Sequence[Tensor]) -> str:
    """Return the checksum that dense tensors would have on another device, without moving them there."""
    if device is None or device.type == "cpu":
        return xxhash.xxh3_64_hexdigest(bytes.fromhex("".join(map(digest_tensor, parts))))
    return compute_checksums([[summarize_part(part).cpu() for part in parts]])[0]


def summarize_part(part: Tensor) -> Tensor:
    """Return the bytes that represent a tensor on a GPU in its checksum."""
    summaries = [_summarize(flatten_to_bytes(chunk)) for chunk in split_into_chunks(part)]
    return torch.cat(summaries) if len(summaries) > 1 else summaries[0]


def _summarize(data: Tensor) -> Tensor:
    if len(data) <= _SAMPLED_BYTES:
        return data
    aligned = data.clone() if data.storage_offset() % 8 else data
    total = aligned[: len(data) // 8 * 8].view(torch.int64).sum(0, keepdim=True)
    return torch.cat([total.view(torch.uint8), data[-8:], data[:: len(data) // _SAMPLED_BYTES | 1]])


def _concatenate(vectors: Sequence[Tensor]) -> Tensor:
    device = vectors[0].device
    return torch.cat([vector if vector.device == device else vector.to(device) for vector in vectors])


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


def _select_version_reader(values: Iterable[Any]) -> Callable[[Any], int]:
    is_plain = all(type(value) in _PLAIN_TENSORS and not value.is_inference() for value in values)
    return get_version if is_plain else _read_version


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

    def __init__(self, values: Mapping[str, Any], sampled: Collection[str] = ()) -> None:
        """Start watching. The `sampled` tensors are too large to be read, so any write counts as a change."""
        self._values = dict(values)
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
        return [view_samples(self._values[path])] if path in self._sampled else list_parts(self._values[path])

    def _start_checksums(self, paths: Sequence[str]) -> Callable[[], dict[str, tuple[str, Any]]]:
        groups = [self._list_parts(path) for path in paths]
        devices = [group[0].device if group else None for group in groups]
        read = start_checksums(groups)
        return lambda: dict(zip(paths, zip(read(), devices, strict=True), strict=True))

    def start_check(self, *, is_full: bool) -> Callable[[], dict[str, bool]]:
        """Return a function that stops watching the changed ones, and says of each whether its version has changed."""
        versions = self._read_versions()
        written = set(compress(versions, map(operator.ne, versions.values(), self._versions.values())))
        read = self._start_checksums(list(versions) if is_full else sorted(written))

        def finish() -> dict[str, bool]:
            self._versions = versions
            changed = {}
            for path, (checksum, device) in read().items():
                expected, previous_device = self._expected[path]
                self._expected[path] = (checksum, device)
                if device != previous_device:  # Moving a teacher to the GPU does not change it.
                    checksum = compute_checksum_as_on(previous_device, self._list_parts(path))
                if checksum != expected or (path in self._sampled and path in written):
                    changed[path] = path in written
            self.remove(changed)
            return changed

        return finish

    def accept(self, paths: Collection[str]) -> None:
        """Take the current values as the initial ones."""
        current = self._start_checksums([path for path in paths if path in self._values])()
        self._expected |= current
        self.checksums |= {path: checksum for path, (checksum, _) in current.items()}

    def remove(self, paths: Collection[str]) -> None:
        """Stop watching some of them."""
        for path in paths:
            if path in self._values:
                del self._values[path], self._versions[path], self.checksums[path]


class WeightWatcher:
    """Finds the parameters that change between one optimizer step and the next, as those of a momentum encoder do.

    The others need no copy, because they keep their value until the next step completes.

    A weight is idle until it is trained or is seen to change, and only a full `record` takes new samples of it. A
    hidden write to it therefore counts as a change in every step up to then, which can only refuse a rollback.
    """

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        self._weights = weights
        self._read_checksums: Callable[[], list[str]] | None = None
        self.restart()

    def restart(self) -> None:
        """Forget which weights have changed, because loading a state changes all of them."""
        self._active_paths = {path for path, weight in self._weights.items() if weight.requires_grad}
        self._checksums: list[str] = []
        self._divide()

    def _divide(self) -> None:
        self._active = _WeightRecord({p: w for p, w in self._weights.items() if p in self._active_paths})
        self._idle = _WeightRecord({p: w for p, w in self._weights.items() if p not in self._active_paths})

    def record(self, *, is_full: bool, trained: Collection[str] = ()) -> None:
        """Remember the weights after an optimizer step, which may have changed `trained`. This does not wait."""
        self._active_paths.update(self._idle.list_changed(is_full=False), self._weights.keys() & trained)
        if len(self._active_paths) > len(self._active.weights):
            self._divide()
        else:
            self._active.update()
            if is_full:
                self._idle.update()
        self._read_checksums = self._start_checksums() if is_full else None

    def start_check(self, *, is_full: bool) -> Callable[[], list[str]]:
        """Return a function that lists the weights that have changed since `record`."""
        if (read_recorded := self._read_checksums) is None:
            changed = self._active.list_changed(is_full=is_full) + self._idle.list_changed(is_full=is_full)
            return lambda: changed
        read = self._start_checksums()

        def finish() -> list[str]:
            recorded = read_recorded()
            self._active_paths.update(compress(self._weights, map(operator.ne, self._checksums, recorded)))
            self._checksums = recorded
            return list(compress(self._weights, map(operator.ne, recorded, read())))

        return finish

    def _start_checksums(self) -> Callable[[], list[str]]:
        return start_checksums([list_dense_parts(weight) for weight in self._weights.values()])


class _WeightRecord:
    """The version counters and a few values of some weights."""

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        self.weights = weights
        self._read_version = _select_version_reader(weights.values())
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self.update()

    def update(self) -> None:
        self._versions = list(map(self._read_version, self.weights.values()))
        self._samples = self._read_samples()

    def list_changed(self, *, is_full: bool) -> list[str]:
        versions = list(map(self._read_version, self.weights.values()))
        if versions == self._versions and not is_full:
            return []
        flags = list(map(operator.ne, self._versions, versions))
        if is_full and self._views:
            differs = (self._read_samples().nan_to_num() != self._samples.nan_to_num()).cpu()
            rows = torch.split(differs, [len(view) for view in self._views])
            flags = [flag or bool(row.any()) for flag, row in zip(flags, rows, strict=True)]
        return list(compress(self.weights, flags))

    def _read_samples(self) -> Tensor:
        addresses = list_addresses(self.weights.values())
        if addresses != self._addresses:  # An assignment to `.data` leaves the old views behind.
            self._addresses = addresses
            self._views = [view_samples(weight) for weight in self.weights.values()]
            self._has_one_device = len({view.device for view in self._views}) == 1
        if not self._views:
            return torch.empty(0)
        return torch.cat(self._views) if self._has_one_device else _concatenate(self._views)


def view_samples(weight: Tensor) -> Tensor:
    """Return a view of a few evenly spaced elements."""
    for part in list_dense_parts(weight):
        # Unlike `view(-1)`, this also works for channels_last weights.
        flat = part.as_strided((part.numel() if 0 not in part.stride() else 1,), (1,))
        flat = flat.view(torch.uint8) if flat.element_size() == 1 else flat  # float8 cannot be promoted.
        return flat[:: len(flat) // _SAMPLES_PER_WEIGHT | 1]
    return torch.empty(0, device="cpu" if weight.is_meta else weight.device)
