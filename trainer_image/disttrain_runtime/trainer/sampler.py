"""Which samples a step sees, and which of them are this rank's. A pure function of (seed, step, rank, world size).

The *global* batch of a step does not depend on the number of ranks, so a job that goes on with another world size
still sees each sample exactly once an epoch, in the same order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from disttrain_runtime.recovery.rng import part_of_order, permutation

LARGE = 1 << 26
"""Samples of an epoch that each rank can sort in memory: half a gigabyte, for some seconds two, and no rank may be silent for longer."""
_order_of = lru_cache(maxsize=2)(permutation)
"""Two epochs: the present one, and the next while loader processes run ahead."""


@dataclass(frozen=True, slots=True)
class BatchSlice:
    """One rank's part of one step."""

    step: int
    rank: int
    indices: tuple[int, ...]
    """What to fetch. Never empty: a rank without samples of its own fetches a stand-in, so that collectives match."""
    num_samples: int
    """How many of the indices count. 0 for a stand-in, whose gradient has weight zero."""
    global_batch_size: int
    """Size of the global batch."""

    def weight(self, world_size: int) -> float:
        """The factor on this rank's mean loss that makes the *mean over ranks* of the gradients exact."""
        return self.num_samples * world_size / self.global_batch_size


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleOrder:
    """The order in which a run sees its training data."""

    seed: int
    samples: int
    batch_size: int

    @property
    def steps_per_epoch(self) -> int:
        """The last batch of an epoch may be smaller; no sample is dropped."""
        return -(-self.samples // self.batch_size)

    def epoch(self, step: int) -> int:
        """The epoch that step (counted from 0) belongs to."""
        return step // self.steps_per_epoch

    def position(self, step: int) -> int:
        """How many samples of its epoch were seen before step."""
        return (step % self.steps_per_epoch) * self.batch_size

    def global_batch(self, step: int) -> tuple[int, ...]:
        """The sample indices of a step, over all ranks."""
        first, epoch = self.position(step), self.epoch(step)
        if self.samples > LARGE:
            end = min(first + self.batch_size, self.samples)
            return tuple(part_of_order(self.seed, epoch, self.samples, first, end).tolist())
        order = _order_of(self.seed, epoch, self.samples)
        return tuple(order[first : first + self.batch_size].tolist())

    def batch_slice(self, step: int, rank: int, world_size: int) -> BatchSlice:
        """This rank's contiguous part: sizes differ by one at most, and rank 0 never goes without."""
        return slice_batch(self.global_batch(step), step, rank, world_size)


def slice_batch(batch: tuple[int, ...], step: int, rank: int, world_size: int) -> BatchSlice:
    """A rank's contiguous part of a global batch, which may be empty where it is drawn by chance."""
    first, end = split_range(len(batch), rank, world_size)
    return BatchSlice(step, rank, batch[first:end] or batch[:1] or (0,), end - first, len(batch))


def split_range(count: int, part: int, parts: int) -> tuple[int, int]:
    """Bounds of one of `parts` nearly equal runs of 0..count; the first ones are the longer ones."""
    size, longer = divmod(count, parts)
    first = part * size + min(part, longer)
    return first, first + size + (part < longer)


def evaluation_shares(samples: int, batch_size: int, rank: int, world_size: int) -> Iterator[BatchSlice]:
    """Each sample of an evaluation on exactly one rank, in order; a rank may get none."""
    first, end = split_range(samples, rank, world_size)
    for number, start in enumerate(range(first, end, batch_size)):
        indices = tuple(range(start, min(start + batch_size, end)))
        yield BatchSlice(number, rank, indices, len(indices), len(indices))
