"""Finds out whether weights are finite, equal on their replicas, and still changing."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from disttrain_contract.messages import UNCHANGED_STEPS_THRESHOLD
from disttrain_runtime.recovery.damage.values import compute_sums
from disttrain_runtime.recovery.tracking.watchers import start_checksums
from disttrain_runtime.serialization.digests import list_dense_parts, split_into_chunks
from disttrain_runtime.serialization.host_copy import HostCopy

_PRIME = (1 << 61) - 1
"""The modulus of digests. Their negatives fit into 64 bits, and every input bit still affects them."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class WeightChanges:
    """When the weights of any rank have changed, as far as the comparisons of the replicas have seen.

    Attributes:
        have_changed: Whether they differed between any two comparisons.
    """

    def __init__(self) -> None:
        self.have_changed = False
        self._changed_step = self._checked_step = 0

    def add(self, step: int, *, is_new: bool) -> None:
        """Record whether the weights of any rank differ since the previous comparison."""
        self.have_changed |= is_new and self._checked_step > 0
        self._changed_step = step if is_new else self._changed_step
        self._checked_step = step

    @property
    def unchanged_since(self) -> int | None:
        """The step since which they have not changed, or None if they change or it is too early to tell."""
        return self._changed_step if self._checked_step - self._changed_step >= UNCHANGED_STEPS_THRESHOLD else None


def digest_tensors(tensors: Sequence[Tensor]) -> tuple[int, bool]:
    """Return a digest that depends on every bit of the tensors, and whether all their values are finite.

    Each tensor is summed twice: as integers for the digest, and as floats, where one NaN or infinity spoils the sum.
    The second pass reads from the cache.
    """
    sums: list[Tensor] = []
    totals: list[Tensor] = []
    for tensor in tensors:
        if tensor.numel():
            for chunk in split_into_chunks(tensor.detach()):
                flat = _flatten_to_real(chunk)
                sums.append(_sum_bits(flat))
                if flat.is_floating_point():
                    flat = flat.bfloat16() if flat.element_size() == 1 else flat  # float8 has no sum.
                    totals.append(flat.sum(dtype=torch.promote_types(flat.dtype, torch.float32)))
    values = [value.item() for value in HostCopy([*sums, *totals]).read()]
    digest = sum((i + 1) * int(value) for i, value in enumerate(values[: len(sums)])) % _PRIME
    return digest, all(map(math.isfinite, values[len(sums) :]))


def start_weight_digest(weights: Sequence[Tensor]) -> tuple[Callable[[], int], bool]:
    """Do as `digest_tensors`, but on a CPU with the hashes that a snapshot needs anyway. See `reuse_hashes`.

    Returns:
        A function for the digest, which needs the reads of `defer_reads`, and whether all other tensors are finite.
    """
    tensors = [weight.detach() for weight in weights]
    if not all(type(tensor) is Tensor and tensor.is_cpu for tensor in tensors):
        digest, is_finite = digest_tensors(weights)
        return lambda: digest, is_finite
    finish = start_checksums([[part for tensor in tensors for part in list_dense_parts(tensor)]])
    return lambda: int(finish()[0], 16) % _PRIME, all(math.isfinite(total.item()) for total in compute_sums(tensors))


def _flatten_to_real(tensor: Tensor) -> Tensor:
    """Return the tensor as a one-dimensional tensor of real numbers."""
    flat = tensor.contiguous().view(-1)
    return torch.view_as_real(flat).view(-1) if flat.is_complex() else flat


def _sum_bits(flat: Tensor) -> Tensor:
    """Sum the bit patterns, in 64-bit words if the length allows. Overflow wraps around and loses no bit.

    The result does not depend on alignment, which can differ on a rank that received its state from a peer.
    """
    size = flat.element_size()
    words = flat.view(_INTEGERS[size])
    if words.numel() * size % 8:
        return words.sum(dtype=words.dtype).to(torch.int64)
    aligned = words if words.storage_offset() * size % 8 == 0 else words.clone()
    return aligned.view(torch.int64).sum()
