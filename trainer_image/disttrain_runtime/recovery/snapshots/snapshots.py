"""`Snapshots`: puts the state of one training call into the pod's memory, and takes it out in the next process."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Hashable, Sequence
from dataclasses import asdict, dataclass, replace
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
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SessionClient, TrainingCall
from disttrain_runtime.recovery.dtensors import clone_state
from disttrain_runtime.recovery.save import TakenSnapshot
from disttrain_runtime.recovery.snapshots.budget import (
    RankMemory,
    describe_shortage,
    format_quantity,
)
from disttrain_runtime.recovery.snapshots.placement import SMALL_PART_BYTES
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.schedule import SnapshotHistory, choose_interval
from disttrain_runtime.recovery.snapshots.source import SnapshotSource
from disttrain_runtime.recovery.snapshots.state_file import TRANSFER_BYTES, Region, StateFile
from disttrain_runtime.recovery.snapshots.writer import SHARED_KEY, SnapshotWriter, WritePlan
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.serialization.frozen import identify_bytes, identify_view
from disttrain_runtime.serialization.packed import FlatState, Name
from disttrain_runtime.system.memory import find_memory_cgroup, read_memory_limits
from disttrain_runtime.system.procfs import read_resident_memory

_POSITION, _STATE, _CHECKED, _CALL = "position", "state", "checked", "call"
_BACKGROUND_BYTES = 4 * SMALL_PART_BYTES
"""From this size on, new pages are allocated while training goes on. That takes much longer than to fill them."""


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


class SavedSnapshot:
    """One rank's state in the files of its `Label.list_parts`. Its tensors are valid until the files change."""

    def __init__(self, files: Sequence[StateFile], find_frozen: Callable[[str], Tensor]) -> None:
        self._own, *self._slices = files
        self._find_frozen = find_frozen

    def read(self, key: str) -> Any:
        """Return views of the state that `Snapshots` has put under a key."""
        shared: dict[str, Tensor] = {}

        def resolve(reference: str) -> Tensor:
            if not shared:
                shared.update(item for file in self._slices for item in file.read()[SHARED_KEY].items())
            return shared[reference] if reference in shared else self._find_frozen(reference)

        return self._own.read([key], resolve)[key]

    def read_position(self) -> dict[str, Any]:
        """Return a copy of `Capture.position`."""
        return dict(clone_state(self.read(_POSITION)))

    def read_state(self) -> dict[str, Any]:
        """Return `Capture.state`. The frozen weights that were left out are the live ones."""
        return dict(self.read(_STATE))

    def read_checked(self) -> dict[str, Any]:
        """Return the result of `CheckedState.pack`."""
        return dict(self.read(_CHECKED))

    def open_source(self, state: FlatState, is_cancelled: Callable[[], bool]) -> SnapshotSource:
        """Return the copies of the live tensors from which this snapshot has just been taken."""
        shared = {name: place for file in self._slices for (_, name), place in file.locate_tensors().items()}
        places = {
            identify_bytes(state.tensors[name]): shared.get(place) if isinstance(place, str) else place
            for name, place in self._own.locate_tensors().items()
        }
        regions: dict[Hashable, Region] = {key: place for key, place in places.items() if isinstance(place, Region)}
        return SnapshotSource(regions, places.keys() - regions.keys(), is_cancelled)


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
        self._writer = SnapshotWriter(group, memory, self._signal_transfer)
        self._is_wanted = runtime.config.run.recovers_from_memory and runtime.config.report_fd is not None
        self.owner = self._identify_owner()
        self.obstacle = self.shortage = self.changed_settings = ""
        self.num_shards = 1
        self.disable(call.obstacle)
        if not memory.is_available:
            self.disable("the ranks were not started by the agent or by a shell")
        self._cgroup = find_memory_cgroup()
        self._history = SnapshotHistory()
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
        call = json.loads(saved.read(_CALL))
        self._history = SnapshotHistory(**call["history"])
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

    def is_due(self, at: float) -> bool:
        """Return whether the default interval asks for a snapshot at this reading of the clock."""
        if not self.is_enabled or self._memory.is_busy or (self._allocation and not self._allocation.is_done):
            return False
        self._record_transfer()
        return at - self._taken_at >= choose_interval(self._history)

    def read_transfer_seconds(self) -> float:
        """Return how long the last snapshot took to reach the buddies in the background, or 0."""
        self._record_transfer()
        return self._history.transfer_seconds

    def _record_transfer(self) -> None:
        if self._transfer is not None and self._transfer.is_done:
            self._history = replace(self._history, transfer_seconds=self._transfer.seconds)
            self._transfer = None

    def postpone(self, began: float) -> None:
        """Count the pause since `began` as a snapshot's pause, and start the next interval."""
        self._taken_at = self._runtime.clock()
        self._history = self._history.add_pause(self._taken_at - began)

    def take(
        self, client: SessionClient, step: int, began: float, *, can_wait: bool, stop_at: float | None
    ) -> TakenSnapshot | None:
        """Copy the present state and return it, or set `obstacle`. Collective, at a sync point.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            can_wait: Whether it may be left to a later step, while its memory is allocated.
            stop_at: If the ranks stop next, the reading of the clock at which a pod is lost, or infinity. The only
                generation is not overwritten unless its successor is expected to be complete by then.
        """
        self._signal_transfer()
        self._wait_for_allocation()
        self._memory.wait(self._signal_transfer)
        self._record_transfer()
        state, omitted, problem = FlatState({}), dict[Name, str](), ""
        try:
            captured = client.capture()
            checked, frozen = self._state.pack()
            call = self._describe_call(step, is_stop=stop_at is not None)
            state = FlatState({_POSITION: captured.position, _STATE: captured.state, _CHECKED: checked, _CALL: call})
            views = {name: identify_view(each) for name, each in state.tensors.items() if frozen and name[0] == _STATE}
            omitted = {name: frozen[view] for name, view in views.items() if view in frozen}
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):
                raise
            problem = f"the state cannot be copied ({error})"
        plan = self._writer.plan(self._build_label(step), state, omitted)
        self._checkpoints.expect_bytes(plan.group_bytes)
        verdict = self._judge_plan(plan, problem, math.inf if stop_at is None else stop_at - self._runtime.clock())
        self.disable(verdict.obstacle)
        if self.obstacle:
            return None
        self.shortage = verdict.shortage
        if self.shortage:
            plan = self._writer.keep_one_generation(plan)
            if verdict.is_too_slow and self.latest is not None:
                return None
        self._wanted_bytes, self._optional_bytes = plan.count_bytes()
        is_first, self._total_bytes = not self._total_bytes, plan.total_bytes
        if can_wait and verdict.missing_bytes > _BACKGROUND_BYTES and is_first:
            self._allocation = BackgroundTransfer([partial(f.allocate, size) for f, size in plan.list_allocations()])
            return None
        self._transfer = self._writer.write(plan)
        self.postpone(began)
        return TakenSnapshot(
            captured.position, captured.state, checked, lambda cancel: self.open_latest().open_source(state, cancel)
        )

    def _wait_for_allocation(self) -> None:
        if self._allocation is not None:
            self._allocation.finish()
            self._allocation = None

    def _describe_call(self, step: int, *, is_stop: bool) -> str:
        checkpoints = self._checkpoints
        now = self._runtime.clock()
        history = replace(self._history, trained_seconds=self._history.trained_seconds + now - self._counted_at)
        self._history, self._counted_at = history, now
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
        if (completed := self.completed) is None or not self._history.pauses or not self._total_bytes:
            return None
        self._record_transfer()
        every_steps = self._runtime.config.run.snapshot_every_steps
        return SnapshotReport(
            step=completed.step,
            every_steps=every_steps,
            every_seconds=None if every_steps else round(choose_interval(self._history), 1),
            pause_seconds=round(self._history.pause_seconds, 3),
            transfer_seconds=round(self._history.transfer_seconds, 1) or None,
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
        group = self._group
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
            transfer_seconds = 0.0 if plan.is_small else self._history.transfer_seconds or math.inf
            verdict = _Verdict(
                obstacle=next((rank.problem for rank in ranks if rank.problem), describe(1)),
                shortage=shortage,
                missing_bytes=max(rank.count_bytes(1 if shortage else 2) - rank.allocated for rank in ranks),
                is_too_slow=estimate_handover_seconds(self._history.pause_seconds, transfer_seconds) > seconds,
            )
        return group.broadcast(verdict, _Verdict)

    # Ending

    def wait(self, timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for the transfers of all ranks, and return whether they ended. Collective."""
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
