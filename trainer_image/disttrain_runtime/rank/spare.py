"""Keeps a spare, which builds its task in advance, away from the shared memory of the running ranks."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_OPEN_SHARED_MEMORY = Patch("_posixshmem:shm_open", feature=Feature.SPARES, scope=Scope.BLOCK)


class SharedMemoryRefused(BaseException):
    """A spare has tried to open named shared memory. The task's own handlers must not catch this."""


@contextmanager
def refuse_shared_memory() -> Iterator[None]:
    """Raise `SharedMemoryRefused` if this process opens named shared memory in the block.

    The name may belong to a running rank's segment, which the spare's resource tracker would unlink.
    """
    pid = os.getpid()

    def refuse(original: Handler, name: str, *args: Any, **kwargs: Any) -> Any:
        if os.getpid() == pid:  # A forked child never leaves the block.
            raise SharedMemoryRefused(name)
        return original(name, *args, **kwargs)

    with _OPEN_SHARED_MEMORY.apply(refuse):
        yield
