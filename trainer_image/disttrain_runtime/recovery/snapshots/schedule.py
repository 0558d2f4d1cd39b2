"""Measures what snapshots cost, and chooses their interval and whether training waits for them. It does no I/O."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from disttrain_contract.compat import IntEnum
from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.system.patching import Feature

MAX_COST_FRACTION = 0.005
"""The fraction of the training time that snapshots may cost in a young job, unless failures are frequent."""
MIN_COST_FRACTION = 0.001
"""The fraction at which the interval stops growing. A longer one would gain little, and a failure would lose more."""
QUIET_FACTOR = 6
"""A job that has never failed is expected to run this many times as long as it has, as in `checkpoint.interval`."""
MAX_TRANSFER_FRACTIONS = {1: 0.05, 2: 0.5}
"""By the number of generations, the fraction of the time in which a snapshot is on its way to its places.

With one generation, a pod that is lost meanwhile takes the snapshot with it. With two, the cost is only measured by a
comparison with the steps in between.
"""
EARLY_COST_FRACTIONS = (0.05, 0.25)
"""The fraction of the cost that counts after one and after two measurements.

The first snapshot builds its plans, and any snapshot can meet a busy machine. The next measurements must come soon.
"""
RETRY_SNAPSHOTS = 16
"""After this many blocking snapshots, the cause of blocking may have passed."""
_PRIOR_SECONDS = 60.0
_NUM_COSTS, _MIN_COMPARED_COSTS, _NUM_QUIET_STEPS = 5, 3, 15
_MIN_QUIET_STEPS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHistory:
    """The measurements of a training call. Each snapshot passes them on to the next processes.

    Attributes:
        blocking_costs: The seconds of training that each of the last blocking snapshots has cost.
        background_costs: The same for the last snapshots that were copied in the background.
        transfer_seconds: For how long the last snapshot was copied and sent while training went on.
        trained_seconds: The time of training up to the last snapshot.
        failures: How often a snapshot was restored that no stop had asked for.
        quiet_seconds: The part of `trained_seconds` since the last of these failures.
    """

    blocking_costs: Sequence[float] = ()
    background_costs: Sequence[float] = ()
    transfer_seconds: float = 0.0
    trained_seconds: float = 0.0
    failures: int = 0
    quiet_seconds: float = 0.0

    def add_training(self, seconds: float) -> SnapshotHistory:
        """Return the history after more training without a failure."""
        return replace(self, trained_seconds=self.trained_seconds + seconds, quiet_seconds=self.quiet_seconds + seconds)

    def add_failure(self) -> SnapshotHistory:
        """Return the history of the processes that follow a failure."""
        return replace(self, failures=self.failures + 1, quiet_seconds=0.0)

    def get_cost(self, *, is_blocking: bool) -> float:
        """Return the typical measured cost in seconds, or the cost of the other way until this one is measured."""
        own = self.blocking_costs if is_blocking else self.background_costs
        return statistics.median_low(own or self.blocking_costs or self.background_costs or [0.0])

    @property
    def is_blocking_cheaper(self) -> bool:
        """Whether enough background copies have cost more than blocking ones."""
        is_measured = self.blocking_costs and len(self.background_costs) >= _MIN_COMPARED_COSTS
        return bool(is_measured) and self.get_cost(is_blocking=True) < self.get_cost(is_blocking=False)

    def add_cost(self, seconds: float, *, is_blocking: bool, replaces_last: bool = False) -> SnapshotHistory:
        """Return the history with one more snapshot, or with another cost for the last one."""
        earlier = self.blocking_costs if is_blocking else self.background_costs
        costs = (*earlier[: len(earlier) - replaces_last], seconds)[-_NUM_COSTS:]
        return replace(self, blocking_costs=costs) if is_blocking else replace(self, background_costs=costs)


def choose_interval(
    history: SnapshotHistory, *, is_blocking: bool, generations: int = 2, has_baseline: bool = True
) -> float:
    """Return the seconds from the end of one snapshot's pause to the next snapshot.

    With a cost of c and a failure every M seconds, the optimum of Young (1974) is the square root of 2 c M. The
    interval starts at 200 c, and follows that optimum up to 1,000 c while the job runs without a failure. A failure
    returns it to 200 c, or to less if failures are frequent. For `has_baseline`, see `CostMeter`.
    """
    cost = history.get_cost(is_blocking=is_blocking)
    num_costs = max(len(history.blocking_costs if is_blocking else history.background_costs), 1)
    if num_costs <= len(EARLY_COST_FRACTIONS):
        cost *= EARLY_COST_FRACTIONS[num_costs - 1]
    optimum = math.sqrt(2 * cost * QUIET_FACTOR * history.quiet_seconds)
    interval = min(max(optimum, cost / MAX_COST_FRACTION), cost / MIN_COST_FRACTION)
    if history.failures:
        mean_seconds = (_PRIOR_SECONDS + history.trained_seconds) / history.failures
        # A long time without a failure shows that the cause of the earlier ones has passed.
        interval = min(interval, math.sqrt(2 * cost * max(mean_seconds, history.quiet_seconds)))
    # Without a baseline, transfers seem to cost nothing. If they followed each other closely, there would never be one.
    fraction = MAX_TRANSFER_FRACTIONS[generations] if has_baseline else min(MAX_TRANSFER_FRACTIONS.values())
    return max(interval, history.transfer_seconds / fraction)


@dataclass(slots=True)
class _OpenCost:
    """The cost of the last snapshot so far.

    Attributes:
        waited: For how long training has waited for its copy after the pause.
        slowdown: By how much the steps since then have been slower than usual, in all.
        is_idle: Whether its threads had ended by the end of the previous step.
    """

    is_blocking: bool
    pause: float
    waited: float = 0.0
    slowdown: float = 0.0
    is_idle: bool = False


class CostMeter:
    """Adds the slower steps after a snapshot to its pause. All times are in seconds.

    Attributes:
        history: The results.
    """

    def __init__(self) -> None:
        self.history = SnapshotHistory()
        self._quiet: deque[float] = deque(maxlen=_NUM_QUIET_STEPS)
        self._open: _OpenCost | None = None

    @property
    def has_baseline(self) -> bool:
        """Whether enough steps have run without a snapshot to tell by how much one slows them."""
        return len(self._quiet) >= _MIN_QUIET_STEPS

    def add_snapshot(self, pause: float, *, is_blocking: bool, is_busy: bool) -> None:
        """Record the pause of a snapshot, and whether any of its work goes on."""
        self._close()
        self.history = self.history.add_cost(pause, is_blocking=is_blocking)
        self._open = _OpenCost(is_blocking, pause) if is_busy else None

    def add_wait(self, seconds: float) -> None:
        """Record for how long training has waited for the copy of the last snapshot."""
        if self._open is not None:
            self._open.waited += seconds

    def add_step(self, seconds: float, *, is_busy: bool) -> None:
        """Record the time between two sync points, and whether the last snapshot is still being copied or sent."""
        if (cost := self._open) is None:
            self._quiet.append(seconds)
            return
        cost.slowdown += seconds - statistics.median(self._quiet or [seconds])
        if cost.is_idle:  # The delay of another rank reaches this one a step later.
            self._close()
        cost.is_idle = not is_busy

    def _close(self) -> None:
        if (cost := self._open) is not None:
            self._open = None
            # Steps also differ for other reasons, such as an evaluation.
            slowdown = min(max(cost.slowdown, cost.waited), max(self.history.transfer_seconds, cost.waited))
            self.history = self.history.add_cost(
                cost.pause + slowdown, is_blocking=cost.is_blocking, replaces_last=True
            )


class Blocker(IntEnum):
    """Why the next snapshots block, although the state is large. The greatest value of all ranks counts."""

    NONE = 0
    COST = 1
    DISCARDS = 2
    DEVICE_MEMORY = 3
    EARLY_CHANGES = 4
    ERROR = 5


BLOCKER_DESCRIPTIONS = {
    Blocker.NONE: "",
    Blocker.COST: "a copy in the background has slowed training more",
    Blocker.DISCARDS: "two copies in the background in a row could not be confirmed",
    Blocker.DEVICE_MEMORY: "the GPU has too little free memory for a copy in the background",
    Blocker.EARLY_CHANGES: "too much of the state changes before the optimizer's update, or moves to other memory",
    Blocker.ERROR: "a copy in the background has failed, and the log of its rank has the error",
}


class CopyMode:
    """Decides whether the next snapshot blocks. All ranks make the same calls.

    Attributes:
        blocker: Why the last period of blocking snapshots has begun, until the next copy in the background.
        needs_retry: Whether that copy was discarded, and no snapshot has taken its place yet.
    """

    def __init__(self) -> None:
        self.blocker = Blocker.NONE
        self.needs_retry = self._has_failed = False
        self._num_blocking = 0.0

    @property
    def is_blocking(self) -> bool:
        """Whether the next snapshot must block."""
        return self.needs_retry or self._num_blocking > 0

    def add_background(self, blocker: Blocker, *, is_discarded: bool) -> None:
        """Record the outcome of a copy in the background. One discard, or one wait, may have had a passing cause."""
        has_failed = is_discarded or blocker > Blocker.COST
        if has_failed and self._has_failed:
            self.blocker = max(blocker, Blocker.DISCARDS)
        else:
            self.blocker = blocker if blocker in (Blocker.COST, Blocker.ERROR) else Blocker.NONE
        self.needs_retry = is_discarded
        self._has_failed = has_failed and not self.blocker
        self._num_blocking = math.inf if blocker is Blocker.ERROR else RETRY_SNAPSHOTS * bool(self.blocker)

    def add_blocking(self) -> bool:
        """Record a blocking snapshot, and return whether the next one tries the background afresh."""
        self.needs_retry = False
        self._num_blocking -= 1
        return self._num_blocking == 0


class SnapshotSchedule:
    """When the next snapshot of one call is due, and whether training waits for it.

    Attributes:
        layout_obstacle: Why the last plan allows no copy in the background, or an empty string.
        is_postponed: Whether the last snapshot was skipped because the state was not finite.
        taken_at: The time at which the present interval began.
        counted_at: The time up to which training has been added to the history.
    """

    def __init__(self, clock: Callable[[], float], *, is_background_disabled: bool) -> None:
        self._clock = clock
        self._is_background_disabled = is_background_disabled
        self.costs = CostMeter()
        self.mode = CopyMode()
        self.layout_obstacle = "the state has not been measured"
        self.is_postponed = False
        self.taken_at = -math.inf
        self.counted_at = clock()
        self._transfer: BackgroundTransfer | None = None
        """The transfer to the buddies, until its duration has been recorded."""
        self._copy_seconds = 0.0

    def describe_blocking(self) -> str:
        """Return why periodic snapshots block, or an empty string. A single retry after a discard does not count."""
        if self._is_background_disabled:
            return f"{Feature.BACKGROUND_SNAPSHOTS.value} is switched off"
        if self.layout_obstacle:
            return self.layout_obstacle
        if self.mode.is_blocking:
            return BLOCKER_DESCRIPTIONS[self.mode.blocker]
        return ""

    def choose_interval(self, *, has_one_generation: bool) -> float:
        """Return the seconds between two snapshots, given what they have cost and how often the job has failed."""
        self.record_transfer()
        return choose_interval(
            self.costs.history,
            is_blocking=self.is_postponed or bool(self.describe_blocking()),
            generations=1 if has_one_generation else 2,
            has_baseline=self.costs.has_baseline,
        )

    def read_transfer_seconds(self) -> float:
        """Return how long the last snapshot took to reach the buddies in the background, or 0."""
        self.record_transfer()
        return self.costs.history.transfer_seconds

    def track_transfer(self, transfer: BackgroundTransfer | None, copy_seconds: float = 0.0) -> None:
        """Begin to measure for how long a committed snapshot keeps threads busy.

        Args:
            transfer: The transfer to the buddies, or None if nothing is left to send.
            copy_seconds: For how long the snapshot has been copied in the background.
        """
        self._transfer = transfer
        self._copy_seconds = copy_seconds
        if transfer is None:
            self.costs.history = replace(self.costs.history, transfer_seconds=copy_seconds)

    def record_transfer(self) -> None:
        """Add the duration of the transfer to the history if it has ended."""
        if self._transfer is not None and self._transfer.is_done:
            seconds = self._copy_seconds + self._transfer.seconds
            self.costs.history = replace(self.costs.history, transfer_seconds=seconds)
            self._transfer = None

    def end_pause(self, began: float, *, is_blocking: bool, is_busy: bool) -> None:
        """Record for how long training has paused, and begin the next interval."""
        self.taken_at = self._clock()
        self.is_postponed = False
        self.costs.add_snapshot(self.taken_at - began, is_blocking=is_blocking, is_busy=is_busy)

    def export_history(self, *, is_stop: bool) -> SnapshotHistory:
        """Update the time of training, and return the history of the processes that restore a snapshot taken now."""
        now = self._clock()
        history = self.costs.history = self.costs.history.add_training(now - self.counted_at)
        self.counted_at = now
        return history if is_stop else history.add_failure()  # Only a stop or a failure leads to a restore.
