"""A thread-safe pool of reference-counted message buffers in CPU memory, used by the parameter server.

Faulting in new pages takes longer than filling them, so a buffer is reused once all its users have released it.
"""

from __future__ import annotations

from threading import Lock

import torch
from torch import Tensor


class Message:
    """A buffer from a `MessagePool`. Its contents are in `values`."""

    __slots__ = ("_pool", "_users", "values")

    def __init__(self, pool: MessagePool, values: Tensor, users: int) -> None:
        self.values = values
        self._pool = pool
        self._users = users

    def release(self) -> None:
        """Give up one reference. The last one returns the buffer to the pool."""
        with self._pool.lock:
            self._users -= 1
            if not self._users:
                self._pool.free.setdefault((self.values.numel(), self.values.dtype), []).append(self.values)


class MessagePool:
    """Hands out buffers, preferring released ones of the same size and dtype."""

    def __init__(self) -> None:
        self.lock = Lock()
        self.free: dict[tuple[int, torch.dtype], list[Tensor]] = {}

    def acquire(self, size: int, dtype: torch.dtype, users: int = 1) -> Message:
        """Return an uninitialized buffer of shape (size,) that must be released `users` times."""
        with self.lock:
            available = self.free.get((size, dtype))
            values = available.pop() if available else torch.empty(size, dtype=dtype)
        return Message(self, values, users)
