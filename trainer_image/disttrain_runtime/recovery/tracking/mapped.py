"""Tells whether a large tensor or array is mapped from a file, so that reading all of it would read the disk."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_runtime.serialization.parts import list_dense_parts


def is_mapped(value: Any, in_memory: tuple[str, ...] = ("/dev/", "/memfd:", "/SYSV")) -> bool:
    """Return whether a file backs the memory of a tensor or an array, other than the shared memory in `in_memory`."""
    if isinstance(value, Tensor):
        addresses = [part.data_ptr() for part in list_dense_parts(value) if part.is_cpu]
    else:
        addresses = [value.ctypes.data]
    with suppress(OSError):  # Only Linux has this file.
        for line in Path("/proc/self/maps").read_text(errors="replace").splitlines():
            extent, *_, name = line.split(maxsplit=5)
            start, end = (int(text, 16) for text in extent.split("-"))
            if any(start <= address < end for address in addresses):
                return name.startswith("/") and not name.startswith(in_memory)
    return False


def is_read_only(array: Any) -> bool:
    """Return whether neither an array nor the array that it is a view of can be written to."""
    return not array.flags.writeable and (not hasattr(array.base, "flags") or is_read_only(array.base))
