"""`CheckpointStore`: the operations that all checkpoint formats have in common.

It claims the job's directory, finds the checkpoint to restore, decides when a save is due, uploads commits and reports
them. Only `CheckpointManager` and its parts use it. Nothing here is collective. In a job without a volume, the job's
directory is on the pod's own disk, and only uploads last.
"""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import sys
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.messages import Checkpoint, CheckpointProblem, RemoteCopy, Restore
from disttrain_contract.paths import MANIFEST
from disttrain_contract.rollback import Rollback, identify_call
from disttrain_contract.state_source import StateSource
from disttrain_runtime.checkpoint import chosen_step, script_saves, space, stored_snapshots
from disttrain_runtime.checkpoint.commit import convert_os_errors, describe_os_error
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION, IntervalTuner, choose_interval
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    FileEntry,
    ForeignError,
    LoadFailedError,
    Manifest,
    RejectedError,
    UnreadableError,
    VerifiedCheckpoint,
)
from disttrain_runtime.checkpoint.memory_file import TASK_CALL, Label
from disttrain_runtime.checkpoint.previous_run import (
    archive_previous_run,
    check_previous_run,
    finish_archives,
    write_record,
)
from disttrain_runtime.checkpoint.read_back import mark_verified
from disttrain_runtime.checkpoint.remote.mirror import FileUpload, Mirror, MirrorProcess, make_remote_error
from disttrain_runtime.checkpoint.remote.mirror_request import ChosenStepAction, MirrorRequest, MirrorResponse
from disttrain_runtime.checkpoint.remote.objects import SMALL_FILE_BYTES
from disttrain_runtime.checkpoint.remote.patience import DENIED, MISTAKES, OUTAGES, may_pass
from disttrain_runtime.checkpoint.rollback import IncompleteError
from disttrain_runtime.checkpoint.search import (
    SearchResult,
    Verify,
    make_foreign_error,
    make_inexact_error,
    search,
    truncate_reasons,
)
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume, is_partial
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.errors import EntrypointError, PeerGoneError
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.run_record import Action, RunRecord, build_record
from disttrain_runtime.system.durable import replace_file, sync_directory
from disttrain_runtime.system.mounts import find_mount
from disttrain_runtime.system.redaction import redact_message
from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime
from disttrain_runtime.system.wording import choose_wording, is_local_run

logger = logging.getLogger(__name__)

OUTAGE_WAIT_SECONDS = 300.0
"""How long one incarnation waits for remote storage. The next one waits again, before this would count as a hang."""
_OUTAGE_RETRY_SECONDS = 3.0
REJECTIONS = "rejected"
"""The directory with one file for each checkpoint that a job has failed to restore. The file holds the reason."""
_MAX_REASON_CHARS = 480
"""Failure messages are truncated at 1000 characters, and the advice at their end must survive."""
_MAX_CAUSE_CHARS = 100
"""The report lists the cause once for each skipped checkpoint."""
MAX_SNAPSHOT_LOADS = 2
"""How often a stored snapshot is loaded without a new step. The operator ends a job after the third equal error."""


class CheckpointStore:
    """One rank's access to the volume and to remote storage.

    Call `join` first. Rank zero then calls `claim` and `find`, or `inherit` if the state is in memory.

    Attributes:
        fence: Rank zero's claim on the job's directory. It is None on other ranks and without a volume.
        problem: Why the last save has failed, or None if it has not.
        last_save: When the last save began, or training started. The client sets it.
        save_seconds: How long training waited for the last save. The client sets it.
        tuner: If the client starts it, the interval follows from its history after a save or a recovery from memory.
        has_directory_per_pod: See `CheckpointConfig.has_directory_per_pod`.
        best_steps: The evaluated steps from best to worst, or None while they are unknown. The client sets it.
        chosen_step: The value of `resumeFromStep`, from `check_chosen_step` until `abandon_later_steps`.
        rollback: Set by `find` and `find_snapshot` if they have skipped a state that it has given up.
    """

    def __init__(
        self, config: WorkerConfig, reporter: Reporter, is_cancelled: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_cancelled` ends a wait for remote storage."""
        self._is_cancelled = is_cancelled
        self._config = config
        self._reporter = reporter
        self._identity = config.identity
        checkpoint = config.run.checkpoint
        self._schedule = PeriodicSchedule(every_steps=checkpoint.every_steps, every_seconds=checkpoint.every_seconds)
        self._mirror: Mirror | None = None
        self._file_uploader = MirrorProcess()
        self._file_upload: FileUpload | None = None
        self._archive: Path | None = None
        self._last_call: str | None = None
        self._last_commit: Checkpoint | None = None
        self._is_from_memory = False
        self._denied_since: float | None = None
        self.expected_bytes = 0
        self.chosen_step: int | None = None
        self.rollback: Rollback | None = None
        self.fence: Fence | None = None
        self.last_save = StepTime(0, 0.0)
        self.save_seconds = 0.0
        self.tuner = IntervalTuner(config.job_dir if checkpoint.has_default_interval else None)
        self.problem: CheckpointProblem | None = None
        self.has_directory_per_pod = checkpoint.has_directory_per_pod
        self._outlives_pod = checkpoint.directory_outlives_pod
        self.best_steps: tuple[int, ...] | None = None if config.run.evaluation.metric else ()
        self._snapshot_loads: Path | None = None

    @property
    def holder(self) -> FenceHolder:
        """The job and the incarnation of the current process group."""
        return FenceHolder(self._identity.job_uid, self._identity.incarnation)

    @property
    def volume(self) -> Volume:
        """The checkpoint directory of a job that has a volume."""
        assert self._config.job_dir is not None
        return Volume(self._config.job_dir)

    @property
    def _run(self) -> RunRecord:
        return self._identity.record or build_record(self._identity.job_uid, self._config.run, {})

    # Ownership

    def join(self, identity: JobIdentity) -> None:
        """Attach to a new process group."""
        self._identity = identity
        if self.has_directory_per_pod:  # Only the pod of rank zero calls `claim`.
            with suppress(OSError):  # The next save reports it.
                (self.volume.job_dir / paths.CHECKPOINT_TRANSFERS).mkdir(parents=True, exist_ok=True)
                self.volume.create()

    def claim(self) -> Fence:
        """Apply the resume policy and take over the job's directory, so that no older incarnation can commit.

        Raises:
            RunChangedError: The checkpoints are from a different run. Nothing has been written.
            EntrypointError: The volume is a mounted bucket.
            StorageError: The volume cannot be used.
            FencedError: A newer incarnation has claimed the volume.
        """
        self.stop_uploads()
        job_dir = self.volume.job_dir
        with convert_os_errors(self.volume):
            _refuse_bucket_mount(job_dir)
            if (
                self._identity.incarnation == 1
                and self._config.rank_info.world_size > self._config.rank_info.local_world_size
            ):
                _refuse_local_locks(job_dir)
            resume = self._config.run.checkpoint.resume
            action = Action.USE
            if self._outlives_pod:
                action = check_previous_run(job_dir, self._run, resume)
            volume, fence = open_volume(job_dir, self.holder)
            finish_archives(job_dir, fence)
            self._archive = archive_previous_run(volume, fence, self._run) if action is Action.ARCHIVE else None
        self.fence = fence
        return fence

    def inherit(self) -> Fence:
        """Return the fence for a rank zero that has its state from memory.

        The volume is not touched, because a full or hanging disk is no reason to lose that state. The manager
        completes the claim in the background, and the next save reports any problem.
        """
        self._is_from_memory = True
        self.fence = self.fence or Fence(self.volume.job_dir, self.holder, lazy_claim=True)
        return self.fence

    # Restoring

    def check_chosen_step(self, own_step: int) -> None:
        """Restrict `find` to `resumeFromStep` unless this job has applied it. Call this after `claim`.

        Args:
            own_step: The step whose state the script has already loaded.

        Raises:
            EntrypointError: The job cannot continue from that step.
            OSError: The volume cannot be read.
        """
        step = self._config.run.checkpoint.resume_from_step
        marker = chosen_step.name_marker(self._identity.job_uid)
        if step is None or (self._root_dir / marker).exists():
            return
        remote_files = self._request_for_step(ChosenStepAction.LIST, step).files
        self.stop_uploads()  # The directory of the call is not known yet.
        if marker in remote_files:
            return
        if self._config.run.strategy.privacy is not None or "opacus" in sys.modules:
            raise chosen_step.make_error(
                step, "the privacy budget of the later steps would be spent twice. Resume without this option"
            )
        chosen_step.check_step(step, [*chosen_step.list_manifests(self._root_dir), *remote_files])
        if own_step > step:
            raise chosen_step.make_error(
                step, f"the script has loaded its own save of step {own_step}. Move its later saves away first"
            )
        self.chosen_step = step

    def abandon_later_steps(self, volume: Volume) -> None:
        """Set aside all state after `chosen_step`, once `find` has verified that step. Raises OSError."""
        if (step := self.chosen_step) is None:
            return
        self.set_aside_steps(volume, step)
        chosen_step.write_marker(self._root_dir, self._identity.job_uid)
        self.chosen_step = None
        self.upload(step, volume.call)

    def set_aside_steps(self, volume: Volume, step: int) -> None:
        """Keep all state after a step under other names, on the volume and in remote storage. Raises OSError."""
        assert self.fence is not None
        if (archive := chosen_step.move_later_steps(volume, self.fence, step)) is not None:
            logger.info("the checkpoints after step %d were moved to %s", step, archive)
        self._request_for_step(ChosenStepAction.ABANDON, step, volume.call)

    def _request_for_step(self, action: ChosenStepAction, step: int, call: str = "") -> MirrorResponse:
        assert self.fence is not None
        if (mirror := self._open_mirror(call)) is None:
            return MirrorResponse()
        response = self._retry_in_outage(partial(mirror.request_for_step, self.fence, action, step))
        if response.reason:
            raise make_remote_error(response.reason, f"training was not started, because {response.message}")
        return response

    @property
    def _root_dir(self) -> Path:
        return Path(str(self.volume.job_dir).removesuffix(self._config.run.stage))

    def find(
        self, volume: Volume, expected: ExpectedCheckpoint, verify: Verify, verify_download: Verify | None = None
    ) -> tuple[SearchResult, Restore]:
        """Find the newest usable checkpoint after `claim`, and make this run the owner of the checkpoints.

        It raises the errors of `search.search` instead of starting at step 0 beside checkpoints that may be intact.

        Args:
            volume: The directory to search.
            expected: The fields that the checkpoint must match.
            verify: Verifies one checkpoint of the client's format.
            verify_download: Takes the place of `verify` for a checkpoint that comes from remote storage.

        Returns:
            The result, and the report about it.
        """
        assert self.fence is not None
        with convert_os_errors(volume):
            for path in filter(is_partial, map(volume.path, volume.steps())):
                volume.discard(path)
        mirror = self._open_mirror(volume.call)
        fetch = partial(self._fetch, mirror, self.fence, expected) if mirror is not None else None
        result = search(
            volume,
            expected,
            fetch,
            partial(self._verify, volume, verify),
            partial(self._verify, volume, verify_download or verify),
            remote_may_be_newer=self.has_directory_per_pod,
            only_step=self.chosen_step,
        )
        if self.chosen_step is not None and result.verified is None:
            problem = "that checkpoint belongs to another training call. Use the earlier model and settings"
            if result.skipped:
                problem = f"that checkpoint cannot be used ({result.skipped[0]}). Choose another step"
            raise chosen_step.make_error(self.chosen_step, problem)
        if mirror is not None and result.source == "volume" and self._identity.incarnation == 1:
            self._check_access(mirror, self.fence)
        with convert_os_errors(volume):
            write_record(volume.job_dir, self.fence, self._run)
        skipped = truncate_reasons(result.skipped)
        message = Restore(step=0, source=result.source, skipped=skipped, archive_path=str(self._archive or ""))
        if result.verified is None:
            return result, message
        manifest = result.verified.manifest
        path = volume.path(manifest.step)
        mark_verified(path)
        if self.chosen_step is None:
            self.upload(manifest.step, volume.call)
        inherited = str(path) if manifest.job_uid != self._identity.job_uid else ""
        message = replace(message, step=manifest.step, digest=result.verified.digest, inherited_path=inherited)
        if not inherited and self._outlives_pod:
            with suppress(OSError):
                committed = Checkpoint(
                    step=manifest.step,
                    digest=message.digest,
                    path=str(path),
                    incarnation=manifest.incarnation,
                    time=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime((path / MANIFEST).stat().st_mtime)),
                    bytes=sum(entry.bytes for entry in manifest.files),
                )
                message = replace(message, checkpoint=committed)
        return result, message

    def find_snapshot(
        self, volume: Volume, message: Restore, owner: int, num_shards: int
    ) -> tuple[tuple[Path, Label] | None, Restore]:
        """Return the newest usable stored snapshot after the step of `message`, and the report that then applies.

        See `CheckpointManager.restore` for the arguments.

        Raises:
            ForeignCheckpointError: There is no checkpoint, and the snapshot belongs to another task.
            OSError: The volume cannot be read.
        """
        assert self.fence is not None
        world_size = self._config.rank_info.world_size
        stored_snapshots.delete_incomplete(volume, self.fence, world_size)
        for step, path in stored_snapshots.list_stored(volume):
            if step <= message.step or (version := stored_snapshots.read_version(path, world_size)) is None:
                continue
            try:
                manifest, digest = stored_snapshots.verify_stored(path, version, world_size)
                # The directory identifies the call of a script, as it does for a checkpoint.
                if manifest.job != self._identity.job or (version.call == TASK_CALL and version.owner != owner):
                    raise ForeignError("it has another job name, model, optimizer or sample order")
                if not version.fits(world_size, num_shards):
                    raise RejectedError(f"only a group of {version.world_size} ranks can load it")
                self._check_rollback(volume, manifest)
                self._count_load(path)
            except RejectedError as error:
                reason = f"the snapshot of step {step}: {error}"
                if isinstance(error, ForeignError) and not message.digest:
                    raise make_foreign_error("the volume", [reason], str(volume.checkpoints)) from None
                if isinstance(error, UnreadableError) and not message.digest:
                    raise OSError(errno.EIO, reason) from error
                message = replace(message, skipped=truncate_reasons([reason, *message.skipped]))
            else:
                inherited = str(path) if manifest.job_uid != self._identity.job_uid else ""
                message = replace(message, step=version.step, source="volume", digest=digest, inherited_path=inherited)
                return (path, version), replace(message, is_stored_snapshot=True)
        return None, message

    def _count_load(self, snapshot: Path) -> None:
        """Record a load before it begins, because it may end the process. Raises RejectedError after too many."""
        path = snapshot / self._locate_rejection("").name
        source = self._identity.source
        with path.open("ab") as file:  # Its size is the count, which needs no room on a full volume.
            # A load that has failed once gets its second attempt. Without one, the operator has other reasons.
            count = file.tell() or (MAX_SNAPSHOT_LOADS if source.drops_snapshot else 0)
            file.truncate(count + 1)
        if count >= MAX_SNAPSHOT_LOADS + (source is StateSource.INCOMPLETE):
            raise RejectedError("the ranks made no new step from it")
        self._snapshot_loads = path

    def confirm_snapshot(self) -> None:
        """Record that the result of `find_snapshot` has led to a new step, so that it can be loaded again."""
        path, self._snapshot_loads = self._snapshot_loads, None
        if path is not None:
            with suppress(OSError):
                path.unlink()

    def reject(self, digest: str, reason: str) -> None:
        """Make this job skip a checkpoint that it has failed to restore. Any rank may call this before it exits.

        The checkpoint itself stays as it is, because corrected code may be able to load it.

        Args:
            digest: The digest of its manifest, which also identifies its copy in remote storage. It is empty for a
                checkpoint that the script has chosen.
            reason: A description of the failure.

        Raises:
            InexactRecoveryError: A restart would load the same checkpoint again.
        """
        reason = redact_message(reason)[:_MAX_REASON_CHARS]
        if not digest:
            raise make_inexact_error(f"the checkpoint that the script names cannot be restored: {reason}")
        path = self._locate_rejection(digest)
        try:
            path.parent.mkdir(exist_ok=True)
            sync_directory(path.parent.parent)
            with file_lock(path.with_name("lock")):
                replace_file(path, reason.encode())
        except OSError as error:
            problem = f"the checkpoint can be neither restored nor marked as rejected ({error.strerror}): {reason}"
            raise make_inexact_error(problem) from None

    def _check_rollback(self, volume: Volume, manifest: Manifest) -> None:
        """Raise IncompleteError if the job has given up this state."""
        call = identify_call(self._config.run.stage, paths.parse_call_number(volume.call))
        rollback = self._identity.rules.find_rollback(call)
        incarnation = manifest.incarnation if manifest.job_uid == self._identity.job_uid else 0
        if rollback is not None and rollback.rejects(manifest.step, incarnation):
            self.rollback = rollback
            raise IncompleteError(f"it lacks {rollback.cause[:_MAX_CAUSE_CHARS]}")

    def _verify(
        self, volume: Volume, verify: Verify, path: Path, step: int, expected: ExpectedCheckpoint
    ) -> VerifiedCheckpoint:
        if self._identity.rules.rollbacks:
            with CheckpointReader(path) as reader:
                self._check_rollback(volume, reader.read_manifest()[0])
        if (self.volume.checkpoints / REJECTIONS).exists():
            with CheckpointReader(path) as reader:
                rejection = self._locate_rejection(reader.read_manifest()[1])
            if rejection.exists():
                raise LoadFailedError(f"it was rejected after loading: {rejection.read_text(errors='replace')}")
        return verify(path, step, expected)

    def _locate_rejection(self, digest: str) -> Path:
        # A new job, an update, or a job that was edited while it was suspended may have corrected code and tries again.
        run = self._run
        job = self._identity.code_id if self._identity.revision else run.job_uid
        key = json.dumps([digest, job, run.image, dict(run.env_hashes)], sort_keys=True)
        return self.volume.checkpoints / REJECTIONS / f"{hashlib.sha256(key.encode()).hexdigest()[:32]}.txt"

    # Saving

    def is_due(self, step: int, now: float) -> bool:
        """Return whether `spec.checkpoint` asks for a save after `step`."""
        # After a failure that has lost the memory, only a commit refills the failure budget, so the first one is early.
        is_regular = self._is_from_memory or self._last_commit or self.problem
        history = self.tuner.history
        if history is not None and history.save_seconds and is_regular:
            return PeriodicSchedule(every_seconds=choose_interval(history)).is_due(self.last_save, step, now)
        seconds = history.save_seconds if history is not None else self.save_seconds
        return self._schedule.is_due(self.last_save, step, now, min_interval=seconds / MAX_SAVE_FRACTION)

    def report_save(self, event: Checkpoint | CheckpointProblem, call: str = "") -> None:
        """Report the outcome of a save, and upload it if it was committed. `call` is the call of its `Volume`."""
        if isinstance(event, CheckpointProblem):
            event = self._add_needed_bytes(event, is_size_known=self.fence is not None and call == self._last_call)
        elif self._last_commit is None and not space.has_room(self.volume.job_dir, event.bytes):
            advice = space.describe_needed_bytes(space.estimate_needed_bytes(self.volume.job_dir, event.bytes))
            logger.warning("the volume may have no room for another checkpoint: %s", advice)
        self.problem = event if isinstance(event, CheckpointProblem) else None
        self._reporter.report_checkpoint(event)
        if isinstance(event, Checkpoint):
            self._last_commit = event
            self._last_call = call
            self.upload(event.step, call, is_new=True)

    def protect_script_saves(self, make_room: Callable[[], object]) -> None:
        """Have `make_room` called when a save of the script finds the volume full. See `script_saves`."""
        if self._config.job_dir is not None:
            script_saves.register(self._config.job_dir, make_room, self._report_waiting_file)

    def _report_waiting_file(self, name: str) -> str:
        cause = describe_os_error(OSError(errno.ENOSPC, ""), self.volume)
        problem = self._add_needed_bytes(CheckpointProblem(step=self.last_save.step, reason="DiskFull", message=cause))
        logger.warning("the save of %s waits for room: %s", name, problem.message)
        if self.fence is not None:  # Only a commit in the same pod resolves the problem.
            self._reporter.report_waiting_save(problem)
        return problem.message

    def _add_needed_bytes(self, problem: CheckpointProblem, *, is_size_known: bool = False) -> CheckpointProblem:
        size = self._last_commit.bytes if self._last_commit is not None else self.expected_bytes
        largest = size if is_size_known else space.estimate_largest_save(self._config.rank_info.world_size)
        return space.add_needed_bytes(problem, self.volume.job_dir, size, largest)

    # Remote storage. Without `spec.checkpoint.remote`, and on ranks that do not commit, these methods do nothing.

    def upload(self, step: int, call: str = "", *, is_new: bool = False) -> None:
        """Start uploading a committed checkpoint if it is not there yet. This also retries an interrupted upload."""
        if self.fence is not None and (mirror := self._open_mirror(call)) is not None:
            mirror.best_steps = () if self._outlives_pod else self.best_steps
            self._report_uploads(mirror.offer(self.fence, step, is_new=is_new))

    def upload_files(self, draft: Path, step: int, files: Sequence[FileEntry]) -> FileUpload:
        """Return the upload of the large ones of a rank's files. Any rank may call this. It cancels the last one."""
        if self._file_upload is not None and self._file_upload.result is None:  # Its call has ended with an exception.
            self._file_uploader.close()  # Otherwise its response would be taken for the response of this upload.
        call = draft.parent.name if draft.parent.name.startswith(paths.CALL_PREFIX) else ""
        url, root_url, locks = self._locate_remote(call)
        request = MirrorRequest(
            url=url, root_url=root_url, locks=locks, job_dir=str(self.volume.job_dir), holder=self.holder, claimant="",
            step=step, draft=str(draft), files=tuple(entry for entry in files if entry.bytes > SMALL_FILE_BYTES),
        )  # fmt: skip
        self._file_upload = FileUpload(self._file_uploader, request, time.monotonic() + OUTAGE_WAIT_SECONDS)
        return self._file_upload

    def poll_uploads(self) -> None:
        """Report the uploads that have ended."""
        if self._mirror is not None:
            self._report_uploads(self._mirror.poll())

    def wait_for_uploads(self, *, is_result: bool = True) -> None:
        """Wait for the last upload. Unless it is the result of training, it may fail.

        Raises:
            WorkerError: The result is not in remote storage, so the job must not succeed. See `make_remote_error`.
        """
        started = time.monotonic()
        while self._mirror is not None and (events := self._mirror.flush()):
            self._report_uploads(events)
            last = events[-1]
            has_time = time.monotonic() - started < self._config.run.grace_seconds / 2
            if not is_result and not self._outlives_pod and last.reason in OUTAGES and has_time:
                continue
            if not last.reason or not is_result:
                return
            if not self._wait_for_retry(last.reason, started):
                place = "on the volume" if self._outlives_pod else "in its pod"
                message = f"training finished, but step {last.step} is only {place}, because {last.message}"
                # A corrected variable would otherwise make it a new run.
                if last.reason in MISTAKES and self._outlives_pod:
                    message += ". Then run the job again with --checkpoint-resume Always, which keeps this result"
                raise make_remote_error(last.reason, message)

    def _fetch(
        self, mirror: Mirror, fence: Fence, expected: ExpectedCheckpoint, avoid: Collection[str], after_step: int
    ) -> MirrorResponse:
        """Download a checkpoint, and wait during an outage. A start at step 0 could supersede existing work."""
        return self._retry_in_outage(partial(mirror.fetch, fence, expected, avoid, after_step, self.chosen_step))

    def _check_access(self, mirror: Mirror, fence: Fence) -> None:
        """Raise EntrypointError if the store refuses a new job. An outage is no reason to keep it from training."""
        started = time.monotonic()
        while (response := mirror.check_access(fence)).reason in MISTAKES:
            if not self._wait_for_retry(response.reason, started):
                raise EntrypointError(f"training was not started, because {response.message}")

    def _retry_in_outage(self, request: Callable[[], MirrorResponse]) -> MirrorResponse:
        """Repeat a request while its error may pass. Raises EntrypointError if the store refuses a new job."""
        started = time.monotonic()
        access = RemoteCopy(step=0, url=self._config.run.checkpoint.remote or "")
        response = request()
        while response.reason in (*OUTAGES, DENIED):
            self._report_uploads([replace(access, reason=response.reason, message=response.message)])
            if not self._wait_for_retry(response.reason, started):
                break
            response = request()
        if response.reason == DENIED and self._identity.incarnation == 1 and self._last_commit is None:
            raise EntrypointError(f"training was not started, because {response.message}")
        return response

    def _wait_for_retry(self, reason: str, started: float) -> bool:
        """Return whether to repeat a failed request, after a pause. Raises PeerGoneError if the group ends."""
        now = time.monotonic()
        if reason != DENIED:
            self._denied_since = None
        elif self._denied_since is None or self._denied_since < started:
            self._denied_since = now
        if not may_pass(reason, now - (self._denied_since or now)) or now - started > OUTAGE_WAIT_SECONDS:
            return False
        time.sleep(_OUTAGE_RETRY_SECONDS)
        if self._is_cancelled():
            raise PeerGoneError("the group ended while rank 0 was waiting for remote storage")
        return True

    def stop_uploads(self) -> None:
        """Cancel the upload in progress. Call this before uploading from the directory of another call."""
        if self._mirror is not None:
            self._mirror.close()
            self._mirror = None

    def _open_mirror(self, call: str) -> Mirror | None:
        checkpoint = self._config.run.checkpoint
        if self._mirror is None and checkpoint.remote is not None:
            url, root_url, locks = self._locate_remote(call)
            self._mirror = Mirror(
                url, self.volume.job_dir, checkpoint.keep, run=self._run, resume=checkpoint.resume, call=call,
                root_url=root_url, locks=locks,
            )  # fmt: skip
        return self._mirror

    def _locate_remote(self, call: str) -> tuple[str, str, str]:
        """Return the `url`, `root_url` and `locks` of a `MirrorRequest`. The latter two are common to all stages."""
        stage = f"/{self._config.run.stage}" if self._config.run.stage else ""
        url = (self._config.run.checkpoint.remote or "").rstrip("/")
        locks = ""
        if self.has_directory_per_pod:
            locks = f"{str(self.volume.job_dir).removesuffix(stage)}/{paths.UPLOAD_LOCKS}"
        return f"{url}/{call}" if call else url, url.removesuffix(stage), locks

    def _report_uploads(self, events: list[RemoteCopy]) -> None:
        for event in events:
            self._reporter.report_remote_copy(event)


def _refuse_bucket_mount(job_dir: Path) -> None:
    mount = find_mount(job_dir.resolve())
    if mount.bucket_scheme is not None:
        url = f"{mount.bucket_scheme}://BUCKET/PATH"
        fix = choose_wording(
            cluster=f"Use --storage {url} instead (spec.checkpoint.remote without spec.checkpoint.volume)",
            local=f"Use an --output-dir on a disk, and add --checkpoint-remote {url}",
        )
        raise EntrypointError(
            f"{job_dir} is in a mounted bucket ({mount.driver}), where locks do not hold across nodes and a saved "
            f"checkpoint may not be stored yet. {fix}"
        )


def _refuse_local_locks(job_dir: Path) -> None:
    if not is_local_run() and (option := find_mount(job_dir.resolve()).local_lock_option) is not None:
        raise EntrypointError(
            f"{job_dir} is mounted with the option {option}, so its locks do not hold across nodes, and two pods could "
            "overwrite each other's checkpoints. Remove it from the mountOptions of the volume, or use another class"
        )


def open_volume(job_dir: Path, holder: FenceHolder) -> tuple[Volume, Fence]:
    """Create and claim the job's directory.

    Raises:
        StorageError: Nothing could be saved there. Failing now is better than training unprotected for hours.
    """
    volume = Volume(job_dir)
    fence = Fence(job_dir, holder)
    with convert_os_errors(volume):
        volume.create()
        fence.claim()
        with fence.locked():
            volume.recover_replaced()
            volume.check_rename_support()
    return volume, fence
