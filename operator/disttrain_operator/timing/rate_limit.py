"""A token bucket that limits a job's status writes and events.

Reports from pods cause writes, and a pod that flooded etcd with them could stop the whole cluster.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

BURST = 100
REFILL_SECONDS = 2.0


@dataclass(slots=True)
class TokenBucket:
    """Allows `BURST` operations at once, and then one every `REFILL_SECONDS`."""

    spent: float = 0.0
    updated_at: datetime | None = None

    def try_acquire(self, now: datetime) -> bool:
        """Take a token and return whether one was available."""
        elapsed = (now - self.updated_at).total_seconds() if self.updated_at is not None else 0.0
        self.spent = max(0.0, self.spent - elapsed / REFILL_SECONDS)
        self.updated_at = now
        allowed = self.spent < BURST
        self.spent += allowed
        return allowed
