"""Recovers sharded state from memory: each rank keeps a copy of its shard on a buddy, a rank in another pod.

When a rank dies with the only live copy of a shard, the others cannot continue from their current step. So at some sync
points each rank copies its shard, and sends the copy to its buddy while training continues. A new group resumes at the
latest step for which every shard is in some rank's memory. That is the current step if each shard has a replica, and
otherwise the step of the last copy. If there is no such step, `RecoveryEngine` loads a checkpoint.

With shards of n bytes, a rank sends n bytes per copy. It stores 2n of its own and 2n of another rank's, because a copy
is dropped only after the next one has arrived everywhere.
"""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from threading import Thread
from typing import Any, Protocol

import xxhash
from torch import Tensor

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import NO_STATE, TransferPlan, recv_state, send_state
from disttrain_runtime.system.schedule import PeriodicSchedule

MAX_TIME_FRACTION = 0.03
"""The fraction of the time that copies may take by default, counted as if training waited for the whole transfer."""
_MAX_LISTED_COPIES = 8
"""How many copies a rank can list: two of its own, two of another rank's, and as many from an earlier group."""
_GROUP_ID_BITS = 62
"""The size of a group ID, which must fit into a signed 64-bit integer."""
_CANCEL_SECONDS = 1.0
"""How long threads get to notice an abort. It takes milliseconds, but gloo can leave one blocked forever."""

Shard = Mapping[str, Any]
"""The state of one shard, as nested dicts and lists of tensors."""


class ShardedState(Protocol):
    """State of which each rank holds one shard."""

    @property
    def num_shards(self) -> int:
        """The number of shards in the current group. Rank r is to hold shard r modulo this number."""

    @property
    def shard_index(self) -> int:
        """The shard that this rank holds, as assigned in the group in which it was created."""

    def layout(self) -> Mapping[str, Any]:
        """Return how the state is sharded, as JSON values that are equal on all ranks. "parts" is the shard count."""

    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        """Use this layout the next time the model is sharded."""

    @property
    def has_pending_update(self) -> bool:
        """Whether an interrupted step has all it needs for its update.

        If any rank has applied an update, all others have applied it or have it pending.
        """

    def commit_update(self) -> None:
        """Apply the pending update, without communication."""

    def rollback(self) -> None:
        """Undo everything since the last sync point."""

    def shard_state_dict(self) -> Shard:
        """Return this rank's shard, with the live tensors."""

    def load_shard_state_dict(self, shard: Shard) -> None:
        """Copy `shard` into this rank's state. Collective."""


@dataclass(frozen=True, slots=True, order=True)
class ShardVersion:
    """Identifies one shard as it was after one step."""

    step: int
    shard: int
    group: int = 0
    """The ID of the group that computed the step. Another group may have computed it differently."""


@dataclass(frozen=True, slots=True)
class RankInventory:
    """What one rank has in memory. All ranks exchange this when a group forms."""

    layout: int
    """A digest of the shard layout, or 0 if the rank has nothing."""
    saved_step: int
    """The latest step that the rank knows to be on the volume."""
    live_step: int
    """The step of the rank's live shard, or NO_STATE."""
    copies: frozenset[ShardVersion]
    has_pending_update: bool = False
    """Whether the rank can reach the next sync point without communication."""
    shard: int = 0
    """The index of the live shard."""
    live_group: int = 0
    """The ID of the group in which the live shard reached its step."""
    last_group: int = 0
    """The ID of the last group that the rank belonged to."""
    nonce: int = 0
    """A random number. Rank zero's becomes the ID of the new group."""

    def to_ints(self) -> list[int]:
        """Encode the inventory as a list of the same length on all ranks."""
        newest_first = sorted(self.copies, reverse=True)[:_MAX_LISTED_COPIES]
        pairs = [nonce for version in newest_first for nonce in (version.step, version.shard, version.group)]
        return [
            self.layout,
            self.saved_step,
            self.live_step,
            int(self.has_pending_update),
            self.shard,
            self.live_group,
            self.last_group,
            self.nonce,
            *pairs,
            *[NO_STATE] * (3 * _MAX_LISTED_COPIES - len(pairs)),
        ]

    @classmethod
    def from_ints(cls, to_ints: Sequence[int]) -> RankInventory:
        """Invert `to_ints`."""
        layout, saved_step, live_step, has_pending_update, shard, live_group, last_group, nonce, *pairs = to_ints
        candidates = zip(pairs[::3], pairs[1::3], pairs[2::3], strict=True)
        copies = frozenset(ShardVersion(*pair) for pair in candidates if pair[0] != NO_STATE)
        return cls(
            layout, saved_step, live_step, copies, bool(has_pending_update), shard, live_group, last_group, nonce
        )

    @property
    def live_version(self) -> ShardVersion:
        """The version of the live shard."""
        return ShardVersion(self.live_step, self.shard, self.live_group)

    def has_version(self, wanted: ShardVersion) -> bool:
        """Return whether the rank has this version, live or as a copy."""
        return wanted in self.copies or wanted == self.live_version


def select_layout(inventories: Sequence[RankInventory], num_shards: int) -> list[RankInventory]:
    """Keep the layout that allows the latest step, and treat ranks with another layout as new.

    A standby may still hold state from before the model was resharded.
    """
    candidates = [
        [
            m
            if m.layout == layout
            else replace(m, layout=0, live_step=NO_STATE, copies=frozenset(), has_pending_update=False)
            for m in inventories
        ]
        for layout in dict.fromkeys(m.layout for m in inventories if m.layout)
    ]
    return max(
        candidates,
        key=lambda ms: s.step if (s := plan_shard_transfer(apply_pending_updates(ms), num_shards)) else NO_STATE,
        default=list(inventories),
    )


def apply_pending_updates(inventories: Sequence[RankInventory]) -> list[RankInventory]:
    """Return the inventories as they are after ranks apply the pending updates that their peers have applied.

    Only peers of the same group count, because a standby's pending step may since have been computed differently.
    """
    return [
        replace(m, live_step=ahead, has_pending_update=False, live_group=m.last_group)
        if m.has_pending_update and (ahead := _find_later_step(m, inventories))
        else m
        for m in inventories
    ]


def _find_later_step(inventory: RankInventory, others: Sequence[RankInventory]) -> int | None:
    """Return the later step that peers of this rank's last group have reached, if any."""
    return max(
        (o.live_step for o in others if o.live_group == inventory.last_group and o.live_step > inventory.live_step),
        default=None,
    )


def plan_shard_transfer(inventories: Sequence[RankInventory], num_shards: int) -> TransferPlan | None:
    """Plan a transfer for the latest step of which every shard exists. Return None if a checkpoint is newer."""
    named = {(h.step, h.group) for m in inventories for h in (m.live_version, *m.copies) if h.step != NO_STATE}
    for step, group in sorted(named, reverse=True):
        if step < max(m.saved_step for m in inventories):
            return None
        holders = [
            [r for r, m in enumerate(inventories) if m.has_version(ShardVersion(step, p, group))]
            for p in range(num_shards)
        ]
        if all(holders):
            missing = [r for r in range(len(inventories)) if r not in holders[r % num_shards]]
            return TransferPlan(
                step,
                {r: holders[r % num_shards][i % len(holders[r % num_shards])] for i, r in enumerate(missing)},
                group,
            )
    return None


class BuddyReplication:
    """Manages the shard copies of one rank across process groups."""

    def __init__(self, state: ShardedState, every_steps: int | None, clock: Callable[[], float]) -> None:
        """Copy every `every_steps` steps. None means as often as `MAX_TIME_FRACTION` allows, and 0 means never."""
        self._state, self._every_steps, self._clock = state, every_steps, clock
        self._copies: dict[ShardVersion, Shard] = {}
        self._exchange: _Exchange | None = None
        self._channel: Group | None = None
        """The connections for copies, or None if this group makes none."""
        self._src_rank, self._last_step, self._cost, self._ended = 0, NO_STATE, 0.0, 0.0
        self._group_id = 0
        """The ID of the current group."""
        self._origin = NO_STATE, 0
        """The step at which the current group resumed, and the ID of the group that computed it."""
        self._committed_step: int | None = None
        """The step that this rank reached by applying a pending update in a `restore` that was interrupted."""

    def join(self, group: Group) -> None:
        """Attach to a new process group, after the state has joined it. Collective."""
        if self._exchange is not None and (received := self._exchange.cancel()) is not None:
            self._copies[self._get_version(self._last_step, self._src_rank)] = received
        self._group, self._exchange, self._channel, self._last_step = group, None, None, NO_STATE
        if group.world_size == self._state.num_shards > 1:  # Otherwise each shard has a replica.
            never = group.all_reduce_max([self._every_steps == 0])[0]  # Pods may have different settings.
            self._channel = None if never else group.with_p2p_channel()

    def is_due(self, step: int, now: float) -> bool:
        """Return whether rank zero should request a copy after `step`."""
        if self._channel is None:
            return False
        if self._exchange is None:
            return True
        if self._every_steps is not None:
            return step // self._every_steps > self._last_step // self._every_steps
        return self._exchange.is_done and now - self._ended >= (self._cost + self._exchange.seconds) / MAX_TIME_FRACTION

    def steps_until_due(self, step: int) -> int | None:
        """Return the number of steps until the next step-based copy, if there is one."""
        return PeriodicSchedule(every_steps=self._every_steps).steps_until(step) if self._channel is not None else None

    def replicate(self, step: int) -> None:
        """Copy this rank's shard and start sending it to the buddy. Collective, at a sync point."""
        if self._channel is None:
            return
        began = self._clock()
        reusable = self._finish_exchange()
        live_version = _copy_to_cpu(self._state.shard_state_dict(), reusable)
        self._copies[self._get_version(step, self._shard_index)] = live_version
        # The buddy is in another pod if there is one, because all ranks of a pod can fail together.
        distance = self._group.local_world_size if self._group.world_size > self._group.local_world_size else 1
        rank, size = self._group.rank, self._group.world_size
        self._src_rank = (rank - distance) % size
        self._exchange = _Exchange(self._channel, live_version, (rank + distance) % size, self._src_rank, self._clock)
        self._last_step, self._ended = step, self._clock()
        self._cost = self._ended - began

    @property
    def _shard_index(self) -> int:
        return self._group.rank % self._state.num_shards

    def _get_version(self, step: int, shard: int) -> ShardVersion:
        """Return the version of a shard at `step`, with the ID of the group that computed that step."""
        return ShardVersion(step, shard, self._origin[1] if step == self._origin[0] else self._group_id)

    def _finish_exchange(self) -> Shard | None:
        """Wait until the last copies have arrived everywhere and drop older ones. Return a buffer to reuse."""
        if self._exchange is None:
            return None
        self._copies[self._get_version(self._last_step, self._src_rank)] = self._exchange.finish()
        self._group.barrier()
        dropped = {
            version: self._copies.pop(version) for version in list(self._copies) if version.step < self._last_step
        }
        return next((shard for version, shard in dropped.items() if version.shard == self._shard_index), None)

    def restore(
        self, last_sync_step: int, saved_step: int, on_chunk: Callable[[], None] = lambda: None
    ) -> tuple[int, str] | None:
        """Load the latest step of which all shards are in memory. Collective, after `join`.

        Args:
            last_sync_step: The step of this rank's live shard, or NO_STATE.
            saved_step: The latest step that this rank knows to be on the volume.
            on_chunk: Called after each chunk that is transferred.

        Returns:
            The step and its source, "survivor" or "buddy". None if there is no such step or a checkpoint is newer.
        """
        last_sync_step = last_sync_step if self._committed_step is None else self._committed_step
        layout = json.dumps(self._state.layout()).encode() if last_sync_step != NO_STATE else b""
        nonce = random.SystemRandom().getrandbits(_GROUP_ID_BITS)
        if last_sync_step != NO_STATE and self._state.layout()["parts"] == self._state.num_shards:
            inventory = RankInventory(
                _digest(layout), saved_step, last_sync_step, frozenset(self._copies),
                self._state.has_pending_update, self._state.shard_index,
                live_group=self._get_version(last_sync_step, 0).group, last_group=self._group_id, nonce=nonce,
            )  # fmt: skip
        else:
            inventory = RankInventory(0, saved_step, NO_STATE, frozenset(), nonce=nonce)
        inventories = select_layout(
            [RankInventory.from_ints(to_ints) for to_ints in self._group.all_gather_ints(inventory.to_ints())],
            self._state.num_shards,
        )
        if not inventories[self._group.rank].layout:
            last_sync_step, self._copies = NO_STATE, {}
        inventories = apply_pending_updates(inventories)
        if inventories[self._group.rank].live_step != last_sync_step:
            self._state.commit_update()
            last_sync_step = self._committed_step = inventories[self._group.rank].live_step
        plan = (
            plan_shard_transfer(inventories, self._state.num_shards)
            if self._share_layout(inventories, layout)
            else None
        )
        chosen = (plan.step, plan.group) if plan else None
        self._copies = {
            version: shard for version, shard in self._copies.items() if (version.step, version.group) == chosen
        }
        self._state.rollback()
        if plan is not None:
            self._state.load_shard_state_dict(
                self._transfer_shards(plan, inventories[self._group.rank].live_version, on_chunk)
            )
        self._group_id, self._committed_step = inventories[0].nonce, None
        if plan is None:
            self._origin = NO_STATE, 0
            return None
        self._origin = plan.step, plan.group
        num_shards = self._state.num_shards
        is_from_live_shards = all(
            inventories[h].live_version == ShardVersion(plan.step, r % num_shards, plan.group)
            for r, h in plan.sources.items()
        )
        return plan.step, "survivor" if is_from_live_shards else "buddy"

    def _share_layout(self, inventories: Sequence[RankInventory], layout: bytes) -> bool:
        """Share the survivors' layout with new ranks, and return whether it fits this group. Collective."""
        layouts = [m.layout for m in inventories]
        if len({candidates for candidates in layouts if candidates}) != 1:
            return False
        first = next(rank for rank, candidates in enumerate(layouts) if candidates)
        agreed = json.loads(self._group.broadcast_bytes(layout if self._group.rank == first else None, first))
        if agreed["parts"] != self._state.num_shards:
            return False
        self._state.adopt_layout(agreed)
        return True

    def _transfer_shards(self, plan: TransferPlan, live_version: ShardVersion, on_chunk: Callable[[], None]) -> Shard:
        """Exchange the missing shards and return this rank's. All ranks go through the pairs in the same order."""
        local_shard = self._find_shard(ShardVersion(plan.step, self._shard_index, plan.group), live_version)
        for dst_rank, holder in plan.sources.items():
            if holder == self._group.rank:
                shard = self._find_shard(
                    ShardVersion(plan.step, dst_rank % self._state.num_shards, plan.group), live_version
                )
                assert shard is not None, "the plan names only ranks that have the shard"
                send_state(shard, self._group, dst_rank, on_chunk)
            elif dst_rank == self._group.rank:
                local_shard = recv_state(self._group, holder, on_chunk)
        assert local_shard is not None, "the plan has a source for every missing shard"
        return local_shard

    def _find_shard(self, wanted: ShardVersion, live_version: ShardVersion) -> Shard | None:
        return self._state.shard_state_dict() if wanted == live_version else self._copies.get(wanted)


class _Exchange:
    """Sends one copy to the buddy and receives another rank's, in two background threads."""

    def __init__(
        self, channel: Group, live_version: Shard, buddy: int, src_rank: int, clock: Callable[[], float]
    ) -> None:
        self._clock, self._origin, self._ended = clock, clock(), 0.0
        self._error: Exception | None = None
        self._received: Shard | None = None
        self._threads = [
            Thread(
                target=self._run,
                args=(lambda: send_state(live_version, channel, buddy),),
                name="buddy-send",
                daemon=True,
            ),
            Thread(target=self._run, args=(lambda: self._receive(channel, src_rank),), name="buddy-recv", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    @property
    def is_done(self) -> bool:
        """Whether both directions have ended, successfully or not."""
        return not any(thread.is_alive() for thread in self._threads)

    @property
    def seconds(self) -> float:
        """The time until the slower direction ended."""
        return self._ended - self._origin

    def finish(self) -> Shard:
        """Wait for both directions and return the received shard."""
        for thread in self._threads:
            thread.join()
        if self._error is not None:
            raise self._error
        assert self._received is not None
        return self._received

    def cancel(self) -> Shard | None:
        """Give up after the group was aborted. Return the received shard if it had arrived completely."""
        end = self._clock() + _CANCEL_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, end - self._clock()))
        return self._received

    def _receive(self, channel: Group, src_rank: int) -> None:
        self._received = recv_state(channel, src_rank)

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # `finish` raises it in the main thread.
            self._error = error
        self._ended = self._clock()


def _copy_to_cpu(value: Any, reusable: Any) -> Any:
    """Copy nested state to the CPU. Tensors of `reusable` are reused, because new memory costs four times a copy."""
    if isinstance(value, Tensor):
        if isinstance(reusable, Tensor) and (reusable.shape, reusable.dtype) == (value.shape, value.dtype):
            return reusable.copy_(value.detach())
        return value.detach().to("cpu", copy=True)
    if isinstance(value, Mapping):
        old = reusable if isinstance(reusable, Mapping) else {}
        return {key: _copy_to_cpu(item, old.get(key)) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        fits = isinstance(reusable, (list, tuple)) and len(reusable) == len(value)
        return type(value)(_copy_to_cpu(item, reusable[i] if fits else None) for i, item in enumerate(value))
    return value


def _digest(layout: bytes) -> int:
    """Return a digest that fits into a signed 64-bit integer and is 0 only for an empty layout."""
    return xxhash.xxh3_64_intdigest(layout) >> 2 | 1 if layout else 0
