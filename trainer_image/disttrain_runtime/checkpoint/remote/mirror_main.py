"""The entry point of the mirror process, which copies checkpoints between the volume and remote storage.

It uploads only committed checkpoints, so neither training nor a save waits for it. It does not import torch, and it
keeps the storage library, with its threads and memory, out of the rank. The rank's end of the
connection is `mirror`.
"""

from __future__ import annotations

import os
import signal
import socket
from pathlib import Path

from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.chosen_step import name_marker
from disttrain_runtime.checkpoint.commit import classify_os_error, describe_os_error
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.listing import list_checkpoint_files
from disttrain_runtime.checkpoint.remote.mirror_request import (
    ChosenStepAction,
    MirrorRequest,
    MirrorResponse,
    decode_request,
)
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError, RunChangedError
from disttrain_runtime.system import process

NICENESS = 15
"""A lower priority than the thread that writes checkpoints, because the volume matters more."""
FENCED = "RemoteFenced"
RUN_CHANGED = "RunChanged"


def main(fd: int, rank_pid: int) -> None:
    """Serve requests on the socket `fd` until the rank closes it or exits."""
    process.kill_on_parent_exit(rank_pid)
    process.set_command_line(["disttrain-checkpoint-mirror"])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # These are meant for the rank.
    os.nice(NICENESS)
    connection = socket.socket(fileno=fd)
    verified: set[str] = set()
    with connection.makefile("rb") as requests:
        for text in requests:
            connection.sendall(attempt(decode_request(text), verified).encode())


def attempt(request: MirrorRequest, verified: set[str] | None = None) -> MirrorResponse:
    """Execute an upload or download request. Failures are returned in the response, not raised."""
    step = request.step or 0
    volume = Volume(Path(request.job_dir), request.call)
    fence = Fence(volume.job_dir, request.holder, request.claimant)
    try:
        store = connect(request.url)
        root = connect(request.root_url) if request.root_url else None
        locks = Path(request.locks) if request.locks else None
        remote = RemoteCheckpoints(store, fence, request.run, request.resume, verified, root=root, locks=locks)
        if request.action is not None:
            return _apply_chosen_step(request, remote, root or store)
        if request.files:
            remote.copy_files(Path(request.draft), step, request.files)
            return MirrorResponse(step=step)
        if request.step is not None:
            digest = remote.copy(volume, step, request.keep, request.best_steps)
            return MirrorResponse(step=step, digest=digest, message=remote.retention_problem)
        if request.expected is None:
            remote.prepare_upload()
            return MirrorResponse()
        fetched = remote.fetch(volume, request.expected, request.avoid, request.after_step, request.chosen_step)
        return MirrorResponse(
            name=fetched.name,
            step=fetched.step,
            digest=fetched.digest,
            skipped=fetched.skipped,
            foreign=fetched.foreign,
            steps=fetched.steps,
        )
    except StoreError as error:
        return MirrorResponse(step=step, reason=error.reason, message=str(error))
    except FencedError as error:
        return MirrorResponse(step=step, reason=FENCED, message=str(error))
    except RunChangedError as error:
        return MirrorResponse(step=step, reason=RUN_CHANGED, message=str(error))
    except RejectedError as error:
        return MirrorResponse(step=step, reason="NotVerified", message=f"the checkpoint failed verification: {error}")
    except OSError as error:
        return MirrorResponse(step=step, reason=classify_os_error(error), message=describe_os_error(error, volume))


def _apply_chosen_step(request: MirrorRequest, remote: RemoteCheckpoints, root: Store) -> MirrorResponse:
    assert request.chosen_step is not None
    marker = name_marker(request.holder.job_uid)
    if request.action is ChosenStepAction.ABANDON:
        remote.abandon_later_steps(request.chosen_step)
        root.put(marker, b"")
    if root.exists(marker):
        return MirrorResponse(files=(marker,))
    return MirrorResponse(files=tuple(name for name in list_checkpoint_files(root, ()) if name.endswith(MANIFEST)))
