"""Limits the connections of a listener that have not authenticated, for the ranks, the operator and the dashboard.

If a full listener refused new connections, idle ones could keep every genuine client out. It closes the oldest
connection of the host that has the most instead, so a host that floods it displaces only its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class PendingConnections(Generic[T]):
    """The unauthenticated connections of one listener. It is not thread-safe.

    Args:
        limit: The largest number of connections.
        close: Closes a connection that has been removed because of the limit or its age.
    """

    def __init__(self, limit: int, close: Callable[[T], None]) -> None:
        self._limit = limit
        self._close = close
        self._hosts: dict[T, str] = {}
        self._accepted_at: dict[str, dict[T, float]] = {}

    def add(self, connection: T, host: str, now: float) -> None:
        """Add a new connection, and close another if there are too many."""
        self._hosts[connection] = host
        self._accepted_at.setdefault(host, {})[connection] = now
        if len(self._hosts) > self._limit:
            self.close(next(iter(max(self._accepted_at.values(), key=len))))

    def discard(self, connection: T) -> None:
        """Remove a connection that has authenticated or ended, if it is present."""
        if (host := self._hosts.pop(connection, None)) is not None:
            del self._accepted_at[host][connection]
            if not self._accepted_at[host]:
                del self._accepted_at[host]

    def close(self, connection: T) -> None:
        """Remove a connection and close it."""
        self.discard(connection)
        self._close(connection)

    def close_older(self, time: float) -> None:
        """Close the connections that were added before `time`."""
        for connection in [c for c, host in self._hosts.items() if self._accepted_at[host][c] < time]:
            self.close(connection)
