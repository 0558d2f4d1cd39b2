"""The emergency checkpoint of a rank that must stop while there is no process group.

Such a rank may hold the only copy of the latest state, but it cannot know: rank zero may be alive and saving the same
step. So it takes nothing from rank zero. It commits under the existing claim and deletes no checkpoint. Several such
ranks take turns through `CheckpointStore.save_without_group`.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.buffers import NO_CONSTANTS, Constants, SnapshotBuffers
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, FenceHolder, file_lock
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, CheckpointMetadata, RejectedError, decode
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.checkpoint.writer import classify_os_error, describe_os_error
from disttrain_runtime.checkpoint.writer_main import FENCED, attempt
from disttrain_runtime.errors import FencedError

TAKEOVER_SECONDS = 1.0
"""A group that continues without this rank claims the volume within this time. It forms in a tenth of it."""
_POLL_SECONDS = 0.05


def save(
    job_dir: Path,
    holder: FenceHolder,
    state: Mapping[str, Any],
    metadata: CheckpointMetadata,
    timeout: float,
    constants: Constants = NO_CONSTANTS,
    *,
    is_awaited: bool = False,
) -> Checkpoint | CheckpointProblem | None:
    """Save `state` and wait for the disk.

    Args:
        job_dir: The job's directory on the volume.
        holder: The incarnation that this rank last belonged to.
        state: The complete replicated state.
        metadata: The manifest's description of that state.
        timeout: The most seconds to wait for rank zero's writer. A file server can keep a dead node's lock forever.
        constants: What the checkpoint may share with the existing ones.
        is_awaited: Whether all ranks restart, so that no group continues without this checkpoint.

    Returns:
        The outcome, or None if a newer group continues or the step is already saved.
    """
    volume = Volume(job_dir)
    fence = Fence(job_dir, holder)
    try:
        deadline = time.monotonic() + TAKEOVER_SECONDS
        while not is_awaited and time.monotonic() < deadline:
            fence.adopt_claim()
            time.sleep(_POLL_SECONDS)
        deadline = time.monotonic() + timeout
        while not _is_saved(volume, holder, metadata.step):
            if time.monotonic() >= deadline or not _is_locked(job_dir / WRITER_LOCK):
                return _write_checkpoint(job_dir, fence.adopt_claim(), state, metadata, constants)
            time.sleep(_POLL_SECONDS)
        return None
    except FencedError:
        return None
    except OSError as error:
        return CheckpointProblem(
            step=metadata.step, reason=classify_os_error(error), message=describe_os_error(error, volume)
        )


def _is_locked(lock: Path) -> bool:
    try:
        with file_lock(lock, wait=False):
            return False
    except BlockingIOError:
        return True


def _write_checkpoint(
    job_dir: Path, fence: Fence, state: Mapping[str, Any], metadata: CheckpointMetadata, constants: Constants
) -> Checkpoint | CheckpointProblem | None:
    request = SaveRequest(
        job_dir=job_dir,
        holder=fence.holder,
        claimant=fence.claimant,
        keep=sys.maxsize,  # Only rank zero knows which checkpoint is the best.
        rejected=(),
        began=time.monotonic(),
        metadata=replace(metadata, is_from_survivor=True),
        snapshot=SnapshotBuffers().capture(state, constants=constants).finish(),
    )
    event = attempt(request, sweep=False)  # An existing draft may be rank zero's.
    return None if isinstance(event, CheckpointProblem) and event.reason == FENCED else event


def _is_saved(volume: Volume, holder: FenceHolder, step: int) -> bool:
    """Return whether this incarnation has already saved `step`."""
    try:
        with CheckpointReader(volume.path(step)) as reader:
            manifest, _ = decode(reader.read(MANIFEST, at_most=MAX_BYTES))
    except RejectedError:
        return False
    return FenceHolder(manifest.job_uid, manifest.incarnation) == holder
