"""Keeps OpenBLAS single-threaded in the fork server and restores its thread count in each rank.

numpy's OpenBLAS starts its thread pool at import, but a process that forks must have only one thread. The fork server
therefore starts with `SINGLE_THREAD_ENV`, and each forked rank calls `restore_thread_count`.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Mapping
from pathlib import Path

SINGLE_THREAD_ENV = {"OPENBLAS_NUM_THREADS": "1"}
"""torch needs no such setting, because it starts its threads on first use."""
_THREAD_VARIABLES = ("OPENBLAS_NUM_THREADS", "GOTO_NUM_THREADS", "OMP_NUM_THREADS")
"""In the order in which OpenBLAS reads them."""
# numpy's own wheels rename the symbols, but the builds of Linux distributions do not.
_SETTERS = tuple(f"{prefix}openblas_set_num_threads{suffix}" for prefix in ("scipy_", "") for suffix in ("64_", ""))


def restore_thread_count(environment: Mapping[str, str]) -> None:
    """Give each loaded OpenBLAS library the number of threads that it would have started with in this environment."""
    threads = resolve_thread_count(environment, len(os.sched_getaffinity(0)))
    if threads > 1:
        for path in _find_loaded_libraries(Path("/proc/self/maps").read_text()):
            _set_thread_count(ctypes.CDLL(path), threads)


def resolve_thread_count(environment: Mapping[str, str], cpus: int) -> int:
    """Apply the rule of OpenBLAS: use the first variable with a positive number, but at most the CPU count."""
    for name in _THREAD_VARIABLES:
        text = environment.get(name, "").strip()
        if text.isdecimal() and int(text) > 0:
            return min(int(text), cpus)
    return cpus


def _find_loaded_libraries(maps: str) -> set[str]:
    paths = (line.split(maxsplit=5)[5] for line in maps.splitlines() if line.count("/"))
    return {path for path in paths if "openblas" in Path(path).name}


def _set_thread_count(library: ctypes.CDLL, threads: int) -> None:
    for name in _SETTERS:
        if hasattr(library, name):
            getattr(library, name)(ctypes.c_int(threads))
            return
