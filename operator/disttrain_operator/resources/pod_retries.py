"""The back-off of a job's pods that could not be created.

It is per pod, so that a standby that exceeds the quota does not delay a recovery. Pods that failed together share one
entry, because a job that waits for quota may have a thousand of them.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta

from disttrain_operator.workqueue import backoff


@dataclass(frozen=True, slots=True)
class _Entry:
    mask: int
    """Has a bit for each worker index."""
    failures: int
    retry_at: datetime


@dataclass(slots=True)
class PodRetries:
    """The worker indices whose last creation failed, with the time of the next attempt. It is false if empty."""

    _entries: list[_Entry] = field(default_factory=list)

    def __bool__(self) -> bool:
        return bool(self._entries)

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and any(entry.mask >> index & 1 for entry in self._entries)

    @property
    def next_retry(self) -> datetime | None:
        """When the first back-off ends."""
        return min((entry.retry_at for entry in self._entries), default=None)

    def is_backing_off(self, index: int, now: datetime) -> bool:
        """Return whether this pod must not be created yet."""
        return any(entry.mask >> index & 1 and now < entry.retry_at for entry in self._entries)

    def retain(self, indices: Iterable[int]) -> None:
        """Forget all pods except these."""
        mask = _to_mask(indices)
        self._entries = [replace(entry, mask=entry.mask & mask) for entry in self._entries if entry.mask & mask]

    def record_failures(self, indices: Iterable[int], now: datetime, min_seconds: float, max_seconds: float) -> None:
        """Start or double the back-off of these pods, within the limits. The lower limit takes precedence."""
        mask = _to_mask(indices)
        jitter = random.random()
        new = mask & ~sum(entry.mask for entry in self._entries)
        entries = []
        for entry in (*self._entries, _Entry(new, 0, now)):
            delay = timedelta(seconds=max(backoff(entry.failures + 1, jitter, max_seconds), min_seconds))
            entries += [
                replace(entry, mask=entry.mask & ~mask),
                _Entry(entry.mask & mask, entry.failures + 1, now + delay),
            ]
        self._entries = [entry for entry in entries if entry.mask]


def _to_mask(indices: Iterable[int]) -> int:
    return sum(1 << index for index in set(indices))
