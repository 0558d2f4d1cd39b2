"""Keeps copies of tensors up to date, without copying a large one again while it does not change.

A copy of the best model, or a reference model that follows the policy now and then, is large and mostly idle. Such a
tensor counts as unchanged while its address, its version counter and a few samples are. A write of single elements
through `.data` escapes that, so the values are compared too: at first, in each full check, and before a rollback.
"""

from __future__ import annotations

from collections.abc import Hashable
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from disttrain_runtime.recovery.snapshot.watchers import (
    compute_checksum_as_on,
    compute_checksums,
    hash_bytes,
    summarize_part,
    view_samples,
)
from disttrain_runtime.serialization.digests import list_dense_parts
from disttrain_runtime.torch_compat.tensors import foreach_copy_, get_version

SMALL_BYTES = 64 * 1024
"""The size up to which copying a tensor costs less than finding out whether that is needed."""
_MAX_DEVICE_SHARE = 0.5
"""The share of a GPU's unreserved memory that copies may take. The rest of them is kept in host memory."""
_BATCHED_DTYPES = (torch.float32, torch.float16, torch.bfloat16, torch.int64)


@dataclass(slots=True)
class _Copy:
    tensor: Tensor
    parts: list[Tensor]
    is_provisional: bool
    """Whether it is in host memory only until a step has shown how much of the GPU training needs."""
    stamp: Hashable = None
    idle_checksum: str = ""
    """Set while the tensor is not copied."""
    digest: bytes = b""
    is_always_copied: bool = False


class TensorCopies:
    """The copies of one tracker. Each capture calls `update` for all its tensors, and then `finish`."""

    def __init__(self) -> None:
        self._copies: dict[int, _Copy] = {}
        self._updated: dict[int, _Copy] = {}
        self._idle: dict[int, _Copy] = {}
        """The copies that the last capture has skipped, by the address of their tensor."""
        self._offloaded: set[int] = set()
        """The IDs of the parts in host memory whose tensor is on a GPU."""
        self._batches: dict[tuple[object, ...], list[tuple[Tensor, Tensor]]] = {}
        self._device_bytes = 0

    def update(self, tensor: Tensor, *, is_full: bool, has_trained: bool) -> list[Tensor]:
        """Return the copies of a tensor's dense parts. They have its values after `finish`."""
        parts = list_dense_parts(tensor)
        copy = self._copies.get(id(tensor))
        if copy is not None and copy.is_provisional and has_trained:
            copy = None
        if copy is None or [(t.shape, t.dtype) for t in parts] != [(t.shape, t.dtype) for t in copy.parts]:
            targets = [self._allocate(part, has_trained=has_trained) for part in parts]
            copy = _Copy(tensor, targets, is_provisional=tensor.is_cuda and not has_trained)
        self._updated[id(tensor)] = copy
        self._device_bytes += sum(target.nbytes for target in copy.parts if not target.is_cpu)
        is_costly = len(parts) == 1 and parts[0].nbytes > SMALL_BYTES and copy.parts[0].is_cpu
        if not (is_costly and _is_idle(copy, parts[0], is_full=is_full)):
            for target, part in zip(copy.parts, parts, strict=True):
                self._batches.setdefault((part.dtype, part.device, target.device), []).append((target, part))
        return copy.parts

    def _allocate(self, part: Tensor, *, has_trained: bool) -> Tensor:
        with torch.inference_mode(False):
            if not part.is_cuda or part.nbytes <= SMALL_BYTES or (has_trained and self._has_room(part)):
                with suppress(torch.cuda.OutOfMemoryError):
                    return torch.empty_like(part)
            return torch.empty(part.shape, dtype=part.dtype, device="cpu")

    def _has_room(self, part: Tensor) -> bool:
        try:
            available = torch.cuda.mem_get_info(part.device)[0] + self._device_bytes
        except AttributeError:  # The backend does not report its memory.
            return True
        return self._device_bytes + part.nbytes <= _MAX_DEVICE_SHARE * available

    def finish(self) -> None:
        """Make the copies, with one kernel for each dtype and device, and drop those that were not updated."""
        for (dtype, source_device, target_device), batch in self._batches.items():
            if dtype in _BATCHED_DTYPES and source_device == target_device:
                foreach_copy_([target for target, _ in batch], [source for _, source in batch])
            else:
                for target, source in batch:
                    target.copy_(source)
        self._copies = self._updated
        self._idle = {list_dense_parts(c.tensor)[0].data_ptr(): c for c in self._copies.values() if c.idle_checksum}
        self._offloaded = {id(t) for c in self._copies.values() if c.tensor.is_cuda for t in c.parts if t.is_cpu}
        self._updated = {}
        self._batches = {}
        self._device_bytes = 0

    def find_outdated(self) -> list[Tensor]:
        """Return the tensors that were skipped although they may have changed before the last capture."""
        outdated = []
        for copy in self._idle.values():
            for part in list_dense_parts(copy.tensor):
                if _stamp(part) == copy.stamp and compute_checksums([[part]]) != [copy.idle_checksum]:
                    copy.is_always_copied = True
                    outdated.append(copy.tensor)
        return outdated

    def hash_copy(self, part: Tensor) -> bytes:
        """Return the digest that a CPU tensor has on the device from which it was copied."""
        return hash_bytes(summarize_part(part) if id(part) in self._offloaded else part)

    def hash_part(self, part: Tensor) -> bytes:
        """Return `hash_bytes(part)`, which is computed only once for an idle tensor."""
        copy = self._idle.get(part.data_ptr())
        if copy is None or copy.is_always_copied or _stamp(part) != copy.stamp:
            return hash_bytes(part)
        copy.digest = copy.digest or hash_bytes(part)
        return copy.digest


def _is_idle(copy: _Copy, part: Tensor, *, is_full: bool) -> bool:
    previous = copy.stamp
    copy.stamp = _stamp(part)
    if copy.stamp == previous and not copy.is_always_copied and (is_full or not copy.idle_checksum):
        (checksum,) = compute_checksums([[part]])
        copy.idle_checksum = copy.idle_checksum or compute_checksum_as_on(part.device, copy.parts)
        copy.is_always_copied = checksum != copy.idle_checksum
    if copy.stamp != previous or copy.is_always_copied:
        copy.idle_checksum = ""
        copy.digest = b""
    return bool(copy.idle_checksum)


def _stamp(part: Tensor) -> Hashable:
    version = 0 if part.is_inference() else get_version(part)
    return part.data_ptr(), part.shape, version, hash_bytes(view_samples(part).cpu().contiguous())
