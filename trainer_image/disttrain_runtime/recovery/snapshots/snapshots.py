"""`Snapshots`: what one training call has in the pod's memory, and the work that still goes on there.

The memory is a set of files that belong to the agent, so it outlives the ranks. `SnapshotTaker` fills it.
"""

from __future__ import annotations

import json
import math
import os
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import xxhash

from disttrain_contract.messages import SnapshotReport
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.checkpoint.stored_snapshots import get_part_path
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.rank.features import is_enabled
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import TrainingCall
from disttrain_runtime.recovery.snapshots.allocation import Allocation
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy
from disttrain_runtime.recovery.snapshots.budget import MemoryBudget
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.saved import CALL_KEY, SavedSnapshot
from disttrain_runtime.recovery.snapshots.schedule import SnapshotHistory, SnapshotSchedule
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.system.patching import Feature

_ABANDON_SECONDS = 5.0
"""How long a rank that fails lets its copy go on. The next ranks then repeat fewer steps."""


@dataclass(eq=False)
class Snapshots:
    """The snapshots of one call on one rank. The constructor is a collective.

    Attributes:
        owner: The number that marks the snapshots of this call, because a script may train several times.
        obstacle: Why the ranks take no snapshots although the job wants them, or an empty string. It is equal on all.
        num_shards: Rank r is a replica of rank r modulo this number.
        copy: The copy in the background, until its outcome has been recorded.
        allocation: The threads that prepare the pages of the files.
    """

    runtime: RankRuntime
    group: Group
    call: TrainingCall
    checkpoints: CheckpointManager
    state: CheckedState
    memory: PodMemory

    def __post_init__(self) -> None:
        runtime, memory = self.runtime, self.memory
        memory.start_fetch(self.group, self.call.num_shards or 1)
        if not memory.is_inherited:  # The script may have caught an error of the previous call.
            memory.wait(lambda: None)
        self.signal_transfer = partial(runtime.heartbeat.enter, Phase.STATE_TRANSFER)
        has_agent = runtime.config.report_fd is not None
        self._is_wanted = runtime.config.run.recovers_from_memory and has_agent
        self.owner = self._identify_owner()
        self.obstacle = ""
        self.num_shards = 1
        self.disable(self.call.obstacle)
        if not memory.is_available:
            self.disable("the ranks were not started by the agent or by a shell")
        (is_disabled,) = self.group.all_reduce_max([not is_enabled(Feature.BACKGROUND_SNAPSHOTS)])
        self.schedule = SnapshotSchedule(runtime.clock, is_background_disabled=bool(is_disabled))
        self.budget = MemoryBudget(runtime.heartbeat, memory)
        self.copy: BackgroundCopy | None = None
        self.allocation: Allocation | None = None

    def _identify_owner(self) -> int:
        """Return the number under which the previous processes knew this call. Collective.

        The programs of a shell line may differ only in a variable, so the name includes the number of earlier calls.
        A restarted script may skip calls or generate other settings. The volume then knows which call this one is.
        Without a volume its position decides.
        """
        group, checkpoints = self.group, self.checkpoints
        name = checkpoints.identify_call(by_position=not checkpoints.is_enabled)
        identity = group.broadcast_bytes(f"{self.runtime.heartbeat.ended_calls} {name}".encode())
        owner = xxhash.xxh3_64_intdigest(identity) >> 2 | 1  # It fits a signed 64-bit integer, and is never zero.
        inherited = self.memory.version if self.memory.is_inherited else None
        if inherited is None or inherited.owner == owner:
            return owner
        if not inherited.call:  # The volume has no record of the call that took the snapshot.
            return owner
        recorded_call = checkpoints.find_recorded_call() if group.is_rank_zero else 0
        # If the numbers are equal, only the name has changed, as with a timestamp in the output directory.
        return inherited.owner if group.all_gather_int(recorded_call)[0] == inherited.call else owner

    @property
    def is_enabled(self) -> bool:
        """Whether the ranks take snapshots."""
        return self._is_wanted and not self.obstacle

    @property
    def can_resize(self) -> bool:
        """Whether a group of another size could load them."""
        has_known_shards = self.call.num_shards is not None  # Whole replicas can then be added or removed.
        return not self.call.is_sharded or has_known_shards

    @property
    def latest(self) -> Label | None:
        """The newest snapshot of this call, which may still be on its way to the buddies."""
        label = self.memory.version
        return label if label is not None and label.owner == self.owner else None

    @property
    def has_other_call(self) -> bool:
        """Whether the previous processes have left a snapshot of another call of the script."""
        return self.memory.is_inherited and self.memory.version is not None and self.latest is None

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
        group, checkpoints = self.group, self.checkpoints
        if stored:
            label = StateFile(get_part_path(Path(stored), 0), os.O_RDONLY).label
            assert label is not None
            files = [StateFile(get_part_path(Path(stored), part), os.O_RDONLY) for part in label.list_parts(group.rank)]
            self.memory.loaded_bytes = sum(file.allocated_bytes for file in files)
            saved = SavedSnapshot(files, self.state.find_frozen)
        else:
            self.memory.finish_fetch(group, self.signal_transfer)
            saved = self.open_latest()
        call = json.loads(saved.read(CALL_KEY))
        self.schedule.costs.history = SnapshotHistory(**call["history"])
        if not stored:  # The snapshot says where the checkpoints continue, because the volume has not been asked.
            checkpoints.call_name = call["name"]
            if group.is_rank_zero:
                checkpoints.resume(call["step"], call["schedule"])
        return saved

    def open_latest(self) -> SavedSnapshot:
        """Return this rank's state in the newest snapshot."""
        return SavedSnapshot(self.memory.open_parts(self.group.rank), self.state.find_frozen)

    def begin_training(self) -> None:
        """Store and drop the snapshot of a later call, because this one needs the memory. Collective."""
        self.checkpoints.confirm_start()
        if self.has_other_call:
            self.store()
        self.schedule.counted_at = self.runtime.clock()
        self.memory.is_inherited = False
        if self.latest is None:
            StateFile.copy_live_views()  # The next checkpoint deletes a stored snapshot.
            self.drop()

    # Whether the next snapshot can be taken

    @property
    def can_overlap(self) -> bool:
        """Whether the next snapshot may be copied in the background. It is equal on all ranks after `finish_copy`."""
        if self.latest is None:  # A copy may be discarded, which would leave the job without any snapshot.
            return False
        if self.schedule.mode.is_blocking:  # A recent copy was discarded, has failed or has saved no time.
            return False
        return not self.schedule.describe_blocking()

    @property
    def needs_retry(self) -> bool:
        """Whether a copy has been discarded, so that a blocking snapshot is due."""
        return self.is_enabled and self.schedule.mode.needs_retry

    def is_due(self, at: float) -> bool:
        """Return whether the default interval asks for a snapshot at this reading of the clock."""
        if not self.is_enabled:
            return False
        is_allocating = self.allocation is not None and not self.allocation.is_done
        if self.is_busy or is_allocating:  # Training would have to wait for the files.
            return False
        interval = self.schedule.choose_interval(has_one_generation=bool(self.budget.shortage))
        return at - self.schedule.taken_at >= interval

    @property
    def is_busy(self) -> bool:
        """Whether the last snapshot is still being copied or sent."""
        return self.copy is not None or self.memory.is_busy

    def add_step(self, seconds: float) -> None:
        """Record the time since the previous sync point, and the outcome of a copy that has ended meanwhile."""
        if self.copy is not None and self.copy.is_done:
            self.finish_copy()
        self.schedule.record_transfer()
        self.schedule.costs.add_step(seconds, is_busy=self.is_busy)

    def describe(self) -> SnapshotReport | None:
        """Return the report about the snapshots for the status."""
        completed = self.memory.completed
        if completed is None or completed.owner != self.owner:
            return None
        is_measured = self.budget.total_bytes and self.schedule.costs.history.get_cost(is_blocking=True)
        if not is_measured:  # This process has only restored a snapshot so far.
            return None
        interval = self.schedule.choose_interval(has_one_generation=bool(self.budget.shortage))
        every_steps = self.runtime.config.run.snapshot_every_steps
        history = self.schedule.costs.history
        reason = self.schedule.describe_blocking()
        return SnapshotReport(
            step=completed.step,
            every_steps=every_steps,
            every_seconds=None if every_steps else round(interval, 1),
            pause_seconds=round(history.get_cost(is_blocking=bool(reason)), 3),
            transfer_seconds=round(history.transfer_seconds, 1) or None,
            blocking_reason=reason or None,
            bytes=self.budget.total_bytes,
        )

    # Ending the work in the background

    def finish_copy(self) -> None:
        """Wait for the copy in the background, if there is one, and record its outcome. No peer has to step first."""
        if (copy := self.copy) is None:
            return
        outcome = copy.finish()
        self.copy = None
        self.schedule.costs.add_wait(copy.waited_seconds)
        self.schedule.mode.add_background(outcome.blocker, is_discarded=outcome.record_review is None)
        if outcome.record_review is not None:
            self.schedule.track_transfer(outcome.transfer, copy.seconds)
            outcome.record_review()

    def abandon_copy(self) -> None:
        """Let a copy end after an error in the training call, so that no thread reads the state afterward."""
        if self.allocation is not None:
            self.allocation.stop_pinning()
        if (copy := self.copy) is not None:
            self.copy = None
            copy.abandon(_ABANDON_SECONDS)

    def wait_for_files(self) -> None:
        """Wait until no copy, allocation or transfer uses the files, so that they can be written. Collective."""
        self.signal_transfer()
        self.finish_copy()
        self._wait_for_allocation()
        self.memory.settle(self.group, self.signal_transfer)
        self.memory.wait(self.signal_transfer)
        self.schedule.record_transfer()

    def _wait_for_allocation(self) -> None:
        if self.allocation is not None:
            self.allocation.finish()
            self.allocation = None

    def wait(self, timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for the transfers of all ranks, and return whether they ended. Collective."""
        self.finish_copy()
        is_done = self.memory.wait(self.signal_transfer, timeout)
        return not self.group.all_reduce_max([not is_done])[0]

    def give_up_before(self, step: int) -> None:
        """Keep the next ranks from preferring an older snapshot to the committed checkpoint of this step."""
        self.memory.erase_labels(lambda label: label.owner == self.owner and label.step < step)

    def store(self) -> bool:
        """Put the snapshot on the volume unless a checkpoint has it, and return whether either has. Collective."""
        self.wait()
        heartbeat = self.runtime.heartbeat
        heartbeat.enter(Phase.SAVING)
        is_stored = self.memory.store()
        heartbeat.enter(Phase.REPORTING)
        return not self.group.all_reduce_max([not is_stored])[0]

    def prepare_drop(self) -> None:
        """Wait until no rank reads or writes the memory. Collective."""
        self.finish_copy()
        self._wait_for_allocation()
        if not self.has_other_call:
            self.memory.settle(self.group, self.signal_transfer)
        self.wait()

    def drop(self) -> None:
        """Wait until no rank uses the memory, and free it unless it has the snapshot of a later call. Collective."""
        self.prepare_drop()
        self.close()

    def close(self) -> None:
        """Free the memory unless it has the snapshot of a later call. No rank may still read or write it."""
        if not self.has_other_call:
            self.memory.clear()
