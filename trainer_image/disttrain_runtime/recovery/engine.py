"""The recovery engine behind a `Task`: a retry loop around the train function, and the work between steps.

`run` forms a process group, gives every rank the same state and calls the train function. If a peer fails, the rank
keeps its state, waits for the agent to assign it to the next group and starts over. State comes from the cheapest
source that has it: a surviving replica, a buddy's copy of a shard, or a checkpoint.

The train function brackets each step with `begin_step` and `end_step`. At a sync point the ranks exchange
`ControlFlags` and then all do the same: check the replicas, save, evaluate, report or stop.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from disttrain_contract.env import ResumePolicy
from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.buffers import ExistingCopy
from disttrain_runtime.checkpoint.checkpointer import Checkpointer
from disttrain_runtime.checkpoint.lazy import read_tensors
from disttrain_runtime.checkpoint.state import RECORD_KEY
from disttrain_runtime.distributed.group import Group, destroy_groups, leave_group
from disttrain_runtime.distributed.state_transfer import (
    NO_STATE,
    TransferPlan,
    plan_state_transfer,
    replicate_state,
)
from disttrain_runtime.errors import PeerGoneError, RecoveryError, StateMismatchError, TrainingStopped
from disttrain_runtime.rank.checks import Check
from disttrain_runtime.rank.progress import ProgressTracker
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.buddy import BuddyCopies, BuddyReplication
from disttrain_runtime.recovery.consistency import ConsistencyCheck, digest_tensors
from disttrain_runtime.recovery.coordinator import ControlFlags, Coordinator
from disttrain_runtime.recovery.loop import run_in_groups, stop_group, to_optional_step
from disttrain_runtime.recovery.snapshot.modules import ModuleSnapshot
from disttrain_runtime.recovery.state import TrainingState
from disttrain_runtime.recovery.verifier import TRACKED_STATE, RestoreVerifier

logger = logging.getLogger(__name__)


class TrainingHooks:
    """Work that a client adds at sync points. Every hook runs on all ranks and may communicate."""

    def on_restore(self, engine: RecoveryEngine) -> None:
        """Run once per process group, when all ranks have the state of the same step."""

    def on_resume(self, engine: RecoveryEngine) -> None:
        """Run after `on_restore`, unless the sync point of the restored step was interrupted and is repeated."""

    def on_sync_point(self, engine: RecoveryEngine) -> None:
        """Run at every sync point, before a checkpoint is saved."""

    def before_save(self, engine: RecoveryEngine) -> None:
        """Run before a checkpoint is saved, whose commit deletes older ones."""

    def evaluate(self, engine: RecoveryEngine, *, is_final: bool) -> bool:
        """Evaluate if that is due, after any checkpoint. Return True to have progress reported at once."""
        return False

    def extend_progress(self, engine: RecoveryEngine, progress: Progress, *, is_final: bool) -> Progress:
        """Return the progress report with the client's metrics added."""
        return progress


class RecoveryEngine:
    """Runs a train function to completion across any number of process groups.

    Attributes:
        step: The number of completed steps, or NO_STATE.
        last_sync_step: The step of the last sync point, from which training resumes after a failure.
        total_steps: The step at which training ends, if it is known. Hooks may change it on all ranks together.
        group: The current process group. Like `progress`, it is replaced for each group.
    """

    group: Group
    progress: ProgressTracker

    def __init__(
        self, runtime: RankRuntime, state: TrainingState, hooks: TrainingHooks, total_steps: int | None
    ) -> None:
        self._runtime = runtime
        self._state = state
        self._hooks = hooks
        self._heartbeat = runtime.heartbeat
        self._clock = runtime.clock
        self.checks = runtime.checks
        self.total_steps = total_steps
        self.step = self.last_sync_step = NO_STATE
        # The last step whose sync point ran to its end, so that everything due was saved, evaluated and reported.
        self._last_finalized_step = NO_STATE
        self._step_start = 0.0
        self._is_overwritten = False
        """Whether a transfer has ever written into the live tensors, which then no longer hold the initial state."""
        self._coordinator = Coordinator()
        self._verifier = RestoreVerifier(state, self.checks)
        engine = weakref.proxy(self)  # A reference cycle would keep the model alive after training.
        self.checkpointer = Checkpointer(
            runtime.config,
            state,
            runtime.reporter,
            runtime.heartbeat,
            self._verifier.record_state,
            runtime.is_cancelled,
            lambda: engine._copy_shard(),
        )
        self._buddies: BuddyReplication | None = None
        if state.shards is not None:
            copies = BuddyCopies(runtime.config.run.buddy_every_steps, self._clock)
            checkpointer = self.checkpointer
            copies.is_being_saved = lambda: checkpointer.is_writing_shard
            self._buddies = BuddyReplication(state.shards, copies)
        self._copies = self._buddies.copies if self._buddies is not None else None
        self._reported_obstacle: str | None = None

    @property
    def is_complete(self) -> bool:
        """Whether `total_steps` has been reached."""
        return self.total_steps is not None and self.step >= self.total_steps

    # The retry loop

    def run(self, train: Callable[[], None]) -> None:
        """Call `train` once per process group until it returns, and save the result.

        Raises:
            TrainingStopped: This rank or a peer received SIGTERM. The state has been saved if that was possible.
            Exception: A failure of this rank, or of a peer if no agent can replace it. The agent was notified.
        """
        try:
            run_in_groups(self._runtime, self, lambda: self.run_in_group(self._runtime.form_group(), train))
        except TrainingStopped:
            leave_group()
            raise
        self._runtime.finish()

    def run_in_group(self, group: Group, train: Callable[[], None]) -> None:
        """Restore the state in `group`, call `train` and save the result. Collective.

        After a failure this can be called again with another group. Only the work since the last sync point is lost.
        """
        self.checks.reset(keeps_state=self.last_sync_step != NO_STATE)
        self._join(group)
        is_finalized = self._restore_state()
        self.checks.set_restored_step(self.step)
        state = self._state
        self._consistency = ConsistencyCheck(
            group, state.replicated_tensors, self._clock, state.rank_local_tensors, check_at_once=not self.step
        )
        destroy_groups()  # The state may have referenced the previous group until now.
        self._hooks.on_restore(self)
        self.progress = ProgressTracker(group, self._heartbeat, self._clock)  # Recovery does not count as training.
        self._coordinator.reset()
        if is_finalized:
            self._hooks.on_resume(self)
        else:
            self._run_sync_point()
        self.progress.report_next_step(self.step)
        self._heartbeat.enter(Phase.LOADING, self.step)
        state.begin_training(self.step)
        train()
        self._finish()

    # The methods of `GroupClient`

    def release_group(self) -> int:
        """Return the step to which the state can be rolled back, or NO_STATE."""
        if self.last_sync_step != NO_STATE and not self._state.can_roll_back():
            self.last_sync_step = NO_STATE
            self._last_finalized_step = NO_STATE
        return self.last_sync_step

    def handle_failure(self, error: BaseException) -> None:
        """Report the error that ends training, and wait for the writes that are in progress."""
        self._runtime.report_failure(error, to_optional_step(self.step))
        self.checkpointer.wait_for_writes()

    def save_without_group(self, *, is_awaited: bool) -> None:
        """Save this rank's state, if it is finite, when the rank must stop between two groups."""
        if self.last_sync_step == NO_STATE:
            self.checkpointer.wait_for_writes()
        elif self._roll_back_for_save():
            self.checkpointer.save_without_group(self.last_sync_step, self._clock(), is_awaited=is_awaited)

    def _roll_back_for_save(self) -> bool:
        """Return to the last sync point, and return whether its state is finite."""
        state = self._state
        state.rollback()
        # The save would record the digests of a wrong result.
        self._verifier.verify_transfer("this rank's snapshot", {})
        return digest_tensors(state.replicated_tensors())[1] and digest_tensors(state.rank_local_tensors())[1]

    # Restoring the state in a new group

    def _join(self, group: Group) -> None:
        self.group = group
        if self.step != NO_STATE:
            self._signal_transfer()  # The agent then detects a hang in seconds, not after the hour of a first start.
        self._state.join(group)
        if self._state.module_snapshot is not None:
            self._state.module_snapshot.join(group)
        if self._buddies is not None:
            self._buddies.join(group)
        self.checkpointer.join(group, self._runtime.config.identity)

    def _restore_state(self) -> bool:
        """Bring all ranks to the same step, and return whether the sync point of that step was finalized."""
        self._runtime.handle_sigterm()
        self._signal_transfer()
        if self._buddies is not None:
            return self._restore_shards(self._buddies)
        rows = self.group.all_gather_ints([self.last_sync_step, self._last_finalized_step, self._is_overwritten])
        plan = plan_state_transfer([sync_step for sync_step, _, _ in rows], self.group.local_world_size)
        if plan is None:
            return self._restore_checkpoint(is_required=any(is_overwritten for _, _, is_overwritten in rows))
        if self.group.rank in plan.sources:
            self._receive_state(plan)
        else:
            self._state.rollback()
            self._verify_load("this rank's snapshot", {})
            if self._state.module_snapshot is not None:
                self._state.module_snapshot.report()
            if self.group.rank in plan.sources.values():
                state = {**self._state.state_dict(), RECORD_KEY: self._verifier.record_state()}
                replicate_state(state, self._state.frozen_tensors(), plan, self.group, self._signal_transfer)
        self._resume_from_memory(plan.step, "survivor")
        return max(finalized for rank, (_, finalized, _) in enumerate(rows) if rank not in plan.sources) >= self.step

    def _receive_state(self, plan: TransferPlan) -> None:
        targets = {}
        # Strategies without roots combine what they receive with this rank's own values.
        if self._state.find_roots() is not None:
            self.checkpointer.wait_for_copy()
            self.last_sync_step = NO_STATE
            self._is_overwritten = True
            objects: Mapping[str, Any] = self._state.live_objects()
            targets = {name: target.state_dict() for name, target in objects.items()}
        self._last_finalized_step = NO_STATE
        state = replicate_state(targets, self._state.frozen_tensors(), plan, self.group, self._signal_transfer)
        record = state.pop(RECORD_KEY)
        self._state.load_state_dict(state)
        self._verify_load(f"the state of rank {plan.find_survivor(self.group.rank)}", record)
        self._load_tracked_state(record, is_older=False)

    def _restore_shards(self, buddies: BuddyReplication) -> bool:
        restored = buddies.restore(self.last_sync_step, self.checkpointer.last_saved_step, self._signal_transfer)
        if restored is None:
            self.last_sync_step = NO_STATE  # The shard is given up even if loading the checkpoint is interrupted.
            return self._restore_checkpoint()
        step, source = restored
        self._verify_load(f"a shard from a {source}", {})
        self._last_finalized_step = min(self._last_finalized_step, step)
        self._resume_from_memory(step, source)
        return max(self.group.all_gather_int(self._last_finalized_step)) >= step

    def _restore_checkpoint(self, *, is_required: bool = False) -> bool:
        self._heartbeat.enter(Phase.STARTING)  # Reading a checkpoint may take very long.
        self._verifier.clear()
        try:
            step = self.checkpointer.restore(self._clock())
            if (record := self.checkpointer.loaded_record) is None:
                if is_required:
                    raise RecoveryError("no rank has usable state and there is no checkpoint, so the processes restart")
                self._verifier.clear()  # Sharing the initial state is no recovery.
            else:  # All ranks fail together, because one that went on would save the same state again.
                self._verifier.verify_checkpoint(record, self.group)
        except StateMismatchError as error:
            self.checkpointer.reject_loaded(str(error))
            raise
        self._load_tracked_state(record or {}, is_older=True)
        self._verifier.world_size = self.checkpointer.loaded_world_size
        self.step = self.last_sync_step = self._last_finalized_step = step
        self._state.on_load_checkpoint(self.step)
        return True

    def _load_tracked_state(self, record: Mapping[str, Any], *, is_older: bool) -> None:
        state = self._state
        config = self._runtime.config
        if state.module_snapshot is None and (roots := state.find_roots()) is not None:
            allows_changes = config.run.checkpoint.resume == ResumePolicy.ALWAYS
            state.module_snapshot = ModuleSnapshot(roots, self.group, self.checks, allows_changes=allows_changes)
        if state.module_snapshot is not None:
            state.module_snapshot.load(read_tensors(record.get(TRACKED_STATE, {})), is_older=is_older)

    def _verify_load(self, source: str, record: Mapping[str, Any]) -> None:
        """Verify state from memory, and give it up if it is wrong, so that it is neither saved nor sent."""
        self._signal_transfer()
        try:
            self._verifier.verify_transfer(source, record)
        except StateMismatchError:
            self.last_sync_step = NO_STATE
            raise

    def _resume_from_memory(self, step: int, source: str) -> None:
        if not step:
            self._verifier.clear()  # No rank had any state of its own yet.
        elif self.group.is_rank_zero and source == "survivor" and self.last_sync_step != step:
            self._verifier.has_peer_buffers = True
        self.step = self.last_sync_step = step
        self._heartbeat.enter(Phase.SAVING)  # Rank zero claims the volume, which may be slow.
        self.checkpointer.resume(step, source)
        self._signal_transfer()

    def _signal_transfer(self) -> None:
        self._heartbeat.enter(Phase.STATE_TRANSFER)

    # Buddy copies

    def _copy_shard(self) -> ExistingCopy | None:
        """Start copying this rank's shard to its buddy, if the group makes copies. Collective.

        Each save calls this and is written from the result, so no copy is older than a checkpoint.
        """
        if (buddies := self._buddies) is None:
            return None
        if buddies.copies.is_active:
            self._signal_transfer()  # The previous copy may still be in flight.
        existing = buddies.replicate(self.step, self._signal_transfer)
        self._report_obstacle(buddies.copies)
        return existing

    def _maintain_copies(self, flags: ControlFlags) -> None:
        """Make a copy if one is due, or else check with each report that the copies still fit. Collective."""
        if (copies := self._copies) is None or copies.last_step == self.step:
            return
        if flags.copy:
            self._copy_shard()
        elif flags.report:
            copies.check_memory(dict)
            self._report_obstacle(copies)

    def _report_obstacle(self, copies: BuddyCopies) -> None:
        if copies.obstacle == self._reported_obstacle:
            return
        self._reported_obstacle = copies.obstacle
        if copies.obstacle and self.group.is_rank_zero:
            logger.warning("%s", copies.note)
        # Each group tries again, so it is also reported that there is no obstacle.
        self._runtime.reporter.report_instrumentation(
            Instrumentation(integration="Task", recovery=RecoveryMode.IN_PROCESS, message=copies.note)
        )

    # Steps

    def begin_step(self) -> None:
        """Start a step.

        Raises:
            PeerGoneError: The group is superseded. Between sync points, no collective would reveal that.
        """
        if self._runtime.is_superseded():
            raise PeerGoneError("the process group was replaced by a newer incarnation")
        state = self._state
        step = self.step + 1
        state.begin_step(self.step)
        self._coordinator.discard()
        overlaps = self._coordinator.overlaps_step and not state.lockstep
        if overlaps and self._is_exchange_due(step) and state.is_sync_step(step):
            self._start_exchange(step)
        self._step_start = self._clock()

    def before_update(self) -> None:
        """Wait until the state may change. Call this when the gradients are reduced, before the optimizer uses them."""
        self.checkpointer.wait_for_copy()
        if self._state.module_snapshot is not None:
            self._state.module_snapshot.before_update()
        else:
            self.group.wait_for_device()
        if self._state.lockstep:
            self._start_exchange(self.step + 1)
            self._coordinator.wait()

    def end_step(self) -> None:
        """Count the step as completed and run its sync point, if it has one. Collective at a sync point."""
        state = self._state
        self.step += 1
        self._heartbeat.announce_step(self.step)
        if state.is_sync_step(self.step):
            if state.module_snapshot is not None:
                state.module_snapshot.capture()
            self.last_sync_step = self.step
            self._heartbeat.enter(Phase.COORDINATING, self.step)
            self.checkpointer.prepare(has_copy=self._copies is not None and self._copies.is_active)
            self._coordinator.step_seconds = self._clock() - self._step_start
            if self.checks.is_pending:
                self._verifier.report(self.group, has_trained=True)
                self._publish_checks()
                if self._copies is not None and not self._copies.is_active:
                    self._copies.discard()  # They would become older than a checkpoint.
            self._verifier.world_size = self.group.world_size
            self._run_sync_point()
        self._heartbeat.enter(Phase.LOADING, self.step)

    # Sync points

    def _is_exchange_due(self, step: int) -> bool:
        return self._coordinator.is_due(step) or step == self.total_steps

    def _start_exchange(self, step: int) -> None:
        """Start agreeing on what happens after `step`. Whatever depends on a clock is decided by rank zero."""
        group = self.group
        copies = self._copies
        checkpointer = self.checkpointer
        stop = group.rank + 1 if self._runtime.stop_requested else 0
        flags = ControlFlags(stop=stop, writing=checkpointer.is_writing_shard)
        if group.is_rank_zero:
            now = self._clock()
            until_copy = copies.steps_until_due(step) if copies is not None else None
            flags = replace(
                flags,
                save=checkpointer.poll_save_due(step, now),
                report=self.progress.is_report_due(step, now),
                check=self._consistency.is_due(now),
                copy=copies is not None and copies.is_due(step, now),
                overlap=self._coordinator.should_overlap(),
                skip=self._coordinator.steps_to_skip(checkpointer.steps_until_due(step, now), until_copy),
            )
        self._coordinator.start(group, flags)

    def _run_sync_point(self) -> None:
        step = self.step
        flags = ControlFlags()
        if not self._coordinator.is_started and self._is_exchange_due(step):
            self._start_exchange(step)
        if self._coordinator.is_started:
            flags = self._coordinator.finish(step)
            self.checkpointer.commit_shards(flags.writing)
            flags = replace(flags, copy=flags.copy and not flags.writing)  # A writer is reading the last copy.
        now = self._clock()
        is_last = self.is_complete
        if flags.check or flags.save or flags.copy or flags.stop or is_last:  # Nothing is saved unchecked.
            self._consistency.check(step)
        self._hooks.on_sync_point(self)
        if is_last:
            return  # `_finish` saves this step, and completing is better than stopping.
        if flags.save:
            self._heartbeat.enter(Phase.SAVING)
            self._hooks.before_save(self)
            self.checkpointer.save(step, now)
        if flags.stop:
            self._stop(flags.stop - 1)
        has_evaluated = self._hooks.evaluate(self, is_final=False)
        if has_evaluated or flags.report:
            self._report(now)
        if has_evaluated and (snapshot := self._state.module_snapshot) is not None:
            snapshot.exchange()  # A finalized evaluation is not repeated, so its changes must not be undone.
            snapshot.capture()
        self._last_finalized_step = step
        self._maintain_copies(flags)

    def _publish_checks(self) -> None:
        """Compare the replicas, and report what the recovery has verified, if there was one. Collective."""
        self._consistency.check(self.step)
        if self.group.world_size > 1 and self._state.replicated_tensors():
            self.checks.add_passed(Check.REPLICAS)
        self.checks.publish(self.group)

    def save_best(self) -> None:
        """Save the current step, which has the best evaluation so far. Collective."""
        self._consistency.check(self.step)
        self._heartbeat.enter(Phase.SAVING)
        self.checkpointer.save_best(self.step, self._clock(), self._runtime.is_superseded)

    def _report(self, now: float, *, is_final: bool = False) -> None:
        self._heartbeat.enter(Phase.REPORTING)
        with self.progress.measure_report(self.step, now):
            progress = replace(
                self.progress.collect(self.step),
                total_steps=self.total_steps,
                unchanged_since=self._consistency.unchanged_since,
                parameters_changed=self._consistency.parameters_changed,
            )
            progress = self._hooks.extend_progress(self, progress, is_final=is_final)
            traffic = self.progress.measure_traffic(self._runtime.sockets, self.step)
        if self.group.is_rank_zero:
            progress = replace(progress, metrics={**progress.metrics, **traffic})
            self._runtime.reporter.report_progress(progress, is_final=is_final)

    def _stop(self, stopping_rank: int) -> None:
        """Save the current step and end the group, because `stopping_rank` received SIGTERM. Never returns."""
        self._report(self._clock(), is_final=True)
        self._heartbeat.enter(Phase.SAVING)
        self._hooks.before_save(self)
        stop_group(self._runtime, self, stopping_rank, self._save_before_stop)

    def _save_before_stop(self, is_exiting: bool) -> None:
        save = self.checkpointer.save_before_exit if is_exiting else self.checkpointer.save_before_reconfigure
        save(self.step, self._clock())
        if self._copies is not None:
            self._copies.wait()

    def _finish(self) -> None:
        """Save the result before anything else can fail, and keep every rank in the group until all are done."""
        now = self._clock()
        with self.progress.paused():  # Otherwise the time for the disk and remote storage would look like slow steps.
            self._heartbeat.enter(Phase.SAVING)
            self._hooks.before_save(self)
            if self.checks.is_pending:
                self._verifier.report(self.group, has_trained=False)
            self._publish_checks()
            if self._state.module_snapshot is not None:
                self._state.module_snapshot.finish()
            self.checkpointer.save_final(self.step, now)
            self._heartbeat.enter(Phase.REPORTING)  # The agent must see that the others only wait for rank zero.
            if self._copies is not None:
                self._copies.wait()
            self.group.barrier()
        self._hooks.evaluate(self, is_final=True)
        self._report(now, is_final=True)
        self._heartbeat.enter(Phase.REPORTING)
        self.group.barrier()
