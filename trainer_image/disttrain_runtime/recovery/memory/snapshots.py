"""`Snapshots`: puts the state of one training call into the pod's memory, and takes it out in the next process."""

from __future__ import annotations

import json
import math
import os
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any

import xxhash
from torch import Tensor

from disttrain_contract import env
from disttrain_contract.decode import build
from disttrain_contract.messages import SnapshotReport
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.memory_file import Label, identify_stage
from disttrain_runtime.checkpoint.stored_snapshots import get_part_path
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import is_device_failure, is_peer_failure
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SessionClient, TrainingCall
from disttrain_runtime.recovery.dtensors import clone_state
from disttrain_runtime.recovery.memory.budget import (
    KEEP_FRACTION,
    START_FRACTION,
    RankMemory,
    describe_shortage,
    format_quantity,
)
from disttrain_runtime.recovery.memory.placement import SMALL_PART_BYTES
from disttrain_runtime.recovery.memory.pod import PodMemory
from disttrain_runtime.recovery.memory.schedule import SnapshotHistory, choose_interval
from disttrain_runtime.recovery.memory.source import SnapshotSource
from disttrain_runtime.recovery.memory.state_file import TRANSFER_BYTES, Region, StateFile
from disttrain_runtime.recovery.memory.writer import SHARED_KEY, SnapshotWriter, WritePlan
from disttrain_runtime.recovery.save import TakenSnapshot
from disttrain_runtime.recovery.snapshot.records import CheckedState
from disttrain_runtime.serialization.frozen import identify_bytes, identify_view
from disttrain_runtime.serialization.packed import FlatState, Name
from disttrain_runtime.system.memory import find_memory_cgroup, read_bytes_below_peak, read_memory_limits

_POSITION, _STATE, _CHECKED, _CALL = "position", "state", "checked", "call"
_BACKGROUND_BYTES = 4 * SMALL_PART_BYTES
"""From this size on, new pages are allocated while training goes on. That takes much longer than to fill them."""


class SavedSnapshot:
    """One rank's state in the files of its `Label.list_parts`. Its tensors are valid until those change."""

    def __init__(self, files: Sequence[StateFile], find_frozen: Callable[[str], Tensor]) -> None:
        self._own, *self._slices = files
        self._find_frozen = find_frozen

    def read(self, key: str) -> Any:
        """Return views of what `Snapshots` has put under a key."""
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
        changed_settings: The settings that differ from those of the stored snapshot that was opened, for a message.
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
        self.obstacle = self.changed_settings = ""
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
        self._total_bytes = self._wanted_bytes = 0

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
        """The newest complete snapshot of this call."""
        version = self._memory.version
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
        if self._transfer is not None:
            self._history = replace(self._history, transfer_seconds=self._transfer.seconds)
            self._transfer = None
        return at - self._taken_at >= choose_interval(self._history)

    def postpone(self, began: float) -> None:
        """Count the pause since `began` as that of a snapshot, and start the next interval."""
        self._taken_at = self._runtime.clock()
        self._history = self._history.add_pause(self._taken_at - began)

    def take(
        self, client: SessionClient, step: int, began: float, *, can_wait: bool, is_stop: bool
    ) -> TakenSnapshot | None:
        """Copy the present state and return it, or set `obstacle`. Collective, at a sync point.

        Args:
            client: The training call.
            step: The number of completed steps.
            began: When training paused for this snapshot.
            can_wait: Whether it may be left to a later step, while its memory is allocated.
            is_stop: Whether the ranks stop next, so that a start from this snapshot does not count as a failure.
        """
        self._signal_transfer()
        self._wait_for_allocation()
        flush_writers()  # A failure ends the process at once, and only the later steps are logged again.
        state, omitted, problem = FlatState({}), dict[Name, str](), ""
        try:
            captured = client.capture()
            checked, frozen = self._state.pack()
            call = self._describe_call(step, is_stop=is_stop)
            state = FlatState({_POSITION: captured.position, _STATE: captured.state, _CHECKED: checked, _CALL: call})
            views = {name: identify_view(each) for name, each in state.tensors.items() if frozen and name[0] == _STATE}
            omitted = {name: frozen[view] for name, view in views.items() if view in frozen}
        except Exception as error:  # A client may run hooks of the script that would never run without a save.
            if is_peer_failure(error) or is_device_failure(error):
                raise
            problem = f"the state cannot be copied ({error})"
        plan = self._writer.plan(self._build_label(step), state, omitted)
        missing_bytes = self._check_memory(plan, problem)
        if self.obstacle:
            return None
        is_first, self._total_bytes = not self._total_bytes, plan.total_bytes
        if can_wait and missing_bytes > _BACKGROUND_BYTES and is_first:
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
        """Return what the status says about the snapshots."""
        if (latest := self.latest) is None or not self._history.pauses or not self._total_bytes:
            return None
        every_steps = self._runtime.config.run.snapshot_every_steps
        return SnapshotReport(
            step=latest.step,
            every_steps=every_steps,
            every_seconds=None if every_steps else round(choose_interval(self._history), 1),
            pause_seconds=round(self._history.pause_seconds, 3),
            bytes=self._total_bytes,
        )

    # Memory

    def _measure_memory(self, wanted: int, allocated: int, problem: str = "") -> RankMemory:
        # The process's peak includes the parts that it has loaded.
        reserve = max(read_bytes_below_peak() - self._memory.loaded_bytes, min(wanted, TRANSFER_BYTES))
        return RankMemory(wanted, allocated, reserve, tuple(read_memory_limits(self._cgroup)), problem)

    def is_memory_short(self) -> bool:
        """Return whether the next snapshot would find that they no longer fit, judging from this rank alone."""
        size = self._wanted_bytes
        return self.is_enabled and bool(size and describe_shortage([self._measure_memory(size, size)], KEEP_FRACTION))

    def _check_memory(self, plan: WritePlan, problem: str) -> int:
        """Set `obstacle` if any rank has a problem or too little memory. Return the most bytes that one must add."""
        group = self._group
        wanted = self._wanted_bytes = sum(size for _, size in plan.list_allocations())
        allocated = sum(min(size, file.allocated_bytes) for file, size in plan.list_allocations())
        if os.environ.get(env.WAS_OOM_KILLED) == "1":
            problem = (
                f"a process of this job was killed for lack of memory, and they take {format_quantity(wanted)} per rank"
            )
        rows = group.gather_bytes(json.dumps(asdict(self._measure_memory(wanted, allocated, problem))).encode())
        verdict: Mapping[str, Any] = {}
        if group.is_rank_zero:
            ranks = [build(RankMemory, json.loads(row)) for row in rows]
            shortage = describe_shortage(ranks, KEEP_FRACTION if self._total_bytes or self.latest else START_FRACTION)
            verdict = {
                "obstacle": next((rank.problem for rank in ranks if rank.problem), shortage),
                "missing": max(rank.wanted - rank.allocated for rank in ranks),
            }
        verdict = json.loads(group.broadcast_bytes(json.dumps(verdict).encode()))
        self.disable(verdict["obstacle"])
        return int(verdict["missing"])

    # Ending

    def wait(self) -> None:
        """Wait until all transfers between the pods have ended. Collective."""
        self._memory.wait(self._signal_transfer)
        self._group.barrier()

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
