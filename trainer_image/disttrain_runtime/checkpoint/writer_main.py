"""The writer process: takes snapshots out of shared memory to the disk, beside training instead of in its way.

A process of its own has its own interpreter lock, and hashing, writing and flushing never hold up a step. It knows no
torch: it starts in a tenth of a second and costs twenty megabytes. It keeps nothing between two requests, so when it dies
the next one takes over; the rank's end of the line is `writer_process`.
"""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from disttrain_contract.messages import Checkpoint, CheckpointProblem, RankEvent, encode_rank_message
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, file_lock
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBack
from disttrain_runtime.checkpoint.save_request import SaveRequest, receive
from disttrain_runtime.checkpoint.sharded import PartError, refuse
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import (
    CommittedCheckpoint,
    classify_os_error,
    commit_sharded,
    describe_os_error,
    make_checkpoint_event,
    retire,
    write_checkpoint,
    write_shard,
)
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system import process

NICENESS = 10
"""Where cores are few, a step of training goes before a checkpoint. A rank that waits for one leaves its core free."""
FENCED = "Fenced"
"""The reason of the one problem that ends the run."""
HURRY = signal.SIGURG
"""The rank waits, and what is only being read again can wait. By default this signal does nothing, so it may come too early; then it is blocked,
and only looked for: no call to a file system is ever interrupted."""


def main(fd: int, rank: int) -> None:
    """Serve one rank until it ends, however it ends."""
    process.kill_on_parent_exit(rank)
    process.set_command_line(["disttrain-checkpoint-writer"])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)  # meant for the rank, which will want a last checkpoint
    os.nice(NICENESS)
    signal.pthread_sigmask(signal.SIG_BLOCK, [HURRY])
    reader = ReadBack(hurried=lambda: HURRY in signal.sigpending())
    line = socket.socket(fileno=fd)
    swept = False
    while (request := receive(line)) is not None:
        with _writing(request):
            event = attempt(request, sweep=not swept, reader=reader)
        swept = swept or isinstance(event, Checkpoint)
        kind = RankEvent.CHECKPOINT if isinstance(event, Checkpoint) else RankEvent.CHECKPOINT_PROBLEM
        for file in request.snapshot.files.values():
            if file.body is not None:
                file.body.close()
        signal.sigtimedwait([HURRY], 0)  # it was about this one
        line.sendall(encode_rank_message(kind, event))


@contextmanager
def _writing(request: SaveRequest) -> Iterator[None]:
    """Heirs wait for a while: what this one saves they need not. It waits for none of them."""
    with ExitStack() as held:
        with suppress(OSError):
            held.enter_context(file_lock(request.job_dir / WRITER_LOCK, wait=False))
        yield


def attempt(request: SaveRequest, *, sweep: bool, reader: ReadBack | None = None) -> Checkpoint | CheckpointProblem:
    """Do what was asked, and say how it went. `sweep`: and clean up before."""
    reader = reader or ReadBack()
    event = _attempt(request, sweep, reader)
    commits = request.sharded is None or request.sharded.part is None
    if commits and isinstance(event, CheckpointProblem) and event.reason == "DiskFull":
        _make_room(request, reader)
    return event


def _attempt(request: SaveRequest, sweep: bool, reader: ReadBack) -> Checkpoint | CheckpointProblem:
    volume, fence, step = Volume(request.job_dir), request.fence, request.metadata.step
    try:
        if request.sharded is not None and request.sharded.part is not None:
            return _save_part(request, volume, request.sharded.name, request.sharded.part)
        if sweep:
            _sweep(volume, fence, request)
        return _save(request, volume, fence, reader)
    except RejectedError as error:
        message = f"it was written, but reads differently: {error}; the one before it stays: check the storage behind the claim"
        return CheckpointProblem(step=step, reason="NotVerified", message=message)
    except PartError as error:
        return CheckpointProblem(step=step, reason=error.reason, message=str(error))
    except FencedError as error:
        return CheckpointProblem(step=step, reason=FENCED, message=str(error))
    except OSError as error:
        return CheckpointProblem(step=step, reason=classify_os_error(error), message=describe_os_error(error, volume))


def _make_room(request: SaveRequest, reader: ReadBack) -> None:
    """Checkpoints that were spared while nobody knew which was the best may take the room of the very commit that would remove them."""
    volume = Volume(request.job_dir)
    with suppress(OSError, RejectedError):
        good = [s for s in volume.steps() if s < request.metadata.step and s not in request.rejected]
        if good:
            retire(volume, request.fence, good[0], request.rejected, request.keep, request.best, reader)


def _sweep(volume: Volume, fence: Fence, request: SaveRequest) -> None:
    """What dead writers left half-done goes before the first save, under the fence: a newer owner's draft is not ours."""
    with fence.locked(claims=False):  # the room for an heir's claim may be what these take
        volume.sweep(spare=volume.open_sharded_draft(request.sharded.name) if request.sharded is not None else None)


def _save_part(request: SaveRequest, volume: Volume, name: str, part: int) -> Checkpoint:
    """Only this rank's own; whoever commits hears how it went from the note."""
    draft = volume.open_sharded_draft(name)
    try:
        size = write_shard(draft, part, request.snapshot, request.metadata, request.fence)
    except OSError as error:
        refuse(draft, part, classify_os_error(error), describe_os_error(error, volume))
        raise
    return make_checkpoint_event(
        CommittedCheckpoint(request.metadata.step, "", draft, size), request.holder.incarnation, request.began
    )


def _save(request: SaveRequest, volume: Volume, fence: Fence, reader: ReadBack) -> Checkpoint:
    if request.sharded is not None:
        committed = commit_sharded(volume, fence, volume.open_sharded_draft(request.sharded.name))
    else:
        committed = write_checkpoint(volume, fence, request.snapshot, request.metadata)
    event = make_checkpoint_event(committed, request.holder.incarnation, request.began)
    retire(volume, fence, committed.step, request.rejected, request.keep, request.best, reader)
    return event
