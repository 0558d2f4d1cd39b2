"""Control over glibc's memory allocator. With another C library, the functions do nothing."""

from __future__ import annotations

import ctypes

_M_MMAP_THRESHOLD = -3
_libc = ctypes.CDLL(None)


def release_free_memory() -> None:
    """Return the memory that the process has freed to the operating system."""
    if hasattr(_libc, "malloc_trim"):
        _libc.malloc_trim(0)


def map_large_allocations(min_bytes: int) -> None:
    """Give each allocation of at least this size its own mapping, which is returned as soon as it is freed."""
    if hasattr(_libc, "mallopt"):
        _libc.mallopt(_M_MMAP_THRESHOLD, min_bytes)
