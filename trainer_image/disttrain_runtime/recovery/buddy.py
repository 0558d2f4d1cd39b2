"""State of a split model from memory: each rank leaves a copy of its part with its buddy, a rank of another worker.

With the part of a rank that dies gone, the others cannot go on from where they are. So now and then, at a meeting, each rank copies its
own part beside, and sends that copy to its buddy while training goes on. When the group forms anew, the newest step of which
*every* part is in somebody's memory is where all go on from: that is the step that was under way where replicas hold each part, else the
last copy. Who lacks its part gets it from who holds it. If there is no such step, the volume is left.

Memory, with parts of n bytes: 2 n of one's own and 2 n of another's, as a copy is given up only when the next one has arrived
everywhere. Bytes sent for a copy: n by each rank.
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
from disttrain_runtime.recovery.state_transfer import NO_STATE, TransferPlan, recv_state, send_state
from disttrain_runtime.system.schedule import PeriodicSchedule

MAX_SHARE = 0.03
"""Of the time, if no cadence is asked for; counted as if training waited for every byte."""
_ROOM = 8
"""Copies that a rank can name: two of its own, two of another's, and as many that an earlier group left."""
_BITS = 62
"""Of a group's number: it fits into a signed one."""
_FORSAKEN_SECONDS = 1.0
"""For threads to notice that their connections were cut. It takes milliseconds; one that gloo left waiting for ever is left behind."""

Part = Mapping[str, Any]
"""Nested dicts and lists with tensors in them."""


class Split(Protocol):
    """A strategy of which each rank holds a part."""

    @property
    def num_shards(self) -> int:
        """How many ranks of the present group hold a whole together: rank r is to hold part r modulo this."""

    @property
    def shard_index(self) -> int:
        """Which one is here: that of the group in which it was cut."""

    def layout(self) -> Mapping[str, Any]:
        """How the state that is here was cut, `parts` among it: plain values, alike on all ranks of a group."""

    def adopt_layout(self, layout: Mapping[str, Any]) -> None:
        """Cut the next one alike."""

    @property
    def has_pending_update(self) -> bool:
        """Broken off in a step with all that its update needs. If one rank has updated its part, all others have, or are ready."""

    def commit_update(self) -> None:
        """Make that update. Asks nobody."""

    def rollback(self) -> None:
        """Be as at the last meeting."""

    def shard_state_dict(self) -> Part:
        """This rank's part, with the live tensors."""

    def load_shard_state_dict(self, part: Part) -> None:
        """Become that; the tensors stay the caller's. A collective."""


@dataclass(frozen=True, slots=True, order=True)
class Held:
    """A part as it was after this step."""

    step: int
    part: int
    group: int = 0
    """The number of the group that came to this step: another one may have come to it in another way, and its parts do not fit."""


@dataclass(frozen=True, slots=True)
class Memory:
    """What one rank says it holds."""

    layout: int
    """A digest. 0: it holds nothing."""
    saved: int
    """The newest step that it knows to be on the volume."""
    live: int
    """The step of its own part. NOTHING: it is new."""
    copies: frozenset[Held]
    ready: bool = False
    """It could come to the next meeting by itself."""
    part: int = 0
    """Which one its own is."""
    reached_in: int = 0
    """The number of the group in which its own came to this step."""
    ready_in: int = 0
    """That of the last group it belonged to."""
    number: int = 0
    """Drawn by chance; rank 0's is that of the group to come."""

    def row(self) -> list[int]:
        """As numbers, of one length on all ranks."""
        newest_first = sorted(self.copies, reverse=True)[:_ROOM]
        pairs = [number for held in newest_first for number in (held.step, held.part, held.group)]
        return [
            self.layout,
            self.saved,
            self.live,
            int(self.ready),
            self.part,
            self.reached_in,
            self.ready_in,
            self.number,
            *pairs,
            *[NO_STATE] * (3 * _ROOM - len(pairs)),
        ]

    @classmethod
    def read(cls, row: Sequence[int]) -> Memory:
        """The inverse."""
        layout, saved, live, ready, part, reached_in, ready_in, number, *pairs = row
        found = zip(pairs[::3], pairs[1::3], pairs[2::3], strict=True)
        copies = frozenset(Held(*pair) for pair in found if pair[0] != NO_STATE)
        return cls(layout, saved, live, copies, bool(ready), part, reached_in, ready_in, number)

    @property
    def own(self) -> Held:
        """What its strategy holds."""
        return Held(self.live, self.part, self.reached_in)

    def holds(self, wanted: Held) -> bool:
        """As a copy, or because it is there itself."""
        return wanted in self.copies or wanted == self.own


def of_one_cut(memories: Sequence[Memory], parts: int) -> list[Memory]:
    """Of several cuts the one with which most is there; who remembers another one is as good as new. Pure.

    A standby may remember a group that has been cut anew since.
    """
    found = [
        [
            m if m.layout == cut else replace(m, layout=0, live=NO_STATE, copies=frozenset(), ready=False)
            for m in memories
        ]
        for cut in dict.fromkeys(m.layout for m in memories if m.layout)
    ]
    return max(
        found, key=lambda ms: s.step if (s := newest(caught_up(ms), parts)) else NO_STATE, default=list(memories)
    )


def caught_up(memories: Sequence[Memory]) -> list[Memory]:
    """Who is ready does what others of its group have done already. Pure.

    A standby may still be ready for a step that others have made in another way since.
    """
    return [
        replace(m, live=ahead, ready=False, reached_in=m.ready_in) if m.ready and (ahead := _ahead(m, memories)) else m
        for m in memories
    ]


def _ahead(memory: Memory, others: Sequence[Memory]) -> int | None:
    """The step that others have come to from where this one is."""
    return max((o.live for o in others if o.reached_in == memory.ready_in and o.live > memory.live), default=None)


def newest(memories: Sequence[Memory], parts: int) -> TransferPlan | None:
    """The last step of which every part is somewhere, and who gives it to whom; None: a checkpoint is newer. Pure."""
    named = {(h.step, h.group) for m in memories for h in (m.own, *m.copies) if h.step != NO_STATE}
    for step, group in sorted(named, reverse=True):
        if step < max(m.saved for m in memories):
            return None
        holders = [[r for r, m in enumerate(memories) if m.holds(Held(step, p, group))] for p in range(parts)]
        if all(holders):
            dst_rank = [r for r in range(len(memories)) if r not in holders[r % parts]]
            return TransferPlan(
                step, {r: holders[r % parts][i % len(holders[r % parts])] for i, r in enumerate(dst_rank)}, group
            )
    return None


class BuddyReplication:
    """The copies of one rank, from group to group."""

    def __init__(self, strategy: Split, every_steps: int | None, clock: Callable[[], float]) -> None:
        """`every_steps`: None for as often as it costs little, 0 for never."""
        self._strategy, self._every, self._clock = strategy, every_steps, clock
        self._copies: dict[Held, Part] = {}
        self._exchange: _Exchange | None = None
        self._channel: Group | None = None
        """None: this group makes no copies."""
        self._ward, self._last, self._cost, self._ended = 0, NO_STATE, 0.0, 0.0
        self._number = 0
        """Of the group that this rank belongs to."""
        self._began = NO_STATE, 0
        """The step from which it went on in that group, and the number of the one that had come there."""
        self._completed: int | None = None
        """The step that this rank came to in a recall that was broken off."""

    def join(self, group: Group) -> None:
        """Belong to this group from now on, behind `strategy.join`. A collective."""
        if self._exchange is not None and (came := self._exchange.forsake()) is not None:
            self._copies[self._held(self._last, self._ward)] = came
        self._group, self._exchange, self._channel, self._last = group, None, None, NO_STATE
        if group.world_size == self._strategy.num_shards > 1:  # else each part has a replica
            never = group.all_reduce_max([self._every == 0])[0]  # pods keep the value that they were made with
            self._channel = None if never else group.with_p2p_channel()

    def due(self, step: int, now: float) -> bool:
        """Rank 0's wish."""
        if self._channel is None:
            return False
        if self._exchange is None:
            return True
        if self._every is not None:
            return step // self._every > self._last // self._every
        return self._exchange.over and now - self._ended >= (self._cost + self._exchange.seconds) / MAX_SHARE

    def steps_until_due(self, step: int) -> int | None:
        """From this step to the next that is copied for its number."""
        return PeriodicSchedule(every_steps=self._every).steps_until(step) if self._channel is not None else None

    def keep(self, step: int) -> None:
        """Copy the part as it is now, and begin to send the copy. A collective, called at a meeting."""
        if self._channel is None:
            return
        began = self._clock()
        spare = self._settle()
        own = _copied(self._strategy.shard_state_dict(), spare)
        self._copies[self._held(step, self._part)] = own
        # To another worker, as a pod takes all its ranks along.
        away = self._group.local_world_size if self._group.world_size > self._group.local_world_size else 1
        rank, size = self._group.rank, self._group.world_size
        self._ward = (rank - away) % size
        self._exchange = _Exchange(self._channel, own, (rank + away) % size, self._ward, self._clock)
        self._last, self._ended = step, self._clock()
        self._cost = self._ended - began

    @property
    def _part(self) -> int:
        return self._group.rank % self._strategy.num_shards

    def _held(self, step: int, part: int) -> Held:
        """With the group that came to this step."""
        return Held(step, part, self._began[1] if step == self._began[0] else self._number)

    def _settle(self) -> Part | None:
        """Once the last copies have arrived everywhere, those before them are of no use. Gives the memory of one's own."""
        if self._exchange is None:
            return None
        self._copies[self._held(self._last, self._ward)] = self._exchange.finish()
        self._group.barrier()
        gone = {held: self._copies.pop(held) for held in list(self._copies) if held.step < self._last}
        return next((part for held, part in gone.items() if held.part == self._part), None)

    def recall(self, met: int, saved: int, moved: Callable[[], None] = lambda: None) -> tuple[int, str] | None:
        """Go on from the newest step of which all parts are in memory. A collective, called behind `join`.

        `met`: the step that the strategy's own state is of. Gives the step and where it came from, or None: `saved`, a
        checkpoint, is newer, or there is nothing. `moved`: after each chunk of a part that travels.
        """
        met = met if self._completed is None else self._completed
        layout = json.dumps(self._strategy.layout()).encode() if met != NO_STATE else b""
        number = random.SystemRandom().getrandbits(_BITS)
        if met != NO_STATE and self._strategy.layout()["parts"] == self._strategy.num_shards:
            memory = Memory(
                _digest(layout), saved, met, frozenset(self._copies), self._strategy.has_pending_update, self._strategy.shard_index,
                reached_in=self._held(met, 0).group, ready_in=self._number, number=number,
            )  # fmt: skip
        else:
            memory = Memory(0, saved, NO_STATE, frozenset(), number=number)
        memories = of_one_cut(
            [Memory.read(row) for row in self._group.all_gather_ints(memory.row())], self._strategy.num_shards
        )
        if not memories[self._group.rank].layout:
            met, self._copies = NO_STATE, {}
        memories = caught_up(memories)
        if memories[self._group.rank].live != met:
            self._strategy.commit_update()
            met = self._completed = memories[self._group.rank].live
        sharing = newest(memories, self._strategy.num_shards) if self._follows(memories, layout) else None
        chosen = (sharing.step, sharing.group) if sharing else None
        self._copies = {held: part for held, part in self._copies.items() if (held.step, held.group) == chosen}
        self._strategy.rollback()
        if sharing is not None:
            self._strategy.load_shard_state_dict(self._traded(sharing, memories[self._group.rank].own, moved))
        self._number, self._completed = memories[0].number, None
        if sharing is None:
            self._began = NO_STATE, 0
            return None
        self._began = sharing.step, sharing.group
        parts = self._strategy.num_shards
        given_live = all(
            memories[h].own == Held(sharing.step, r % parts, sharing.group) for r, h in sharing.sources.items()
        )
        return sharing.step, "survivor" if given_live else "buddy"

    def _follows(self, memories: Sequence[Memory], layout: bytes) -> bool:
        """Whether what is held fits into this group. Who is new learns how it was cut."""
        layouts = [m.layout for m in memories]
        if len({found for found in layouts if found}) != 1:
            return False
        first = next(rank for rank, found in enumerate(layouts) if found)
        agreed = json.loads(self._group.broadcast_bytes(layout if self._group.rank == first else None, first))
        if agreed["parts"] != self._strategy.num_shards:
            return False
        self._strategy.adopt_layout(agreed)
        return True

    def _traded(self, sharing: TransferPlan, own: Held, moved: Callable[[], None]) -> Part:
        """This rank's part of that step; those who lack theirs get it. All go through the pairs in the same order."""
        mine = self._state(Held(sharing.step, self._part, sharing.group), own)
        for dst_rank, holder in sharing.sources.items():
            if holder == self._group.rank:
                part = self._state(Held(sharing.step, dst_rank % self._strategy.num_shards, sharing.group), own)
                assert part is not None, "it said that it holds it"
                send_state(part, self._group, dst_rank, moved)
            elif dst_rank == self._group.rank:
                mine = recv_state(self._group, holder, moved)
        assert mine is not None, "who lacks it gets it"
        return mine

    def _state(self, wanted: Held, own: Held) -> Part | None:
        return self._strategy.shard_state_dict() if wanted == own else self._copies.get(wanted)


class _Exchange:
    """One copy on its way to the buddy, and another one's on its way here."""

    def __init__(self, channel: Group, own: Part, buddy: int, ward: int, clock: Callable[[], float]) -> None:
        self._clock, self._began, self._ended = clock, clock(), 0.0
        self._error: Exception | None = None
        self._came: Part | None = None
        self._threads = [
            Thread(target=self._run, args=(lambda: send_state(own, channel, buddy),), name="buddy-give", daemon=True),
            Thread(target=self._run, args=(lambda: self._take(channel, ward),), name="buddy-take", daemon=True),
        ]
        for thread in self._threads:
            thread.start()

    @property
    def over(self) -> bool:
        """Both ways, well or not."""
        return not any(thread.is_alive() for thread in self._threads)

    @property
    def seconds(self) -> float:
        """From the beginning until the later of both was through."""
        return self._ended - self._began

    def finish(self) -> Part:
        """Wait for both. What came."""
        for thread in self._threads:
            thread.join()
        if self._error is not None:
            raise self._error
        assert self._came is not None, "no error, so it came"
        return self._came

    def forsake(self) -> Part | None:
        """The group is gone, and its connections are cut. What had come whole by then is good."""
        end = self._clock() + _FORSAKEN_SECONDS
        for thread in self._threads:
            thread.join(max(0.0, end - self._clock()))
        return self._came

    def _take(self, channel: Group, ward: int) -> None:
        self._came = recv_state(channel, ward)

    def _run(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # raised where training waits next
            self._error = error
        self._ended = self._clock()


def _copied(value: Any, spare: Any) -> Any:
    """In CPU memory; in that of `spare` where it has the same shape, because new memory costs four times a copy."""
    if isinstance(value, Tensor):
        if isinstance(spare, Tensor) and (spare.shape, spare.dtype) == (value.shape, value.dtype):
            return spare.copy_(value.detach())
        return value.detach().to("cpu", copy=True)
    if isinstance(value, Mapping):
        old = spare if isinstance(spare, Mapping) else {}
        return {key: _copied(item, old.get(key)) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        fits = isinstance(spare, (list, tuple)) and len(spare) == len(value)
        return type(value)(_copied(item, spare[i] if fits else None) for i, item in enumerate(value))
    return value


def _digest(layout: bytes) -> int:
    """Not 0, unless there is none; fits into a signed number."""
    return xxhash.xxh3_64_intdigest(layout) >> 2 | 1 if layout else 0
