"""Control over glibc's memory allocator. With another C library, the functions do nothing."""

from __future__ import annotations

import ctypes
import os

DEFAULT_MMAP_THRESHOLD = 32 << 20
"""The value of `MALLOC_MMAP_THRESHOLD_` with which the agent starts ranks, unless the job sets another."""
_M_MMAP_THRESHOLD = -3
_libc = ctypes.CDLL(None)


def release_free_memory() -> None:
    """Return the memory that the process has freed to the operating system."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


def map_large_allocations(min_bytes: int) -> None:
    """Give each allocation of at least this size its own mapping, which is returned as soon as it is freed.

    A threshold that the job has set in the environment is kept.
    """
    is_default = os.environ.get("MALLOC_MMAP_THRESHOLD_") in (None, str(DEFAULT_MMAP_THRESHOLD))
    if is_default and hasattr(_libc, "mallopt"):
        _libc.mallopt(_M_MMAP_THRESHOLD, min_bytes)
