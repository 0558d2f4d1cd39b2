"""Copies the state of one training call into the pod's memory, and opens that copy in the next process.

The memory is a set of files that belong to the agent, so it outlives the ranks. `SyncPoints` asks for a snapshot
between two steps, and each snapshot goes through four stages:

1. **Capture.** Each rank lists its live tensors and its other state.
2. **Plan.** The ranks divide the tensors that replicas share. Rank zero decides whether the memory suffices for two
   generations (the new snapshot beside the previous one), for one, or for none.
3. **Copy.** Each rank writes its parts into the files.
4. **Commit.** The files get a label, which makes them a snapshot, and are sent to other pods, the buddies.

`Snapshots.take_blocking` makes training wait for the copy. `Snapshots.start_in_background` leaves the last three stages
to a thread, which runs during the next step. That thread cannot examine the state of the sync point again, so it
discards its copy if anything is unexpected. A blocking snapshot then follows and deals with the cause.

All ranks must enter the same collectives. A rank therefore shares a problem of its own with the others instead of
returning early.
"""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import xxhash
from torch import Tensor

from disttrain_contract import env
from disttrain_contract.env import estimate_handover_seconds
from disttrain_contract.messages import SnapshotReport
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.memory_file import Label, identify_stage
from disttrain_runtime.checkpoint.stored_snapshots import get_part_path
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import is_device_failure, is_peer_failure
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import Capture, SessionClient, TrainingCall
from disttrain_runtime.recovery.saving.save import TakenSnapshot
from disttrain_runtime.recovery.snapshots.allocation import Allocation
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy, CopyOutcome, DeferredCheck
from disttrain_runtime.recovery.snapshots.budget import RankMemory, describe_shortage, format_quantity
from disttrain_runtime.recovery.snapshots.deferred import DeferredState, TensorSelector, find_blocker
from disttrain_runtime.recovery.snapshots.pending import PendingCopy
from disttrain_runtime.recovery.snapshots.placement import SMALL_PART_BYTES
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.saved import (
    CALL_KEY,
    CHECKED_KEY,
    CHECKSUMS_KEY,
    POSITION_KEY,
    STATE_KEY,
    SavedSnapshot,
)
from disttrain_runtime.recovery.snapshots.schedule import (
    BLOCKER_DESCRIPTIONS,
    Blocker,
    CopyMode,
    CostMeter,
    SnapshotHistory,
    choose_interval,
)
from disttrain_runtime.recovery.snapshots.state_file import TRANSFER_BYTES, StateFile
from disttrain_runtime.recovery.snapshots.writer import ReadDigests, SnapshotWriter, WritePlan
from disttrain_runtime.recovery.sync.comparison import start_comparison
from disttrain_runtime.recovery.tracking.records import CheckedState, PackedRecord, add_checksums
from disttrain_runtime.serialization.deferred_reads import defer_reads
from disttrain_runtime.serialization.digests import SMALL_BYTES, hash_contents
from disttrain_runtime.serialization.packed import FlatState, Name, PackingPlan
from disttrain_runtime.serialization.parts import identify_view
from disttrain_runtime.system.lookups import allow_changes
from disttrain_runtime.system.memory import find_memory_cgroup, read_memory_limits
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.procfs import read_resident_memory

logger = logging.getLogger(__name__)

MIN_BACKGROUND_BYTES = 32 * 1024 * 1024
"""A smaller state is copied at once. That takes no longer than to describe it."""
_BACKGROUND_ALLOCATION_BYTES = 4 * SMALL_PART_BYTES
"""From this size on, new pages are allocated while training goes on. That takes much longer than to fill them."""
_ABANDON_SECONDS = 5.0
"""How long a rank that fails lets its copy go on. The next ranks then repeat fewer steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Decision:
    """The decision of rank zero about the next snapshot.

    Attributes:
        obstacle: Why no snapshot can be taken, or an empty string.
        shortage: Why the memory suffices for only one generation, or an empty string.
        missing_bytes: The most memory that any rank has yet to allocate.
        is_too_slow: Whether the snapshot may not be complete in the time that is left.
    """

    obstacle: str
    shortage: str
    missing_bytes: int
    is_too_slow: bool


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


class Snapshots:
    """The snapshots of one call on one rank. The constructor is a collective.

    Attributes:
        owner: The number that marks the snapshots of this call, because a script may train several times.
        obstacle: Why the ranks take no snapshots although the job wants them, or an empty string. It is equal on all.
        shortage: Why each snapshot overwrites the previous one, or an empty string. It is equal on all ranks.
        num_shards: Rank r is a replica of rank r modulo this number.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        call: TrainingCall,
        checkpoints: CheckpointManager,
        state: CheckedState,
        memory: PodMemory,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._call = call
        self._checkpoints = checkpoints
        self._state = state
        self._memory = memory
        memory.start_fetch(group, call.num_shards or 1)
        if not memory.is_inherited:  # The script may have caught an error of the previous call.
            memory.wait(lambda: None)
        self._signal_transfer = partial(runtime.heartbeat.enter, Phase.STATE_TRANSFER)
        self._writer = SnapshotWriter(group, memory)
        has_agent = runtime.config.report_fd is not None
        self._is_wanted = runtime.config.run.recovers_from_memory and has_agent
        self.owner = self._identify_owner()
        self.obstacle = self.shortage = ""
        self.num_shards = 1
        self.disable(call.obstacle)
        if not memory.is_available:
            self.disable("the ranks were not started by the agent or by a shell")
        self._cgroup = find_memory_cgroup()
        self._costs = CostMeter()
        self._mode = CopyMode()
        self._selector = TensorSelector()
        self._packing_plans: dict[str, PackingPlan] = {}
        self._is_background_disabled = not self._is_true_on_all_ranks(is_enabled(Feature.BACKGROUND_SNAPSHOTS))
        self._layout_obstacle = "the state has not been measured"
        """Why the last plan allows no copy in the background, or an empty string."""
        self._unshared: set[Name] = set()
        """The tensors that were in no shared part of the last blocking snapshot."""
        self._has_turns = False  # Whether the last plan gives each background snapshot to only half of the pods.
        self._copy: BackgroundCopy | None = None
        """The copy in the background, until its outcome has been recorded."""
        self._copy_seconds = 0.0
        """For how long the snapshot that is being sent was copied in the background before."""
        self._is_postponed = False
        """Whether the last snapshot was skipped because the state was not finite."""
        self._counted_at = runtime.clock()
        """The time up to which training has been added to the history."""
        self._taken_at = -math.inf
        """The time at which the present interval began."""
        self._allocation: Allocation | None = None
        """The threads that prepare the pages of the files."""
        self._transfer: BackgroundTransfer | None = None
        """The transfer to the buddies, until its duration has been recorded."""
        self._total_bytes = 0
        """The size of the state that this rank would load, or 0 before the first plan."""
        self._wanted_bytes = 0
        """The size of this rank's files."""
        self._optional_bytes = 0
        """By how much the files would shrink without their second generation."""

    def _is_true_on_all_ranks(self, condition: bool) -> bool:
        """Return whether every rank has passed True. Collective."""
        return not self._group.all_reduce_max([not condition])[0]

    def _identify_owner(self) -> int:
        """Return the number under which the previous processes knew this call. Collective.

        The programs of a shell line may differ only in a variable, so the name includes the number of earlier calls.
        A restarted script may skip calls or generate other settings. The volume then knows which call this one is.
        Without a volume its position decides.
        """
        group = self._group
        checkpoints = self._checkpoints
        name = checkpoints.identify_call(by_position=not checkpoints.is_enabled)
        identity = group.broadcast_bytes(f"{self._runtime.heartbeat.ended_calls} {name}".encode())
        owner = xxhash.xxh3_64_intdigest(identity) >> 2 | 1  # It fits a signed 64-bit integer, and is never zero.
        inherited = self._inherited
        if inherited is None or inherited.owner == owner:
            return owner
        if not inherited.call:  # The volume has no record of the call that took the snapshot.
            return owner

        recorded_call = 0
        if group.is_rank_zero:
            recorded_call = checkpoints.find_recorded_call()
        is_same_call = group.all_gather_int(recorded_call)[0] == inherited.call
        if is_same_call:  # Only its name has changed, as with a timestamp in the output directory.
            return inherited.owner
        return owner

    @property
    def _inherited(self) -> Label | None:
        """The snapshot that the previous processes have left, until this process trains."""
        if not self._memory.is_inherited:
            return None
        return self._memory.version

    def _select_own(self, label: Label | None) -> Label | None:
        """Return the label if its snapshot belongs to this call, and None otherwise."""
        if label is None or label.owner != self.owner:
            return None
        return label

    @property
    def is_enabled(self) -> bool:
        """Whether the ranks take snapshots."""
        return self._is_wanted and not self.obstacle

    @property
    def can_resize(self) -> bool:
        """Whether a group of another size could load them."""
        has_known_shards = self._call.num_shards is not None  # Whole replicas can then be added or removed.
        return not self._call.is_sharded or has_known_shards

    @property
    def latest(self) -> Label | None:
        """The newest snapshot of this call, which may still be on its way to the buddies."""
        return self._select_own(self._memory.version)

    @property
    def completed(self) -> Label | None:
        """The last snapshot of this call that has reached all buddies. The ranks learn of it at different times."""
        return self._select_own(self._memory.completed)

    @property
    def has_other_call(self) -> bool:
        """Whether the previous processes have left a snapshot of another call of the script."""
        return self._inherited is not None and self.latest is None

    def disable(self, obstacle: str) -> None:
        """Take no more snapshots, unless `obstacle` is empty. All ranks must do so before the same step."""
        if self._is_wanted and not self.obstacle:  # The status keeps the first cause.
            self.obstacle = obstacle

    # Loading

    def open(self, stored: str = "") -> SavedSnapshot:
        """Wait until all pods have the snapshot, report the restore, and return this rank's state. Collective.

        Args:
            stored: The directory of a snapshot on the volume to read instead, whose restore has been reported.
        """
        group = self._group
        checkpoints = self._checkpoints
        if stored:
            saved = self._open_stored(Path(stored))
        else:
            self._memory.finish_fetch(group, self._signal_transfer)
            saved = self.open_latest()
        call = json.loads(saved.read(CALL_KEY))
        self._costs.history = SnapshotHistory(**call["history"])
        if not stored:  # The snapshot says where the checkpoints continue, because the volume has not been asked.
            checkpoints.call_name = call["name"]
            if group.is_rank_zero:
                checkpoints.resume(call["step"], call["schedule"])
        return saved

    def _open_stored(self, directory: Path) -> SavedSnapshot:
        """Return this rank's state in a snapshot on the volume."""
        label = StateFile(get_part_path(directory, 0), os.O_RDONLY).label
        assert label is not None
        files = [StateFile(get_part_path(directory, part), os.O_RDONLY) for part in label.list_parts(self._group.rank)]
        self._memory.loaded_bytes = sum(file.allocated_bytes for file in files)
        return SavedSnapshot(files, self._state.find_frozen)

    def open_latest(self) -> SavedSnapshot:
        """Return this rank's state in the newest snapshot."""
        return SavedSnapshot(self._memory.open_parts(self._group.rank), self._state.find_frozen)

    def begin_training(self) -> None:
        """Store and drop the snapshot of a later call, because this one needs the memory. Collective."""
        self._checkpoints.confirm_start()
        if self.has_other_call:
            self.store()
        self._counted_at = self._runtime.clock()
        self._memory.is_inherited = False
        if self.latest is None:
            StateFile.copy_live_views()  # The next checkpoint deletes a stored snapshot.
            self.drop()

    # Choosing when and how to take the next snapshot

    @property
    def can_overlap(self) -> bool:
        """Whether the next snapshot may be copied in the background. It is equal on all ranks after `finish_copy`."""
        if self.latest is None:  # A copy may be discarded, which would leave the job without any snapshot.
            return False
        if self._mode.is_blocking:  # A recent copy was discarded, has failed or has saved no time.
            return False
        return not self._describe_blocking()

    @property
    def can_save_from_background(self) -> bool:
        """Whether a snapshot for which `can_overlap` is true would leave each pod the state for a checkpoint."""
        return not self._has_turns

    def _describe_blocking(self) -> str:
        """Return why periodic snapshots block, or an empty string. A single retry after a discard does not count."""
        if self._is_background_disabled:
            return f"{Feature.BACKGROUND_SNAPSHOTS.value} is switched off"
        if self._layout_obstacle:
            return self._layout_obstacle
        if self._mode.is_blocking:
            return BLOCKER_DESCRIPTIONS[self._mode.blocker]
        return ""

    @property
    def needs_retry(self) -> bool:
        """Whether a copy has been discarded, so that a blocking snapshot is due."""
        return self.is_enabled and self._mode.needs_retry

    def is_due(self, at: float) -> bool:
        """Return whether the default interval asks for a snapshot at this reading of the clock."""
        if not self.is_enabled:
            return False
        is_allocating = self._allocation is not None and not self._allocation.is_done
        if self._is_busy or is_allocating:  # Training would have to wait for the files.
            return False
        return at - self._taken_at >= self._choose_interval()

    @property
    def _is_busy(self) -> bool:
        """Whether the last snapshot is still being copied or sent."""
        return self._copy is not None or self._memory.is_busy

    def _choose_interval(self) -> float:
        """Return the seconds between two snapshots, given what they have cost and how often the job has failed."""
        self._record_transfer()
        is_blocking = self._is_postponed or bool(self._describe_blocking())
        return choose_interval(
            self._costs.history,
            is_blocking=is_blocking,
            generations=_count_generations(self.shortage),
            has_baseline=self._costs.has_baseline,
        )

    def read_transfer_seconds(self) -> float:
        """Return how long the last snapshot took to reach the buddies in the background, or 0."""
        self._record_transfer()
        return self._costs.history.transfer_seconds

    def _track_transfer(self, transfer: BackgroundTransfer | None, copy_seconds: float = 0.0) -> None:
        """Begin to measure for how long a committed snapshot keeps threads busy.

        Args:
            transfer: The transfer to the buddies, or None if nothing is left to send.
            copy_seconds: For how long the snapshot has been copied in the background.
        """
        self._transfer = transfer
        self._copy_seconds = copy_seconds
        if transfer is None:
            self._costs.history = replace(self._costs.history, transfer_seconds=copy_seconds)

    def _record_transfer(self) -> None:
        """Add the duration of the transfer to the history if it has ended."""
        if self._transfer is not None and self._transfer.is_done:
            seconds = self._copy_seconds + self._transfer.seconds
            self._costs.history = replace(self._costs.history, transfer_seconds=seconds)
            self._transfer = None

    def add_step(self, seconds: float) -> None:
        """Record the time since the previous sync point, and the outcome of a copy that has ended meanwhile."""
        if self._copy is not None and self._copy.is_done:
            self.finish_copy()
        self._record_transfer()
        self._costs.add_step(seconds, is_busy=self._is_busy)

    def postpone(self, began: float) -> None:
        """Count the review since `began` as a blocking snapshot, and expect the next review to block as well."""
        self._end_blocking(began)
        self._is_postponed = True

    def _end_blocking(self, began: float) -> None:
        """Record the cost of a blocking snapshot, and count it toward the next attempt in the background."""
        self._end_pause(began, is_blocking=True)
        may_retry_background = self._mode.add_blocking()
        if may_retry_background:  # What spoke against it may have passed, so it is measured afresh.
            self._selector.clear_exclusions()
            self._costs.history = replace(self._costs.history, background_costs=())

    def _end_pause(self, began: float, *, is_blocking: bool) -> None:
        """Record for how long training has paused, and begin the next interval."""
        self._taken_at = self._runtime.clock()
        self._is_postponed = False
        self._costs.add_snapshot(self._taken_at - began, is_blocking=is_blocking, is_busy=self._is_busy)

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
        is_stop = stop_at is not None
        self._wait_for_files()
        captured = self._capture(client, step, is_blocking=True, is_stop=is_stop)
        seconds_left = math.inf
        if stop_at is not None:
            seconds_left = stop_at - self._runtime.clock()
        plan, decision = self._plan(captured, _hash_each, seconds_left)
        self._checkpoints.expect_bytes(plan.group_bytes)
        self.disable(decision.obstacle)
        if self.obstacle:
            return None

        self.shortage = decision.shortage
        overwrites_only_snapshot = bool(self.shortage) and self.latest is not None
        if overwrites_only_snapshot and decision.is_too_slow:
            # A drained pod would be killed halfway, and the job would have neither the old snapshot nor the new one.
            return None

        is_first_plan = not self._total_bytes
        self._record_sizes(plan)
        self._unshared = plan.state.tensors.keys() - plan.shared.keys()
        self._layout_obstacle = _find_layout_obstacle(plan)
        # The files of a new pod are empty, and training need not wait while the kernel provides their pages.
        needs_pages = is_first_plan and decision.missing_bytes > _BACKGROUND_ALLOCATION_BYTES
        # After a recovery, the restored snapshot is one step old. It suffices until the next copy in the background.
        can_keep_restored = is_first_plan and self.can_overlap
        if can_wait and (needs_pages or can_keep_restored):
            self._start_allocation(plan)
            if can_keep_restored:
                self._taken_at = self._runtime.clock()
            return None

        self._writer.copy(plan, lambda file, packed: file.write_tensors(packed, self._signal_transfer))
        transfer = self._commit(plan, captured.checksums, self._signal_transfer, is_blocking=True)
        self._track_transfer(transfer)
        if needs_pages and not is_stop:  # The optimizer would wait for the pages of the second generation.
            self._start_allocation(plan)
        self._end_blocking(began)

        added_seconds = self._taken_at - began
        if self._describe_blocking():  # It replaces a periodic snapshot, for which training would have waited too.
            added_seconds = 0.0
        return TakenSnapshot(
            position=captured.client.position,
            state=captured.client.state,
            checked=add_checksums(captured.record.state, captured.checksums),
            open_source=lambda is_cancelled: self.open_latest().open_source(plan.state, is_cancelled),
            added_seconds=added_seconds,
        )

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
        self._wait_for_files()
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
        if self._group.is_rank_zero and self._costs.history.is_blocking_cheaper:
            blocker = max(blocker, Blocker.COST)
        write = partial(self._write_in_background, captured, state, read_checksums, check, blocker)
        taken = None
        if is_for_save:
            pending = PendingCopy()
            taken = self._describe_pending(captured, live, read_checksums, pending)
            write = partial(self._write_for_save, write, pending)
        self._copy = BackgroundCopy(write, state.list_storages(), self._runtime.heartbeat, self._call.device)
        self._end_pause(began, is_blocking=False)
        if must_wait:  # This rank still uses the thread, because the threads of the other ranks communicate with it.
            self._copy.wait_for_release()
        if taken is None:
            return None
        return replace(taken, added_seconds=self._runtime.clock() - began)

    def _describe_pending(
        self,
        captured: _Captured,
        live: Mapping[Name, Tensor],
        read_checksums: Callable[[], dict[str, Any]] | None,
        pending: PendingCopy,
    ) -> TakenSnapshot | None:
        """Return the state of a copy that is about to start, or None if any rank will discard it. Collective."""
        if not self._is_true_on_all_ranks(read_checksums is not None and not captured.problem):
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
            if outcome.record_review is not None and not self._has_turns:
                regions = self.open_latest().locate_tensors()
            return outcome
        finally:
            pending.end(regions)

    def _defer_tensors(self, captured: _Captured) -> tuple[DeferredState, Blocker]:
        """Prepare the tensors for the thread. Return them, and the reason why this rank must wait for it, if any."""
        device = self._call.device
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
            if self._can_copy_in_background(plan, decision):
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
        self._record_sizes(plan)
        transfer = self._commit(plan, checksums, copy.note_chunk, is_blocking=False)
        return CopyOutcome(blocker=blocker, record_review=record_review, transfer=transfer)

    def _can_copy_in_background(self, plan: WritePlan, decision: _Decision) -> bool:
        """Return whether the thread may carry out a plan, instead of leaving it to a blocking snapshot."""
        if decision.obstacle:  # Snapshots must end, which all ranks have to learn at the same step.
            return False
        if decision.shortage != self.shortage:  # Memory has become short, so a generation must be given up.
            return False
        return not plan.overwrites_own_parts  # A discarded copy would have destroyed the only snapshot.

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
        finish_comparison = start_comparison(self._writer.group, [blocker, not is_intact], digests, self.num_shards)
        comparison = finish_comparison()
        worst_blocker, has_wrong_copy = comparison.numbers
        return Blocker(worst_blocker), not has_wrong_copy and not comparison.differing

    def finish_copy(self) -> None:
        """Wait for the copy in the background, if there is one, and record its outcome. No peer has to step first."""
        if (copy := self._copy) is None:
            return
        outcome = copy.finish()
        self._copy = None
        self._costs.add_wait(copy.waited_seconds)
        self._mode.add_background(outcome.blocker, is_discarded=outcome.record_review is None)
        if outcome.record_review is not None:
            self._track_transfer(outcome.transfer, copy.seconds)
            outcome.record_review()

    def abandon_copy(self) -> None:
        """Let a copy end after an error in the training call, so that no thread reads the state afterward."""
        if self._allocation is not None:
            self._allocation.stop_pinning()
        if (copy := self._copy) is not None:
            self._copy = None
            copy.abandon(_ABANDON_SECONDS)

    # The stages of both kinds of snapshot

    def _wait_for_files(self) -> None:
        """Wait until no copy, allocation or transfer uses the files, so that they can be written. Collective."""
        self._signal_transfer()
        self.finish_copy()
        self._wait_for_allocation()
        self._memory.settle(self._group, self._signal_transfer)
        self._memory.wait(self._signal_transfer)
        self._record_transfer()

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
                self._state.compare_frozen()
            record = self._state.start_packing()
            call = self._describe_call(step, is_stop=is_stop)
            state = FlatState(
                {POSITION_KEY: own.position, STATE_KEY: own.state, CHECKED_KEY: record.state, CALL_KEY: call},
                self._packing_plans,
            )
            omitted = _find_omitted(state, record.references)
            stable = self._selector.select(state)
            if is_blocking:
                read_checksums = record.start_checksums()
                checksums = read_checksums()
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

    def _plan(self, captured: _Captured, read_digests: ReadDigests, seconds_left: float) -> tuple[WritePlan, _Decision]:
        """Return the plan for as many generations as fit, and rank zero's decision about it. Collective."""
        plan = self._writer.plan(captured.label, captured.state, captured.omitted, read_digests)
        decision = self._judge_plan(plan, captured.problem, seconds_left)
        fits_only_once = bool(decision.shortage) and not decision.obstacle
        if fits_only_once:
            plan = self._writer.keep_one_generation(plan)
        return plan, decision

    def _record_sizes(self, plan: WritePlan) -> None:
        self._wanted_bytes, self._optional_bytes = plan.count_bytes()
        self._total_bytes = plan.total_bytes
        self._has_turns = plan.has_turns

    def _commit(
        self, plan: WritePlan, checksums: Mapping[str, Any], on_chunk: Callable[[], None], *, is_blocking: bool
    ) -> BackgroundTransfer | None:
        """Add the checksums and label the files. Return the transfer to the buddies if it goes on. Collective."""
        plan.state.add_values({CHECKSUMS_KEY: checksums})
        return self._writer.commit(plan, on_chunk, is_blocking=is_blocking)

    def _start_allocation(self, plan: WritePlan) -> None:
        self._allocation = Allocation(plan, self._group.rank)

    def _wait_for_allocation(self) -> None:
        if self._allocation is not None:
            self._allocation.finish()
            self._allocation = None

    def _describe_call(self, step: int, *, is_stop: bool) -> str:
        """Update the time of training, and return as JSON what the next process needs to continue the schedules."""
        checkpoints = self._checkpoints
        now = self._runtime.clock()
        history = self._costs.history.add_training(now - self._counted_at)
        self._costs.history = history
        self._counted_at = now
        if not is_stop:  # If this snapshot is ever restored, a failure was the cause.
            history = history.add_failure()
        call = {
            "step": step,
            "name": checkpoints.call_name,
            "schedule": checkpoints.export_schedule(),
            "history": asdict(history),
        }
        return json.dumps(call)

    def _build_label(self, step: int) -> Label:
        sequence = 0
        if (previous := self._memory.version) is not None:
            sequence = previous.sequence + 1
        return Label(
            incarnation=self._runtime.config.identity.incarnation,
            sequence=sequence,
            step=step,
            group=self._memory.group_id,
            owner=self.owner,
            call=self._checkpoints.call_number,
            stage=identify_stage(self._runtime.config.run.stage),
            world_size=self._group.world_size,
            num_shards=self.num_shards,
            can_resize=int(self.can_resize),
        )

    # The status

    def describe(self) -> SnapshotReport | None:
        """Return the report about the snapshots for the status."""
        completed = self.completed
        if completed is None:
            return None
        is_measured = self._total_bytes and self._costs.history.get_cost(is_blocking=True)
        if not is_measured:  # This process has only restored a snapshot so far.
            return None
        interval = self._choose_interval()
        every_steps = self._runtime.config.run.snapshot_every_steps
        every_seconds = None
        if not every_steps:
            every_seconds = round(interval, 1)
        history = self._costs.history
        reason = self._describe_blocking()
        return SnapshotReport(
            step=completed.step,
            every_steps=every_steps,
            every_seconds=every_seconds,
            pause_seconds=round(history.get_cost(is_blocking=bool(reason)), 3),
            transfer_seconds=round(history.transfer_seconds, 1) or None,
            blocking_reason=reason or None,
            bytes=self._total_bytes,
        )

    # Memory

    def _measure_memory(self, wanted: int, optional: int, allocated: int, problem: str = "") -> RankMemory:
        """Return this rank's memory needs and the limits that apply to it.

        Args:
            wanted: The bytes of its files.
            optional: The share of those that only a second generation needs.
            allocated: The share of those that exists already.
            problem: Any other reason why it cannot take a snapshot.
        """
        resident = read_resident_memory(os.getpid())
        # The kernel's peak includes the parts that the process has loaded, and its total those that it keeps mapped.
        unmapped = max(0, self._memory.loaded_bytes - self._memory.pinned_bytes)
        resident = replace(resident, peak=resident.peak - unmapped)
        peak = resident.exclude_released_files(self._runtime.heartbeat.read_anonymous_peak()).peak
        step_bytes = peak - resident.total  # Activations and gradients are freed between two steps.
        buffer_bytes = min(wanted - optional, TRANSFER_BYTES)
        reserve = max(step_bytes, buffer_bytes)
        return RankMemory(wanted, optional, allocated, reserve, tuple(read_memory_limits(self._cgroup)), problem)

    def is_memory_short(self) -> bool:
        """Return whether the next snapshot would give up a generation or all, judging from this rank alone."""
        if not self.is_enabled or not self._wanted_bytes:
            return False
        own = self._measure_memory(self._wanted_bytes, self._optional_bytes, allocated=self._wanted_bytes)
        generations = 2 if own.optional else 1
        return bool(describe_shortage([own], generations, has_started=True))

    def _judge_plan(self, plan: WritePlan, problem: str, seconds_left: float) -> _Decision:
        """Send this rank's memory needs and its `problem`, if any, to rank zero. Return its decision. Collective."""
        group = self._writer.group
        history = self._costs.history
        wanted, optional = plan.count_bytes()
        allocated = sum(min(size, file.allocated_bytes) for file, size in plan.list_allocations())
        if os.environ.get(env.WAS_OOM_KILLED) == "1":  # The snapshots may have been the cause, whatever was measured.
            size = format_quantity(wanted - optional)
            problem = f"a process of this job was killed for lack of memory, and they take {size} per rank"
        own = self._measure_memory(wanted, optional, allocated, problem)
        ranks = group.gather(own)
        decision = None
        if group.is_rank_zero:
            decision = self._decide(ranks, is_too_slow=_estimate_seconds(plan, history) > seconds_left)
        return group.broadcast(decision, _Decision)

    def _decide(self, ranks: Sequence[RankMemory], *, is_too_slow: bool) -> _Decision:
        """Decide on rank zero whether the ranks keep two generations, one or none."""
        # Snapshots that exist may use a little more memory, so that noise in the measurements does not end them.
        has_started = bool(self._total_bytes or self.latest)
        shortage = self.shortage  # A generation that was given up does not return.
        has_second_generation = any(rank.optional for rank in ranks)
        if has_second_generation and not shortage:
            shortage = describe_shortage(ranks, generations=2, has_started=has_started)

        obstacle = describe_shortage(ranks, generations=1, has_started=has_started)
        if problems := [rank.problem for rank in ranks if rank.problem]:
            obstacle = problems[0]

        generations = _count_generations(shortage)
        missing_bytes = max(rank.count_bytes(generations) - rank.allocated for rank in ranks)
        return _Decision(obstacle=obstacle, shortage=shortage, missing_bytes=missing_bytes, is_too_slow=is_too_slow)

    # Ending

    def wait(self, timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for the transfers of all ranks, and return whether they ended. Collective."""
        self.finish_copy()
        is_done = self._memory.wait(self._signal_transfer, timeout)
        return self._is_true_on_all_ranks(is_done)

    def abort_transfers(self) -> None:
        """End the unfinished transfers to the buddies. If there are any, the ranks can no longer communicate."""
        self._memory.abort_transfers()

    def give_up_before(self, step: int) -> None:
        """Keep the next ranks from preferring an older snapshot to the committed checkpoint of this step."""
        self._memory.erase_labels(lambda label: label.owner == self.owner and label.step < step)

    def store(self) -> bool:
        """Put the snapshot on the volume unless a checkpoint has it, and return whether either has. Collective."""
        self.wait()
        heartbeat = self._runtime.heartbeat
        heartbeat.enter(Phase.SAVING)
        is_stored = self._memory.store()
        heartbeat.enter(Phase.REPORTING)
        return self._is_true_on_all_ranks(is_stored)

    def prepare_drop(self) -> None:
        """Wait until no rank reads or writes the memory. Collective."""
        self.finish_copy()
        self._wait_for_allocation()
        if not self.has_other_call:
            self._memory.settle(self._group, self._signal_transfer)
        self.wait()

    def drop(self) -> None:
        """Wait until no rank uses the memory, and free it unless it has the snapshot of a later call. Collective."""
        self.prepare_drop()
        self.close()

    def close(self) -> None:
        """Free the memory unless it has the snapshot of a later call. No rank may still read or write it."""
        if not self.has_other_call:
            self._memory.clear()


def _count_generations(shortage: str) -> int:
    return 1 if shortage else 2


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
