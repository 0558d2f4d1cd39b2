"""Selection of each rank's samples in private training. Pure.

The privacy analysis depends on how samples are selected, so these functions replace the ordinary shuffled order. The
size of a Poisson batch is as secret as its members: the slices report the expected batch size, which throughput
metrics then count.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from disttrain_runtime.task.sampler import BatchSlice, SampleOrder, slice_batch, split_range
from disttrain_runtime.task.strategies.privacy.accountant import Span
from disttrain_runtime.task.strategies.privacy.keys import derive_sampling_key


def sample_poisson(secret: bytes, span: Span, step: int, num_samples: int) -> tuple[int, ...]:
    """Select each index below `num_samples` with probability `span.sample_rate`, independently in every step."""
    if span.sample_rate >= 1:
        return tuple(range(num_samples))
    # Philox's raw output is fixed by its definition, whereas NumPy's distributions may change between versions.
    words = np.random.Philox(key=derive_sampling_key(secret, span, step)).random_raw(num_samples)
    return tuple(np.flatnonzero(words < np.uint64(span.sample_rate * 2.0**64)).tolist())


def slice_evenly(batch: tuple[int, ...], order: SampleOrder, step: int, dp_rank: int, dp_size: int) -> BatchSlice:
    """Return a rank's contiguous slice of a Poisson batch, for ranks that sum their gradients in every step."""
    return replace(slice_batch(batch, step, dp_rank, dp_size), global_batch_size=order.batch_size)


def slice_by_index(batch: tuple[int, ...], order: SampleOrder, step: int, dp_rank: int, dp_size: int) -> BatchSlice:
    """Return the samples i of a Poisson batch with i mod `dp_size` = `dp_rank`, for replicas that take local steps.

    With contiguous slices, adding one sample would move others to another replica, and so affect more than one update.
    """
    indices = tuple(index for index in batch if index % dp_size == dp_rank)
    return BatchSlice(step, dp_rank, indices or (0,), len(indices), order.batch_size)


def select_from_partition(order: SampleOrder, step: int, dp_rank: int, dp_size: int, num_workers: int) -> BatchSlice:
    """Return a rank's samples from its worker's fixed, contiguous partition, which that worker shuffles by itself."""
    ranks = dp_size // num_workers
    worker, position = divmod(dp_rank, ranks)
    first, end = split_range(order.samples, worker, num_workers)
    batch_first, batch_end = split_range(order.batch_size, worker, num_workers)
    local_order = SampleOrder(seed=order.seed, samples=end - first, batch_size=batch_end - batch_first)
    indices = tuple(first + index for index in local_order.global_batch(step))
    return replace(slice_batch(indices, step, position, ranks), rank=dp_rank, global_batch_size=order.batch_size)
