"""`SnapshotTaker`: copies the state of one training call into the pod's memory between two steps, in four stages.

1. **Capture.** Each rank lists its live tensors and its other state.
2. **Plan.** The ranks divide the tensors that replicas share. Rank zero decides whether the memory suffices for two
   generations (the new snapshot beside the previous one), for one, or for none.
3. **Copy.** Each rank writes its parts into the files.
4. **Commit.** The files get a label, which makes them a snapshot, and are sent to other pods, the buddies.

`take_blocking` makes training wait for the copy. `start_in_background` leaves the last three stages to a thread, which
runs during the next step. That thread cannot examine the state of the sync point again, so it discards its copy if
anything is unexpected. A blocking snapshot then follows and deals with the cause.

All ranks must enter the same collectives. A rank therefore shares a problem of its own with the others instead of
returning early.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

from torch import Tensor

from disttrain_contract.env import estimate_handover_seconds
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.memory_file import Label, identify_stage
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.errors import is_device_failure, is_peer_failure
from disttrain_runtime.recovery.client import Capture, SessionClient
from disttrain_runtime.recovery.saving.save import TakenSnapshot
from disttrain_runtime.recovery.snapshots.allocation import Allocation
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy, CopyOutcome, DeferredCheck
from disttrain_runtime.recovery.snapshots.budget import PlanDecision
from disttrain_runtime.recovery.snapshots.deferred import DeferredState, TensorSelector, find_blocker
from disttrain_runtime.recovery.snapshots.pending import PendingCopy
from disttrain_runtime.recovery.snapshots.placement import SMALL_PART_BYTES
from disttrain_runtime.recovery.snapshots.saved import CALL_KEY, CHECKED_KEY, CHECKSUMS_KEY, POSITION_KEY, STATE_KEY
from disttrain_runtime.recovery.snapshots.schedule import Blocker, SnapshotHistory
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.snapshots.writer import ReadDigests, SnapshotWriter, WritePlan
from disttrain_runtime.recovery.sync.comparison import start_comparison
from disttrain_runtime.recovery.tracking.records import PackedRecord, add_checksums
from disttrain_runtime.serialization.deferred_reads import defer_reads
from disttrain_runtime.serialization.digests import SMALL_BYTES, hash_contents
from disttrain_runtime.serialization.packed import FlatState, Name, PackingPlan
from disttrain_runtime.serialization.parts import identify_view
from disttrain_runtime.system.lookups import allow_changes

logger = logging.getLogger(__name__)

MIN_BACKGROUND_BYTES = 32 * 1024 * 1024
"""A smaller state is copied at once. That takes no longer than to describe it."""
_BACKGROUND_ALLOCATION_BYTES = 4 * SMALL_PART_BYTES
"""From this size on, new pages are allocated while training goes on. That takes much longer than to fill them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Captured:
    """The state of one rank at a sync point, with its live tensors.

    Attributes:
        label: The label that the files get when the snapshot is committed.
        client: The position and the state that the framework or the loop has provided.
        record: The state that the runtime tracks itself, such as the optimizers.
        state: Both as named tensors and other values, which is what the files hold.
        omitted: The frozen weights that are not copied, each with its reference.
        stable: The large tensors that are expected to stay unchanged until the optimizer's next update.
        checksums: The checksums with which a restore is verified. They are empty unless the snapshot blocks.
        problem: Why the state cannot be copied, or an empty string. The state is then empty.
    """

    label: Label
    client: Capture
    record: PackedRecord
    state: FlatState
    omitted: Mapping[Name, str]
    stable: Collection[Name] = ()
    checksums: Mapping[str, Any] = field(default_factory=dict)
    problem: str = ""


class SnapshotTaker:
    """Takes the snapshots of one call on one rank. The constructor is a collective.

    Attributes:
        has_turns: Whether the last plan gives each background snapshot to only half of the pods.
    """

    def __init__(self, snapshots: Snapshots) -> None:
        self._snapshots = snapshots
        self._runtime, self._group, self._checkpoints = snapshots.runtime, snapshots.group, snapshots.checkpoints
        self._schedule, self._budget = snapshots.schedule, snapshots.budget
        self._writer = SnapshotWriter(snapshots.group, snapshots.memory)
        self._selector = TensorSelector()
        self._packing_plans: dict[str, PackingPlan] = {}
        self._unshared: set[Name] = set()
        """The tensors that were in no shared part of the last blocking snapshot."""
        self.has_turns = False

    # Blocking snapshots

    def take_blocking(
        self, client: SessionClient, step: int, began: float, *, can_wait: bool, stop_at: float | None
    ) -> TakenSnapshot | None:
        """Copy the present state while training waits. Collective, at a sync point after a review.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            can_wait: Whether the first one may be left to a later step, for its memory or for a copy in the background.
            stop_at: If the ranks stop next, the reading of the clock at which a pod is lost, or infinity. The only
                generation is not overwritten unless its successor is expected to be complete by then.

        Returns:
            The state, from which a checkpoint can be written, or None if no snapshot was taken. If none can be taken
            later either, `obstacle` says why.
        """
        snapshots, is_stop = self._snapshots, stop_at is not None
        snapshots.wait_for_files()
        captured = self._capture(client, step, is_blocking=True, is_stop=is_stop)
        seconds_left = math.inf if stop_at is None else stop_at - self._runtime.clock()
        plan, decision = self._plan(captured, _hash_each, seconds_left)
        self._checkpoints.expect_bytes(plan.group_bytes)
        snapshots.disable(decision.obstacle)
        if snapshots.obstacle:
            return None

        self._budget.shortage = decision.shortage
        overwrites_only_snapshot = bool(self._budget.shortage) and snapshots.latest is not None
        if overwrites_only_snapshot and decision.is_too_slow:
            # A drained pod would be killed halfway, and the job would have neither the old snapshot nor the new one.
            return None

        is_first_plan = not self._budget.total_bytes
        self._budget.record_sizes(plan)
        self.has_turns = plan.has_turns
        self._unshared = plan.state.tensors.keys() - plan.shared.keys()
        self._schedule.layout_obstacle = _find_layout_obstacle(plan)
        # The files of a new pod are empty, and training need not wait while the kernel provides their pages.
        needs_pages = is_first_plan and decision.missing_bytes > _BACKGROUND_ALLOCATION_BYTES
        # After a recovery, the restored snapshot is one step old. It suffices until the next copy in the background.
        can_keep_restored = is_first_plan and snapshots.can_overlap
        if can_wait and (needs_pages or can_keep_restored):
            snapshots.allocation = Allocation(plan, self._group.rank)
            if can_keep_restored:
                self._schedule.taken_at = self._runtime.clock()
            return None

        self._writer.copy(plan, lambda file, packed: file.write_tensors(packed, snapshots.signal_transfer))
        self._schedule.track_transfer(
            self._commit(plan, captured.checksums, snapshots.signal_transfer, is_blocking=True)
        )
        if needs_pages and not is_stop:  # The optimizer would wait for the pages of the second generation.
            snapshots.allocation = Allocation(plan, self._group.rank)
        self._end_blocking(began)

        # If all snapshots block, this one replaces a periodic one, for which training would have waited too.
        added_seconds = 0.0 if self._schedule.describe_blocking() else self._schedule.taken_at - began
        return TakenSnapshot(
            position=captured.client.position,
            state=captured.client.state,
            checked=add_checksums(captured.record.state, captured.checksums),
            open_source=lambda is_cancelled: snapshots.open_latest().open_source(plan.state, is_cancelled),
            added_seconds=added_seconds,
        )

    def postpone(self, began: float) -> None:
        """Count the review since `began` as a blocking snapshot, and expect the next review to block as well."""
        self._end_blocking(began)
        self._schedule.is_postponed = True

    def _end_blocking(self, began: float) -> None:
        """Record the cost of a blocking snapshot, and count it toward the next attempt in the background."""
        self._schedule.end_pause(began, is_blocking=True, is_busy=self._snapshots.is_busy)
        may_retry_background = self._schedule.mode.add_blocking()
        if may_retry_background:  # What spoke against it may have passed, so it is measured afresh.
            self._selector.clear_exclusions()
            self._schedule.costs.history = replace(self._schedule.costs.history, background_costs=())

    # Snapshots in the background

    def start_in_background(
        self,
        client: SessionClient,
        step: int,
        began: float,
        start_check: Callable[[], DeferredCheck],
        *,
        is_for_save: bool = False,
    ) -> TakenSnapshot | None:
        """Capture and hash the present state, and start a thread that copies its large tensors during the next step.

        Collective, at a sync point at which `can_overlap` is true. The optimizer's next update waits for the copy.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            start_check: Begins the review, without which the copy does not become a snapshot.
            is_for_save: Whether a checkpoint is to be written from it.

        Returns:
            With `is_for_save`, the state, or None on all ranks if any could not capture it.
        """
        self._snapshots.wait_for_files()
        captured = self._capture(client, step, is_blocking=False)
        live = dict(captured.state.tensors) if is_for_save else {}  # The thread replaces some of them by copies.
        state, blocker = self._defer_tensors(captured)
        must_wait = blocker is not Blocker.NONE
        read_checksums = None
        with defer_reads(state.list_reads()):
            check = start_check()
            with _log_copy_errors():
                read_checksums = captured.record.start_checksums()
        # Without an idle core, the thread slows training more than a pause does. Rank zero's timing decides.
        if self._group.is_rank_zero and self._schedule.costs.history.is_blocking_cheaper:
            blocker = max(blocker, Blocker.COST)
        write = partial(self._write_in_background, captured, state, read_checksums, check, blocker)
        taken = None
        if is_for_save:
            pending = PendingCopy()
            taken = self._describe_pending(captured, live, read_checksums, pending)
            write = partial(self._write_for_save, write, pending)
        copy = BackgroundCopy(write, state.list_storages(), self._runtime.heartbeat, self._snapshots.call.device)
        self._snapshots.copy = copy
        self._schedule.end_pause(began, is_blocking=False, is_busy=self._snapshots.is_busy)
        if must_wait:  # This rank still uses the thread, because the threads of the other ranks communicate with it.
            copy.wait_for_release()
        return None if taken is None else replace(taken, added_seconds=self._runtime.clock() - began)

    def _describe_pending(
        self,
        captured: _Captured,
        live: Mapping[Name, Tensor],
        read_checksums: Callable[[], dict[str, Any]] | None,
        pending: PendingCopy,
    ) -> TakenSnapshot | None:
        """Return the state of a copy that is about to start, or None if any rank will discard it. Collective."""
        if self._group.all_reduce_max([read_checksums is None or bool(captured.problem)])[0]:
            return None
        assert read_checksums is not None
        return TakenSnapshot(
            position=captured.client.position,
            state=captured.client.state,
            checked=add_checksums(captured.record.state, read_checksums()),  # `DeferredState` has hashed the tensors.
            open_source=partial(pending.open_source, live, captured.omitted),
            confirm=pending.wait,
            is_discarded=pending.is_discarded,
        )

    def _write_for_save(
        self, write: Callable[[BackgroundCopy], CopyOutcome], pending: PendingCopy, copy: BackgroundCopy
    ) -> CopyOutcome:
        """Call `write`, and tell the checkpoint where its tensors are before another snapshot can be the newest."""
        regions = None
        try:
            outcome = write(copy)
            if outcome.record_review is not None and not self.has_turns:
                regions = self._snapshots.open_latest().locate_tensors()
            return outcome
        finally:
            pending.end(regions)

    def _defer_tensors(self, captured: _Captured) -> tuple[DeferredState, Blocker]:
        """Prepare the tensors for the thread. Return them, and the reason why this rank must wait for it, if any."""
        device = self._snapshots.call.device
        blocker = find_blocker(captured.state, {*captured.stable, *captured.omitted})
        if blocker is Blocker.NONE:
            with _log_copy_errors():
                return DeferredState(captured.state, captured.stable, captured.omitted, device), Blocker.NONE
            blocker = Blocker.ERROR  # For example, there was no memory for the tensors that are copied at once.
        return DeferredState(captured.state, deferred=None, omitted=captured.omitted, device=device), blocker

    def _write_in_background(
        self,
        captured: _Captured,
        state: DeferredState,
        read_checksums: Callable[[], dict[str, Any]] | None,
        check: DeferredCheck,
        blocker: Blocker,
        copy: BackgroundCopy,
    ) -> CopyOutcome:
        """Plan and copy a snapshot, and commit it if it is right on all ranks. Collective, in the thread of the copy.

        Args:
            captured: The state at the sync point.
            state: Its tensors with their digests from that time.
            read_checksums: Returns the checksums with which a restore is verified. None if computing them has failed.
            check: Finishes the review, which looks for NaN and for differing replicas.
            blocker: Why this rank wants the next snapshots to block, if it does.
            copy: Holds back the optimizer until it is released.
        """
        checksums = None  # They stay None unless this rank completes its copy.
        is_fetched = False
        with ExitStack() as stream:
            with _log_copy_errors():
                stream.enter_context(state.use_own_stream())
                state.fetch()
                is_fetched = True
            plan, decision = self._plan(captured, partial(_predict_digests, self._unshared), math.inf)
            if _can_copy_in_background(plan, decision, self._budget.shortage):
                if is_fetched and read_checksums is not None:
                    with _log_copy_errors():
                        self._copy_and_check(plan, state, copy)
                        checksums = read_checksums()
                if checksums is None:
                    blocker = Blocker.ERROR
        copy.release()  # Training also goes on if the copy was skipped or has failed.
        self._selector.exclude(state.rejected)

        is_intact = _is_copy_intact(captured, state, checksums)
        blocker, are_all_intact = self._compare_copies(plan, state, blocker, is_intact=is_intact)
        if not are_all_intact:
            return CopyOutcome(blocker=blocker)
        record_review = check(self._writer.group)
        if record_review is None:  # The state may be damaged, and only a blocking review can examine it.
            return CopyOutcome(blocker=blocker)

        assert checksums is not None, "an intact copy has checksums"
        self._budget.record_sizes(plan)
        self.has_turns = plan.has_turns
        transfer = self._commit(plan, checksums, copy.note_chunk, is_blocking=False)
        return CopyOutcome(blocker=blocker, record_review=record_review, transfer=transfer)

    def _copy_and_check(self, plan: WritePlan, state: DeferredState, copy: BackgroundCopy) -> None:
        """Write the live tensors to the files, let the optimizer go on, and then check the written bytes."""
        copy.note_chunk()  # This raises if the copy was abandoned while the ranks made the plan.
        self._writer.copy(plan, partial(state.write, on_chunk=copy.note_chunk))
        copy.release_after(state.record_events())
        state.finish_writes()
        copy.release()
        state.check(copy.note_chunk)

    def _compare_copies(
        self, plan: WritePlan, state: DeferredState, blocker: Blocker, *, is_intact: bool
    ) -> tuple[Blocker, bool]:
        """Return the most serious blocker of all ranks, and whether all their copies can be used. Collective.

        The plan has assumed that the replicas still share the same large tensors, so their digests are compared too.
        """
        digests = {}
        for name, reference in plan.shared.items():
            if plan.state.tensors[name].nbytes > SMALL_BYTES:
                digests[reference] = state.get_digest(name).hex()
        finish_comparison = start_comparison(
            self._writer.group, [blocker, not is_intact], digests, self._snapshots.num_shards
        )
        comparison = finish_comparison()
        worst_blocker, has_wrong_copy = comparison.numbers
        return Blocker(worst_blocker), not has_wrong_copy and not comparison.differing

    # The stages of both kinds of snapshot

    def _capture(self, client: SessionClient, step: int, *, is_blocking: bool, is_stop: bool = False) -> _Captured:
        """List the live state without copying its tensors. An error of the script becomes the result's `problem`.

        Args:
            client: The training call.
            step: The number of completed steps.
            is_blocking: Whether to check the frozen weights and to compute the checksums now.
            is_stop: Whether the ranks stop after this snapshot.
        """
        label = self._build_label(step)
        checksums: Mapping[str, Any] = {}
        try:
            with nullcontext() if client.is_capture_read_only else allow_changes():
                own = client.capture()
            if is_blocking:
                self._snapshots.state.compare_frozen()
            record = self._snapshots.state.start_packing()
            call = _describe_call(self._checkpoints, step, self._schedule.export_history(is_stop=is_stop))
            state = FlatState(
                {POSITION_KEY: own.position, STATE_KEY: own.state, CHECKED_KEY: record.state, CALL_KEY: call},
                self._packing_plans,
            )
            omitted = _find_omitted(state, record.references)
            stable = self._selector.select(state)
            if is_blocking:
                checksums = record.start_checksums()()
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):  # Training could not go on either.
                raise
            return _Captured(
                label=label,
                client=Capture(position={}, state={}),
                record=PackedRecord({}, {}, [], lambda: dict),
                state=FlatState({}),
                omitted={},
                problem=f"the state cannot be copied ({error})",
            )
        return _Captured(
            label=label, client=own, record=record, state=state, omitted=omitted, stable=stable, checksums=checksums
        )

    def _plan(
        self, captured: _Captured, read_digests: ReadDigests, seconds_left: float
    ) -> tuple[WritePlan, PlanDecision]:
        """Return the plan for as many generations as fit, and rank zero's decision about it. Collective."""
        plan = self._writer.plan(captured.label, captured.state, captured.omitted, read_digests)
        is_too_slow = _estimate_seconds(plan, self._schedule.costs.history) > seconds_left
        has_snapshot = self._snapshots.latest is not None
        decision = self._budget.judge(
            self._writer.group, plan, captured.problem, has_snapshot=has_snapshot, is_too_slow=is_too_slow
        )
        fits_only_once = bool(decision.shortage) and not decision.obstacle
        if fits_only_once:
            plan = self._writer.keep_one_generation(plan)
        return plan, decision

    def _commit(
        self, plan: WritePlan, checksums: Mapping[str, Any], on_chunk: Callable[[], None], *, is_blocking: bool
    ) -> BackgroundTransfer | None:
        """Add the checksums and label the files. Return the transfer to the buddies if it goes on. Collective."""
        plan.state.add_values({CHECKSUMS_KEY: checksums})
        return self._writer.commit(plan, on_chunk, is_blocking=is_blocking)

    def _build_label(self, step: int) -> Label:
        previous = self._snapshots.memory.version
        return Label(
            incarnation=self._runtime.config.identity.incarnation,
            sequence=0 if previous is None else previous.sequence + 1,
            step=step,
            group=self._snapshots.memory.group_id,
            owner=self._snapshots.owner,
            call=self._checkpoints.call_number,
            stage=identify_stage(self._runtime.config.run.stage),
            world_size=self._group.world_size,
            num_shards=self._snapshots.num_shards,
            can_resize=int(self._snapshots.can_resize),
        )


def _describe_call(checkpoints: CheckpointManager, step: int, history: SnapshotHistory) -> str:
    """Return as JSON what the next process needs to continue the schedules."""
    schedule = checkpoints.committer.export_schedule()
    return json.dumps({"step": step, "name": checkpoints.call_name, "schedule": schedule, "history": asdict(history)})


def _can_copy_in_background(plan: WritePlan, decision: PlanDecision, shortage: str) -> bool:
    """Return whether the thread may carry out a plan, instead of leaving it to a blocking snapshot."""
    if decision.obstacle:  # Snapshots must end, which all ranks have to learn at the same step.
        return False
    if decision.shortage != shortage:  # Memory has become short, so a generation must be given up.
        return False
    return not plan.overwrites_own_parts  # A discarded copy would have destroyed the only snapshot.


def _estimate_seconds(plan: WritePlan, history: SnapshotHistory) -> float:
    """Return how long a blocking snapshot may take until the buddies have it."""
    if plan.is_small:
        transfer_seconds = 0.0
    elif history.transfer_seconds:
        transfer_seconds = history.transfer_seconds
    else:  # No transfer has been measured, and the link may be slow.
        transfer_seconds = math.inf
    return estimate_handover_seconds(history.get_cost(is_blocking=True), transfer_seconds)


def _is_copy_intact(captured: _Captured, state: DeferredState, checksums: Mapping[str, Any] | None) -> bool:
    """Return whether this rank's copy in the background has the complete state of the sync point."""
    if checksums is None:  # The copy was skipped, was abandoned or has failed.
        return False
    if state.rejected:  # A tensor is not finite, or has changed before the optimizer's update, as with SAM.
        return False
    # Frozen weights are left out of the copy, which is wrong if the script has changed one.
    return bool(checksums["frozen"] == captured.record.frozen)


def _find_omitted(state: FlatState, references: Mapping[Hashable, str]) -> dict[Name, str]:
    """Return the frozen weights with their references. They need no copy, because the next set-up loads them again."""
    if not references:
        return {}
    views = {name: identify_view(tensor) for name, tensor in state.tensors.items() if name[0] == STATE_KEY}
    return {name: references[view] for name, view in views.items() if view in references}


def _hash_each(tensors: Mapping[Name, Tensor]) -> dict[Name, bytes]:
    return dict(zip(tensors, hash_contents(list(tensors.values())), strict=True))


def _predict_digests(unshared: Collection[Name], tensors: Mapping[Name, Tensor]) -> dict[Name, bytes]:
    """Hash the small tensors. The large ones count as equal unless they have differed, which the copy then confirms."""
    small = {name: tensor for name, tensor in tensors.items() if tensor.nbytes <= SMALL_BYTES}
    assumed_equal = {name: b"" for name in tensors if name not in unshared and name not in small}
    return _hash_each(small) | assumed_equal


def _find_layout_obstacle(plan: WritePlan) -> str:
    """Return why a state of this size and placement is not copied in the background, or an empty string."""
    if plan.largest_bytes < MIN_BACKGROUND_BYTES:
        return "the state is small"
    if plan.overwrites_own_parts:
        return "each rank has the memory for only one generation"
    return ""


@contextmanager
def _log_copy_errors() -> Iterator[None]:
    """Log and suppress an error, because a blocking snapshot may still work. A failed device is raised."""
    try:
        yield
    except CancelledError:  # Training has failed and has abandoned the copy.
        pass
    except Exception as error:
        if is_device_failure(error):
            raise
        logger.warning(
            "a snapshot was not copied in the background, so training waits for the next ones", exc_info=error
        )
