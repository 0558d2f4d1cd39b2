"""`PodMemory`: the files of the agent in which the ranks keep their snapshots.

Each local rank writes only its own files, and can read the files of the others. When a new process group forms, the
ranks choose a snapshot. A pod that lacks a part fetches it in the background, while the script sets up its model and
its data. That snapshot stays until a newer one is complete, so a further failure loses nothing.
"""

from __future__ import annotations

import math
import os
import random
import weakref
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch.distributed as dist

from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK, NO_ROOM, PART_FILES_PER_RANK, Label
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.snapshots.placement import FetchPlan, Transfer, describe_loss, plan_fetch
from disttrain_runtime.recovery.snapshots.state_file import StateFile

if TYPE_CHECKING:
    from disttrain_runtime.rank.runtime import RankRuntime

TransferCall = Callable[[Callable[[], None]], None]
"""Sends or receives parts, and calls its argument after each chunk."""
MIN_KEPT_BYTES = 16 * 1024 * 1024
"""An empty file of this size keeps its pages through a restart."""
_GROUP_ID_BITS = 62
_NO_ROOM_LOSS = (
    "the snapshot was dropped from memory, because the program may not have fit beside it. Raise the memory limit"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankInventory:
    """The snapshots that one rank finds in its files at a start.

    Attributes:
        has_files: Whether the agent has given the rank any files.
        has_room: Whether its agent has never dropped a snapshot for lack of memory.
        group_id: A random number. The number of rank zero identifies the process group.
        labels: The labels of the parts that this group could load.
    """

    has_files: bool
    has_room: bool
    group_id: int
    labels: list[Label]


class PodMemory:
    """The files of one pod, as one of its ranks sees them.

    Attributes:
        is_available: Whether all ranks of the current group have such files.
        group_id: The value for `Label.group`.
        version: The newest snapshot that the ranks have written or chosen, which is the same on all ranks, or None.
        completed: The last snapshot that has reached all buddies. Each rank learns of it in the background.
        is_inherited: Whether earlier processes have taken `version`, and these have not trained yet.
        loaded_bytes: The size of the parts that this process has loaded.
        history_path: The file for this rank's `StepHistory`.
        has_room: Whether no agent has dropped a snapshot for lack of memory.
        loss: Why the snapshot of the earlier processes is incomplete, or an empty string.
        first_half: Which half of the pods overwrites its shared parts next, because the other half has `version`.
    """

    def __init__(
        self, paths: Sequence[str], local_rank: int, *, is_rejected: bool = False, store: SnapshotStore | None = None
    ) -> None:
        """Open the files.

        Args:
            paths: `FILES_PER_RANK` files for each local rank, or none.
            local_rank: The position of this rank in its pod.
            is_rejected: Whether earlier attempts with the present snapshot have failed.
            store: None if the job has no volume.
        """
        self._store = store
        self._paths = paths
        own = paths[local_rank * FILES_PER_RANK :][:FILES_PER_RANK]
        self._files = [StateFile(path, can_pin=True) for path in own[:PART_FILES_PER_RANK]]
        self._slots: dict[int, list[StateFile]] = {}
        """The files that are in use for each part."""
        self.history_path = own[-1] if own else os.devnull
        self.loss = ""
        self.has_room = True
        self.is_available = self.is_inherited = False
        self.group_id = self.loaded_bytes = self.first_half = 0
        self.version: Label | None = None
        self.completed: Label | None = None
        self._world: Callable[[], object] = object
        self._close_links: Callable[[], None] = lambda: None
        self._plan: FetchPlan | None = None
        self._transfer: BackgroundTransfer | None = None
        self._exchange: BackgroundTransfer | None = None
        self._on_chunk: Callable[[], None] = lambda: None
        if is_rejected:
            self.clear()

    # Starting from a snapshot

    def start_fetch(self, group: Group, num_shards: int = 1) -> None:
        """Set `version`, drop unneeded snapshots, and start fetching. Collective. It acts once in a process group.

        Args:
            group: The ranks.
            num_shards: How many shards a snapshot must have that a group of another size has taken.
        """
        world = dist.group.WORLD  # A single rank may have none.
        if self._world() is world:
            return
        self._world = weakref.ref(world) if world is not None else lambda: None
        self.abort_transfers()  # The script may have replaced its process group.
        if isinstance(group, LinkedGroup):
            self._close_links = group.links.close
        labels = [label for file in self._files if (label := file.label) and label.fits(group.world_size, num_shards)]
        own = _RankInventory(
            has_files=bool(self._files),
            has_room=all(file.label != NO_ROOM for file in self._files),
            group_id=random.SystemRandom().getrandbits(_GROUP_ID_BITS),
            labels=labels,
        )
        ranks = group.all_gather(own)
        self.is_available = all(rank.has_files for rank in ranks)
        self.group_id = ranks[0].group_id
        inventory = [rank.labels if self.is_available else [] for rank in ranks]
        self.has_room = all(rank.has_room for rank in ranks)
        plan = self._plan = plan_fetch(inventory, group.local_world_size) if self.has_room else None
        if plan is None:  # Pods that have exited or had no room may have stored the other parts.
            self.store(only_completes=True)
        self.loss = "" if plan else describe_loss(inventory) if self.has_room else _NO_ROOM_LOSS
        self.version = plan.version if plan else None
        self.completed = plan.previous if plan else None
        self.is_inherited = plan is not None
        self._slots = {x.part: [file] for file in self._files if (x := file.label) and x.version == self.version}
        self._keep_second_generations()
        self.keep_only(self._slots)
        if plan is not None and plan.needed:
            group.barrier()  # The next group must not find a dropped snapshot once the new pods have parts.
            fetch = self._prepare_transfers(plan.needed, group.open_channel())
            self._transfer = BackgroundTransfer([partial(fetch, self._signal_chunk)])

    def _keep_second_generations(self) -> None:
        """Give each large part an empty file of its size, if there is one. Allocating takes longer than a restart.

        The agent has freed such files if the set-up may not fit beside them.
        """
        empty = [file for file in self._files if file.label is None and file.allocated_bytes > MIN_KEPT_BYTES]
        for slots in self._slots.values():
            size = slots[0].allocated_bytes
            if file := next((each for each in empty if math.isclose(each.allocated_bytes, size, rel_tol=0.1)), None):
                empty.remove(file)
                slots.append(file)

    def _prepare_transfers(self, transfers: Sequence[Transfer], channel: Group) -> TransferCall:
        calls = []
        for part, src_rank, dst_rank in transfers:
            if dst_rank == channel.rank:
                calls.append(partial(self.reserve(part, 1)[0].receive, channel, src_rank))
            elif src_rank == channel.rank:
                calls.append(partial(self._slots[part][0].send, channel, dst_rank))

        def run(on_chunk: Callable[[], None]) -> None:
            for call in calls:
                call(on_chunk)

        return run

    def finish_fetch(self, group: Group, on_chunk: Callable[[], None]) -> None:
        """Wait until all pods can load `version`, and start giving the buddies their copies. Collective.

        Raises:
            TransferError: A part arrived damaged.
        """
        assert self._plan is not None
        self.wait(on_chunk)
        group.barrier()
        self.loaded_bytes = sum(file.allocated_bytes for file in self.open_parts(group.rank))
        channel = group.open_channel()
        self.start_completion([self._prepare_transfers(self._plan.backups, channel)], channel)

    def open_parts(self, rank: int) -> list[StateFile]:
        """Return the files of this pod that have the `Label.list_parts` of `version`."""
        assert self.version is not None
        own, *shared = self.version.list_parts(rank)
        files = map(StateFile, self._paths if shared else ())
        found = {x.part: file for file in files if (x := file.label) and x.version == self.version}
        return [next(filter(self._is_current, self._slots[own])), *(found[part] for part in shared)]

    def settle(self, group: Group, on_chunk: Callable[[], None]) -> None:
        """Stop depending on the fetched parts, so that they can be overwritten or dropped. Collective."""
        self.is_inherited = False
        if (plan := self._plan) is not None:
            self._plan = None
            self.wait(on_chunk)
            StateFile.copy_live_views()
            group.barrier()
            self.keep_only(plan.parts[group.rank])

    # Transfers

    def start_exchange(self, calls: Sequence[TransferCall]) -> BackgroundTransfer:
        """Run each of some sends and receives in a thread. The previous ones must have ended."""
        self._transfer = self._exchange = BackgroundTransfer([partial(call, self._signal_chunk) for call in calls])
        return self._transfer

    def start_completion(self, calls: Sequence[TransferCall], channel: Group) -> BackgroundTransfer:
        """Start the last transfers of `version`, and call `mark_complete` when all ranks are done. Collective."""
        exchange = self.start_exchange(calls)

        def complete() -> None:
            exchange.finish()
            channel.barrier()
            self.mark_complete()

        self._transfer = BackgroundTransfer([complete])
        return self._transfer

    def mark_complete(self, *, keeps_previous: bool = False) -> None:
        """Record that `version` is in all of its places, and give up its predecessor unless it `keeps_previous`."""
        self.completed = self.version
        if not keeps_previous:
            self.erase_labels(lambda label: label.version != self.version)

    def erase_labels(self, is_outdated: Callable[[Label], bool]) -> None:
        """Give up some parts, but keep their pages. The agent does not store such files, and may free them."""
        for file in self._files:
            if (label := file.label) is not None and is_outdated(label):
                file.label = None

    def abort_transfers(self) -> None:
        """End the transfers that `wait` has not seen end. If there are any, the ranks can no longer communicate."""
        if self._transfer is not None:
            self._close_links()
            for transfer in filter(None, (self._transfer, self._exchange)):
                transfer.join()
            self._transfer = None

    @property
    def is_busy(self) -> bool:
        """Whether this rank still sends or receives a part."""
        return self._transfer is not None and not self._transfer.is_done

    def _signal_chunk(self) -> None:
        self._on_chunk()

    def wait(self, on_chunk: Callable[[], None], timeout: float = math.inf) -> bool:
        """Wait up to `timeout` seconds for this rank's sends and receives, and return whether they have ended."""
        if self._transfer is not None:
            self._on_chunk = on_chunk
            try:
                if self._transfer.finish(timeout):
                    self._transfer = None
            finally:
                self._on_chunk = lambda: None
        return self._transfer is None

    # Files

    @property
    def pinned_bytes(self) -> int:
        """How much of the files this process keeps mapped for its GPUs."""
        return sum(file.pinned.nbytes for file in self._files if file.pinned is not None)

    def _is_current(self, file: StateFile) -> bool:
        return (label := file.label) is not None and label.version == self.version

    def reserve(self, part: int, generations: int) -> list[StateFile]:
        """Return one or two files for a part. The first is the one to write next."""
        slots = sorted(self._slots.get(part, ()), key=self._is_current)
        for file in slots[:-generations]:
            file.release()
        slots = self._slots[part] = slots[-generations:]
        while len(slots) < generations:
            if not (unused := self._list_unused()):
                raise RecoveryError("the ranks were renumbered too often without making a step")
            slots.insert(0, unused[0])
        return slots

    def _list_unused(self) -> list[StateFile]:
        unused = [file for file in self._files if not any(file in slots for slots in self._slots.values())]
        if self.completed == self.version:
            return unused
        return [file for file in unused if (label := file.label) is None or label.version != self.completed]

    def keep_only(self, parts: Collection[int]) -> None:
        """Return the memory of this rank's files for all other parts."""
        self._slots = {part: slots for part, slots in self._slots.items() if part in parts}
        for file in self._list_unused():
            file.release()

    def store(self, *, only_completes: bool = False) -> bool:
        """Put this rank's parts on the volume, and return whether that has worked. See `SnapshotStore.store`."""
        files = [file.fileno() for file in self._files]
        return self._store is not None and self._store.store(files, only_completes=only_completes)

    def clear(self) -> None:
        """Drop this rank's parts. No rank may be reading or sending them."""
        self.version = self.completed = None
        self.keep_only(())


@cache
def get_pod_memory(runtime: RankRuntime) -> PodMemory:
    """Return the memory of this rank's pod."""
    config = runtime.config
    is_rejected = config.identity.source.drops_snapshot
    store = None
    if config.job_dir is not None and config.run.checkpoint.directory_outlives_pod:
        job_dir = Path(str(config.job_dir).removesuffix(config.run.stage))
        identity = config.identity
        store = SnapshotStore(job_dir, identity.job, FenceHolder(identity.job_uid, identity.incarnation))
    return PodMemory(runtime.shard_files, config.rank_info.local_rank, is_rejected=is_rejected, store=store)
