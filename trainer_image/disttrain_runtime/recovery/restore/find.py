"""Find: `StateFinder` chooses the newest state of a training call, from the nearest source that has it.

The order is the memory of the pods, then the volume, then remote storage, and last the state that the script has named
or loaded itself. `snapshots.pod` knows which state in memory is complete, and `checkpoint.search` which checkpoint is
intact. The states that a `Rollback` has given up are skipped.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_contract.rollback import Rollback, identify_call
from disttrain_runtime.checkpoint.manager import CheckpointManager, StartingPoint
from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.checkpoint.rollback import make_refusal
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.rank import script_files
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import (
    Finished,
    Fresh,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    PlainResume,
    SessionClient,
    Start,
    TrainingCall,
)
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.tracking.records import find_tensors_file


@dataclass(frozen=True, slots=True)
class _SearchResult:
    """The starting point that rank zero has found, and the name of the call's directory."""

    point: StartingPoint
    call_name: str


def find_own_save(named: Path | None, read_step: Callable[[Path], int]) -> int:
    """Return the step of a save of this training that the script resumes from, or 0 for a fixed starting point."""
    if named is not None and script_files.current.is_from_training(named):
        with suppress(Exception):  # It may be torn.
            return read_step(named)
    return script_files.current.get_loaded_step()


@dataclass(eq=False)
class StateFinder:
    """The search of one training call. `share_directory` returns where this rank can read a directory of rank zero.

    Attributes:
        has_own_resume: After `find`, whether the script resumes from its own saves on any rank.
        may_be_dry_run: After `find`, whether the call has no state and precedes a call that an earlier process reached.
    """

    runtime: RankRuntime
    group: Group
    call: TrainingCall
    checkpoints: CheckpointManager
    snapshots: Snapshots
    share_directory: Callable[[Path], Path]
    _can_use_own_resume = has_own_resume = may_be_dry_run = False

    def find(
        self,
        client: SessionClient,
        named: Path | None,
        read_step: Callable[[Path], int],
        own_step: int,
        repeatable_steps: int,
    ) -> Start:
        """Return where the call starts. Collective.

        See `TrainingSession.protect` for the arguments.
        """
        is_resumed = bool(own_step or named or script_files.current.get_loaded_step())
        lowest, lacks_resume, has_own_resume = self.group.all_reduce_max(
            [-own_step, self.call.plain_resume is not PlainResume.SCRIPT, is_resumed]
        )
        own_step, self._can_use_own_resume = -lowest, not lacks_resume
        self.has_own_resume = bool(has_own_resume) or self._can_use_own_resume
        damaged_step = self.runtime.config.identity.damaged_step
        if damaged_step and own_step <= damaged_step:  # The script may have saved the damage.
            self._can_use_own_resume = False
            repeatable_steps = max(repeatable_steps, own_step)
        # A snapshot follows each save of a script, so it is at most seconds older than the script's own state.
        latest = self.snapshots.latest if self.snapshots.is_enabled else None
        rollback = self._find_rollback(latest) if latest is not None else None
        if latest is not None and rollback is None:
            if not self._prefers_own_step(latest.world_size):
                return FromSnapshot(step=latest.step, world_size=latest.world_size)
            self.snapshots.drop()
        while (found := self._ask_rank_zero(named, read_step, own_step, repeatable_steps, rollback)).needs_repair:
            client.repair_checkpoints()
            self.group.barrier()
        self._go_back(found, has_skipped_snapshot=rollback is not None)
        self.may_be_dry_run = found.may_be_dry_run
        if found.stored_snapshot:
            return FromSnapshot(step=found.step, world_size=found.world_size, directory=found.stored_snapshot)
        if found.is_verified:
            return self._open_checkpoint(found)
        if found.path is not None or found.step or found.is_plain:
            return FromScript(step=found.step, path=found.path, is_plain=found.is_plain)
        return Fresh()

    def _find_rollback(self, snapshot: Label) -> Rollback | None:
        """Return the rollback that has given up a snapshot of this call, if there is one."""
        config = self.runtime.config
        rollback = config.identity.rules.find_rollback(identify_call(config.run.stage, snapshot.call))
        if rollback is None or not rollback.rejects(snapshot.step, snapshot.incarnation):
            return None
        return rollback

    def _go_back(self, found: StartingPoint, *, has_skipped_snapshot: bool) -> None:
        """Drop a snapshot that was given up, or raise InexactRecoveryError if `found` is too old. Collective."""
        # The job may fail here, or after a checkpoint has proved incomplete too, and must keep its newest state then.
        if has_skipped_snapshot and (found.refused is not None or found.is_verified):
            self.snapshots.store()
        if found.refused is not None:
            self.group.barrier()  # The first rank that fails ends the others.
            raise make_refusal(found.refused, found.step)
        if has_skipped_snapshot:
            self.snapshots.drop()

    def _open_checkpoint(self, found: StartingPoint) -> Start:
        """Make a verified checkpoint readable for this rank, and return the start from it. Collective."""
        assert found.path is not None and found.world_size is not None
        step, path, world_size = found.step, self.share_directory(found.path), found.world_size
        if self._uses_framework_resume and not found.is_finished:
            self.runtime.checks.add_not_restored(
                "whatever the framework's own resume leaves out", kind=Deviation.CHOSEN
            )
            return FromScript(step=step, path=path, is_plain=True)
        is_resized = world_size != self.group.world_size
        has_optimizers = find_tensors_file(path, self.group.rank, is_resized=is_resized) is not None
        if found.is_finished:
            return Finished(
                step=step, path=path, world_size=world_size, digest=found.digest, has_optimizers=has_optimizers
            )
        return FromCheckpoint(
            step=step, path=path, world_size=world_size, digest=found.digest, has_optimizers=has_optimizers
        )

    @property
    def _uses_framework_resume(self) -> bool:
        return self.runtime.config.identity.source.is_incomplete and self.call.plain_resume is PlainResume.FRAMEWORK

    def _prefers_own_step(self, world_size: int | None) -> bool:
        """Return whether the script has resumed by itself, and state from this many ranks would lack its position."""
        is_lost = self.runtime.config.identity.source.is_incomplete or world_size != self.group.world_size
        return is_lost and self._can_use_own_resume

    def _refuse_to_start_over(self) -> None:
        """Raise EntrypointError if updated code does not recognize the state that it is meant to continue."""
        if misfit := self.checkpoints.describe_misfit(has_other_snapshot=self.snapshots.has_other_call):
            raise EntrypointError(
                f"the updated code cannot continue from the job's state, because {misfit}. Undo that change, or start "
                "a new job to train from step 0"
            )

    def _ask_rank_zero(
        self,
        named: Path | None,
        read_step: Callable[[Path], int],
        own_step: int,
        repeatable_steps: int,
        rollback: Rollback | None,
    ) -> StartingPoint:
        result = None
        uses_snapshots = self.snapshots.is_enabled and not self._uses_framework_resume
        if self.group.is_rank_zero:
            if self.runtime.config.identity.is_updating:
                self._refuse_to_start_over()
            found = self.checkpoints.restore(
                named,
                read_step,
                own_step=own_step,
                repeatable_steps=repeatable_steps,
                prefers_own_step=self._prefers_own_step,
                has_later_call=self.snapshots.has_other_call,
                snapshot_owner=self.snapshots.owner if uses_snapshots else 0,
                num_shards=self.call.num_shards or 1,
                rollback=rollback,
                loaded_step=script_files.current.get_loaded_step(),
            )
            result = _SearchResult(found, self.checkpoints.find_call_name())
        result = self.group.broadcast(result, _SearchResult)
        self.checkpoints.call_name = result.call_name
        return result.point
