"""`Snapshots`: puts the state of one training call into the pod's memory, and takes it out in the next process."""

from __future__ import annotations

import json
import logging
import math
import os
from collections.abc import Callable, Collection, Hashable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import ExitStack, closing, contextmanager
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
from disttrain_runtime.recovery.comparison import start_comparison
from disttrain_runtime.recovery.save import TakenSnapshot
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy, CopyOutcome, DeferredCheck
from disttrain_runtime.recovery.snapshots.budget import RankMemory, describe_shortage, format_quantity
from disttrain_runtime.recovery.snapshots.deferred import DeferredState, TensorSelector, find_blocker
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
from disttrain_runtime.recovery.tracking.records import CheckedState, PackedRecord, add_checksums
from disttrain_runtime.recovery.tracking.reuse import reuse_lookups
from disttrain_runtime.serialization.deferred_reads import defer_reads
from disttrain_runtime.serialization.digests import SMALL_BYTES, hash_contents
from disttrain_runtime.serialization.packed import FlatState, Name
from disttrain_runtime.serialization.parts import identify_view
from disttrain_runtime.system.memory import find_memory_cgroup, read_memory_limits
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.procfs import read_resident_memory

logger = logging.getLogger(__name__)

MIN_BACKGROUND_BYTES = 32 * 1024 * 1024
"""A smaller state is copied at once. That takes no longer than to describe it."""
_ALLOCATED_BYTES = 4 * SMALL_PART_BYTES
"""From this size on, new pages are allocated while training goes on. That takes much longer than to fill them."""
_ABANDON_SECONDS = 5.0
"""How long a rank that fails lets its copy go on. The next ranks then repeat fewer steps."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _Verdict:
    """The decision of rank zero about the next snapshot.

    Attributes:
        obstacle: The value for `Snapshots.obstacle`.
        shortage: The value for `Snapshots.shortage`.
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
        omitted: The frozen weights that are not copied, each with its reference.
        stable: The result of `TensorSelector.select`.
        checksums: The missing fields of the record, if the snapshot blocks.
        problem: Why the state cannot be copied, or an empty string. The other fields are then empty.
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
        owner: The value for `Label.owner`.
        obstacle: Why the ranks take no snapshots although the job wants them, or an empty string. It is equal on all.
        shortage: Why each snapshot overwrites the previous one, or an empty string. It is equal on all ranks.
        changed_settings: The settings that differ from the settings of the stored snapshot that was opened, for a
            message.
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
        self._is_wanted = runtime.config.run.recovers_from_memory and runtime.config.report_fd is not None
        self.owner = self._identify_owner()
        self.obstacle = self.shortage = self.changed_settings = ""
        self.num_shards = 1
        self.disable(call.obstacle)
        if not memory.is_available:
            self.disable("the ranks were not started by the agent or by a shell")
        self._cgroup = find_memory_cgroup()
        self._costs = CostMeter()
        self._mode = CopyMode()
        self._selector = TensorSelector()
        self._is_switched_off = bool(group.all_reduce_max([not is_enabled(Feature.BACKGROUND_SNAPSHOTS)])[0])
        self._layout_obstacle = "the state has not been measured"
        """Why the last plan allows no copy in the background, or an empty string."""
        self._unshared: set[Name] = set()
        """The tensors that were in no shared part of the last blocking snapshot."""
        self._copy: BackgroundCopy | None = None
        self._copy_seconds = 0.0
        self._is_postponed = False
        self._counted_at = runtime.clock()
        self._taken_at = -math.inf
        self._allocation: BackgroundTransfer | None = None
        self._transfer: BackgroundTransfer | None = None
        self._total_bytes = self._wanted_bytes = self._optional_bytes = 0

    def _identify_owner(self) -> int:
        """Return the number under which the previous processes knew this call. Collective.

        The programs of a shell line may differ only in a variable, so the name includes the number of earlier calls.
        A restarted script may skip calls or generate other settings. The volume then knows which call this one is.
        Without a volume its position decides.
        """
        group = self._group
        checkpoints = self._checkpoints
        name = checkpoints.identify_call(by_position=not checkpoints.is_enabled)
        owner = xxhash.xxh3_64_intdigest(
            group.broadcast_bytes(f"{self._runtime.heartbeat.ended_calls} {name}".encode())
        )
        owner = owner >> 2 | 1
        if (version := self._inherited) is not None and version.owner != owner and version.call:
            recorded = group.all_gather_int(checkpoints.find_recorded_call() if group.is_rank_zero else 0)[0]
            return version.owner if recorded == version.call else owner
        return owner

    @property
    def _inherited(self) -> Label | None:
        return self._memory.version if self._memory.is_inherited else None

    @property
    def is_enabled(self) -> bool:
        """Whether the ranks take snapshots."""
        return self._is_wanted and not self.obstacle

    @property
    def can_resize(self) -> bool:
        """Whether a group of another size could load them."""
        return not self._call.is_sharded or self._call.num_shards is not None

    @property
    def latest(self) -> Label | None:
        """The newest snapshot of this call, which may still be on its way to the buddies."""
        version = self._memory.version
        return version if version is not None and version.owner == self.owner else None

    @property
    def completed(self) -> Label | None:
        """The last snapshot of this call that has reached all buddies. The ranks learn of it at different times."""
        version = self._memory.completed
        return version if version is not None and version.owner == self.owner else None

    @property
    def has_other_call(self) -> bool:
        """Whether the previous processes have left a snapshot of another call of the script."""
        return self._inherited is not None and self.latest is None

    def disable(self, obstacle: str) -> None:
        """Take no more snapshots, unless `obstacle` is empty. All ranks must do so before the same step."""
        if self._is_wanted:
            self.obstacle = self.obstacle or obstacle

    # Loading

    def open(self, stored: str = "") -> SavedSnapshot:
        """Wait until all pods have `latest`, report the restore, and return this rank's state. Collective.

        Args:
            stored: The directory of a snapshot on the volume to read instead, whose restore has been reported.
        """
        group = self._group
        checkpoints = self._checkpoints
        if stored:
            label = StateFile(get_part_path(Path(stored), 0), os.O_RDONLY).label
            assert label is not None
            files = [StateFile(get_part_path(Path(stored), part), os.O_RDONLY) for part in label.list_parts(group.rank)]
            self._memory.loaded_bytes = sum(file.allocated_bytes for file in files)
            saved = SavedSnapshot(files, self._state.find_frozen)
        else:
            self._memory.finish_fetch(group, self._signal_transfer)
            saved = self.open_latest()
        call = json.loads(saved.read(CALL_KEY))
        self._costs.history = SnapshotHistory(**call["history"])
        if changed := checkpoints.describe_changed_settings(call["settings"]):
            self._runtime.checks.add_unchecked(f"the effect of settings that have changed ({changed})")
        self.changed_settings = changed if stored else ""
        if not stored:
            checkpoints.call_name = call["name"]
            if group.is_rank_zero:
                checkpoints.resume(call["step"], call["schedule"])
        return saved

    def open_latest(self) -> SavedSnapshot:
        """Return this rank's state in `latest`."""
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

    # Taking

    @property
    def can_overlap(self) -> bool:
        """Whether `start` may take the next snapshot. It is equal on all ranks after `finish_copy`."""
        return not (self._describe_blocking() or self._mode.is_blocking or self.latest is None)

    def _describe_blocking(self) -> str:
        if self._is_switched_off:
            return f"{Feature.BACKGROUND_SNAPSHOTS.value} is switched off"
        return self._layout_obstacle or (BLOCKER_DESCRIPTIONS[self._mode.blocker] if self._mode.is_blocking else "")

    @property
    def needs_retry(self) -> bool:
        """Whether a copy has been discarded, so that a blocking snapshot is due."""
        return self.is_enabled and self._mode.needs_retry

    def is_due(self, at: float) -> bool:
        """Return whether the default interval asks for a snapshot at this reading of the clock."""
        if not self.is_enabled or self._is_busy or (self._allocation and not self._allocation.is_done):
            return False
        return at - self._taken_at >= self._choose_interval()

    @property
    def _is_busy(self) -> bool:
        return self._copy is not None or self._memory.is_busy

    def _choose_interval(self) -> float:
        self._record_transfer()
        is_blocking = self._is_postponed or bool(self._describe_blocking())
        return choose_interval(
            self._costs.history,
            is_blocking=is_blocking,
            generations=1 if self.shortage else 2,
            has_baseline=self._costs.has_baseline,
        )

    def read_transfer_seconds(self) -> float:
        """Return how long the last snapshot took to reach the buddies in the background, or 0."""
        self._record_transfer()
        return self._costs.history.transfer_seconds

    def _begin_transfer(self, transfer: BackgroundTransfer | None, copy_seconds: float = 0.0) -> None:
        self._transfer, self._copy_seconds = transfer, copy_seconds
        if transfer is None:
            self._costs.history = replace(self._costs.history, transfer_seconds=copy_seconds)

    def _record_transfer(self) -> None:
        if self._transfer is not None and self._transfer.is_done:
            self._begin_transfer(None, self._copy_seconds + self._transfer.seconds)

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
        self._end_pause(began, is_blocking=True)
        if self._mode.add_blocking():
            self._selector.clear_exclusions()
            self._costs.history = replace(self._costs.history, background_costs=())

    def _end_pause(self, began: float, *, is_blocking: bool) -> None:
        self._taken_at, self._is_postponed = self._runtime.clock(), False
        self._costs.add_snapshot(self._taken_at - began, is_blocking=is_blocking, is_busy=self._is_busy)

    def take(
        self, client: SessionClient, step: int, began: float, *, can_wait: bool, stop_at: float | None
    ) -> TakenSnapshot | None:
        """Copy the present state and return it, or set `obstacle`. Collective, at a sync point after a review.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            can_wait: Whether the first one may be left to a later step, for its memory or for a copy in the background.
            stop_at: If the ranks stop next, the reading of the clock at which a pod is lost, or infinity. The only
                generation is not overwritten unless its successor is expected to be complete by then.
        """
        self._wait_for_files()
        with ExitStack() as lookups:
            captured = self._capture(client, step, lookups, is_blocking=True, is_stop=stop_at is not None)
        seconds = math.inf if stop_at is None else stop_at - self._runtime.clock()
        plan, verdict = self._plan(captured, _hash_each, seconds)
        self._checkpoints.expect_bytes(plan.group_bytes)
        self.disable(verdict.obstacle)
        if self.obstacle:
            return None
        self.shortage = verdict.shortage
        if self.shortage and verdict.is_too_slow and self.latest is not None:
            return None
        is_first = not self._total_bytes
        self._record_sizes(plan)
        self._unshared = plan.state.tensors.keys() - plan.shared.keys()
        self._layout_obstacle = _find_layout_obstacle(plan)
        needs_pages = is_first and verdict.missing_bytes > _ALLOCATED_BYTES
        if can_wait and (needs_pages or (is_first and self.can_overlap)):
            self._start_allocation(plan)
            if self.can_overlap:  # The restored snapshot is one step old.
                self._taken_at = self._runtime.clock()
            return None
        self._writer.copy(plan, lambda file, packed: file.write_tensors(packed, self._signal_transfer))
        self._begin_transfer(self._commit(plan, captured.checksums, self._signal_transfer, is_blocking=True))
        if needs_pages and stop_at is None:  # The optimizer would wait for the pages of the second generation.
            self._start_allocation(plan)
        self._end_blocking(began)
        return TakenSnapshot(
            captured.client.position,
            captured.client.state,
            add_checksums(captured.record.state, captured.checksums),
            lambda is_cancelled: self.open_latest().open_source(plan.state, is_cancelled),
            0.0 if self._describe_blocking() else self._taken_at - began,
        )

    def start(self, client: SessionClient, step: int, began: float, start_check: Callable[[], DeferredCheck]) -> None:
        """Do as `take`, but leave the large tensors and all communication to a thread. Requires `can_overlap`.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            start_check: Begins the review, without which the copy does not become a snapshot.
        """
        self._wait_for_files()
        with ExitStack() as lookups, ExitStack() as stack:
            captured = self._capture(client, step, lookups, is_blocking=False)
            blocker = find_blocker(captured.state, {*captured.stable, *captured.omitted}, self._call.device)
            state, blocker = self._defer(captured, blocker)
            stack.callback(state.close)
            with defer_reads(state.list_reads()):
                read_checksums, check = None, start_check()
                with _log_copy_errors():
                    read_checksums = captured.record.start_checksums()
            is_cheaper = self._group.is_rank_zero and self._costs.history.is_blocking_cheaper
            own = max(blocker, Blocker.COST if is_cheaper else Blocker.NONE)
            write = partial(self._write_in_background, captured, state, read_checksums, check, own)
            self._copy = BackgroundCopy(write, state.list_storages(), self._runtime.heartbeat, self._call.device)
            stack.pop_all()
        self._end_pause(began, is_blocking=False)
        if blocker:
            self._copy.wait_for_release()

    def _defer(self, captured: _Captured, blocker: Blocker) -> tuple[DeferredState, Blocker]:
        create = partial(DeferredState, captured.state, omitted=captured.omitted, device=self._call.device)
        if not blocker:
            with _log_copy_errors():
                return create(captured.stable), blocker
        return create(None), blocker or Blocker.ERROR

    def _write_in_background(
        self,
        captured: _Captured,
        state: DeferredState,
        read_checksums: Callable[[], dict[str, Any]] | None,
        check: DeferredCheck,
        blocker: Blocker,
        copy: BackgroundCopy,
    ) -> CopyOutcome:
        """Run in the thread of `start`. Whatever would change a decision is left to a blocking snapshot. Collective."""
        checksums, is_ready = None, False
        with closing(state), ExitStack() as stream:
            with _log_copy_errors():
                stream.enter_context(state.use_own_stream())
                state.fetch()
                is_ready = True
            plan, verdict = self._plan(captured, partial(_predict_digests, self._unshared), math.inf)
            is_possible = not (verdict.obstacle or verdict.shortage != self.shortage or plan.overwrites_own_parts)
            if is_possible and is_ready and read_checksums is not None:
                with _log_copy_errors():
                    copy.note_chunk()
                    self._writer.copy(plan, partial(state.write, on_chunk=copy.note_chunk))
                    state.finish_reading(copy.note_chunk)
                    state.close()
                    copy.release()
                    state.check(copy.note_chunk)
                    checksums = read_checksums()
        copy.release()
        blocker = Blocker.ERROR if is_possible and checksums is None else blocker
        is_wrong = checksums is None or bool(state.rejected) or checksums["frozen"] != captured.record.frozen
        self._selector.exclude(state.rejected)
        predicted = {key: name for name, key in plan.shared.items() if plan.state.tensors[name].nbytes > SMALL_BYTES}
        digests = {key: state.get_digest(name).hex() for key, name in predicted.items()}
        agreed = start_comparison(self._writer.group, [blocker, is_wrong], digests, self.num_shards)()
        blocker, is_wrong = Blocker(agreed.numbers[0]), bool(agreed.numbers[1] or agreed.differing)
        if is_wrong or checksums is None or (record_review := check(self._writer.group)) is None:
            return CopyOutcome(blocker=blocker)
        self._record_sizes(plan)
        transfer = self._commit(plan, checksums, copy.note_chunk, is_blocking=False)
        return CopyOutcome(blocker=blocker, record_review=record_review, transfer=transfer)

    def finish_copy(self) -> None:
        """Wait for the thread of `start`, if there is one, and record its outcome. It needs no peer's next step."""
        if (copy := self._copy) is None:
            return
        outcome = copy.finish()
        self._copy = None
        self._costs.add_wait(copy.waited_seconds)
        self._mode.add_background(outcome.blocker, is_discarded=outcome.record_review is None)
        if outcome.record_review is not None:
            self._begin_transfer(outcome.transfer, copy.seconds)
            outcome.record_review()

    def abandon_copy(self) -> None:
        """Let a copy end after an error in the training call, so that no thread reads the state afterward."""
        if (copy := self._copy) is not None:
            self._copy = None
            copy.abandon(_ABANDON_SECONDS)

    def _wait_for_files(self) -> None:
        self._signal_transfer()
        self.finish_copy()
        self._wait_for_allocation()
        self._memory.settle(self._group, self._signal_transfer)
        self._memory.wait(self._signal_transfer)
        self._record_transfer()

    def _capture(
        self, client: SessionClient, step: int, lookups: ExitStack, *, is_blocking: bool, is_stop: bool = False
    ) -> _Captured:
        """Describe the live state, and enter `reuse_lookups` on a stack once the hooks of the script have run."""
        create = partial(_Captured, label=self._build_label(step))
        try:
            own = client.capture()
            lookups.enter_context(reuse_lookups())
            if is_blocking:
                self._state.compare_frozen()
            record, call = self._state.start_packing(), self._describe_call(step, is_stop=is_stop)
            state = FlatState(
                {POSITION_KEY: own.position, STATE_KEY: own.state, CHECKED_KEY: record.state, CALL_KEY: call}
            )
            omitted, stable = _find_omitted(state, record.references), self._selector.select(state)
            checksums = record.start_checksums()() if is_blocking else {}
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):
                raise
            own, record = Capture(position={}, state={}), PackedRecord({}, {}, [], lambda: dict)
            problem = f"the state cannot be copied ({error})"
            return create(client=own, record=record, state=FlatState({}), omitted={}, problem=problem)
        return create(client=own, record=record, state=state, omitted=omitted, stable=stable, checksums=checksums)

    def _plan(self, captured: _Captured, read_digests: ReadDigests, seconds: float) -> tuple[WritePlan, _Verdict]:
        """Return the plan for as many generations as fit, and the verdict about it. Collective."""
        plan = self._writer.plan(captured.label, captured.state, captured.omitted, read_digests)
        verdict = self._judge_plan(plan, captured.problem, seconds)
        return self._writer.keep_one_generation(plan) if verdict.shortage and not verdict.obstacle else plan, verdict

    def _record_sizes(self, plan: WritePlan) -> None:
        self._wanted_bytes, self._optional_bytes = plan.count_bytes()
        self._total_bytes = plan.total_bytes

    def _commit(
        self, plan: WritePlan, checksums: Mapping[str, Any], on_chunk: Callable[[], None], *, is_blocking: bool
    ) -> BackgroundTransfer | None:
        plan.state.add_values({CHECKSUMS_KEY: checksums})
        return self._writer.commit(plan, on_chunk, is_blocking=is_blocking)

    def _start_allocation(self, plan: WritePlan) -> None:
        self._allocation = BackgroundTransfer([partial(file.allocate, size) for file, size in plan.list_allocations()])

    def _wait_for_allocation(self) -> None:
        if self._allocation is not None:
            self._allocation.finish()
            self._allocation = None

    def _describe_call(self, step: int, *, is_stop: bool) -> str:
        checkpoints = self._checkpoints
        now = self._runtime.clock()
        history = self._costs.history
        history = replace(history, trained_seconds=history.trained_seconds + now - self._counted_at)
        self._costs.history, self._counted_at = history, now
        call = {
            "step": step,
            "name": checkpoints.call_name,
            "settings": checkpoints.settings,
            "schedule": checkpoints.export_schedule(),
            "history": asdict(replace(history, failures=history.failures + (not is_stop))),
        }
        return json.dumps(call)

    def _build_label(self, step: int) -> Label:
        previous = self._memory.version
        return Label(
            incarnation=self._runtime.config.identity.incarnation,
            sequence=previous.sequence + 1 if previous is not None else 0,
            step=step,
            group=self._memory.group_id,
            owner=self.owner,
            call=self._checkpoints.call_number,
            stage=identify_stage(self._runtime.config.run.stage),
            world_size=self._group.world_size,
            num_shards=self.num_shards,
            can_resize=int(self.can_resize),
        )

    def describe(self) -> SnapshotReport | None:
        """Return the report about the snapshots for the status."""
        if (completed := self.completed) is None or not (
            self._total_bytes and self._costs.history.get_cost(is_blocking=True)
        ):
            return None
        every_steps, interval = self._runtime.config.run.snapshot_every_steps, self._choose_interval()
        history, reason = self._costs.history, self._describe_blocking()
        return SnapshotReport(
            step=completed.step,
            every_steps=every_steps,
            every_seconds=None if every_steps else round(interval, 1),
            pause_seconds=round(history.get_cost(is_blocking=bool(reason)), 3),
            transfer_seconds=round(history.transfer_seconds, 1) or None,
            blocking_reason=reason or None,
            bytes=self._total_bytes,
        )

    # Memory

    def _measure_memory(self, wanted: int, optional: int, allocated: int, problem: str = "") -> RankMemory:
        resident = read_resident_memory(os.getpid())
        # The kernel's peak includes the parts that the process has loaded.
        resident = replace(resident, peak=resident.peak - self._memory.loaded_bytes)
        peak = resident.exclude_released_files(self._runtime.heartbeat.read_anonymous_peak()).peak
        reserve = max(peak - resident.total, min(wanted - optional, TRANSFER_BYTES))
        return RankMemory(wanted, optional, allocated, reserve, tuple(read_memory_limits(self._cgroup)), problem)

    def is_memory_short(self) -> bool:
        """Return whether the next snapshot would give up a generation or all, judging from this rank alone."""
        if not self.is_enabled or not (size := self._wanted_bytes):
            return False
        own = self._measure_memory(size, self._optional_bytes, size)
        return bool(describe_shortage([own], 2 if own.optional else 1, has_started=True))

    def _judge_plan(self, plan: WritePlan, problem: str, seconds: float) -> _Verdict:
        """Decide whether all ranks have the memory for a plan, and whether it takes over `seconds`. Collective."""
        group, history = self._writer.group, self._costs.history
        wanted, optional = plan.count_bytes()
        allocated = sum(min(size, file.allocated_bytes) for file, size in plan.list_allocations())
        if os.environ.get(env.WAS_OOM_KILLED) == "1":
            size = format_quantity(wanted - optional)
            problem = f"a process of this job was killed for lack of memory, and they take {size} per rank"
        own = self._measure_memory(wanted, optional, allocated, problem)
        ranks = group.gather(own)
        verdict = None
        if group.is_rank_zero:
            describe = partial(describe_shortage, ranks, has_started=bool(self._total_bytes or self.latest))
            shortage = self.shortage or (describe(2) if any(rank.optional for rank in ranks) else "")
            transfer_seconds = 0.0 if plan.is_small else history.transfer_seconds or math.inf
            verdict = _Verdict(
                obstacle=next((rank.problem for rank in ranks if rank.problem), describe(1)),
                shortage=shortage,
                missing_bytes=max(rank.count_bytes(1 if shortage else 2) - rank.allocated for rank in ranks),
                is_too_slow=estimate_handover_seconds(history.get_cost(is_blocking=True), transfer_seconds) > seconds,
            )
        return group.broadcast(verdict, _Verdict)

    # Ending

    def wait(self, timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for the transfers of all ranks, and return whether they ended. Collective."""
        self.finish_copy()
        is_done = self._memory.wait(self._signal_transfer, timeout)
        return not self._group.all_reduce_max([not is_done])[0]

    def abort_transfers(self) -> None:
        """See `PodMemory.abort_transfers`."""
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
        return not self._group.all_reduce_max([not is_stored])[0]

    def prepare_drop(self) -> None:
        """Wait until no rank reads or writes the memory. Collective."""
        self.finish_copy()
        self._wait_for_allocation()
        if not self.has_other_call:
            self._memory.settle(self._group, self._signal_transfer)
        self.wait()

    def drop(self) -> None:
        """Return the memory. Collective."""
        self.prepare_drop()
        self.close()

    def close(self) -> None:
        """Return the memory after `prepare_drop`, unless a later call needs it."""
        if not self.has_other_call:
            self._memory.clear()


def _find_omitted(state: FlatState, references: Mapping[Hashable, str]) -> dict[Name, str]:
    views = {name: identify_view(each) for name, each in state.tensors.items() if references and name[0] == STATE_KEY}
    return {name: references[view] for name, view in views.items() if view in references}


def _hash_each(tensors: Mapping[Name, Tensor]) -> dict[Name, bytes]:
    return dict(zip(tensors, hash_contents(list(tensors.values())), strict=True))


def _predict_digests(unshared: Collection[Name], tensors: Mapping[Name, Tensor]) -> dict[Name, bytes]:
    """Hash the small tensors. The large ones count as equal unless they have differed, which the copy then confirms."""
    small = {name: tensor for name, tensor in tensors.items() if tensor.nbytes <= SMALL_BYTES}
    return _hash_each(small) | {name: b"" for name in tensors if name not in unshared and name not in small}


def _find_layout_obstacle(plan: WritePlan) -> str:
    if plan.largest_bytes < MIN_BACKGROUND_BYTES:
        return "the state is small"
    return "each rank has the memory for only one generation" if plan.overwrites_own_parts else ""


@contextmanager
def _log_copy_errors() -> Iterator[None]:
    """Suppress an error that a blocking snapshot may not have."""
    try:
        yield
    except CancelledError:
        pass
    except Exception as error:
        if is_device_failure(error):
            raise
        logger.warning(
            "a snapshot was not copied in the background, so training waits for the next ones", exc_info=error
        )
