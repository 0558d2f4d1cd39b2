"""`CheckpointSaver`: the one place where the ranks write a checkpoint.

A loop or a `Task` describes its files, and a background thread writes them from the snapshot (`start_save`). A
framework writes its small files itself, and leaves the large ones of a replicated model to that thread too (`save`).
Each way adds the records with which a restore is checked, and ends in `Committer.commit`.

Without a volume, each pod uploads its large files itself, and rank zero commits when all have done so.
"""

from __future__ import annotations

import errno
import logging
import math
import os
import shutil
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent import futures
from concurrent.futures import Future
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from disttrain_contract.paths import step_dir_name
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.deferred_files import DeferredFiles, ImmediateFiles
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.checkpoint.remote.mirror import FileUpload, make_remote_error
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorResponse
from disttrain_runtime.checkpoint.script_record import SCRIPT_RECORD, add_checkpoint
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS, MAX_COPIED_BYTES, TensorSource
from disttrain_runtime.checkpoint.volume import WRITING
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import pack_state, unpack_state
from disttrain_runtime.errors import StorageError, is_device_failure, is_peer_failure
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.saving.collective_save import catch_collective_errors
from disttrain_runtime.recovery.saving.job_directory import Gathered, JobDirectory, list_signatures
from disttrain_runtime.recovery.state.rank_state import from_bytes, join_parts, split_parts, to_bytes
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.serialization.digests import Hashes, reuse_hashes
from disttrain_runtime.system.volume_state import is_volume_hanging

logger = logging.getLogger(__name__)

STATE_FILE = "disttrain_state"
"""The file in a checkpoint with the state that the framework's own files lack for an exact resume.

It holds no pickle.
"""
MAX_GATHERED_BYTES = 256 * 1024
"""Rank zero writes the files of replicas that have no more than this, so that the commit needs no later sync point."""
MAX_READING_FRACTION = 0.2
"""The fraction of the time for which checkpoints may delay snapshots, unless their interval is a number of steps."""
_POLL_SECONDS = 0.1
_NO_FILES: Future[list[FileEntry]] = Future()
_NO_FILES.set_result([])


@dataclass(frozen=True, slots=True)
class _ShardReport:
    """A rank's report to rank zero about its files of a checkpoint."""

    errno: int
    entries: list[FileEntry]
    upload_reason: str
    upload_message: str
    idle_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Draft:
    """A checkpoint that the ranks are writing.

    Attributes:
        path: Its directory.
        is_result: Whether it is the result of the call.
        has_own_optimizers: Whether the session saves each rank's optimizers, because they differ.
        deferred: Takes the large files. With a snapshot, they are written while training goes on.
        catch_write_errors: Lets an error inside a block fail the checkpoint, while the rank goes on with the others.
        catch_collective_errors: Does so for a block that also communicates, or raises `StorageError`. Collective.
    """

    path: Path
    is_result: bool
    has_own_optimizers: bool
    deferred: DeferredFiles
    catch_write_errors: Callable[[], AbstractContextManager[None]]
    catch_collective_errors: Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True, slots=True)
class TakenSnapshot:
    """The live state from which a snapshot has just been taken. It is valid until training goes on.

    Attributes:
        position: The position of the client's `Capture`.
        state: Likewise.
        checked: The argument for `CheckedState.load`.
        open_source: Returns the copies of their tensors, given a function that says when to cancel the reads.
        added_seconds: Its pause, or 0 if it takes the place of a periodic snapshot that would have blocked too.
        hashes: The digests that were computed for it.
        confirm: Waits for a copy in the background, and raises OSError with ECANCELED on all ranks if it is discarded.
            Its state has then not passed the review, so no checkpoint may be committed without this call.
        is_discarded: Returns whether that has happened, without a wait.
    """

    position: Mapping[str, Any]
    state: Mapping[str, Any]
    checked: Mapping[str, Any]
    open_source: Callable[[Callable[[], bool]], TensorSource]
    added_seconds: float = 0.0
    hashes: Hashes | None = None
    confirm: Callable[[], object] = lambda: None
    is_discarded: Callable[[], bool] = lambda: False


class _Write:
    """The times of this rank's write in the background thread."""

    def __init__(self, written: Future[list[FileEntry]], *, reads_snapshot: bool = False) -> None:
        self.written = written
        self.reads_snapshot = reads_snapshot
        self.began = time.monotonic()
        self.ended = math.inf
        written.add_done_callback(lambda _: setattr(self, "ended", time.monotonic()))


@dataclass(slots=True)
class _ShardedSave:
    """A checkpoint whose files several ranks are writing. `written` is the result of this rank."""

    draft: Path
    step: int
    written: Future[list[FileEntry]]
    stalled_seconds: float
    confirm: Callable[[], object]
    is_finished: bool = False
    is_gathered: bool = False
    is_superseded: bool = False
    """Whether the next save waits for this one, which therefore does not wait for the end of an outage."""
    upload: FileUpload | None = None


class WriteErrors:
    """Keeps the `first` error of this rank in one save, which fails that save instead of the script."""

    first: Exception | None = None

    @property
    def code(self) -> int:
        """Its errno, -1 for another error, or 0."""
        return (getattr(self.first, "errno", None) or -1) if self.first else 0

    @contextmanager
    def catch(self) -> Iterator[None]:
        """Let an error inside the block fail the current save instead of the script."""
        try:
            yield
        except Exception as error:
            if isinstance(error, StorageError) or is_peer_failure(error) or is_device_failure(error):
                raise
            self.record(error)

    def record(self, error: Exception) -> None:
        """Log an error, and keep it unless there is an earlier one."""
        if getattr(error, "errno", None) != errno.ECANCELED:  # A newer state takes its place.
            logger.warning("this rank's files of the checkpoint were not saved: %s", error)
        self.first = self.first or error.with_traceback(None)  # Its frames hold the gathered state.


class CheckpointSaver:
    """The saves of one training call. The constructor is a collective.

    Attributes:
        job_dir: The job's directory on the volume, if there is one.
        is_spread: Whether the last checkpoint has files that only the bucket has for the next rank zero.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        checkpoints: CheckpointManager,
        state: CheckedState,
        directory: JobDirectory,
    ) -> None:
        self._owns_job_dir = directory.is_owner
        self._sharded: _ShardedSave | None = None
        self._write = _Write(_NO_FILES)
        self._cancelled = threading.Event()
        self._is_stopping = runtime.is_cancelled
        self._config = runtime.config
        self._heartbeat = runtime.heartbeat
        self._group = group
        self._checkpoints, self._committer, self._writer = checkpoints, checkpoints.committer, checkpoints.writer
        self._state = state
        self._directory = directory
        self.errors = WriteErrors()
        self._failed_upload: MirrorResponse | None = None
        self.job_dir = runtime.config.job_dir
        self.is_spread = False

    @contextmanager
    def save(
        self, step: int, *, source: Path | None = None, is_finished: bool = False, snapshot: TakenSnapshot | None = None
    ) -> Iterator[Draft | None]:
        """Yield a directory for the checkpoint of `step`, and commit it after the block. Collective.

        The directory is None if there is no usable volume. A checkpoint that fails is reported, and training continues.

        Args:
            step: The number of completed steps.
            source: Where the script's own save, inside the block, writes. Its errors are the script's and propagate.
            is_finished: Whether this is the result of the call.
            snapshot: The snapshot of this step, from which `Draft.deferred` is written after the block.
        """
        group = self._group
        phase = self._heartbeat.phase
        if not self._checkpoints.is_enabled:
            yield None
            return
        group.wait_for_device()
        if (earlier := self._sharded) is not None:
            earlier.is_superseded = True
            self.wait()
        self._heartbeat.enter(Phase.SAVING)
        began = time.monotonic()
        draft = self._create_draft(step)
        self.errors.first = None
        writes_replicas = group.is_rank_zero and not self._state.is_sharded
        tensors = self._open_source(snapshot) if writes_replicas else LIVE_TENSORS
        deferred = DeferredFiles()
        if tensors is not LIVE_TENSORS:
            deferred = DeferredFiles(tensors)
        elif draft is not None and writes_replicas and is_finished:  # Otherwise training need not wait for the disk.
            deferred = ImmediateFiles(draft, draft.with_name(step_dir_name(step)))
        with self._gather_files(draft, source) as gathered:
            with self.errors.catch() if source is None else ExitStack():
                yield self._open_draft(draft, deferred, is_finished=is_finished) if draft is not None else None
            if draft is not None:
                self._add_records(draft, deferred, snapshot, tensors)
        group.wait_for_device()  # Sharded weights are gathered inside the block.
        if draft is not None:
            stalled = time.monotonic() - began if source is None else 0.0
            confirm = _get_confirmation(snapshot)
            save = _ShardedSave(draft, step, _NO_FILES, stalled, confirm, is_finished, is_gathered=True)
            if snapshot is not None and deferred.files and self.errors.first is None:
                save.stalled_seconds += snapshot.added_seconds
                save.written = self._writer.write_files(draft, deferred.files, draft.with_name(step_dir_name(step)))
                self._write = _Write(save.written, reads_snapshot=True)
            elif isinstance(deferred, ImmediateFiles) and deferred.entries:
                save.written = Future()
                save.written.set_result(list(deferred.entries.values()))
            self._commit(save, source, gathered)
            if not self._config.run.checkpoint.asynchronous:
                self.wait()
        self._heartbeat.enter(phase)

    def _open_source(self, snapshot: TakenSnapshot | None) -> TensorSource:
        if snapshot is None:
            return LIVE_TENSORS
        self._cancelled = threading.Event()
        return snapshot.open_source(self._cancelled.is_set)

    def _add_records(
        self, draft: Path, deferred: DeferredFiles, snapshot: TakenSnapshot | None, tensors: TensorSource
    ) -> None:
        """Add the records of the state that the framework's files have, which a hook may have changed. Collective."""
        checked = None
        if snapshot is not None and self._group.all_reduce_max([bool(deferred.files)])[0]:
            checked = snapshot.checked
        build_records = self._state.prepare_save(self._group, checked, tensors if deferred.files else LIVE_TENSORS)
        with self.errors.catch():
            if deferred.files:
                deferred.files |= build_records()
            else:
                write_directly(draft, build_records())

    def _create_draft(self, step: int, *, is_lazy: bool = False) -> Path | None:
        group = self._group
        created = self._committer.create_draft(step, is_lazy=is_lazy) if group.is_rank_zero else None
        name = group.broadcast_bytes(os.path.relpath(created, self.job_dir).encode() if created else b"").decode()
        return self.job_dir / name if name and self.job_dir is not None else None

    def _open_draft(self, path: Path, deferred: DeferredFiles, *, is_finished: bool) -> Draft:
        state = self._state
        return Draft(
            path=path,
            is_result=is_finished,
            has_own_optimizers=state.has_own_tensors and not state.are_optimizers_equal and not state.is_sharded,
            deferred=deferred,
            catch_write_errors=self.errors.catch,
            catch_collective_errors=partial(catch_collective_errors, path, self._group.world_size, self.errors.record),
        )

    def _commit(self, save: _ShardedSave, source: Path | None, gathered: Sequence[Gathered]) -> None:
        """Commit the ranks' files in `save`, or first let the pods upload their files. Collective."""
        group = self._group
        self.is_spread = any(each.is_spread for each in gathered)
        if group.is_rank_zero:
            self._record_script_checkpoint(save, source)
        if self.is_spread and (group.is_rank_zero or any(each.kept for each in gathered)):
            names = None if group.is_rank_zero else gathered[0].kept
            with self.errors.catch():
                save.written.result()  # The upload needs all files, and an incomplete one must not be sealed.
                save.written = self._writer.seal_files(save.draft, source, names, is_finished=save.is_finished)
        problem = _find_write_error(group.all_gather_int(self.errors.code))
        if self.is_spread and not problem:
            self._sharded = save
            if save.is_finished:
                self.wait()
                self.check_result()
        elif not group.is_rank_zero:
            self._delete_drafts(save.draft)
        elif problem:
            self.cancel()
            futures.wait([save.written])  # The thread must not create files in a draft that is being deleted.
            self._committer.abandon(save.draft, save.step, self.errors.first or problem, save.stalled_seconds)
        else:
            self._committer.commit(
                save.draft,
                save.step,
                source=source,
                is_finished=save.is_finished,
                written=partial(_confirm_files, save.confirm, save.written.result),
                stalled_seconds=None if save.written is _NO_FILES else save.stalled_seconds,
            )

    def _record_script_checkpoint(self, save: _ShardedSave, source: Path | None) -> None:
        record = save.draft.with_name(SCRIPT_RECORD)
        if not self._directory.is_shared and self.job_dir is not None:
            if save.is_finished:
                with suppress(OSError):
                    record.unlink()
            elif source is not None:
                add_checkpoint(record, self._config.identity.job_uid, self.job_dir, source)

    def wait_for_earlier(self, *, is_optional: bool) -> bool:
        """Return whether `start_save` can follow. SIGTERM ends the wait for an optional save. Collective."""
        if self._sharded is not None:
            self._sharded.is_superseded = True
        return self._checkpoints.is_enabled and self.wait(is_cancelled=lambda: is_optional and self._is_stopping())

    def wait_for_reads(self, *, is_optional: bool) -> bool:
        """Return whether the next snapshot can be taken, after a wait for the checkpoint that reads the last one.

        SIGTERM or a write that hangs ends the wait for an optional save. Collective.
        """
        if not self._group.all_reduce_max([self.is_reading])[0]:
            return True
        self._heartbeat.enter(Phase.SAVING)
        while self.is_reading and not (is_optional and (self._is_stopping() or self._writer.is_write_hung())):
            futures.wait([self._write.written], _POLL_SECONDS)
        self._heartbeat.enter(Phase.REPORTING)  # The agent must see that this rank only waits for others.
        return not self._group.all_reduce_max([self.is_reading])[0]

    def start_save(
        self,
        step: int,
        snapshot: TakenSnapshot | None,
        build: Callable[[TensorSource], Mapping[str, CheckpointFile]],
        *,
        is_finished: bool = False,
    ) -> None:
        """Save `step` in the background. Collective. The volume must be idle, as after `wait`.

        If only rank zero has files, it commits them at once. Otherwise `commit_shards` does at a later sync point.

        Args:
            step: The number of completed steps.
            snapshot: The snapshot of this step. Without one, this returns when the files are written.
            build: Returns this rank's files. It may use `errors.catch`.
            is_finished: Whether this is the result of a script's call.
        """
        group = self._group
        group.wait_for_device()
        self._heartbeat.enter(Phase.SAVING)
        began = time.monotonic() - (snapshot.added_seconds if snapshot else 0.0)
        if (draft := self._create_draft(step, is_lazy=True)) is None:
            return
        files = self._build_files(snapshot, build)
        if self._abandon_after_error(draft, step):
            return
        size = sum(file.size for file in files.values())
        writes_own = not group.is_rank_zero and (self._state.is_sharded or size > MAX_GATHERED_BYTES)
        is_lazy = size > MAX_COPIED_BYTES
        is_sharded, must_wait = group.all_reduce_max([writes_own, is_lazy and snapshot is None])
        if not is_lazy:
            files = {name: replace(file, parts=[b"".join(file.read())]) for name, file in files.items()}
        if not is_sharded:
            files, self.is_spread = self._send_to_rank_zero(files), False
        group.wait_for_device()  # The background thread uses another stream.
        written = _NO_FILES
        if files:
            written = self._writer.write_files(draft, files, draft.with_name(step_dir_name(step)))
        self._write = _Write(written, reads_snapshot=is_lazy and snapshot is not None)
        if must_wait:
            self.wait_for_files()
        stalled = time.monotonic() - began
        confirm = _get_confirmation(snapshot)
        if is_sharded:
            self._sharded = _ShardedSave(draft, step, written, stalled, confirm, is_finished)
        elif group.is_rank_zero:
            confirmed = partial(_confirm_files, confirm, written.result)
            self._committer.commit(draft, step, is_finished=is_finished, written=confirmed, stalled_seconds=stalled)
        self._complete_save(is_written=bool(must_wait), is_finished=is_finished)

    def _complete_save(self, *, is_written: bool, is_finished: bool) -> None:
        self._failed_upload = None
        if is_written and self._directory.is_shared:
            self.commit_shards()
        if is_finished or not self._config.run.checkpoint.asynchronous:
            self.wait()
        if is_finished:
            self.check_result()

    def _abandon_after_error(self, draft: Path, step: int) -> bool:
        problem = _find_write_error(self._group.all_gather_int(self.errors.code))
        if problem and self._group.is_rank_zero:
            self._committer.abandon(draft, step, self.errors.first or problem)
        return bool(problem)

    def _build_files(
        self, snapshot: TakenSnapshot | None, build: Callable[[TensorSource], Mapping[str, CheckpointFile]]
    ) -> dict[str, CheckpointFile]:
        self.errors.first = None
        source = self._open_source(snapshot)
        with reuse_hashes(snapshot.hashes if snapshot else None):
            files = dict(build(source))
            build_records = self._state.prepare_save(self._group, snapshot.checked if snapshot else None, source)
            with self.errors.catch():
                files |= build_records()
        return files

    def _send_to_rank_zero(self, files: Mapping[str, CheckpointFile]) -> dict[str, CheckpointFile]:
        kept, sent = (dict(files), {}) if self._group.is_rank_zero else ({}, files)
        message = join_parts(*(join_parts(name.encode(), *map(bytes, file.read())) for name, file in sent.items()))
        for row in self._group.gather_bytes(message):
            kept |= {name.decode(): CheckpointFile(parts) for name, *parts in map(split_parts, split_parts(row))}
        return kept

    @property
    def is_reading(self) -> bool:
        """Whether this rank writes files from the snapshot, so that the next one could fail the checkpoint."""
        return self._write.reads_snapshot and not self._write.written.done() and not self._cancelled.is_set()

    @property
    def write_seconds(self) -> float:
        """For how long this rank has written the files of its last save in the background."""
        return min(self._write.ended, time.monotonic()) - self._write.began

    @property
    def is_busy(self) -> bool:
        """Whether a save would now wait for the volume, or delay snapshots too often. Rank zero only."""
        write = self._write
        is_recent = write.reads_snapshot and time.monotonic() < write.began + self.write_seconds / MAX_READING_FRACTION
        return is_recent or (write.written is not _NO_FILES and self._committer.is_committing) or is_volume_hanging()

    def cancel(self) -> None:
        """Give up the checkpoint unless this rank has read all that it needs from the snapshot."""
        self._cancelled.set()

    def wait_for_files(self) -> None:
        """Wait until all ranks have written their files of `start_save`. Collective."""
        self._heartbeat.enter(Phase.SAVING)
        futures.wait([self._write.written])
        self._heartbeat.enter(Phase.REPORTING)
        self._group.barrier()

    def poll_shards(self, timeout: float = 0.0) -> bool:
        """Return whether this rank is still writing or uploading its files after up to `timeout` seconds."""
        if (save := self._sharded) is None:
            return False
        if not futures.wait([save.written], timeout).done:
            return True
        if self._directory.is_shared or save.written.exception():
            return False
        save.upload = save.upload or self._committer.upload_files(save.draft, save.step, save.written.result())
        if save.is_superseded:
            save.upload.retry_until = 0.0
        return save.upload.poll(timeout) is None

    @property
    def has_shards(self) -> bool:
        """Whether a sharded save still needs the group for its commit."""
        return self._sharded is not None

    def commit_shards(self) -> None:
        """Commit the sharded save, if there is one. Collective. It blocks while `poll_shards` is true on any rank."""
        if (save := self._sharded) is None:
            return
        began = time.monotonic()
        phase = self._heartbeat.phase
        self._heartbeat.enter(Phase.SAVING)
        while self.poll_shards(_POLL_SECONDS):
            pass
        self._sharded = None
        self.errors.first = None
        entries = []
        with self.errors.catch():
            entries = list(save.written.result())
        upload = (save.upload and save.upload.result) or MirrorResponse()
        idle = max(0.0, time.monotonic() - self._write.ended) if save.upload is None else 0.0
        own = _ShardReport(self.errors.code, entries, upload.reason, upload.message, idle)
        reports = self._group.gather(own)
        lost = ""
        if not self._directory.is_shared and not save.is_gathered:
            gathered = self._directory.gather(save.draft)
            lost, self.is_spread = gathered.problem, gathered.is_spread
        self._heartbeat.enter(phase)
        if not self._group.is_rank_zero:
            self._delete_drafts(save.draft)
            return
        uploads = (MirrorResponse(reason=report.upload_reason, message=report.upload_message) for report in reports)
        failed = self._failed_upload = next((each for each in uploads if each.reason), None)
        lost = f"a pod could not upload its files, because {failed.message}" if failed else lost
        if problem := self.errors.first or _find_write_error([report.errno for report in reports]) or lost:
            self._committer.abandon(save.draft, save.step, problem, save.stalled_seconds)
            return
        files = [entry for report in reports for entry in report.entries]
        self._committer.commit(
            save.draft,
            save.step,
            is_finished=save.is_finished,
            written=partial(_confirm_files, save.confirm, lambda: files),
            idle_seconds=min(report.idle_seconds for report in reports),
            stalled_seconds=save.stalled_seconds + time.monotonic() - began,
        )

    def save_result(self, step: int, write: Callable[[], object]) -> bool:
        """Call `write` until the volume takes the checkpoint, for a limited time, and wait for the commit. Collective.

        No later checkpoint makes up for this one, and the result is lost when the processes end.

        Returns:
            False if a rank has received SIGTERM while the ranks were waiting for the volume.
        """
        while True:
            write()
            self.wait()
            has_failed = self._group.is_rank_zero and self._committer.has_volume_failed
            is_missing = has_failed and self._committer.committed_step != step
            remaining = self._committer.choose_result_deadline() - time.monotonic() if is_missing else 0.0
            must_wait, must_stop = self._group.all_reduce_max([is_missing and remaining > 0, self._is_stopping()])
            if must_stop or not must_wait:
                return not must_wait
            if is_missing:
                logger.warning("the result stays in memory and waits for the volume for another %.0f s", remaining)
            self._heartbeat.enter(Phase.SAVING)  # In any other phase, the pause would count as a hang.
            time.sleep(min(space.RETRY_SECONDS, space.get_wait_seconds()))

    def check_result(self) -> None:
        """Raise the error of `make_remote_error` on rank zero if the last save has failed in a pod's upload."""
        if (failed := self._failed_upload) is not None:
            message = f"training finished, but its result is only in its pods, because {failed.message}"
            raise make_remote_error(failed.reason, message)

    def wait(self, seconds: float = math.inf, is_cancelled: Callable[[], bool] = lambda: False) -> bool:
        """Wait until each save is committed or has failed, and return whether that was in time. Collective."""
        deadline = time.monotonic() + seconds

        def wait_until(is_busy: Callable[[], bool], pause: Callable[[float], object]) -> bool:
            self._heartbeat.enter(Phase.SAVING)
            while is_busy() and time.monotonic() < deadline and not is_cancelled():
                pause(_POLL_SECONDS)
            self._heartbeat.enter(Phase.REPORTING)  # The agent must see that this rank only waits for others.
            return not self._group.all_reduce_max([is_busy()])[0]

        if self._sharded is not None:
            if not wait_until(self.poll_shards, self.poll_shards):
                return False
            self.commit_shards()
        is_idle = wait_until(lambda: self._committer.is_committing, self._committer.wait_briefly)
        self._committer.poll()
        return is_idle

    @contextmanager
    def _gather_files(self, draft: Path | None, source: Path | None) -> Iterator[list[Gathered]]:
        """Without a volume, move the small new files to rank zero's pod after the block. Collective.

        Yields:
            A list that then has the results for `source` and for the draft.
        """
        job_dir = self.job_dir
        gathered: list[Gathered] = []
        if self._directory.is_shared or draft is None or job_dir is None:
            yield gathered
            return
        is_private = source is not None and source.resolve().is_relative_to(job_dir.resolve())
        before = list_signatures(source) if source is not None and is_private and self._owns_job_dir else {}
        if not all(self._group.all_gather_int(is_private)):
            source = None
        with self.errors.catch():
            draft.mkdir(parents=True, exist_ok=True)
        yield gathered
        gathered += [
            self._directory.gather(source, before) if source is not None else Gathered(),
            self._directory.gather(draft),
        ]
        if problem := gathered[0].problem or gathered[1].problem:
            self.errors.first = self.errors.first or RuntimeError(problem)

    def _delete_drafts(self, draft: Path) -> None:
        """Delete a draft in a pod that never commits it, and the drafts that failed groups have left there."""
        if not self._directory.is_shared and self._owns_job_dir:
            for path in draft.parent.glob(f"{WRITING}*"):
                shutil.rmtree(path, ignore_errors=True)


def _get_confirmation(snapshot: TakenSnapshot | None) -> Callable[[], object]:
    """Return `TakenSnapshot.confirm`, which unlike the snapshot keeps no live tensor in memory."""
    if snapshot is None:
        return lambda: None
    return snapshot.confirm


def _confirm_files(confirm: Callable[[], object], read_entries: Callable[[], list[FileEntry]]) -> list[FileEntry]:
    confirm()
    return read_entries()


def write_directly(directory: Path, files: Mapping[str, CheckpointFile]) -> None:
    """Write files in this thread. The commit makes them durable."""
    for name, file in files.items():
        with (directory / name).open("wb") as writer:
            writer.writelines(file.read())


def _find_write_error(codes: Sequence[int]) -> OSError | str | None:
    """Return the first error of a save, given each rank's `WriteErrors.code`."""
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
    """Return the state that `write_state_file` wrote, or None if the checkpoint has no such file."""
    path = directory / STATE_FILE
    return unpack_state(from_bytes(path.read_bytes())) if path.exists() else None
