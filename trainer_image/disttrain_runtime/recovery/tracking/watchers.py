"""Notices which objects have changed since training began, without copying the objects that stay the same.

A quick check compares the identity of attributes and the version counters of tensors. A write through `.data` or NumPy
advances no counter, so the full check of a snapshot or a checkpoint also compares the values.
"""

from __future__ import annotations

import operator
import random
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from itertools import chain, compress, islice, repeat
from typing import Any
from weakref import WeakKeyDictionary

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.recovery.dtensors import get_local_tensor
from disttrain_runtime.recovery.tracking.reuse import find_deferred_read, set_variable
from disttrain_runtime.serialization.digests import (
    digest_state,
    digest_tensor,
    flatten_to_bytes,
    iterate_leaves,
    list_dense_parts,
    split_into_chunks,
)
from disttrain_runtime.serialization.frozen import identify_bytes
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.torch_compat.tensors import get_version

SMALL_BYTES = 64 * 1024
"""The size up to which reading a tensor costs less than finding out whether that is needed."""
_ROW_WORDS = 4096
_SAMPLES_PER_WEIGHT = 16
_SAMPLED_BYTES = 4096
_PLAIN_TENSORS = frozenset({Tensor, torch.nn.Parameter})
_ABSENT = object()
Hashes = WeakKeyDictionary[Any, dict[object, bytes]]
"""The digests of the views of each storage."""
_hashes: ContextVar[Hashes | None] = ContextVar("hashes", default=None)


def list_parts(value: Any) -> list[Tensor]:
    """Return the memory of a tensor or of a NumPy array as dense tensors."""
    if isinstance(value, Tensor):
        return list_dense_parts(value)
    return [torch.frombuffer(bytearray(value.tobytes()), dtype=torch.uint8)] if value.nbytes else []


def hash_bytes(tensor: Tensor) -> bytes:
    """Return a digest of a contiguous CPU tensor."""
    return xxhash.xxh3_64_digest(view_bytes(tensor))


@contextmanager
def reuse_hashes(known: Hashes | None = None) -> Iterator[Hashes]:
    """Hash each large CPU tensor only once inside the block and the block of `known`. None may change meanwhile."""
    hashes: Hashes = WeakKeyDictionary() if known is None else known
    with set_variable(_hashes, hashes):
        yield hashes


def _hash_on_cpu(part: Tensor) -> bytes:
    if (
        (hashes := _hashes.get()) is None
        or part.nbytes <= SMALL_BYTES
        or type(part) is not Tensor
        or part.is_inference()
    ):
        return hash_bytes(part.contiguous())
    known = hashes.setdefault(part.untyped_storage(), {})
    if (view := identify_bytes(part)) not in known:
        known[view] = hash_bytes(part.contiguous())
    return known[view]


def _hash_parts(parts: Sequence[Tensor], summarize: Callable[[Tensor], Tensor]) -> Iterator[bytes]:
    fetched = map(hash_bytes, HostCopy([summarize(part) for part in parts if not part.is_cpu]).read())
    return (_hash_on_cpu(part) if part.is_cpu else next(fetched) for part in parts)


def compute_checksums(groups: Sequence[Sequence[Tensor]]) -> list[str]:
    """Return a checksum of each group of dense tensors. Of a large one on a GPU, only a sum and samples are fetched."""
    return _combine_digests(_hash_parts(list(chain(*groups)), summarize_part), map(len, groups))


def start_checksums(groups: Sequence[Sequence[Tensor]]) -> Callable[[], list[str]]:
    """Do as `compute_checksums`, but return a function for the result, which needs the reads of `defer_reads`."""
    parts, lengths = list(chain(*groups)), list(map(len, groups))
    reads = list(map(find_deferred_read, parts))
    known = list(_hash_parts([part for part, read in zip(parts, reads, strict=True) if read is None], summarize_part))

    def finish() -> list[str]:
        digests = iter(known)
        return _combine_digests((next(digests) if read is None else read.digest for read in reads), lengths)

    return finish


def _combine_digests(digests: Iterator[bytes], lengths: Iterable[int]) -> list[str]:
    return [xxhash.xxh3_64_hexdigest(b"".join(islice(digests, length))) for length in lengths]


def start_state_digests(state: Any) -> Callable[[], dict[str, str]]:
    """Do as `digest_state`, but return a function for the result, which needs the reads of `defer_reads`."""
    leaves = dict(iterate_leaves(state))
    parts = {path: list_dense_parts(leaf) for path, leaf in leaves.items() if isinstance(leaf, Tensor)}
    reads = {path: read for path, own in parts.items() if len(own) == 1 and (read := find_deferred_read(own[0]))}
    known = digest_state({path: leaf for path, leaf in leaves.items() if path not in reads})
    return lambda: known | {path: read.digest.hex() for path, read in reads.items()}


def hash_contents(parts: Sequence[Tensor]) -> list[bytes]:
    """Return a digest of each dense tensor that depends on every value and on its place, also on a GPU."""
    return list(_hash_parts(parts, compress_part))


def compress_part(part: Tensor) -> Tensor:
    """Return a weighted sum of each row of 32-bit words, which is the multilinear hash of Carter and Wegman (1979)."""
    factors = _create_factors(part.device)
    pieces = []
    for data in map(flatten_to_bytes, split_into_chunks(part)):
        end = len(data) - len(data) % (4 * len(factors))
        words = (data.clone() if data.storage_offset() % 4 else data)[:end].view(torch.int32)
        pieces += [(words.view(-1, len(factors)) * factors).sum(1).view(torch.uint8), data[end:]]
    return torch.cat(pieces)


@cache
def _create_factors(device: torch.device) -> Tensor:
    generator = random.Random(0)
    return torch.tensor([generator.getrandbits(63) | 1 for _ in range(_ROW_WORDS)], device=device)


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

    def _compute_checksums(self, paths: Sequence[str]) -> dict[str, tuple[str, Any]]:
        groups = [self._list_parts(path) for path in paths]
        devices = [group[0].device if group else None for group in groups]
        return dict(zip(paths, zip(compute_checksums(groups), devices, strict=True), strict=True))

    def find_changed(self, *, is_full: bool) -> list[str]:
        """Return the values that have changed, and stop watching them."""
        versions = self._read_versions()
        written = set(compress(versions, map(operator.ne, versions.values(), self._versions.values())))
        self._versions = versions
        changed = []
        for path, (checksum, device) in self._compute_checksums(list(versions) if is_full else sorted(written)).items():
            expected, previous_device = self._expected[path]
            self._expected[path] = (checksum, device)
            if device != previous_device:  # Moving a teacher to the GPU does not change it.
                checksum = compute_checksum_as_on(previous_device, self._list_parts(path))
            if checksum != expected or (path in self._sampled and path in written):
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


def view_samples(weight: Tensor) -> Tensor:
    """Return a view of a few evenly spaced elements."""
    for part in list_dense_parts(weight):
        # Unlike `view(-1)`, this also works for channels_last weights.
        flat = part.as_strided((part.numel() if 0 not in part.stride() else 1,), (1,))
        flat = flat.view(torch.uint8) if flat.element_size() == 1 else flat  # float8 cannot be promoted.
        return flat[:: len(flat) // _SAMPLES_PER_WEIGHT | 1]
    return torch.empty(0, device="cpu" if weight.is_meta else weight.device)
