"""`FrameworkCheckpoints`: the checkpoints of a script, in its framework's format and in a directory for each call."""

from __future__ import annotations

import logging
import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from typing_extensions import override

from disttrain_contract import paths
from disttrain_contract.env import DEFAULT_KEEP, IMAGE, JOB_DIR, ResumePolicy
from disttrain_contract.messages import Restore
from disttrain_runtime.checkpoint import space
from disttrain_runtime.checkpoint.continuation import Decision, digest_run
from disttrain_runtime.checkpoint.drafts import CALL_RECORD
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.framework import beginning_again
from disttrain_runtime.checkpoint.framework.calls import (
    CallIdentity,
    CallRecord,
    choose_directories,
    describe_other_call,
    describe_shard_conflict,
    encode_call,
    find_used_directories,
    hash_description,
    hash_without_times,
    judge_record,
    list_call_hashes,
    list_edited_settings,
    rate_match,
)
from disttrain_runtime.checkpoint.framework.files import (
    migrate_call_records,
    parse_call_record,
    read_call_records,
    verify_checkpoint,
)
from disttrain_runtime.checkpoint.framework.updates import describe_misfit
from disttrain_runtime.checkpoint.fresh_start import is_earlier_save
from disttrain_runtime.checkpoint.manager import CheckpointManager, StartingPoint
from disttrain_runtime.checkpoint.manifest import (
    NO_FINGERPRINT,
    NO_SAMPLING,
    ExpectedCheckpoint,
    ForeignError,
    Manifest,
    RejectedError,
    VerifiedCheckpoint,
)
from disttrain_runtime.checkpoint.search import make_foreign_error, truncate_reasons
from disttrain_runtime.checkpoint.stored_snapshots import list_stored
from disttrain_runtime.checkpoint.volume import WRITING, CheckpointReader, Volume
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.rank.identity import identify_training
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.run_record import build_change_refusal, restore_job_path
from disttrain_runtime.serialization.digests import summarize_names
from disttrain_runtime.system.durable import replace_file, sync_directory, write_file

logger = logging.getLogger(__name__)


class FrameworkCheckpoints(CheckpointManager):
    """The checkpoints of one process, across its training calls. Each of them starts with `begin_call`."""

    def __init__(
        self,
        config: WorkerConfig,
        reporter: Reporter,
        clock: Callable[[], float] = time.monotonic,
        is_cancelled: Callable[[], bool] = lambda: False,
    ) -> None:
        super().__init__(config, reporter, clock, is_cancelled)
        self._calls: list[CallRecord] = []
        self._hashes: frozenset[str] = frozenset()
        """The hashes in `_calls`, which are the ones that this process can recognize in a record."""
        self._used: frozenset[str] | None = None
        """The directories of earlier programs of the command, once they have been looked up."""
        self._script_limit: int | None = None
        self._exhausted_step = -1
        """The step of the result that the current call continues, if its loop had reached its end."""

    def begin_call(self, identity: CallIdentity, script_limit: int | None = None) -> None:
        """Start a call of `train()` or `fit()`. Every rank must do so for every call, in the script's order.

        Args:
            identity: The model, settings and data of the call.
            script_limit: How many checkpoints the script keeps, if it has a limit.
        """
        self._script_limit = script_limit
        self._exhausted_step = -1
        self.committer.wait()
        self._store.remote.stop_uploads()
        self._store.protect_script_saves(self.writer.make_room_after_commits)
        identity = replace(identity, output_dir=restore_job_path(identity.output_dir, os.environ))
        arguments = [restore_job_path(word, os.environ) for word in sys.argv]
        if self._store.has_directory_per_pod:  # In a local run, each pod has another path.
            arguments = [word.replace(os.environ[JOB_DIR], JOB_DIR) for word in arguments]
        self._calls.append(
            CallRecord(
                identity=identity,
                position=len(self._calls) + 1,
                program=hash_description(arguments),
                program_without_times=hash_without_times(arguments),
                job_uid=self._store.holder.job_uid,
                world_size=self.config.rank_info.world_size,
                revision=self.config.identity.revision,
                command=hash_description([self.config.run.command, self.config.run.args]),
                run=digest_run(self.config.identity.record),
                began_at=_read_time(),
            )
        )
        self._hashes |= list_call_hashes(self._calls[-1])
        self._reset_call()

    @override
    def join(self, config: WorkerConfig) -> None:
        super().join(config)
        self._calls[-1] = replace(self._calls[-1], incarnation=config.identity.incarnation)

    @override
    def _find_starting_point(self, fence: Fence, named: Path | None) -> tuple[StartingPoint, Restore]:
        root = self._store.volume
        volume, recorded = self._locate_call()
        self._check_shards(volume, recorded)
        given_up = []
        if recorded is None:
            _check_formats(volume.job_dir)
            given_up = self._begin_again(fence, is_resumed=named is not None)
        else:
            self._check_record(volume, recorded)
            self._calls[-1] = replace(self._calls[-1], began_at=recorded.began_at)
        self.volume = volume
        volume.create()
        sync_directory(root.checkpoints)
        volume.recover_replaced()
        result, message = self._store.find(
            volume, self._expected, verify_checkpoint, partial(self._verify_download, [])
        )
        self.steps.rejected = result.rejected
        self.steps.latest.pop(volume.call, None)
        skipped = [*_describe_torn_drafts(volume, message.step), *result.skipped]
        if self._store.chosen_step is not None:  # The script may name one of its own saves of the abandoned steps.
            named = None
        if named is not None and self.config.run.checkpoint.resume == ResumePolicy.NEVER:
            job_dir = Path(str(volume.job_dir).removesuffix(self.config.run.stage))
            if is_earlier_save(job_dir, fence.holder.job_uid, named):
                logger.info("%s is not loaded, because an earlier job has saved it and this one starts fresh", named)
                named = None
        first = _choose_first_start(recorded, named, fence.holder.job_uid, allow_changes=self._allows_changes)
        if result.verified is not None:
            start = self._make_starting_point(volume, result.verified)
            self.steps.latest[volume.call] = start.step
        elif named is None and first is not None and not first.exists():
            raise EntrypointError(
                f"this training call first started from {first}, which no longer exists, and it has no verified "
                "checkpoint yet. Keep such checkpoints in $DISTTRAIN_JOB_DIR. Restore that one, or set "
                "spec.checkpoint.resume to Never to run the script from the beginning"
            )
        else:
            start = StartingPoint(path=first)
            skipped += given_up or self._describe_other_calls()
            if named is not None and first != named.absolute():
                skipped.append(f"{named}: this call wrote it, but it was never verified")
        self._calls[-1] = replace(self._calls[-1], start=str(first.absolute()) if first is not None else None)
        with fence.locked():
            record = replace(self._calls[-1], is_finished=start.is_finished)
            replace_file(volume.checkpoints / CALL_RECORD, encode_call(record))
            if len(self._calls) == 1:
                migrate_call_records(volume.job_dir, self._hashes)
            volume.sweep()
        return start, replace(message, skipped=truncate_reasons(skipped), call=paths.parse_call_number(volume.call))

    @override
    def _may_be_dry_run(self, has_later_call: bool) -> bool:
        call = self._calls[-1]
        if call.identity.entry is None:  # Only a loop can become a call without being meant to train.
            return False
        if has_later_call or self.config.job_dir is None:
            return has_later_call
        with suppress(OSError):
            return any(
                record.position > call.position and record.program_without_times == call.program_without_times
                for record in read_call_records(self.config.job_dir, self._hashes).values()
            )
        return False

    @override
    def _report_restore(self, restore: Restore) -> None:
        super()._report_restore(replace(restore, training=identify_training(sys.argv, restore.call)))

    @override
    def describe_checkpoint(self, manifest: Manifest, *, is_finished: bool) -> Callable[[Path], Manifest]:
        record = replace(self._calls[-1], is_finished=is_finished)

        def describe(draft: Path) -> Manifest:
            write_file(draft / CALL_RECORD, [encode_call(record)])
            return replace(manifest, framework=record.identity.framework)

        return describe

    @override
    def record_commit(self, volume: Volume, fence: Fence, step: int, *, is_finished: bool) -> None:
        if is_finished:
            with fence.locked():
                replace_file(volume.checkpoints / CALL_RECORD, encode_call(replace(self._calls[-1], is_finished=True)))
        if self._script_limit and self.config.run.checkpoint.keep == DEFAULT_KEEP:
            list(space.delete_older(volume, fence, step, self.committer.verifier, keep=self._script_limit))

    @override
    def mark_exhausted(self) -> None:
        self._calls[-1] = replace(self._calls[-1], is_exhausted=True)

    @override
    def finish(self, *, is_result: bool = True) -> bool:
        is_saved = super().finish(is_result=is_result)
        call = self._calls[-1]
        if self.committer.committed_step == self._exhausted_step:  # The loop gained no step, but may in a later job.
            call = replace(call, is_exhausted=True)
        if is_result and call.identity.entry is not None and self.volume and (fence := self._store.fence):
            # A loop that has no saved result must not be taken for a later one that is at its position in a restart.
            with suppress(OSError), fence.locked():
                replace_file(self.volume.checkpoints / CALL_RECORD, encode_call(replace(call, is_finished=True)))
        return is_saved

    @override
    def identify_call(self, *, by_position: bool = False) -> str:
        call = self._calls[-1]
        identity = replace(call.identity, output_dir=hash_without_times([call.identity.output_dir]), entry=None)
        origin = call.origin  # A loop's own resume may have changed its optimizers and layers.
        identity = replace(identity, settings={} if origin.trained_weights else origin.all_settings)
        if by_position:
            identity = replace(identity, settings={}, output_dir="", data=0)
        loop = call.identity.entry.loop if call.identity.entry is not None else ""
        return f"{self.config.run.stage} {call.position} {identity}{loop} {call.program_without_times}"

    @override
    def describe_misfit(self, *, has_other_snapshot: bool) -> str:
        if self.config.job_dir is None:
            return ""
        own, _ = self._locate_call()
        if _has_state(own):
            return ""
        others = {
            name: record
            for name, record in self._select_unpassed(read_call_records(own.job_dir, self._hashes)).items()
            if _has_state(Volume(own.job_dir, name)) or (has_other_snapshot and not record.is_finished)
        }
        return describe_misfit(self._calls[-1], others, has_other_snapshot=has_other_snapshot)

    @override
    def find_recorded_call(self) -> int:
        with suppress(OSError):
            if self.is_enabled and (located := self._locate_call())[1] is not None:
                return paths.parse_call_number(located[0].call)
        return 0

    def must_keep_calls(self) -> bool:
        """Return whether `abandon_calls` would lose too much training. Without a volume, a stop would keep nothing."""
        self.committer.wait()
        job_dir = self.config.job_dir
        return job_dir is not None and self._is_too_costly(self.call_name, read_call_records(job_dir, self._hashes))

    def _is_too_costly(self, name: str, records: Mapping[str, CallRecord]) -> bool:
        given_up = [records[each] for each in self._list_given_up(name, records)]
        return beginning_again.is_too_costly(self._calls[-1], given_up, _read_time())

    def _list_given_up(self, name: str, records: Mapping[str, CallRecord]) -> list[str]:
        names = beginning_again.list_given_up(name, self._calls[-1], self._select_unpassed(records))
        return [each for each in names if each in records]

    def _select_unpassed(self, records: Mapping[str, CallRecord]) -> dict[str, CallRecord]:
        """Return the records of neither an earlier program of the command nor a call of this process."""
        used = self._used or frozenset()
        own = choose_directories(self._calls, records, allow_changes=self._allows_changes, used=used)
        return {name: record for name, record in records.items() if name not in used and name not in own}

    def abandon_calls(self) -> None:
        """Keep later starts from using the state of the current call and of those after it. Rank zero only."""
        self.committer.wait()
        if (job_dir := self.config.job_dir) is not None and (fence := self._store.fence) is not None:
            records = read_call_records(job_dir, self._hashes)
            self._abandon(fence, {name: records[name] for name in self._list_given_up(self.call_name, records)})

    def _abandon(self, fence: Fence, records: Mapping[str, CallRecord]) -> None:
        with fence.locked():
            for name, record in records.items():
                path = Volume(self._store.volume.job_dir, name).checkpoints / CALL_RECORD
                replace_file(path, encode_call(replace(record, is_abandoned=True)))

    def _begin_again(self, fence: Fence, *, is_resumed: bool) -> list[str]:
        """Give up the states that a call without a record displaces, and describe them.

        Raises:
            RunChangedError: They stand for much training, and the script has no checkpoint of its own to resume from.
        """
        records = read_call_records(self._store.volume.job_dir, self._hashes)
        if (displaced := beginning_again.find_displaced(self._calls[-1], self._select_unpassed(records))) is None:
            return []
        name, change = displaced
        if not is_resumed and self._is_too_costly(name, records):
            raise beginning_again.build_refusal(change, os.environ.get(IMAGE, ""))
        names = self._list_given_up(name, records)
        self._abandon(fence, {each: records[each] for each in names[1:]})  # Its own settings may come again.
        return [f"the state of {summarize_names(names)}: the call begins again, because of {change}"]

    @override
    def open_call(self) -> Volume:
        # A rank that has not restored looks the directory up on its first save.
        if self.volume is None:
            volume, recorded = self._locate_call()
            volume.create()
            if recorded is not None:
                self._calls[-1] = replace(self._calls[-1], start=recorded.start, began_at=recorded.began_at)
            self.volume = volume
        return self.volume

    def _locate_call(self) -> tuple[Volume, CallRecord | None]:
        assert self.config.job_dir is not None
        records = read_call_records(self.config.job_dir, self._hashes, self._store.chosen_step)
        if self._used is None:
            self._used = find_used_directories(self._calls[0], records)
        name = choose_directories(self._calls, records, allow_changes=self._allows_changes, used=self._used)[-1]
        name = self.call_name or name
        return Volume(self.config.job_dir, name), records.get(name)

    def _check_shards(self, own: Volume, recorded: CallRecord | None) -> None:
        """Refuse to go on if these ranks cannot load a loop's state, which they would then delete or abandon."""
        for name, record in (
            {own.call: recorded} if recorded else read_call_records(own.job_dir, self._hashes)
        ).items():
            conflict = describe_shard_conflict(record, self._calls[-1], is_match=recorded is not None)
            volume = Volume(own.job_dir, name)
            if conflict and name not in (self._used or ()) and (volume.steps() or list(list_stored(volume))):
                raise EntrypointError(conflict)

    def _check_record(self, volume: Volume, record: CallRecord) -> None:
        """Refuse the state of an earlier job's other training, where only the record of its call can tell.

        An unfinished call is judged when its state is loaded, because a recovery from memory leaves the record as it
        is. That does not suffice for a state of 0.7.0 or earlier, which lacks the settings.
        """
        if record.is_finished or not record.run:
            verdict = judge_record(record, self._calls[-1], allow_changes=self._allows_changes)
            if verdict.decision is Decision.REFUSE and _has_state(volume):
                raise build_change_refusal(verdict.change, os.environ.get(IMAGE, ""))

    def _describe_other_calls(self) -> list[str]:
        """Say why the current call does not continue the checkpoints that could be taken for its own."""
        job_dir = self._store.volume.job_dir
        call = self._calls[-1]
        records = self._select_unpassed(read_call_records(job_dir, self._hashes))
        if self.config.run.checkpoint.resume == ResumePolicy.IF_UNFINISHED:
            # Nobody has asked to continue from an earlier job's result, so training again is no problem.
            records = {n: r for n, r in records.items() if not r.is_finished or r.job_uid == call.job_uid}
        return [
            f"step {step} of {name}: {describe_other_call(record, call)}"
            for name, record in sorted(records.items())
            if record.position == call.position or not record.is_finished
            for step in Volume(job_dir, name).steps()[:1]
        ]

    def _verify_download(
        self, finished_calls: list[CallIdentity], path: Path, step: int, expected: ExpectedCheckpoint
    ) -> VerifiedCheckpoint:
        """Verify a remote checkpoint, whose directory may have belonged to another call on an earlier volume.

        `finished_calls` collects the other calls that have finished, because their earlier checkpoints look unfinished.
        """
        try:
            verified = verify_checkpoint(path, step, expected)
        except RejectedError:
            self._store.volume.discard(path)  # The next search would take it for a checkpoint of this call.
            raise
        record = parse_call_record(verified, self._hashes)
        call = self._calls[-1]
        if record.identity not in finished_calls and rate_match(record, call, allow_changes=self._allows_changes):
            return verified
        if record.is_finished:
            finished_calls.append(record.identity)
        self._store.volume.discard(path)
        if record.identity not in finished_calls and (
            conflict := describe_shard_conflict(record, call, is_match=False)
        ):
            raise EntrypointError(conflict)
        displaced = None if record.identity in finished_calls else beginning_again.find_displaced(call, {"": record})
        if displaced is not None and beginning_again.is_too_costly(call, [record], _read_time()):
            raise beginning_again.build_refusal(displaced[1], os.environ.get(IMAGE, ""))
        raise RejectedError(describe_other_call(record, call))

    def _make_starting_point(self, volume: Volume, found: VerifiedCheckpoint) -> StartingPoint:
        record = parse_call_record(found, self._hashes)
        call = self._calls[-1] = replace(self._calls[-1], began_at=record.began_at)  # It may come from a bucket.
        changed = list_edited_settings(record, call)
        # The length of a loop is known only when it runs.
        may_be_longer = record.is_exhausted and rate_match(record, call, allow_changes=self._allows_changes) < 4
        self._exhausted_step = found.manifest.step if record.is_exhausted else -1
        if record.is_exhausted and not may_be_longer:
            self.mark_exhausted()
        return StartingPoint(
            path=volume.path(found.manifest.step),
            step=found.manifest.step,
            is_verified=True,
            world_size=found.manifest.world_size,
            # With `resume: Always`, a finished call continues if its settings have changed, as for more epochs.
            is_finished=record.is_finished and not changed and not may_be_longer,
            digest=found.digest,
        )

    @property
    def _allows_changes(self) -> bool:
        return self.config.run.checkpoint.resume == ResumePolicy.ALWAYS

    @property
    def _expected(self) -> ExpectedCheckpoint:
        return ExpectedCheckpoint(job=self.config.identity.job, sampling=NO_SAMPLING, fingerprint=NO_FINGERPRINT)


def _read_time() -> float:
    return time.time()  # noqa: TID251 - it is compared with the time of another process


def _has_state(volume: Volume) -> bool:
    return volume.checkpoints.is_dir() and bool(volume.steps() or list(list_stored(volume)))


def _check_formats(job_dir: Path) -> None:
    """Refuse to start over beside the checkpoints of another version, in whose records no call may be recognized."""
    checkpoints = Volume(job_dir).checkpoints
    for path in sorted(checkpoints.glob(f"{paths.CALL_PREFIX}*/step-*")):
        try:
            with CheckpointReader(path) as reader:
                reader.read_manifest()
        except ForeignError as error:
            reason = f"{path.relative_to(checkpoints)}: {error}"
            raise make_foreign_error("the volume", [reason], str(checkpoints)) from error
        except RejectedError:
            continue  # The call that owns a damaged checkpoint reports it.


def _describe_torn_drafts(volume: Volume, restored_step: int) -> list[str]:
    steps = {int(path.name.removeprefix(WRITING).partition("-")[0]) for path in volume.list_drafts()}
    newer = sorted((step for step in steps if step > restored_step), reverse=True)
    return [f"step {step}: it is incomplete, because its save was interrupted" for step in newer]


def _choose_first_start(
    recorded: CallRecord | None, named: Path | None, job_uid: str, *, allow_changes: bool
) -> Path | None:
    """Return the checkpoint that the script named at the call's first start. One that it names later may be torn.

    If that is gone, return the checkpoint that the script names now, or else the missing path, because step 0 is no
    substitute.
    """
    named = named.absolute() if named is not None else None
    if recorded is None:
        return named
    first = Path(recorded.start) if recorded.start is not None else None
    is_same_job = recorded.job_uid == job_uid
    if first is None or first.exists():
        return first if is_same_job else named
    return first if named is None and (is_same_job or not allow_changes) else named
