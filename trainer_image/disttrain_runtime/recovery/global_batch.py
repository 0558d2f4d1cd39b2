"""Keeps the global batch of a script when its number of ranks changes.

The ranks that began the training define one sequence of batches for each epoch: the first batch of each rank, then
the second of each, and so on. A group of another size takes the same batches in turns, and scales its gradient
accumulation, so that each update has the same batches as before.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, NoReturn, TypeVar

from disttrain_runtime.errors import InexactRecoveryError, TrainingStopped
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.status import CallStatus

T = TypeVar("T")
OWN_LOOP = "the script's own loop decides the batches of an update"
UNKNOWN_BATCH = "that state does not describe batches that can be divided in another way"
REGROUPED = (
    "another batch size with the same samples in each step, with which rounding, dropout masks, batch normalization "
    "and losses that compare the samples of a batch may differ"
)
_POLL_SECONDS = 0.05
_ALLOW_CHANGE = "set spec.recovery.allowBatchChange (--allow-batch-change) to continue with another global batch"


@dataclass(frozen=True, slots=True, kw_only=True)
class GlobalBatch:
    """How the ranks that began the training have divided the data. All counts of batches are for one of these ranks.

    Attributes:
        world_size: The number of these ranks.
        batch_size: The samples in one forward pass of one rank.
        accumulation: The batches in one update.
        epoch_batches: The batches in one epoch.
        validation_batches: The batches between two validations, or 0 if the framework does not count them.
    """

    world_size: int
    batch_size: int
    accumulation: int
    epoch_batches: int
    validation_batches: int = 0

    def list_world_sizes(self) -> list[int]:
        """Return the numbers of ranks that can share the batches of each update and each validation interval evenly."""
        batches = self.world_size * math.gcd(self.accumulation, self.epoch_batches, self.validation_batches)
        return [size for size in range(1, batches + 1) if not batches % size]

    def scale(self, batches: int, world_size: int) -> int:
        """Convert a count of batches to the count for one rank in a group of `world_size`."""
        return batches * self.world_size // world_size

    def select_batches(self, open_rank: Callable[[int], Iterable[T]], rank: int, world_size: int) -> Iterator[T]:
        """Return one rank's batches of an epoch.

        Args:
            open_rank: Returns the batches of one of the original ranks. It is called only for the required ranks.
            rank: The rank in the present group.
            world_size: The size of the present group.
        """
        stride = math.gcd(self.world_size, world_size)
        ranks: list[Iterable[Any]] = [
            open_rank(original) if original % stride == rank % stride else itertools.repeat(None)
            for original in range(self.world_size)
        ]
        batches = itertools.chain.from_iterable(zip(*ranks, strict=False))
        return itertools.islice(batches, rank, self.world_size * self.epoch_batches, world_size)


class GroupSizes:
    """Tells the operator at which sizes a call keeps its global batch, and refuses to train at any other size.

    Args:
        runtime: The rank.
        status: The status of the call.

    Attributes:
        obstacle: The argument of `keep_size`, or an empty string.
    """

    def __init__(self, runtime: RankRuntime, status: CallStatus) -> None:
        self.runtime = runtime
        self.status = status
        self.obstacle = ""
        self._world_size = runtime.config.rank_info.world_size
        self._processes = runtime.config.rank_info.local_world_size
        self._allows_change = runtime.config.identity.allows_batch_change

    def wait_for_full_group(self) -> None:
        """Keep a group that has shrunk from beginning a training, whose global batch would then be too small.

        Raises:
            TrainingStopped: The group was too small, and the operator has stopped it to add the other workers.
        """
        desired = self.runtime.config.identity.desired_workers
        if self._allows_change or self._world_size >= desired * self._processes:
            return
        self._wait_for_workers("the first step of a training sets its global batch")

    def _wait_for_workers(self, cause: str) -> NoReturn:
        self.status.report_wait(cause)
        while not self.runtime.stop_requested:
            time.sleep(_POLL_SECONDS)
        raise TrainingStopped

    def is_scaled(self, batch: GlobalBatch, saved_world_size: int | None) -> bool:
        """Return whether this group must scale its accumulation to continue with a saved batch.

        Raises:
            InexactRecoveryError: The ranks cannot share its batches evenly.
        """
        # A group that has scaled its batch goes on doing so after a restart, even if a change is allowed by now.
        if batch.world_size == self._world_size or (self._allows_change and saved_world_size != self._world_size):
            return False
        if self._world_size not in (sizes := batch.list_world_sizes()):
            self.refuse("they cannot share the batches of each update evenly", *sizes)
        return True

    def check_unscaled(self, saved_world_size: int | None, obstacle: str) -> None:
        """Raise `InexactRecoveryError` if another number of ranks has saved state whose batch cannot be kept."""
        if saved_world_size is not None and saved_world_size != self._world_size and not self._allows_change:
            self.refuse(obstacle, saved_world_size)

    def refuse(self, cause: str, *world_sizes: int) -> NoReturn:
        """End these ranks without saving, given the sizes at which the saved state can continue.

        Raises:
            TrainingStopped: An elastic job had shrunk, and the operator has stopped it to add the other workers.
            InexactRecoveryError: The job asks for a size at which it cannot continue.
        """
        desired = self.runtime.config.identity.desired_workers * self._processes
        if self._world_size < desired and desired in world_sizes:
            self.status.log(f"the job waits for all of its workers, because {cause}")
            self.status.report_worker_counts(
                [size // self._processes for size in world_sizes if not size % self._processes], cause
            )
            self._wait_for_workers(cause)
        raise InexactRecoveryError(
            f"with a world size of {self._world_size}, the ranks cannot keep the global batch of the saved state, "
            f"because {cause}. The state is kept. Use a world size of {' or '.join(map(str, world_sizes))}, or "
            f"{_ALLOW_CHANGE}"
        )

    def report(self, batch: GlobalBatch) -> None:
        """Report the sizes that can keep a batch."""
        if self.obstacle:
            return
        counts = [size // self._processes for size in batch.list_world_sizes() if not size % self._processes]
        self.status.report_worker_counts(counts, "no other number can share the batches of each update evenly")

    def report_obstacle(self, obstacle: str) -> None:
        """Report that only the present size keeps the batch, with a clause that says why."""
        self.status.report_worker_counts([self._world_size // self._processes], obstacle)

    def keep_size(self, obstacle: str) -> None:
        """Report an obstacle that training has shown, also in place of all later sizes."""
        self.obstacle = obstacle
        self.report_obstacle(obstacle)
