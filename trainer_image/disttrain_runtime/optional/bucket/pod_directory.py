"""`PodDirectory`: the `JobDirectory` of a job without a volume, which exists once in each of several pods."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from typing_extensions import override

from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.optional.bucket.pod_transfer import PodTransfer
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.saving.job_directory import Gathered, JobDirectory
from disttrain_runtime.system.durable import Signature


@dataclass(frozen=True, slots=True)
class _Folders:
    """A path relative to the job's directory, and the names of the folders that rank zero has in it."""

    parent: str
    names: list[str]


class PodDirectory(JobDirectory):
    """Moves files between the pods over the process group. The first rank of each pod owns its directory."""

    is_shared = False

    def __init__(self, runtime: RankRuntime, group: Group, checkpoints: CheckpointManager) -> None:
        super().__init__(runtime, group, checkpoints)
        assert self.path is not None
        rank_info, heartbeat = runtime.config.rank_info, runtime.heartbeat
        pods = replace(group, local_world_size=rank_info.local_world_size)
        self._root = self.path
        self._transfer = PodTransfer(pods, self._root, lambda: heartbeat.enter(heartbeat.phase))
        self.is_owner = rank_info.local_rank == 0

    @override
    def gathers(self, path: Path) -> bool:
        return self.contains(path)

    @override
    def share(self, path: Path) -> Path:
        return self._transfer.broadcast(path)

    @override
    def gather(self, directory: Path, before: Mapping[str, Signature] | None = None) -> Gathered:
        return self._transfer.gather(directory, before)

    @override
    def collect(self, path: Path | None) -> None:
        name = os.path.relpath(path.resolve(), self._root.resolve()) if path is not None else ""
        name = self._group.broadcast_bytes(name.encode()).decode()
        if name and (problem := self._transfer.gather(self._root / name, sends_all=True).problem):
            raise StorageError(f"{name} was not copied to the pod of rank 0: {problem}")

    @override
    def share_deletions(self, parent: Path, pattern: str) -> None:
        relative = os.path.relpath(parent.resolve(), self._root.resolve())
        kept = self._group.broadcast(_Folders(relative, [path.name for path in parent.glob(pattern)]))
        if self.is_owner and not self._group.is_rank_zero and os.pardir not in Path(kept.parent).parts:
            for path in [path for path in (self._root / kept.parent).glob(pattern) if path.name not in kept.names]:
                shutil.rmtree(path, ignore_errors=True)
