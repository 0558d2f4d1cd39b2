"""Hashes tensors, to compare replicas, to notice changes, and to confirm that a load has reached the live state.

There are two digests. Both depend on every byte and on its place, and neither depends on strides or alignment.

- The *host digest* is XXH3 of the bytes. The `digest_*` functions use it for every tensor, so their results do not
  depend on the device, but they copy a GPU tensor to the host.
- The *device digest* first compresses a tensor 2,048 times on its device, and hashes only that result on the host.

`hash_contents` and the checksums choose the digest by where each tensor is. Their results can therefore be compared
only between tensors on the same kind of device.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from itertools import chain, islice
from typing import Any
from weakref import WeakKeyDictionary

import torch
import xxhash
from torch import Tensor

from disttrain_runtime.serialization.deferred_reads import find_deferred_read
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import (
    flatten_to_bytes,
    identify_bytes,
    identify_view,
    list_dense_parts,
    split_into_chunks,
)
from disttrain_runtime.system.buffers import view_bytes
from disttrain_runtime.system.context_variables import set_variable

SMALL_BYTES = 64 * 1024
"""The size up to which reading a tensor costs less than finding out whether that is needed."""
DEVICE_DIGEST_VERSION = 2
"""Increase it with any change to the device digest, so that a restore does not compare it with older ones."""
_ROW_WORDS = 4096
_ROW_BYTES = 4 * _ROW_WORDS
_MAX_LISTED_NAMES = 3

Hashes = WeakKeyDictionary[Any, dict[object, bytes]]
"""The digests of the views of each storage."""
_hashes: ContextVar[Hashes | None] = ContextVar("hashes", default=None)


# The host digest


def hash_bytes(tensor: Tensor) -> bytes:
    """Return the host digest of a contiguous CPU tensor."""
    return xxhash.xxh3_64_digest(view_bytes(tensor))


def digest_tensor(tensor: Tensor) -> str:
    """Return the host digest of this rank's bytes of any tensor."""
    digest = xxhash.xxh3_64()
    for part in list_dense_parts(tensor):
        _add_bytes(digest, part)
    return digest.hexdigest()


def digest_tensors(tensors: Iterable[Tensor]) -> int:
    """Return one number for the host digests of some tensors, in their order."""
    return _convert_to_number(_combine_digests(bytes.fromhex(digest_tensor(tensor)) for tensor in tensors))


def digest_each(tensors: Mapping[str, Tensor], on_tensor: Callable[[], None] = lambda: None) -> dict[str, str]:
    """Return a digest of the dtype, shape and values of each tensor. `on_tensor` runs after each.

    It is computed on the host. It has 128 bits, because checkpoints share the files of tensors with equal digests.
    """
    digests: dict[str, str] = {}
    by_view: dict[Hashable, str] = {}
    for name, tensor in tensors.items():
        view = identify_view(tensor) or name
        if view not in by_view:
            digest = xxhash.xxh3_128(f"{tensor.dtype}{list(tensor.shape)}".encode())
            _add_bytes(digest, tensor.detach())
            by_view[view] = digest.hexdigest()
            on_tensor()
        digests[name] = by_view[view]
    return digests


def digest_state(state: Any) -> dict[str, str]:
    """Return a digest of each tensor and number in nested dicts, lists and tuples, by its dotted path."""
    leaves = iterate_leaves(state)
    return {path: digest_tensor(leaf) if isinstance(leaf, Tensor) else repr(float(leaf)) for path, leaf in leaves}


def start_state_digests(state: Any) -> Callable[[], dict[str, str]]:
    """Start the host digests of nested tensors and numbers, and return a function that gives them by dotted path.

    Call that function only after the background snapshot, if there is one, has read the tensors that are left to it.
    """
    leaves = dict(iterate_leaves(state))
    parts = {path: list_dense_parts(leaf) for path, leaf in leaves.items() if isinstance(leaf, Tensor)}
    reads = {path: read for path, own in parts.items() if len(own) == 1 and (read := find_deferred_read(own[0]))}
    known = digest_state({path: leaf for path, leaf in leaves.items() if path not in reads})
    return lambda: known | {path: read.digest.hex() for path, read in reads.items()}


def _add_bytes(digest: xxhash.xxh3_64 | xxhash.xxh3_128, part: Tensor) -> None:
    for chunk in split_into_chunks(part):
        digest.update(view_bytes(chunk.cpu().contiguous()))


# The device digest


def compress_part(part: Tensor) -> Tensor:
    """Return the bytes that stand for a dense tensor in its device digest, on its own device.

    They are a weighted sum of each row of 32-bit words, which is the multilinear hash of Carter and Wegman (1979). The
    bytes after the last whole row of a chunk stay as they are.
    """
    pieces = [_compress_bytes(flatten_to_bytes(chunk)) for chunk in split_into_chunks(part)]
    return torch.cat(pieces) if len(pieces) > 1 else pieces[0]


def _compress_bytes(data: Tensor) -> Tensor:
    if len(data) < _ROW_BYTES:
        return data
    if data.storage_offset() % 4:  # Only aligned bytes can be viewed as words.
        data = data.clone()
    end = len(data) - len(data) % _ROW_BYTES
    rows = data[:end].view(torch.int32).view(-1, _ROW_WORDS)
    sums = (rows * _create_factors(data.device)).sum(1)
    return torch.cat([sums.view(torch.uint8), data[end:]])


@cache
def _create_factors(device: torch.device) -> Tensor:
    generator = random.Random(0)
    return torch.tensor([generator.getrandbits(63) | 1 for _ in range(_ROW_WORDS)], device=device)


# The digest that suits the place of each tensor


def hash_contents(parts: Sequence[Tensor]) -> list[bytes]:
    """Return the host digest of each dense CPU tensor and the device digest of each other one.

    This waits at most once for each GPU.
    """
    entries = [_find_cache_entry(part) for part in parts]
    on_device = []
    for part, (known, key) in zip(parts, entries, strict=True):
        if key in known:
            continue
        if part.is_cpu:
            known[key] = hash_bytes(part.contiguous())
        else:
            on_device.append((known, key, compress_part(part)))
    fetched = HostCopy([compressed for _, _, compressed in on_device]).read()
    for (known, key, _), compressed in zip(on_device, fetched, strict=True):
        known[key] = hash_bytes(compressed)
    return [known[key] for known, key in entries]


@contextmanager
def reuse_hashes(known: Hashes | None = None) -> Iterator[Hashes]:
    """Hash each large tensor only once inside the block and the block of `known`. None may change meanwhile."""
    hashes: Hashes = WeakKeyDictionary() if known is None else known
    with set_variable(_hashes, hashes):
        yield hashes


def _find_cache_entry(part: Tensor) -> tuple[dict[object, bytes], object]:
    """Return the table and the key for the digest of a tensor. The table is a new one if the digest is not reused."""
    hashes = _hashes.get()
    if hashes is None or part.nbytes <= SMALL_BYTES or type(part) is not Tensor or part.is_inference():
        return {}, None
    # The device digest depends on where the chunks end, and so on the shape.
    key = identify_bytes(part) if part.is_cpu else identify_view(part)
    return hashes.setdefault(part.untyped_storage(), {}), key


def compute_checksums(groups: Sequence[Sequence[Tensor]]) -> list[str]:
    """Return a checksum of each group of dense tensors, which combines their digests in order."""
    digests = iter(hash_contents(list(chain(*groups))))
    return [_combine_digests(islice(digests, len(group))) for group in groups]


def start_checksums(groups: Sequence[Sequence[Tensor]]) -> Callable[[], list[str]]:
    """Start a checksum of each group of dense tensors, and return a function that gives them.

    Call that function only after the background snapshot, if there is one, has read the tensors that are left to it.
    """
    parts, lengths = list(chain(*groups)), list(map(len, groups))
    reads = list(map(find_deferred_read, parts))
    known = hash_contents([part for part, read in zip(parts, reads, strict=True) if read is None])

    def finish() -> list[str]:
        immediate = iter(known)
        digests = (next(immediate) if read is None else read.digest for read in reads)
        return [_combine_digests(islice(digests, length)) for length in lengths]

    return finish


def compute_joint_checksum(tensors: Iterable[Tensor]) -> int:
    """Return one number for this rank's values of any tensors, in their order."""
    parts = [part for tensor in tensors for part in list_dense_parts(tensor)]
    return _convert_to_number(compute_checksums([parts])[0])


def compute_checksum_as_on(device: torch.device | None, parts: Sequence[Tensor]) -> str:
    """Return the checksum that dense tensors would have on another device, without moving them there."""
    if device is None or device.type == "cpu":
        return _combine_digests(bytes.fromhex(digest_tensor(part)) for part in parts)
    return _combine_digests(hash_bytes(compress_part(part).cpu()) for part in parts)


class RunningChecksum:
    """Computes the checksum of one dense tensor on `device` from host copies of its chunks."""

    def __init__(self, device: torch.device) -> None:
        self._is_on_host = device.type == "cpu"
        self._digest = xxhash.xxh3_64()

    def add_chunk(self, chunk: Tensor) -> None:
        """Add a contiguous CPU copy of the next chunk."""
        self._digest.update(view_bytes(chunk if self._is_on_host else compress_part(chunk)))

    def read(self) -> str:
        """Return the checksum of the chunks so far."""
        return _combine_digests([self._digest.digest()])


def _combine_digests(digests: Iterable[bytes]) -> str:
    return xxhash.xxh3_64_hexdigest(b"".join(digests))


def _convert_to_number(checksum: str) -> int:
    return int(checksum, 16) >> 1  # The number and its negative must fit into the int64 of a collective.


# Comparing states


def iterate_leaves(value: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield each tensor and number in nested dicts, lists and tuples, with its dotted path."""
    if isinstance(value, Tensor | int | float):
        yield path, value
    elif isinstance(value, Mapping | list | tuple):
        items: Iterable[tuple[Any, Any]] = value.items() if isinstance(value, Mapping) else enumerate(value)
        for key, item in items:
            yield from iterate_leaves(item, f"{path}.{key}" if path else str(key))


def find_differences(recorded: Mapping[str, str], live: Mapping[str, str]) -> list[str]:
    """Return the recorded paths whose live digest differs or is missing."""
    return [path for path, digest in recorded.items() if live.get(path) != digest]


def summarize_names(names: Sequence[str]) -> str:
    """Return the first few names for a message, as in "a, b, c and 12 more"."""
    listed = ", ".join(names[:_MAX_LISTED_NAMES])
    return listed if len(names) <= _MAX_LISTED_NAMES else f"{listed} and {len(names) - _MAX_LISTED_NAMES} more"
