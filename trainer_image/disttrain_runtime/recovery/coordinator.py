"""How the ranks agree on what to do at a sync point: one small all-reduce that takes the maximum of their flags.

Two things keep this exchange cheap. On a link with a long round trip it takes as long as the gradient all-reduce, so
for short steps it is started before the step and overlaps with it. A request that arrives during that step is then
seen one step later, which is why long steps exchange their flags afterwards.

Even a small exchange wakes threads and costs about half a millisecond on two busy cores, so most steps that take only
milliseconds skip it. Work that is scheduled by step count is known in advance and is never delayed by that.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from disttrain_runtime.distributed.group import Group

MAX_OVERLAP_STEP_SECONDS = 2.0
"""The longest step that the exchange overlaps with. A stop then takes two steps, well within any grace period."""
EXCHANGE_INTERVAL_SECONDS = 0.25
"""The target interval between exchanges, and thus the delay of a stop, a time-based checkpoint or a report."""
MAX_SKIPPED_STEPS = 7
"""The most consecutive steps without an exchange. It bounds the delay of a stop if steps suddenly become slow."""


@dataclass(frozen=True, slots=True)
class ControlFlags:
    """What one rank requests for a sync point, or what all agreed on.

    Rank zero sets all but `stop`, `writing` and `leave`.

    Attributes:
        stop: One more than the rank that was asked to stop, or 0.
        skip: How many of the following steps have no exchange.
        save: Save a checkpoint.
        report: Report progress.
        check: Check that the replicas are equal and finite.
        copy: Copy each shard to its buddy.
        overlap: Start the next exchange before its step.
        writing: Some rank is still writing its shard of a checkpoint.
        leave: Some rank knows of a newer incarnation.
    """

    stop: int = 0
    skip: int = 0
    save: bool = False
    report: bool = False
    check: bool = False
    copy: bool = False
    overlap: bool = False
    writing: bool = False
    leave: bool = False

    def to_ints(self) -> list[int]:
        """Return the flags in the form that is all-reduced."""
        return [int(getattr(self, name)) for name in self.__slots__]  # 12 times as fast as dataclasses.astuple

    @classmethod
    def from_ints(cls, values: list[int]) -> ControlFlags:
        """Invert `to_ints`."""
        stop, skip, *others = values
        return cls(stop, skip, *map(bool, others))


class Coordinator:
    """Schedules and runs the exchanges of one rank.

    Attributes:
        step_seconds: The duration of the last step, without the wait for the exchange that overlapping would hide.
        overlaps_step: Whether the ranks agreed to start the next exchange before its step.
    """

    def __init__(self) -> None:
        self.step_seconds = 0.0
        self.reset()

    def reset(self) -> None:
        """Forget what was agreed in the previous process group."""
        self.overlaps_step = False
        self._next_step = 0
        self._pending: Callable[[], list[int]] | None = None

    def discard(self) -> None:
        """Drop the result of an exchange whose step turned out to have no sync point."""
        self._pending = None

    @property
    def is_started(self) -> bool:
        """Whether an exchange was started and not yet finished."""
        return self._pending is not None

    def is_due(self, step: int) -> bool:
        """Return whether the sync point after `step` has an exchange."""
        return step >= self._next_step

    def should_overlap(self) -> bool:
        """Return rank zero's value for `ControlFlags.overlap`."""
        return self.step_seconds <= MAX_OVERLAP_STEP_SECONDS

    def steps_to_skip(self, *steps_until_due: int | None) -> int:
        """Return rank zero's value for `ControlFlags.skip`, given the distance to each step-based event."""
        seconds = self.step_seconds
        by_time = int(EXCHANGE_INTERVAL_SECONDS / seconds) - 1 if seconds > 0 else MAX_SKIPPED_STEPS
        return max(0, min(by_time, MAX_SKIPPED_STEPS, *(steps - 1 for steps in steps_until_due if steps is not None)))

    def start(self, group: Group, flags: ControlFlags) -> None:
        """Start an exchange with this rank's flags. Collective."""
        self._pending = group.all_reduce_max_async(flags.to_ints())

    def wait(self) -> None:
        """Block until all ranks have started the exchange, and keep the result for `finish`."""
        assert self._pending is not None, "no exchange was started"
        values = self._pending()
        self._pending = lambda: values

    def finish(self, step: int) -> ControlFlags:
        """Return the agreed flags for the sync point after `step`, and schedule the next exchange."""
        assert self._pending is not None, "no exchange was started"
        pending = self._pending
        self._pending = None
        flags = ControlFlags.from_ints(pending())
        self.overlaps_step = flags.overlap
        self._next_step = step + 1 + flags.skip
        return flags


@contextmanager
def update_together(group: Group, *, is_needed: bool) -> Iterator[None]:
    """Make it unlikely that only a part of a sharded replica completes the last exchange before an update. Collective.

    A rank that dies while it waits for slower ones has not sent anything yet, and one that dies in its update has seen
    all others complete the block. Ranks that are a step apart nevertheless are never mixed.
    """
    if is_needed:
        group.barrier()
    yield
    if is_needed:
        with suppress(RuntimeError):  # The next collective fails too.
            group.barrier()
