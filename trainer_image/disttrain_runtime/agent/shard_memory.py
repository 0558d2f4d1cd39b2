"""The in-memory files in which the ranks of a script leave their state. They outlive the ranks."""

from __future__ import annotations

import os

from disttrain_runtime.system import syscalls


class ShardMemory:
    """Two files for each local rank. They use no memory until a rank writes to them."""

    def __init__(self) -> None:
        self._files: list[int] = []

    def get_paths(self, processes: int) -> str:
        """Return the value of `env.SHARD_FILES` for a pod with this many ranks."""
        while len(self._files) < 2 * processes:
            self._files.append(syscalls.memfd_create("disttrain-shard"))
        return os.pathsep.join(f"/proc/{os.getpid()}/fd/{fd}" for fd in self._files)

    def clear(self) -> None:
        """Drop all copies. No rank may be running."""
        for fd in self._files:
            os.ftruncate(fd, 0)
