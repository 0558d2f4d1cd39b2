"""`JobDirectory`: the job's directory, which is on a shared volume or else exists once in each pod."""

from __future__ import annotations

import os
import shutil
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.pod_transfer import open_transfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import StorageError
from disttrain_runtime.rank.runtime import RankRuntime


@dataclass(frozen=True, slots=True)
class _Folders:
    """A path relative to the job's directory, and the names of the folders that rank zero has in it."""

    parent: str
    names: list[str]


class JobDirectory:
    """The directory as one rank sees it. The constructor is a collective.

    Attributes:
        path: None if the job has no storage.
        transfer: Moves files between the pods, or None if they share the directory.
        is_owner: Whether this is the first of the ranks that share it.
        find_call_name: Returns the name of the folder with the current call's checkpoints.
    """

    def __init__(self, runtime: RankRuntime, group: Group, checkpoints: CheckpointManager) -> None:
        rank_info = runtime.config.rank_info
        self._group = group
        self.path = runtime.config.job_dir
        self.transfer = open_transfer(runtime.config, group, runtime.heartbeat)
        self.is_owner = (rank_info.rank if self.transfer is None else rank_info.local_rank) == 0
        self.find_call_name = checkpoints.find_call_name

    def share(self, path: Path) -> Path:
        """Return where this rank can read a directory in rank zero's job directory. Collective."""
        return self.transfer.broadcast(path) if self.transfer is not None else path

    def collect(self, path: Path | None) -> None:
        """Give a folder that rank zero names in its job directory the files that other pods have in it. Collective."""
        if self.transfer is not None and self.path is not None:
            name = os.path.relpath(path.resolve(), self.path.resolve()) if path is not None else ""
            name = self._group.broadcast_bytes(name.encode()).decode()
            if name and (problem := self.transfer.gather(self.path / name, sends_all=True).problem):
                raise StorageError(f"{name} was not copied to the pod of rank 0: {problem}")

    def share_deletions(self, parent: Path, pattern: str) -> None:
        """Delete in the other pods the matching folders in rank zero's `parent` that it no longer has. Collective."""
        if self.transfer is not None and self.path is not None:
            relative = os.path.relpath(parent.resolve(), self.path.resolve())
            kept = self._group.broadcast(_Folders(relative, [path.name for path in parent.glob(pattern)]))
            if self.is_owner and not self._group.is_rank_zero and os.pardir not in Path(kept.parent).parts:
                for path in [path for path in (self.path / kept.parent).glob(pattern) if path.name not in kept.names]:
                    shutil.rmtree(path, ignore_errors=True)
