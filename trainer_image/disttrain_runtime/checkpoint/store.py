"""`CheckpointStore`: the operations that all checkpoint formats have in common.

It claims the job's directory, finds the checkpoint to restore, decides when a save is due, uploads commits and reports
them. Only `CheckpointManager` and its parts use it. Nothing here is collective. In a job without a volume, the job's
directory is on the pod's own disk, and only uploads last.
"""

from __future__ import annotations

import errno
import logging
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.messages import Checkpoint, CheckpointProblem, Restore
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint import chosen_step, script_saves, space, stored_snapshots
from disttrain_runtime.checkpoint.commit import convert_os_errors, describe_os_error
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION, IntervalTuner, choose_interval
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, ForeignError, RejectedError, UnreadableError
from disttrain_runtime.checkpoint.memory_file import TASK_CALL, Label
from disttrain_runtime.checkpoint.previous_run import (
    archive_previous_run,
    check_previous_run,
    finish_archives,
    write_record,
)
from disttrain_runtime.checkpoint.read_back import mark_verified
from disttrain_runtime.checkpoint.rejections import Rejections
from disttrain_runtime.checkpoint.remote.access import RemoteAccess
from disttrain_runtime.checkpoint.remote.mirror_request import ChosenStepAction
from disttrain_runtime.checkpoint.search import SearchResult, Verify, make_foreign_error, search, truncate_reasons
from disttrain_runtime.checkpoint.volume import Volume, is_partial
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.system.mounts import find_mount
from disttrain_runtime.system.schedule import PeriodicSchedule, StepTime
from disttrain_runtime.system.wording import choose_wording, is_local_run

logger = logging.getLogger(__name__)


class CheckpointStore:
    """One rank's access to the volume and to remote storage.

    Call `join` first. Rank zero then calls `claim` and `find`, or `inherit` if the state is in memory.

    Attributes:
        remote: Transfers checkpoints to and from remote storage.
        rejections: Knows the states that `find` and `find_snapshot` skip although they are intact.
        fence: Rank zero's claim on the job's directory. It is None on other ranks and without a volume.
        problem: Why the last save has failed, or None if it has not.
        last_save: When the last save began, or training started. The client sets it.
        save_seconds: How long training waited for the last save. The client sets it.
        tuner: If the client starts it, the interval follows from its history after a save or a recovery from memory.
        has_directory_per_pod: See `CheckpointConfig.has_directory_per_pod`.
        best_steps: The evaluated steps from best to worst, or None while they are unknown. The client sets it.
        chosen_step: The value of `resumeFromStep`, from `check_chosen_step` until `abandon_later_steps`.
    """

    def __init__(
        self, config: WorkerConfig, reporter: Reporter, is_cancelled: Callable[[], bool] = lambda: False
    ) -> None:
        """`is_cancelled` ends a wait for remote storage."""
        self._config = config
        self._reporter = reporter
        self._identity = config.identity
        checkpoint = config.run.checkpoint
        self._schedule = PeriodicSchedule(every_steps=checkpoint.every_steps, every_seconds=checkpoint.every_seconds)
        self._archive: Path | None = None
        self._last_call: str | None = None
        self._last_commit: Checkpoint | None = None
        self._is_from_memory = False
        self.remote = RemoteAccess(config, reporter, is_cancelled)
        self.rejections = Rejections(config)
        self.expected_bytes = 0
        self.chosen_step: int | None = None
        self.fence: Fence | None = None
        self.last_save = StepTime(0, 0.0)
        self.save_seconds = 0.0
        self.tuner = IntervalTuner(config.job_dir if checkpoint.has_default_interval else None)
        self.problem: CheckpointProblem | None = None
        self.has_directory_per_pod = checkpoint.has_directory_per_pod
        self._outlives_pod = checkpoint.directory_outlives_pod
        self.best_steps: tuple[int, ...] | None = None if config.run.evaluation.metric else ()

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
        return self._identity.describe_run(self._config.run)

    # Ownership

    def join(self, identity: JobIdentity) -> None:
        """Attach to a new process group."""
        self._identity = identity
        self.remote.join(identity)
        self.rejections.join(identity)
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
        self.remote.stop_uploads()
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
        assert self.fence is not None
        remote_files = self.remote.request_for_step(self.fence, ChosenStepAction.LIST, step).files
        self.remote.stop_uploads()  # The directory of the call is not known yet.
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
        self.remote.request_for_step(self.fence, ChosenStepAction.ABANDON, step, volume.call)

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
        fetch = self.remote.create_fetch(self.fence, expected, volume.call, self.chosen_step)
        result = search(
            volume,
            expected,
            fetch,
            partial(self.rejections.verify, volume, verify),
            partial(self.rejections.verify, volume, verify_download or verify),
            remote_may_be_newer=self.has_directory_per_pod,
            only_step=self.chosen_step,
        )
        if self.chosen_step is not None and result.verified is None:
            problem = "that checkpoint belongs to another training call. Use the earlier model and settings"
            if result.skipped:
                problem = f"that checkpoint cannot be used ({result.skipped[0]}). Choose another step"
            raise chosen_step.make_error(self.chosen_step, problem)
        if result.source == "volume" and self._identity.incarnation == 1:
            self.remote.check_access(self.fence, volume.call)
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
                self.rejections.check_rollback(volume, manifest)
                self.rejections.count_load(path)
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
            self.remote.has_committed = True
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

    def upload(self, step: int, call: str = "", *, is_new: bool = False) -> None:
        """Start uploading a committed checkpoint if it is not there yet. This also retries an interrupted upload."""
        if self.fence is not None:  # The other ranks do not commit.
            self.remote.upload(self.fence, step, call, self.best_steps, is_new=is_new)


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
