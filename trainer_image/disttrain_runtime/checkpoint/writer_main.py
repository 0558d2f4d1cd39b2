"""The entry point of the writer process, which writes snapshots from shared memory to the volume.

As a separate process, it can hash, write and fsync without competing with training for the GIL. It does not import
torch, so it starts in about 0.1 s and uses about 20 MB. Each request is self-contained, so a writer that dies can
simply be replaced. The rank's end of the connection is `writer_process`.
"""

from __future__ import annotations

import errno
import os
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from disttrain_contract.messages import Checkpoint, CheckpointProblem, RankEvent, encode_rank_message
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.fence import WRITER_LOCK, Fence, file_lock
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier
from disttrain_runtime.checkpoint.save_request import SaveRequest, receive
from disttrain_runtime.checkpoint.sharded import ShardError, write_failure_receipt
from disttrain_runtime.checkpoint.sharing import FileWriter
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import (
    CommittedCheckpoint,
    apply_retention,
    classify_os_error,
    commit_sharded,
    describe_os_error,
    make_checkpoint_event,
    write_checkpoint,
    write_shard,
)
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system import process
from disttrain_runtime.system.wording import name_storage

NICENESS = 10
"""Training takes priority when cores are scarce. A rank that waits for a save leaves its own core free."""
FENCED = "Fenced"
"""The reason of the only `CheckpointProblem` that ends the run."""
EXPEDITE_SIGNAL = signal.SIGURG
"""Asks the writer to skip optional verification.

SIGURG is ignored by default, so it is harmless during startup. Afterwards it is blocked and polled, so it never
interrupts a file system call.
"""


def main(fd: int, rank_pid: int) -> None:
    """Serve save requests on the socket `fd` until the rank closes it or exits."""
    process.kill_on_parent_exit(rank_pid)
    process.set_command_line(["disttrain-checkpoint-writer"])
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # These are meant for the rank, which needs the writer for its last checkpoint.
        signal.signal(number, signal.SIG_IGN)
    os.nice(NICENESS)
    signal.pthread_sigmask(signal.SIG_BLOCK, [EXPEDITE_SIGNAL])
    serve(socket.socket(fileno=fd))


def serve(connection: socket.socket) -> None:
    """Answer requests until the rank is gone. If it is killed, its socket closes before this process is killed too."""
    verifier = ReadBackVerifier(is_urgent=lambda: EXPEDITE_SIGNAL in signal.sigpending())
    swept = False
    writer = FileWriter()
    with suppress(ConnectionError, EOFError):
        while (request := receive(connection)) is not None:
            with _hold_writer_lock(request):
                event = attempt(request, sweep=not swept, verifier=verifier, writer=writer)
            swept = swept or isinstance(event, Checkpoint)
            kind = RankEvent.CHECKPOINT if isinstance(event, Checkpoint) else RankEvent.CHECKPOINT_PROBLEM
            for file in request.snapshot.files.values():
                for memory in file.memories:
                    memory.close()
            signal.sigtimedwait([EXPEDITE_SIGNAL], 0)  # Clear a pending signal, which applied to this request.
            connection.sendall(encode_rank_message(kind, event))


@contextmanager
def _hold_writer_lock(request: SaveRequest) -> Iterator[None]:
    """Hold the writer lock if it is free, so that emergency checkpoints wait instead of saving the same state."""
    with ExitStack() as stack:
        with suppress(OSError):
            stack.enter_context(file_lock(request.job_dir / WRITER_LOCK, wait=False))
        yield


def attempt(
    request: SaveRequest, *, sweep: bool, verifier: ReadBackVerifier | None = None, writer: FileWriter | None = None
) -> Checkpoint | CheckpointProblem:
    """Execute a save request and return its result. Failures are returned, not raised.

    Args:
        request: The save to perform.
        sweep: Whether to delete leftover drafts first.
        verifier: Carries the rate limit for verification from one request to the next.
        writer: Carries what is known about shared files from one request to the next.
    """
    verifier = verifier or ReadBackVerifier()
    writer = writer or FileWriter()
    event = _execute(request, sweep, verifier, writer)
    commits = request.sharded is None or request.sharded.shard is None
    if commits and isinstance(event, CheckpointProblem) and event.reason == "DiskFull":
        has_deleted = _make_room(request)
        if has_deleted and request.sharded is None:
            event = _execute(request, sweep, verifier, writer)
    if isinstance(event, CheckpointProblem) and request.sharded is None:
        size = sum(len(part) for file in request.snapshot.files.values() for part in file.parts)
        return space.add_needed_bytes(event, request.job_dir, size)
    return event


def _execute(
    request: SaveRequest, sweep: bool, verifier: ReadBackVerifier, writer: FileWriter
) -> Checkpoint | CheckpointProblem:
    volume = Volume(request.job_dir)
    fence = request.fence
    step = request.metadata.step
    try:
        if request.sharded is not None and request.sharded.shard is not None:
            return _save_shard(request, volume, request.sharded.name, request.sharded.shard, writer)
        if sweep:
            _sweep(volume, fence, request)
        return _save(request, volume, fence, verifier, writer)
    except RejectedError as error:
        message = (
            f"the checkpoint read back differently than it was written ({error}), so the previous one is kept: "
            f"check {name_storage()}"
        )
        return CheckpointProblem(step=step, reason="NotVerified", message=message)
    except ShardError as error:
        if error.reason == "PartMissing" and space.is_full(volume.job_dir):  # Not even the receipt had room.
            message = describe_os_error(OSError(errno.ENOSPC, ""), volume)
            return CheckpointProblem(step=step, reason="DiskFull", message=message)
        return CheckpointProblem(step=step, reason=error.reason, message=str(error))
    except FencedError as error:
        return CheckpointProblem(step=step, reason=FENCED, message=str(error), fenced_by=error.fenced_by)
    except OSError as error:
        return CheckpointProblem(step=step, reason=classify_os_error(error), message=describe_os_error(error, volume))


def _make_room(request: SaveRequest, committed: CommittedCheckpoint | None = None) -> bool:
    """Make room for another checkpoint like `committed`, or as much as possible after a failed save."""
    if request.keep == sys.maxsize:  # Any checkpoint may be the best.
        return False
    volume = Volume(request.job_dir)
    best = [step for step in request.best if step not in request.rejected]
    if committed is not None:
        return space.make_room(volume, request.fence, committed.step, best, committed.bytes)
    with suppress(OSError):
        steps = [s for s in volume.steps() if s <= request.metadata.step and s not in request.rejected]
        return bool(steps) and space.make_room(volume, request.fence, steps[0], best)
    return False


def _sweep(volume: Volume, fence: Fence, request: SaveRequest) -> None:
    """Delete the leftovers of earlier writers, under the fence so that a newer holder's draft is never deleted."""
    with fence.locked(write_claim=False):  # A lazy claim may need the space that this frees.
        volume.sweep(exclude=volume.open_sharded_draft(request.sharded.name) if request.sharded is not None else None)


def _save_shard(request: SaveRequest, volume: Volume, name: str, shard: int, writer: FileWriter) -> Checkpoint:
    """Write this rank's shard. Its receipt tells the committing rank whether that succeeded."""
    draft = volume.open_sharded_draft(name)
    try:
        size = write_shard(draft, shard, request.snapshot, request.metadata, request.fence, writer)
    except OSError as error:
        write_failure_receipt(draft, shard, classify_os_error(error), describe_os_error(error, volume))
        raise
    return make_checkpoint_event(
        CommittedCheckpoint(request.metadata.step, "", draft, size), request.holder.incarnation, request.began
    )


def _save(
    request: SaveRequest, volume: Volume, fence: Fence, verifier: ReadBackVerifier, writer: FileWriter
) -> Checkpoint:
    if request.sharded is not None:
        committed = commit_sharded(volume, fence, volume.open_sharded_draft(request.sharded.name))
    else:
        committed = write_checkpoint(volume, fence, request.snapshot, request.metadata, writer)
    event = make_checkpoint_event(committed, request.holder.incarnation, request.began)
    apply_retention(volume, fence, committed.step, request.rejected, request.keep, request.best, verifier)
    _make_room(request, committed)
    return event
