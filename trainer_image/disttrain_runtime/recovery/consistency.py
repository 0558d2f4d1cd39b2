"""Checks that the state is finite and bit-identical on all ranks before it is saved or copied.

Replicas start equal and apply the same updates, so any difference is a fault of memory, of a processor, or of code that
changes parameters on some ranks only. Nothing else would reveal it, because the loss keeps falling for a long time.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from disttrain_contract.messages import UNCHANGED_STEPS_THRESHOLD
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import DivergedError, NonFiniteError
from disttrain_runtime.serialization.digests import split_into_chunks
from disttrain_runtime.serialization.host_copy import HostCopy

FIRST_CHECK_DELAY_SECONDS = 1.0
"""The delay of the first check after a recovery. The transfer has just verified the state, and training is waiting."""
MAX_TIME_FRACTION = 0.004
"""The fraction of the time that periodic checks may take."""
_PRIME = (1 << 61) - 1
"""The modulus of digests. Their negatives fit into 64 bits, and every input bit still affects them."""
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class ConsistencyCheck:
    """Runs and schedules the checks of one rank in one process group."""

    def __init__(
        self, group: Group, replicated: Callable[[], Sequence[Tensor]], clock: Callable[[], float],
        rank_local: Callable[[], Sequence[Tensor]] = tuple, *, check_at_once: bool = True,
    ) -> None:  # fmt: skip
        """Schedule the first check.

        Args:
            group: The process group.
            replicated: Returns the tensors that must be finite and equal on all ranks.
            clock: Returns monotonic seconds.
            rank_local: Returns the tensors that must only be finite.
            check_at_once: Whether the state has never been checked.
        """
        self._group = group
        self._replicated = replicated
        self._rank_local = rank_local
        self._clock = clock
        self._not_before = -math.inf if check_at_once else clock() + FIRST_CHECK_DELAY_SECONDS
        self.parameters_changed = False
        """Whether the parameters differed between any two checks."""
        self._digests, self._last_changed_step, self._last_checked_step = (0, 0), 0, 0
        """This rank's digests, the last step at which any rank's had changed, and the step of the last check."""

    def is_due(self, now: float) -> bool:
        """Return whether rank zero should request a periodic check."""
        return now >= self._not_before

    def check(self, step: int) -> None:
        """Check the state after `step`. Collective.

        Raises:
            NonFiniteError: A tensor on any rank is NaN or infinite.
            DivergedError: This rank differs from the majority, or there is no majority. Ranks in the majority return
                normally and then see the group fail.
        """
        began = self._clock()
        digest, is_finite = digest_tensors(self._replicated())
        local_digest, is_local_finite = digest_tensors(self._rank_local())
        is_finite = is_finite and is_local_finite
        changed = not self._last_checked_step or (digest, local_digest) != self._digests
        self._digests = digest, local_digest
        largest, negative_smallest, any_non_finite, any_changed = self._group.all_reduce_max(
            [digest, -digest, not is_finite, changed]
        )
        if any_non_finite:
            raise NonFiniteError(
                f"parameters are NaN or infinite after step {step}{' on another rank' if is_finite else ''}. "
                "Lower the learning rate, clip gradients, or inspect the data of this step"
            )
        if largest != -negative_smallest:
            self._raise_if_in_minority(step, digest)
        self.parameters_changed = self.parameters_changed or bool(any_changed and self._last_checked_step)
        self._last_changed_step = step if any_changed else self._last_changed_step
        self._last_checked_step = step
        ended = self._clock()
        self._not_before = ended + (ended - began) / MAX_TIME_FRACTION

    @property
    def unchanged_since(self) -> int | None:
        """The step since which the parameters have not changed, or None if they change or it is too early to tell."""
        return (
            self._last_changed_step
            if self._last_checked_step - self._last_changed_step >= UNCHANGED_STEPS_THRESHOLD
            else None
        )

    def _raise_if_in_minority(self, step: int, digest: int) -> None:
        """Find the ranks that differ. All ranks get here, because all saw the same minimum and maximum."""
        rank = self._group.rank
        size = self._group.world_size
        digests = self._group.all_gather_int(digest)
        outliers = find_minority(digests)
        if outliers is None:
            raise DivergedError(
                f"replicas differ after step {step}, and there is no majority, so the group restarts from a checkpoint"
            )
        if rank in outliers:
            raise DivergedError(
                f"the replica of rank {rank} differs from the {size - len(outliers)} that agree after step {step}. "
                "The cause is faulty memory or a faulty processor, or code that changes parameters on one rank only"
            )


def digest_tensors(tensors: Sequence[Tensor]) -> tuple[int, bool]:
    """Return a digest that depends on every bit of the tensors, and whether all their values are finite.

    Each tensor is summed twice: as integers for the digest, and as floats, where one NaN or infinity spoils the sum.
    The second pass reads from the cache.
    """
    sums: list[Tensor] = []
    totals: list[Tensor] = []
    for tensor in tensors:
        for chunk in split_into_chunks(tensor.detach()) if tensor.numel() else ():
            flat = _flatten_to_real(chunk)
            sums.append(_sum_bits(flat))
            if flat.is_floating_point():
                flat = flat.bfloat16() if flat.element_size() == 1 else flat  # float8 has no sum.
                totals.append(flat.sum(dtype=torch.promote_types(flat.dtype, torch.float32)))
    values = [value.item() for value in HostCopy([*sums, *totals]).read()]
    digest = sum((i + 1) * int(value) for i, value in enumerate(values[: len(sums)])) % _PRIME
    return digest, all(map(math.isfinite, values[len(sums) :]))


def find_minority(digests: Sequence[int]) -> frozenset[int] | None:
    """Return the ranks whose digest differs from that of an absolute majority, or None if there is no majority."""
    (common, votes), *_ = Counter(digests).most_common(1)
    if 2 * votes <= len(digests):
        return None
    return frozenset(rank for rank, value in enumerate(digests) if value != common)


def require_finite(loss: Tensor, step: int, rank: int) -> None:
    """Raise `NonFiniteError` if the loss is not finite. Call this before gradients are reduced.

    No replica is then affected. On a GPU this does nothing, because it would synchronize in every step, and
    `ConsistencyCheck` catches the problem in the parameters instead.
    """
    if loss.device.type == "cpu" and not math.isfinite(value := loss.item()):
        raise NonFiniteError(
            f"the loss of rank {rank} is {value} in step {step}. Lower the learning rate, clip gradients, or inspect "
            "the data of this step. If a batch can consist of padding only, set Task.weight"
        )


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
