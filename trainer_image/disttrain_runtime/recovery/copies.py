"""`MemoryCopies`: puts the state of one training call into the pod's memory, and takes it out in the next process.

If several ranks hold each shard, as all do for a replicated model, a survivor leaves its live state after a failure.
Otherwise the ranks send copies to their buddies during training.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from disttrain_contract import paths
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.framework import FrameworkCheckpoints
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.buddy import BuddyCopies
from disttrain_runtime.recovery.client import MemoryState, SessionClient, SyncPoint
from disttrain_runtime.recovery.consistency import digest_tensors
from disttrain_runtime.recovery.dtensors import clone_state
from disttrain_runtime.recovery.pod_memory import PodMemory
from disttrain_runtime.recovery.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.shard_buffer import ShardBuffer
from disttrain_runtime.recovery.snapshot.records import CheckedState

logger = logging.getLogger(__name__)


class MemoryCopies:
    """The copies of one call on one rank. The constructor is a collective.

    Attributes:
        buddies: Makes the copies during training, and knows whether they fit. None if the call uses no memory.
        has_other_call: Whether the memory holds the state of another call of the script.
    """

    def __init__(
        self,
        runtime: RankRuntime,
        group: Group,
        checkpoints: FrameworkCheckpoints,
        state: CheckedState,
        memory: PodMemory | None,
    ) -> None:
        self._runtime = runtime
        self._group = group
        self._checkpoints = checkpoints
        self._state = state
        self._memory = memory
        self.buddies: BuddyCopies | None = None
        self._version = memory.start_fetch(group) if memory is not None else None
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
        copies = BuddyCopies(runtime.config.run.buddy_every_steps, runtime.clock, memory, name)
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
        shard = ShardBuffer(stored_copy).read() if stored_copy else self._memory.load(group, self._signal_transfer)
        rank = group.rank % shard["world_size"]
        self._state.expect_record(shard["records"], rank)
        if changed := self._checkpoints.describe_changed_settings(shard["settings"]):
            self._runtime.checks.add_unchecked(f"the effect of settings that have changed ({changed})")
        if self._version is not None and not stored_copy:
            self._checkpoints.call_name = shard["call"]
            if group.is_rank_zero:
                self._checkpoints.resume(self._version.step, self._version.source, shard["schedule"])
        return MemoryState(
            state=shard["state"],
            snapshot=clone_state(shard["snapshot"]),
            local=to_bytes(shard["locals"][rank]),
            world_size=shard["world_size"],
        )

    def detach(self) -> None:
        """Stop depending on what was fetched. All ranks must do so before the collective that precedes a sync point."""
        self.has_other_call = False
        if self._memory is not None:
            self._memory.detach()

    def replicate(self, client: SessionClient[Any], take_point: Callable[[], SyncPoint], step: int) -> None:
        """Copy the present state to the buddies, if the ranks make such copies. Collective."""
        if self.buddies is None or not self.buddies.is_active or self.has_other_call:
            return
        self._group.confirm_collectives()
        self._signal_transfer()
        if all(self._group.all_gather_int(digest_tensors(client.list_weights())[1])):
            self.buddies.replicate(step, lambda: self._pack(client, take_point()), self._signal_transfer)
        self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def leave(self, client: SessionClient[Any], point: SyncPoint) -> bool:
        """Leave the state to which this rank has rolled back, and return whether the pod has it now."""
        if self.buddies is None or not self.can_leave:
            return False
        group = self._group
        num_shards = self.buddies.num_shards
        ranks = range(group.rank % num_shards, group.world_size, num_shards)
        point = replace(point, locals={rank: point.locals[rank] for rank in ranks})
        try:
            # Without a volume, a recovery that reports what it lacks is better than starting over.
            if (missing := self._state.describe_missing(list(ranks))) and self._checkpoints.is_enabled:
                raise RecoveryError(missing)
            if not digest_tensors(client.list_weights())[1]:
                raise RecoveryError("the weights are NaN or infinite")
            shard = self._pack(client, point)
            revision = -1 if missing else point.revision
            self.buddies.keep(point.step, shard, self._signal_save, revision, is_whole=not self._state.is_sharded)
        except Exception as error:  # A checkpoint may still succeed.
            logger.warning("step %d cannot be left in memory: %s", point.step, error)
            return False
        return True

    def _pack(self, client: SessionClient[Any], point: SyncPoint) -> Mapping[str, Any]:
        assert self.buddies is not None
        self.buddies.call = paths.parse_call_number(self._checkpoints.call_name)
        return {
            "state": client.state_dict(point),
            "snapshot": point.snapshot,
            "locals": {rank: from_bytes(local) for rank, local in point.locals.items()},
            "records": self._state.pack_records(list(point.locals)),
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
