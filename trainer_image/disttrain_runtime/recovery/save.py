"""`CheckpointSaver`: the one place where the ranks write a checkpoint.

A framework writes its own files while training waits (`save`). A `Task` hands over a copy in memory, which a background
thread writes (`start_save`). A survivor writes the files of all ranks alone (`save_without_group`). Each way adds the
records with which a restore is checked, and ends in `CheckpointManager.commit`.
"""

from __future__ import annotations

import json
import logging
import math
import mmap
import os
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

from torch import Tensor

from disttrain_contract import paths
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.checkpoint.pod_transfer import list_signatures, open_transfer
from disttrain_runtime.checkpoint.sharing import SnapshotFile
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import RecoveryError, StorageError, is_device_failure, is_peer_failure
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SyncPoint
from disttrain_runtime.recovery.collective_save import catch_collective_errors
from disttrain_runtime.recovery.rank_state import RankState, from_bytes, to_bytes
from disttrain_runtime.recovery.snapshot.records import RECORD_FILE, CheckedState
from disttrain_runtime.recovery.weights import digest_tensors
from disttrain_runtime.system import syscalls

logger = logging.getLogger(__name__)

STATE_FILE = "disttrain_state"
"""The file in a checkpoint with what the framework's own files lack for an exact resume. It holds no pickle."""
_POLL_SECONDS = 0.1


@dataclass(frozen=True, slots=True)
class _ShardedSave:
    """A checkpoint whose files several ranks are writing. `written` is the result of this rank."""

    draft: Path
    step: int
    written: Future[list[FileEntry]]
    stalled_seconds: float


class CheckpointSaver:
    """The saves of one training call. The constructor is a collective.

    Attributes:
        job_dir: The job's directory on the volume, if there is one.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        checkpoints: CheckpointManager,
        state: CheckedState,
        list_replicated: Callable[[], Sequence[Tensor]],
        review: Callable[[], None],
    ) -> None:
        """Prepare the saves. `review` precedes each, and `list_replicated` returns the weights that must be finite."""
        self._review = review
        self._sharded: _ShardedSave | None = None
        self._config = runtime.config
        self._heartbeat = runtime.heartbeat
        self._group = group
        self._checkpoints = checkpoints
        self._state = state
        self._list_replicated = list_replicated
        self._transfer = open_transfer(runtime.config, group, runtime.heartbeat)
        self._write_error: Exception | None = None
        self.job_dir = runtime.config.job_dir

    @property
    def owns_job_dir(self) -> bool:
        """Whether this is the first of the ranks that share its job directory. Without a volume, each pod has one."""
        rank_info = self._config.rank_info
        return (rank_info.rank if self._transfer is None else rank_info.local_rank) == 0

    @property
    def has_own_optimizers(self) -> bool:
        """Whether each rank's optimizers are saved apart, because the framework saves those of one rank."""
        return self._state.has_own_tensors and not self._state.are_optimizers_equal and not self._state.is_sharded

    def share_directory(self, path: Path) -> Path:
        """Return where this rank can read a directory in rank zero's job directory. Collective."""
        return self._transfer.broadcast(path) if self._transfer is not None else path

    def save_without_group(self, point: SyncPoint, states: Sequence[RankState], write: Callable[[Path], None]) -> None:
        """Save the step to which this rank has rolled back, unless another rank has.

        Args:
            point: That step.
            states: What only each rank had then.
            write: Puts the client's files into a directory.
        """
        step = point.step

        def fill(draft: Path) -> None:
            self._write_error = None
            with self.catch_write_errors():
                try:
                    self._state.write_all_ranks(draft, states, self._group.rank, point.revision)
                    write(draft)
                except RecoveryError as lost:  # Nothing is wrong with the volume.
                    logger.warning("this rank cannot save step %d alone, because %s", step, lost)
                    self._checkpoints.discard(draft)
                    return
            self._commit(draft, step, self._write_error)

        self._checkpoints.save_without_group(step, fill)

    @contextmanager
    def save(
        self, step: int, *, source: Path | None = None, is_finished: bool = False, at_sync_point: bool = False
    ) -> Iterator[Path | None]:
        """Yield a directory for the checkpoint of `step`, and commit it after the block. Collective.

        The directory is None if there is no usable volume. A checkpoint that fails is reported, and training continues.

        Args:
            step: The number of completed steps.
            source: Where the script's own save, inside the block, writes. Its errors are the script's and propagate.
            is_finished: Whether this is the result of the call.
            at_sync_point: Whether the client resumes from the last `end_step`, and not from the present moment.
        """
        group = self._group
        checkpoints = self._checkpoints
        phase = self._heartbeat.phase
        group.confirm_collectives()
        if not checkpoints.is_enabled:
            yield None
            return
        self._heartbeat.enter(Phase.SAVING)
        if not is_finished:
            self._review()
        name = str(checkpoints.create_draft(step) or "").encode() if group.is_rank_zero else None
        draft = Path(name.decode()) if (name := group.broadcast_bytes(name)) else None
        self._write_error = None
        with self._gather_files(draft, source) as directory:
            with self.catch_write_errors() if source is None else ExitStack():
                yield directory
            if directory is not None:
                write_record = self._state.prepare_save(group, at_sync_point=at_sync_point)
                with self.catch_write_errors():
                    write_record(directory.joinpath)
        group.confirm_collectives()  # Sharded weights are gathered inside the block.
        codes = group.all_gather_int(self._errno)
        if draft is not None and group.is_rank_zero:
            problem = self._write_error or _find_write_error(codes)
            self._commit(draft, step, problem, source=source, is_finished=is_finished)
        self._heartbeat.enter(phase)

    def start_save(self, step: int, capture: Callable[[], Mapping[str, SnapshotFile]]) -> None:
        """Save `step` in the background. Collective. The volume must be idle, as after `wait`.

        If only rank zero has files, it commits them at once. Otherwise `commit_shards` does at a later sync point.

        Args:
            step: The number of completed steps.
            capture: Returns this rank's files, which must not change until the save has ended.
        """
        group = self._group
        checkpoints = self._checkpoints
        group.confirm_collectives()
        self._heartbeat.enter(Phase.SAVING)
        began = time.monotonic()
        self._review()
        files = {**capture(), **_capture_writes(self._state.prepare_save(group, at_sync_point=False))}
        records = group.gather_bytes(b"".join(files.pop(RECORD_FILE.format(group.rank)).parts))
        if group.is_rank_zero:
            files |= {RECORD_FILE.format(rank): SnapshotFile([record]) for rank, record in enumerate(records)}
        is_sharded = group.all_reduce_max([bool(files) and not group.is_rank_zero])[0]
        name = group.broadcast_bytes(checkpoints.name_draft(step).encode() if group.is_rank_zero else None)
        draft = checkpoints.open_call().draft_path(name.decode())
        if is_sharded or group.is_rank_zero:
            written = checkpoints.write_files(draft, files)
            if is_sharded:
                self._sharded = _ShardedSave(draft, step, written, time.monotonic() - began)
            else:
                checkpoints.commit(draft, step, written=written.result, stalled_seconds=time.monotonic() - began)
        if not self._config.run.checkpoint.asynchronous:
            self.wait()

    @property
    def is_writing(self) -> bool:
        """Whether this rank's files of a sharded `start_save` are not on the volume yet."""
        return self._sharded is not None and not self._sharded.written.done()

    @property
    def has_shards(self) -> bool:
        """Whether a sharded `start_save` still needs the group for its commit."""
        return self._sharded is not None

    def commit_shards(self) -> None:
        """Commit the sharded `start_save`, if there is one. Collective. No rank may still be writing."""
        if (save := self._sharded) is None:
            return
        self._sharded = None
        began = time.monotonic()
        phase = self._heartbeat.phase
        self._heartbeat.enter(Phase.SAVING)
        self._write_error = None
        entries = []
        with self.catch_write_errors():
            entries = list(map(astuple, save.written.result()))
        rows = list(map(json.loads, self._group.gather_bytes(json.dumps([self._errno, entries]).encode())))
        lost = self._transfer.gather(save.draft) if self._transfer is not None else ""
        self._heartbeat.enter(phase)
        if not self._group.is_rank_zero:
            return
        if problem := self._write_error or _find_write_error([row[0] for row in rows]) or lost:
            self._checkpoints.abandon(save.draft, save.step, problem)
            return
        files = [FileEntry(*entry) for row in rows for entry in row[1]]
        stalled = save.stalled_seconds + time.monotonic() - began
        # The files of other pods are new on this disk, so they are read again.
        written = (lambda: files) if self._transfer is None else None
        self._checkpoints.commit(save.draft, save.step, written=written, stalled_seconds=stalled)

    def wait(self, seconds: float = math.inf, is_cancelled: Callable[[], bool] = lambda: False) -> bool:
        """Wait until each `start_save` is committed or has failed, and return whether that was in time. Collective."""
        deadline = time.monotonic() + seconds

        def wait_until(is_busy: Callable[[], bool], pause: Callable[[float], object]) -> bool:
            self._heartbeat.enter(Phase.SAVING)
            while is_busy() and time.monotonic() < deadline and not is_cancelled():
                pause(_POLL_SECONDS)
            self._heartbeat.enter(Phase.REPORTING)  # The agent must see that this rank only waits for others.
            return not self._group.all_reduce_max([is_busy()])[0]

        if (save := self._sharded) is not None:
            if not wait_until(lambda: self.is_writing, lambda pause: futures.wait([save.written], pause)):
                return False
            self.commit_shards()
        is_idle = wait_until(lambda: self._checkpoints.is_committing, self._checkpoints.wait_briefly)
        self._checkpoints.poll()
        return is_idle

    @property
    def _errno(self) -> int:
        return (getattr(self._write_error, "errno", None) or -1) if self._write_error else 0

    @contextmanager
    def _gather_files(self, draft: Path | None, source: Path | None) -> Iterator[Path | None]:
        """Yield this pod's draft. Without a volume, move the new files to rank zero's pod afterward. Collective."""
        transfer = self._transfer
        job_dir = self.job_dir
        if transfer is None or draft is None or job_dir is None:
            yield draft
            return
        if self._group.rank >= self._config.rank_info.local_world_size:
            draft = job_dir / paths.CHECKPOINT_TRANSFERS / "draft"
            if self.owns_job_dir:
                shutil.rmtree(draft, ignore_errors=True)
                with self.catch_write_errors():
                    draft.mkdir()
        is_private = source is not None and source.resolve().is_relative_to(job_dir.resolve())
        before = list_signatures(source) if source is not None and is_private and self.owns_job_dir else {}
        is_private = all(self._group.all_gather_int(is_private))
        yield draft
        problem = transfer.gather(source, before) if source is not None and is_private else ""
        if problem := transfer.gather(draft) or problem:
            self._write_error = self._write_error or RuntimeError(problem)

    def _commit(
        self,
        draft: Path,
        step: int,
        problem: Exception | str | None,
        *,
        source: Path | None = None,
        is_finished: bool = False,
    ) -> None:
        if problem is None and not digest_tensors(self._list_replicated())[1]:
            problem = "the weights are NaN or infinite"
        if problem is None:
            self._checkpoints.commit(draft, step, source=source, is_finished=is_finished)
        else:
            self._checkpoints.abandon(draft, step, problem)

    @contextmanager
    def catch_write_errors(self) -> Iterator[None]:
        """Let an error inside the block fail the current `save` instead of the script."""
        try:
            yield
        except Exception as error:
            if isinstance(error, StorageError) or is_peer_failure(error) or is_device_failure(error):
                raise
            self._record_write_error(error)

    def catch_collective_errors(self, draft: Path) -> AbstractContextManager[None]:
        """Do as `catch_write_errors` for a block that also communicates, or raise `StorageError`. Collective."""
        return catch_collective_errors(draft, self._group.world_size, self._record_write_error)

    def _record_write_error(self, error: Exception) -> None:
        logger.warning("this rank's files of the checkpoint were not saved: %s", error)
        self._write_error = self._write_error or error.with_traceback(None)  # Its frames hold the gathered state.


def _capture_writes(write: Callable[[Callable[[str], Path]], None]) -> dict[str, SnapshotFile]:
    """Return the files that `write` creates at the paths that it asks for, without touching a disk."""
    descriptors: dict[str, int] = {}
    with ExitStack() as cleanup:

        def locate(name: str) -> Path:
            descriptors[name] = syscalls.memfd_create("checkpoint")
            cleanup.callback(os.close, descriptors[name])
            return Path(f"/proc/self/fd/{descriptors[name]}")

        write(locate)
        return {name: SnapshotFile([memoryview(mmap.mmap(fd, 0))]) for name, fd in descriptors.items()}


def _find_write_error(codes: Sequence[int]) -> OSError | str | None:
    """Return the first error of a save, given each rank's errno, -1 for another error, or 0."""
    for rank, code in enumerate(codes):
        if code:
            message = f"rank {rank} could not write its files"
            return OSError(code, f"{message}: {os.strerror(code)}") if code > 0 else message
    return None


def write_state_file(directory: Path, state: Mapping[str, Any]) -> None:
    """Write nested tensors, numbers, strings, lists and dicts into a checkpoint."""
    packed = pack_state(state, sys.maxsize)
    assert packed is not None
    (directory / STATE_FILE).write_bytes(to_bytes(packed))


def read_state_file(directory: Path) -> dict[str, Any] | None:
    """Return what `write_state_file` wrote, or None if the checkpoint has no such file."""
    path = directory / STATE_FILE
    return unpack_state(from_bytes(path.read_bytes())) if path.exists() else None
