"""Finds out whether weights are finite, equal on their replicas, and still changing."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import methodcaller

from torch import Tensor

from disttrain_contract.messages import UNCHANGED_STEPS_THRESHOLD
from disttrain_runtime.recovery.damage.values import compute_sums
from disttrain_runtime.serialization.digests import start_checksums
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.parts import list_all_parts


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


def start_weight_digest(weights: Sequence[Tensor]) -> tuple[Callable[[], str], bool]:
    """Hash the weights and scan them for NaN and infinite values, with one wait for each GPU.

    A background snapshot takes over both for its large CPU tensors.

    Returns:
        A function that gives the digest once that snapshot has read them, and whether all other weights are finite.
    """
    parts = list_all_parts(map(methodcaller("detach"), weights))
    sums = HostCopy(compute_sums(parts))  # They arrive while the checksum waits for the device.
    read_checksums = start_checksums([parts])
    return lambda: read_checksums()[0], all(math.isfinite(total.item()) for total in sums.read())
