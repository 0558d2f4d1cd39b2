"""Makes room on a full volume by deleting older checkpoints. Does not import torch.

Room for the next save is made after each commit, because not every writer can try again. A save that still finds the
volume full deletes all older checkpoints. Nothing is deleted unless a newer checkpoint has just been read back.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import resource
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from disttrain_contract.failures import VOLUME_FULL
from disttrain_contract.messages import CheckpointProblem
from disttrain_contract.sizes import format_size
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.retention import select_expired
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.cache_copies import free_room_for

logger = logging.getLogger(__name__)

FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT)
RETRY_SECONDS = 5.0
_HEADROOM = 1.1
"""Logs and checkpoints grow between two saves."""
_AMPLE_SAVES = 4
"""A volume with room for this many saves is not too small, even if the script's own checkpoint is copied."""
_PROBE_BYTES = 64 * 1024


def get_wait_seconds() -> float:
    """Return how long a save waits for room. Other ranks wait in a collective, which NCCL ends after 600 s."""
    return float(os.environ.get("_DISTTRAIN_VOLUME_WAIT_SECONDS", "300"))


def has_room(directory: Path, size: int) -> bool:
    """Return whether `size` more bytes fit. That is assumed if the file system does not say."""
    with suppress(OSError):
        usage = shutil.disk_usage(directory)
        return not usage.total or usage.free >= size * _HEADROOM
    return True


def is_full(directory: Path) -> bool:
    """Return whether a small write fails for lack of room. Unlike the free space, this also shows a quota."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            file.write(os.urandom(_PROBE_BYTES))
    except OSError as error:
        return error.errno in FULL_ERRNOS
    return False


def make_room_from_caches(volume: Volume, size: int | None) -> None:
    """Delete the copies of the pods' caches, unless `size` bytes fit."""
    if size is None or not has_room(volume.job_dir, size):
        free_room_for(volume.checkpoints)  # They are not in the directory of a later stage.


def make_room(volume: Volume, fence: Fence, latest: int, best: Sequence[int] = (), size: int | None = None) -> bool:
    """Delete older checkpoints, oldest first, and return whether there were any to delete.

    Args:
        volume: The directory of the checkpoints.
        fence: Guards the deletions.
        latest: The step from which the job would resume. It and all later steps are kept.
        best: Steps with the best evaluations, best first. The first one that exists is kept.
        size: Stop as soon as this many bytes fit. By default, all older checkpoints are deleted.
    """
    if size is not None and has_room(volume.job_dir, size):
        return False
    has_deleted = False
    for step in delete_older(volume, fence, latest, ReadBackVerifier(), best=best, needs_room=True):
        logger.warning("deleted the checkpoint of step %d to make room on the volume; step %d is kept", step, latest)
        has_deleted = True
        if size is not None and has_room(volume.job_dir, size):
            break
    return has_deleted


def delete_older(
    volume: Volume,
    fence: Fence,
    latest: int,
    verifier: ReadBackVerifier,
    *,
    keep: int = 1,
    best: Sequence[int] = (),
    needs_room: bool = False,
) -> Iterator[int]:
    """Delete and yield the steps beyond `keep`, oldest first, provided that `latest` reads back correctly.

    The checkpoints before loss spikes and before incomplete states come last, and only with `needs_room`.
    """
    with suppress(OSError, RejectedError, FencedError):
        steps = volume.steps()
        spikes, incomplete = volume.list_spikes(), volume.list_incomplete_steps()
        expired = select_expired(steps, latest, (), keep, best, spikes=spikes, incomplete=incomplete)
        if needs_room:
            expired += select_expired(set(steps).difference(expired), latest, (), keep, best)
        if expired and verifier.try_verify(volume.path(latest), latest):
            for step in expired:
                with fence.locked(write_claim=False):  # A lazy claim may need the space that this frees.
                    trash = volume.move_to_trash(volume.path(step))
                volume.try_discard(trash)
                yield step


def estimate_needed_bytes(directory: Path, size: int) -> int:
    """Return a volume size with room for two more saves of `size` bytes, or 0 if the present size is unknown."""
    with suppress(OSError):
        usage = shutil.disk_usage(directory)
        needed = usage.total - usage.free + math.ceil(2 * size * _HEADROOM)
        return needed if needed > usage.total else 2 * usage.total  # The save was larger than `size`.
    return 0


def describe_needed_bytes(needed: int) -> str:
    """Return the advice for a result of `estimate_needed_bytes`."""
    return f"the job needs a volume of about {math.ceil(needed / 2**20)}Mi"


def estimate_largest_save(world_size: int) -> int:
    """Return a bound in bytes for a save of unknown size. The ranks write the state that they have had in memory."""
    torch = sys.modules.get("torch")
    on_device = int(torch.cuda.max_memory_reserved()) if torch is not None else 0
    return world_size * (resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024 + on_device)


def add_needed_bytes(problem: CheckpointProblem, directory: Path, size: int, largest: int = 0) -> CheckpointProblem:
    """Add the volume size that the job needs to a problem of a full volume, or other causes if it has ample room.

    Args:
        problem: Why a save failed. Its partial files have been deleted, so some free space proves nothing.
        directory: The job's directory.
        size: The bytes of a checkpoint, or 0 if they are unknown.
        largest: A bound on the bytes of the failed save, if it may have been larger than `size`.
    """
    # The size of the file system says nothing about a quota.
    if problem.reason != "DiskFull" or problem.needed_bytes or "the quota" in problem.message:
        return problem
    with suppress(OSError):
        free = shutil.disk_usage(directory).free
        # A larger volume does have more inodes.
        if free >= _AMPLE_SAVES * max(size, largest) > 0 and "no inode" not in problem.message:
            message = (
                f"a write reported that the {VOLUME_FULL}, but {format_size(free)} is free at {directory}: "
                "check the quota, the inodes (df -i), and whether other files have filled it temporarily"
            )
            return replace(problem, message=message)
    if needed := estimate_needed_bytes(directory, size):
        return replace(problem, needed_bytes=needed, message=f"{problem.message}; {describe_needed_bytes(needed)}")
    return problem
