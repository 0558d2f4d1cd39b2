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
from disttrain_runtime.checkpoint.buffers import Buffers
from disttrain_runtime.checkpoint.fence import WRITING, Fence, Holder, locked
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, RejectedError, decode
from disttrain_runtime.checkpoint.save_request import SaveRequest
from disttrain_runtime.checkpoint.volume import Folder, Volume
from disttrain_runtime.checkpoint.writer import Facts, explain, reason
from disttrain_runtime.checkpoint.writer_main import FENCED, attempt
from disttrain_runtime.errors import FencedError

TURN = "heirs.lock"
MOMENT_SECONDS = 1.0
"""A group that goes on without this rank has claimed the volume by then: it forms in a tenth of that."""
_LOOK_SECONDS = 0.05


def save(
    job_dir: Path, holder: Holder, state: Mapping[str, Any], facts: Facts, patience: float
) -> Checkpoint | CheckpointProblem | None:
    """Save the state that this rank has. None: others go on from there, or have saved it. Waits for the disk, and before that for a leader
    that may still write, `patience` seconds at most: a file server keeps the lock of a node that is gone for minutes, or for ever."""
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    try:
        end = time.monotonic() + MOMENT_SECONDS
        while time.monotonic() < end:
            fence.inherited()
            time.sleep(_LOOK_SECONDS)
        with locked(job_dir / TURN):
            end = time.monotonic() + patience
            while time.monotonic() < end and _is_held(job_dir / WRITING) and not _is_there(volume, holder, facts.step):
                time.sleep(_LOOK_SECONDS)
            return None if _is_there(volume, holder, facts.step) else _save(job_dir, fence.inherited(), state, facts)
    except FencedError:
        return None
    except OSError as error:
        return CheckpointProblem(step=facts.step, reason=reason(error), message=explain(error, volume))


def _is_held(lock: Path) -> bool:
    try:
        with locked(lock, wait=False):
            return False
    except BlockingIOError:
        return True


def _save(job_dir: Path, fence: Fence, state: Mapping[str, Any], facts: Facts) -> Checkpoint | CheckpointProblem | None:
    request = SaveRequest(
        job_dir=job_dir,
        holder=fence.holder,
        claimant=fence.claimant,
        keep=sys.maxsize,  # which are the best, only a leader knows
        rejected=(),
        began=time.monotonic(),
        facts=facts,
        snapshot=Buffers().capture(state).finish(),
    )
    event = attempt(request, sweep=False)  # a draft that lies there may be the leader's
    return None if isinstance(event, CheckpointProblem) and event.reason == FENCED else event


def _is_there(volume: Volume, holder: Holder, step: int) -> bool:
    """Whether this group has saved this step."""
    try:
        with Folder(volume.path(step)) as folder:
            manifest, _ = decode(folder.read(MANIFEST, at_most=MAX_BYTES))
    except RejectedError:
        return False
    return Holder(manifest.job_uid, manifest.incarnation) == holder
