"""Decides which samples a step uses and which of them each rank loads, from (seed, step, rank, world size) alone.

The global batch of a step does not depend on the number of ranks. A job that resumes with another world size therefore
still sees each sample once per epoch, in the same order.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache

from disttrain_runtime.task.rng import permutation, permutation_slice

MAX_SORTED_SAMPLES = 1 << 26
"""The largest epoch whose permutation is sorted in memory. That takes 0.5 GB, briefly 2 GB, and a few seconds."""
_cached_permutation = lru_cache(maxsize=2)(permutation)
"""Caches two epochs, because loader processes run ahead into the next one."""


@dataclass(frozen=True, slots=True)
class BatchSlice:
    """One rank's slice of the global batch of one step."""

    step: int
    rank: int
    indices: tuple[int, ...]
    """The samples to load. A rank without samples loads one as padding, so that it takes part in all collectives."""
    num_samples: int
    """How many of the indices count. It is 0 for padding, whose gradient has weight zero."""
    global_batch_size: int

    def weight(self, world_size: int) -> float:
        """Return the factor on this rank's mean loss that makes the mean of all ranks' gradients exact."""
        return self.num_samples * world_size / self.global_batch_size


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleOrder:
    """The order in which a run sees its training data."""

    seed: int
    samples: int
    batch_size: int

    @property
    def steps_per_epoch(self) -> int:
        """The number of steps in an epoch. The last batch may be smaller, because no sample is dropped."""
        return -(-self.samples // self.batch_size)

    def epoch(self, step: int) -> int:
        """Return the epoch of a step. Both count from 0."""
        return step // self.steps_per_epoch

    def position(self, step: int) -> int:
        """Return how many samples of the epoch come before `step`."""
        return (step % self.steps_per_epoch) * self.batch_size

    def global_batch(self, step: int) -> tuple[int, ...]:
        """Return the sample indices of a step for all ranks."""
        first = self.position(step)
        epoch = self.epoch(step)
        if self.samples > MAX_SORTED_SAMPLES:
            end = min(first + self.batch_size, self.samples)
            return tuple(permutation_slice(self.seed, epoch, self.samples, first, end).tolist())
        order = _cached_permutation(self.seed, epoch, self.samples)
        return tuple(order[first : first + self.batch_size].tolist())

    def batch_slice(self, step: int, rank: int, world_size: int) -> BatchSlice:
        """Return a rank's contiguous slice of a step. Sizes differ by at most one, and rank zero's is never empty."""
        return slice_batch(self.global_batch(step), step, rank, world_size)


def slice_batch(batch: tuple[int, ...], step: int, rank: int, world_size: int) -> BatchSlice:
    """Return a rank's contiguous slice of a global batch, which may be empty under Poisson sampling."""
    first, end = split_range(len(batch), rank, world_size)
    return BatchSlice(step, rank, batch[first:end] or batch[:1] or (0,), end - first, len(batch))


def split_range(count: int, part: int, parts: int) -> tuple[int, int]:
    """Return the bounds of one of `parts` nearly equal ranges that cover range(count). Longer ranges come first."""
    size, longer = divmod(count, parts)
    first = part * size + min(part, longer)
    return first, first + size + (part < longer)


def evaluation_slices(samples: int, batch_size: int, rank: int, world_size: int) -> Iterator[BatchSlice]:
    """Yield a rank's evaluation batches. Each sample goes to exactly one rank, and a rank may get none."""
    first, end = split_range(samples, rank, world_size)
    for number, start in enumerate(range(first, end, batch_size)):
        indices = tuple(range(start, min(start + batch_size, end)))
        yield BatchSlice(number, rank, indices, len(indices), len(indices))
