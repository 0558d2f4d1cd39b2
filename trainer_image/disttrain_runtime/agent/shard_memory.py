"""The in-memory files in which the ranks of a script keep copies of model shards. They outlive the ranks."""

from __future__ import annotations

import os
from collections import defaultdict

from disttrain_runtime.system import syscalls


class ShardMemory:
    """Two files for each local rank. They use no memory until a rank writes to them."""

    def __init__(self) -> None:
        self._files: defaultdict[int, list[int]] = defaultdict(
            lambda: [syscalls.memfd_create(f"disttrain-{name}-shard") for name in ("own", "buddy")]
        )

    def get_paths(self, local_rank: int) -> str:
        """Return the value of `env.SHARD_FILES`."""
        return os.pathsep.join(f"/proc/{os.getpid()}/fd/{fd}" for fd in self._files[local_rank])

    def clear(self) -> None:
        """Drop all copies. No rank may be running."""
        for fd in (fd for files in self._files.values() for fd in files):
            os.ftruncate(fd, 0)
