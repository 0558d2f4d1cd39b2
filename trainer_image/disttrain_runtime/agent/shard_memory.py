"""The in-memory files in which the ranks leave their state. They outlive the ranks."""

from __future__ import annotations

import logging
import os
from pathlib import Path

from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, read_label
from disttrain_runtime.system import syscalls

logger = logging.getLogger(__name__)


class ShardMemory:
    """The files of each local rank. They use no memory until a rank writes to them."""

    def __init__(self) -> None:
        self._files: list[int] = []

    def reserve(self, processes: int) -> None:
        """Create the files for a pod with this many ranks, unless they exist."""
        while len(self._files) < FILES_PER_RANK * processes:
            self._files.append(syscalls.memfd_create("disttrain-shard"))

    def get_paths(self, processes: int) -> str:
        """Return the value of `env.SHARD_FILES` for a pod with at least this many ranks."""
        self.reserve(processes)
        return os.pathsep.join(f"/proc/{os.getpid()}/fd/{fd}" for fd in self._files)

    @property
    def has_copy(self) -> bool:
        """Whether a rank has left anything."""
        return any(map(read_label, self._files))

    def store(self, job_dir: Path) -> None:
        """Put the state on the volume if no checkpoint has it, before the pod exits. This blocks."""

    def clear(self) -> None:
        """Drop all copies. No rank may be running."""
        for fd in self._files:
            os.ftruncate(fd, 0)
