"""`JobDirectory`: the job's directory as the ranks see it.

All ranks of a job with a volume share the directory, so nothing has to be moved. Without a volume, it exists once in
each pod, and the subclass that `POD_DIRECTORY` names moves files between the pods.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from pkgutil import resolve_name

from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.system.durable import Signature, read_signature

POD_DIRECTORY = "disttrain_runtime.optional.bucket.pod_directory:PodDirectory"


@dataclass(frozen=True, slots=True)
class Gathered:
    """The result of `JobDirectory.gather`."""

    problem: str = ""
    """Why files are missing, or an empty string."""
    is_spread: bool = False
    """Whether files have stayed in other pods than the pod of rank zero."""
    kept: tuple[str, ...] = ()
    """The files in other pods that this rank acts for."""


class JobDirectory:
    """A directory that all ranks share.

    Attributes:
        is_shared: Whether all ranks see the same files.
        path: None if the job has no storage.
        is_owner: Whether this is the first of the ranks that share it.
        find_call_name: Returns the name of the folder with the current call's checkpoints.
    """

    is_shared = True

    def __init__(self, runtime: RankRuntime, group: Group, checkpoints: CheckpointManager) -> None:
        self._group = group
        self.path = runtime.config.job_dir
        self.is_owner = runtime.config.rank_info.rank == 0
        self.find_call_name = checkpoints.find_call_name

    def contains(self, path: Path) -> bool:
        """Return whether `path` is in the job's directory, after resolving links."""
        return self.path is not None and path.resolve().is_relative_to(self.path.resolve())

    def gathers(self, path: Path) -> bool:
        """Return whether the pods send their small files in `path` to rank zero, after the snapshot of a save."""
        return False

    def share(self, path: Path) -> Path:
        """Return where this rank can read a directory in rank zero's job directory. Collective."""
        return path

    def gather(self, directory: Path, before: Mapping[str, Signature] | None = None) -> Gathered:
        """Give rank zero the small files that other pods have written in `directory` since `before`. Collective."""
        return Gathered()

    def collect(self, path: Path | None) -> None:
        """Give a folder that rank zero names in its job directory the files that other pods have in it. Collective."""

    def share_deletions(self, parent: Path, pattern: str) -> None:
        """Delete in the other pods the matching folders in rank zero's `parent` that it no longer has. Collective."""


def open_job_directory(runtime: RankRuntime, group: Group, checkpoints: CheckpointManager) -> JobDirectory:
    """Return the job's directory as this rank sees it."""
    config = runtime.config
    directory_class: type[JobDirectory] = JobDirectory
    has_several_pods = group.world_size > config.rank_info.local_world_size
    if config.job_dir is not None and config.run.checkpoint.is_remote_only and has_several_pods:
        directory_class = resolve_name(POD_DIRECTORY)
    return directory_class(runtime, group, checkpoints)


def list_signatures(directory: Path) -> dict[str, Signature]:
    """Return the files below a directory, which need not exist, by their relative paths."""
    files = (path for path in sorted(directory.rglob("*")) if path.is_file())
    return {str(path.relative_to(directory)): read_signature(path.stat()) for path in files}
