"""The last checkpoint of a rank that never led: told to stop while there is no group, it may be the only one that holds the newest state.

It cannot know that. Whoever led may live, and save the same; so nothing is taken from it: an heir commits under the claim that is there,
and deletes nothing. Heirs take turns, and what one has saved the next need not.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.buffers import SnapshotBuffers
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, FenceHolder, file_lock
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, CheckpointMetadata, RejectedError, decode
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.checkpoint.writer import classify_os_error, describe_os_error
from disttrain_runtime.checkpoint.writer_main import FENCED, attempt
from disttrain_runtime.errors import FencedError

TURN = "heirs.lock"
MOMENT_SECONDS = 1.0
"""A group that goes on without this rank has claimed the volume by then: it forms in a tenth of that."""
_LOOK_SECONDS = 0.05


def save(
    job_dir: Path, holder: FenceHolder, state: Mapping[str, Any], metadata: CheckpointMetadata, patience: float
) -> Checkpoint | CheckpointProblem | None:
    """Save the state that this rank has. None: others go on from there, or have saved it. Waits for the disk, and before that for a leader
    that may still write, `patience` seconds at most: a file server keeps the lock of a node that is gone for minutes, or for ever."""
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    try:
        end = time.monotonic() + MOMENT_SECONDS
        while time.monotonic() < end:
            fence.adopt_claim()
            time.sleep(_LOOK_SECONDS)
        with file_lock(job_dir / TURN):
            end = time.monotonic() + patience
            while (
                time.monotonic() < end
                and _is_held(job_dir / WRITER_LOCK)
                and not _is_there(volume, holder, metadata.step)
            ):
                time.sleep(_LOOK_SECONDS)
            return (
                None
                if _is_there(volume, holder, metadata.step)
                else _save(job_dir, fence.adopt_claim(), state, metadata)
            )
    except FencedError:
        return None
    except OSError as error:
        return CheckpointProblem(
            step=metadata.step, reason=classify_os_error(error), message=describe_os_error(error, volume)
        )


def _is_held(lock: Path) -> bool:
    try:
        with file_lock(lock, wait=False):
            return False
    except BlockingIOError:
        return True


def _save(
    job_dir: Path, fence: Fence, state: Mapping[str, Any], metadata: CheckpointMetadata
) -> Checkpoint | CheckpointProblem | None:
    request = SaveRequest(
        job_dir=job_dir,
        holder=fence.holder,
        claimant=fence.claimant,
        keep=sys.maxsize,  # which are the best, only a leader knows
        rejected=(),
        began=time.monotonic(),
        metadata=metadata,
        snapshot=SnapshotBuffers().capture(state).finish(),
    )
    event = attempt(request, sweep=False)  # a draft that lies there may be the leader's
    return None if isinstance(event, CheckpointProblem) and event.reason == FENCED else event


def _is_there(volume: Volume, holder: FenceHolder, step: int) -> bool:
    """Whether this group has saved this step."""
    try:
        with CheckpointReader(volume.path(step)) as folder:
            manifest, _ = decode(folder.read(MANIFEST, at_most=MAX_BYTES))
    except RejectedError:
        return False
    return FenceHolder(manifest.job_uid, manifest.incarnation) == holder
