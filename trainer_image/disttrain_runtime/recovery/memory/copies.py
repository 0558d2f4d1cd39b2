"""`MemoryCopies`: puts the state of one training call into the pod's memory, and takes it out in the next process.

If several ranks hold each shard, as all do for a replicated model, a survivor leaves its live state after a failure.
Otherwise the ranks send copies to their buddies during training.
"""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.checkpoint.memory_file import RankFile, StateKey, read_stored_state, store_states
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import MemoryState, SessionClient, SyncPoint, TrainingCall
from disttrain_runtime.recovery.dtensors import clone_state
from disttrain_runtime.recovery.history import StepHistory
from disttrain_runtime.recovery.memory.buddy import RANK_STATE, BuddyCopies
from disttrain_runtime.recovery.memory.pod import GROUP_ID_BITS, PodMemory
from disttrain_runtime.recovery.memory.shard_buffer import ShardBuffer
from disttrain_runtime.recovery.rank_state import RankState, to_bytes
from disttrain_runtime.recovery.snapshot.records import CheckedState, StateRecord
from disttrain_runtime.recovery.weights import digest_tensors

if TYPE_CHECKING:
    from disttrain_runtime.recovery.keep import StepProtocol

logger = logging.getLogger(__name__)

COLLECT_SECONDS = 2.0
"""How long a survivor that saves alone waits for the states of other ranks. The last one to arrive finds them all."""
_POLL_SECONDS = 0.05


class MemoryCopies:
    """The copies of one call on one rank. The constructor is a collective.

    Attributes:
        buddies: Makes the copies during training, and knows whether they fit. None if the call uses no memory.
        has_other_call: Whether the memory holds the state of another call of the script.
        is_from_replica: Whether training continues from a state in which one replica has stood in for all.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        call: TrainingCall,
        checkpoints: CheckpointManager,
        state: CheckedState,
        memory: PodMemory | None,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._call = call
        self._checkpoints = checkpoints
        self._state = state
        self._memory = memory
        self.buddies: BuddyCopies | None = None
        self.is_from_replica = False
        self._loaded: tuple[Mapping[str, Any], RankState | None, bool] | None = None
        self._version = memory.start_fetch(group, call.num_shards or 1) if memory is not None else None
        self._group_id = memory.group_id if memory is not None else int(group.broadcast_bytes(_create_group_id()))
        if memory is not None and memory.is_available:
            self.buddies = self._open_copies(memory)
        self.has_other_call = self._version is not None and self.find_step() is None

    def _open_copies(self, memory: PodMemory) -> BuddyCopies:
        """Return the copies of this call, under the name that the previous processes gave it. Collective.

        The programs of a shell line may differ only in a variable, so the name includes the number of earlier calls.
        A restarted script may skip calls or generate other settings. The volume then knows which call this one is.
        Without a volume its position decides, unless the model is sharded, whose copies can outlast their call.
        """
        group = self._group
        checkpoints = self._checkpoints
        runtime = self._runtime
        name = checkpoints.identify_call(by_position=not checkpoints.is_enabled and not self._state.is_sharded)
        name = group.broadcast_bytes(f"{runtime.heartbeat.ended_calls} {name}".encode()).decode()
        copies = BuddyCopies(runtime.config.run.buddy_every_steps, runtime.clock, memory, name, self._call.num_shards)
        if (version := self._version) is not None and version.owner != copies.owner and version.call:
            recorded = group.all_gather_int(checkpoints.find_recorded_call() if group.is_rank_zero else 0)[0]
            copies.owner = version.owner if recorded == version.call else copies.owner
        return copies

    @property
    def is_active(self) -> bool:
        """Whether the ranks make copies during training."""
        return self.buddies is not None and self.buddies.is_active

    @property
    def can_leave(self) -> bool:
        """Whether a survivor would leave its live state."""
        return self.buddies is not None and self.buddies.has_replicas and not self.buddies.obstacle

    @property
    def loss(self) -> str:
        """Why the state that the previous processes have left cannot be used, or an empty string."""
        return self._memory.loss if self._memory is not None else ""

    @property
    def _author(self) -> list[int]:
        return [self.buddies.owner if self.buddies is not None else 0, self._group.rank, self._group.world_size]

    def load_history(self) -> StepHistory:
        """Return the steps that the earlier processes of this rank have made in this call."""
        file = self._memory.rank_file if self._memory is not None else RankFile()
        return StepHistory(file.history if file.author == self._author else {})

    def find_step(self) -> int | None:
        """Return the step of this call that the previous processes have left completely, if there is one."""
        is_own = self._version is not None and self.buddies is not None and self._version.owner == self.buddies.owner
        return self._version.step if self._version is not None and is_own else None

    def load(self, stored_copy: str = "") -> MemoryState:
        """Return this rank's state of `find_step`, and report the restore once all pods have theirs. Collective.

        Args:
            stored_copy: A file on the volume to read instead, whose restore has been reported.
        """
        group = self._group
        assert self._memory is not None
        stored = ShardBuffer(stored_copy) if stored_copy else None
        shard = stored.read() if stored is not None else self._memory.load(group, self._signal_transfer)
        label = stored.label if stored is not None else self._version
        assert label is not None
        state = None
        if label.num_ranks:
            key = label.get_state_key(group.rank % label.num_ranks)
            data = read_stored_state(Path(stored_copy).parent, key) if stored else self._memory.rank_file.states[key]
            state = RankState.decode(data or b"")
        checked = shard["checked"]
        self._loaded = checked, state, shard["world_size"] != group.world_size
        self.is_from_replica = state is not None
        if changed := self._checkpoints.describe_changed_settings(shard["settings"]):
            self._runtime.checks.add_unchecked(f"the effect of settings that have changed ({changed})")
        if self._version is not None and not stored_copy:
            self._checkpoints.call_name = shard["call"]
            if group.is_rank_zero:
                self._checkpoints.resume(self._version.step, self._version.source, shard["schedule"])
        # A copy has the state of the rank that made it, which a further replica must not continue as well.
        own = shard if group.rank < label.num_shards and RANK_STATE in shard else self._memory.read_own_shard()
        return MemoryState(
            state=shard["state"],
            snapshot=clone_state(shard["snapshot"]),
            local=(state or RankState.decode(to_bytes(checked["own"]))).local,
            world_size=shard["world_size"],
            rank_state=own.get(RANK_STATE, {}),
        )

    def read_own_copy(self, step: int) -> MemoryState | None:
        """Return the client's part of the copy that `replicate` has made of `step`, if it has made one."""
        if self.buddies is None or (shard := self.buddies.read_own_copy(step)) is None:
            return None
        size = self._group.world_size
        return MemoryState(state=shard["state"], snapshot={}, local=b"", world_size=size, rank_state=shard[RANK_STATE])

    def confirm(self) -> None:
        """Load the optimizers and the tracked state after the client has used the result of `load`, and check all."""
        assert self._loaded is not None, "the client has not called load_state"
        (checked, state, is_resized), self._loaded = self._loaded, None
        self._state.load(checked, state, is_resized=is_resized, can_refuse=self._checkpoints.is_enabled)

    def read_record(self) -> StateRecord:
        """Return this rank's record, between `load` and `confirm`."""
        assert self._loaded is not None, "the client has not called load_state"
        return self._state.unpack_record(*self._loaded[:2])

    def detach(self) -> None:
        """Stop depending on what was fetched. All ranks must do so before the collective that precedes a sync point."""
        self.has_other_call = False
        if self._memory is not None:
            self._memory.detach()

    def replicate(self, client: SessionClient, take_point: Callable[[], SyncPoint], step: int) -> None:
        """Copy the present state to the buddies, if the ranks make such copies. Collective."""
        if self.buddies is None or not self.buddies.is_active or self.has_other_call:
            return
        self._group.confirm_collectives()
        self._signal_transfer()

        def pack() -> Mapping[str, Any]:
            point = take_point()
            return self._pack(client, point, RankState(point.locals[self._group.rank]))

        if not self._group.all_reduce_max([not digest_tensors(client.list_weights())[1]])[0]:
            self.buddies.replicate(step, pack, self._signal_transfer)
        self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def discard_earlier(self, *, is_restored: bool) -> None:
        """Drop what earlier processes have left, after the first step of this one has passed its checks. Collective."""
        if self._memory is None or (buddies := self.buddies) is None:
            return
        buddies.discard_other_calls()
        self._memory.clear_rank_file()
        if is_restored and not buddies.is_active:
            buddies.discard()  # They would become older than a checkpoint.
            self._group.barrier()  # The next check of the memory must not count them.

    def forget_step(self, steps: StepProtocol, *, is_source_kept: bool) -> None:
        """Make sure that no rank leaves the present state, before all of them fail. Collective."""
        steps.configure(keeps_snapshots=False)
        if self.buddies is not None and not is_source_kept:
            self.buddies.wait()
            self.buddies.close()
            self.leave_rank_file(steps, with_states=False)
        self._group.barrier()

    def _list_states(self, steps: StepProtocol) -> dict[StateKey, bytes]:
        by_step = steps.rank_states.items()
        return {
            StateKey(self._group_id, step, rank, stage): state
            for (step, stage), own in by_step
            for rank, state in own.items()
        }

    def leave_rank_file(self, steps: StepProtocol, *, with_states: bool = True) -> None:
        """Leave the recent steps, and the state of this rank and of those whose buddy it is."""
        if self._memory is not None and self.buddies is not None:
            file = self._memory.rank_file
            file.states |= self._list_states(steps) if with_states else {}
            file.call = self._checkpoints.call_number or file.call
            file.author = self._author
            file.history = steps.history.export()
            self._memory.write_rank_file()

    def leave(self, client: SessionClient, point: SyncPoint, steps: StepProtocol) -> bool:
        """Leave the state to which this rank has rolled back, and return whether the pod has it now."""
        if self.buddies is None or not self.can_leave:
            return False
        try:
            if not digest_tensors(client.list_weights())[1]:
                raise RecoveryError("the weights are NaN or infinite")
            shard = self._pack(
                client, point, RankState.decode(steps.rank_states[point.step, point.stage][self._group.rank])
            )
            self.buddies.keep(point, shard, self._signal_save, is_whole=not self._state.is_sharded)
        except Exception as error:  # A checkpoint may still succeed.
            logger.warning("step %d cannot be left in memory: %s", point.step, error)
            return False
        return True

    def collect_states(self, steps: StepProtocol, point: SyncPoint) -> list[RankState]:
        """Give the other survivors this rank's states through the volume, and return those of all ranks at `point`.

        Raises:
            RecoveryError: The state of a rank is not there in time.
            OSError: The volume cannot be used.
        """
        states: dict[StateKey, bytes | None] = dict(own := self._list_states(steps))
        keys = [StateKey(self._group_id, point.step, rank, point.stage) for rank in range(self._group.world_size)]
        if not all(map(own.get, keys)):
            volume = self._checkpoints.open_call()
            store_states(volume, own)
            deadline = time.monotonic() + COLLECT_SECONDS
            for key in keys:
                while (state := states.get(key) or read_stored_state(volume.checkpoints, key)) is None:
                    if time.monotonic() > deadline:
                        raise RecoveryError(f"neither rank {key.rank} nor one of its buddies has stored its state yet")
                    time.sleep(_POLL_SECONDS)
                states[key] = state
        return [RankState.decode(states[key] or b"") for key in keys]

    def _pack(self, client: SessionClient, point: SyncPoint, own: RankState) -> Mapping[str, Any]:
        assert self.buddies is not None
        self.buddies.call = self._checkpoints.call_number
        return {
            "state": client.state_dict(point),
            RANK_STATE: client.rank_state_dict(point),
            "snapshot": point.snapshot,
            "checked": self._state.pack(own, point.revision),
            "world_size": self._group.world_size,
            "call": self._checkpoints.call_name,
            "settings": self._checkpoints.settings,
            "schedule": self._checkpoints.export_schedule(),
        }

    def close(self) -> None:
        """Drop the copies of this call, and make no more."""
        if self._memory is not None and self.has_other_call:  # The script may now exit, or destroy its group.
            self._memory.wait(self._signal_transfer)
            self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)
        elif self.buddies is not None:
            self.buddies.close()
        self.buddies = None

    def _signal_transfer(self) -> None:
        self._runtime.heartbeat.enter(Phase.STATE_TRANSFER)

    def _signal_save(self) -> None:
        self._runtime.heartbeat.enter(Phase.SAVING)


def _create_group_id() -> bytes:
    return str(random.SystemRandom().getrandbits(GROUP_ID_BITS)).encode()
