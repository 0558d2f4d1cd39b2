"""So many at once, then one now and then: what a pod reports becomes writes, and a full etcd stops the cluster."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime

BURST, EVERY_SECONDS = 100, 2.0


@dataclass(slots=True)
class Allowance:
    """Of one job."""

    spent: float = 0.0
    at: datetime | None = None

    def take(self, now: datetime) -> bool:
        """Whether one more is allowed."""
        passed = (now - self.at).total_seconds() if self.at is not None else 0.0
        self.spent, self.at = max(0.0, self.spent - passed / EVERY_SECONDS), now
        allowed = self.spent < BURST
        self.spent += allowed
        return allowed
