"""Poisson sampling, the assignment of samples to ranks, and the keys that drive samples and noise."""

from __future__ import annotations

from collections.abc import Callable

import pytest

pytest.importorskip("opacus")

from disttrain_runtime.task.sampler import BatchSlice, SampleOrder
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key
from disttrain_runtime.task.strategies.privacy.sampling import (
    sample_poisson,
    select_from_partition,
    slice_by_index,
    slice_evenly,
)
from support.scenarios.privacy import SECRET, make_span

pytestmark = pytest.mark.torch

SPAN = make_span()


def test_poisson_batches_are_independent_with_the_right_rate() -> None:
    batches = [sample_poisson(SECRET, SPAN, step, 2000) for step in range(50)]
    assert sum(map(len, batches)) / 50 == pytest.approx(100, rel=0.1)
    assert len({len(batch) for batch in batches}) > 5
    assert len(set(batches)) == 50
    assert batches[3] == sample_poisson(SECRET, SPAN, 3, 2000)
    members = [set(batch) for batch in batches]
    counts = [sum(index in batch for batch in members) for index in range(2000)]
    assert sum(count > 2 for count in counts) / 2000 == pytest.approx(0.459, abs=0.05), "Binomial(50, 0.05)"


def test_samples_and_noise_depend_on_secret_run_and_world_size() -> None:
    for secret, span in [(b"y" * 32, SPAN), (SECRET, make_span(run="b")), (SECRET, make_span(world_size=3))]:
        assert derive_noise_key(secret, span, 1) != derive_noise_key(SECRET, SPAN, 1)
        assert sample_poisson(secret, span, 1, 500) != sample_poisson(SECRET, SPAN, 1, 500)


def test_noise_does_not_depend_on_span_bounds() -> None:
    assert derive_noise_key(SECRET, make_span(5, 9), 7) == derive_noise_key(SECRET, make_span(0, 99), 7)


@pytest.mark.parametrize("slice_batch", [slice_evenly, slice_by_index])
def test_slices_report_only_the_expected_batch_size(slice_batch: Callable[..., BatchSlice]) -> None:
    order = SampleOrder(seed=0, samples=400, batch_size=20)
    batches = [sample_poisson(SECRET, SPAN, step, order.samples) for step in range(20)]
    steps = [[slice_batch(batch, order, step, rank, 3) for rank in range(3)] for step, batch in enumerate(batches)]
    assert {part.global_batch_size for slices in steps for part in slices} == {20}
    assert len({sum(part.num_samples for part in slices) for slices in steps}) > 5


@pytest.mark.parametrize(("samples", "batch_size", "world"), [(50, 16, 3), (12, 4, 4), (7, 7, 2)])
def test_worker_partitions_are_disjoint_and_complete(samples: int, batch_size: int, world: int) -> None:
    order = SampleOrder(seed=3, samples=samples, batch_size=batch_size)
    sequences = [
        [index for step in range(40) for index in select_from_partition(order, step, rank, world, world).indices]
        for rank in range(world)
    ]
    partitions = [set(sequence) for sequence in sequences]
    assert set().union(*partitions) == set(range(samples))
    assert sum(map(len, partitions)) == samples
    for sequence, partition in zip(sequences, partitions, strict=True):
        assert set(sequence[: len(partition)]) == partition, "the first epoch has each sample once"


def test_partition_does_not_depend_on_ranks_per_worker() -> None:
    """Four partitions of 50 samples would give the first worker 26, and so one sample of the second worker's."""
    order = SampleOrder(seed=3, samples=50, batch_size=6)
    for step in range(20):
        for worker in range(2):
            parts = [select_from_partition(order, step, 2 * worker + rank, 4, 2) for rank in range(2)]
            found = [index for part in parts for index in part.indices[: part.num_samples]]
            assert tuple(found) == select_from_partition(order, step, worker, 2, 2).indices
            assert {index // 25 for part in parts for index in part.indices} == {worker}
