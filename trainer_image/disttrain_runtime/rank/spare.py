"""Keeps a spare, which builds its task in advance, away from the shared memory of the running ranks."""

from __future__ import annotations

import importlib
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class SharedMemoryRefused(BaseException):
    """A spare has tried to open named shared memory. The task's own handlers must not catch this."""


@contextmanager
def refuse_shared_memory() -> Iterator[None]:
    """Raise `SharedMemoryRefused` if this process opens named shared memory in the block.

    The name may be that of a running rank's segment, which the spare's resource tracker would unlink.
    """
    module: Any = importlib.import_module("_posixshmem")
    original, pid = module.shm_open, os.getpid()

    def refuse(name: str, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() == pid and module.shm_open is refuse:  # A forked child or a reference may outlive the block.
            raise SharedMemoryRefused(name)
        return original(name, *args, **kwargs)

    module.shm_open = refuse
    try:
        yield
    finally:
        module.shm_open = original
