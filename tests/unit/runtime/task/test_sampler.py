"""Tests that each sample is used once per epoch, for any number of ranks."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.task import sampler
from disttrain_runtime.task.sampler import SampleOrder, evaluation_slices, split_range

orders = st.builds(SampleOrder, seed=st.integers(0, 9), samples=st.integers(1, 60), batch_size=st.integers(1, 70))


@given(orders, st.integers(1, 7))
def test_epoch_uses_each_sample_once(order: SampleOrder, world: int) -> None:
    counts: Counter[int] = Counter()
    for step in range(order.steps_per_epoch, 2 * order.steps_per_epoch):
        for rank in range(world):
            batch_slice = order.batch_slice(step, rank, world)
            counts.update(batch_slice.indices[: batch_slice.num_samples])
    assert counts == Counter(range(order.samples))


@given(orders, st.lists(st.integers(1, 6), min_size=1, max_size=4), st.data())
def test_epoch_is_complete_when_world_size_changes(order: SampleOrder, worlds: list[int], data: st.DataObject) -> None:
    counts: Counter[int] = Counter()
    for step in range(order.steps_per_epoch):
        world = data.draw(st.sampled_from(worlds))
        for rank in range(world):
            batch_slice = order.batch_slice(step, rank, world)
            counts.update(batch_slice.indices[: batch_slice.num_samples])
    assert set(counts.values()) == {1}
    assert len(counts) == order.samples


@given(orders, st.integers(0, 200), st.integers(1, 7))
def test_weighted_mean_over_ranks_equals_batch_mean(order: SampleOrder, step: int, world: int) -> None:
    """Each sample's gradient is its index. DDP's mean over ranks must equal the mean over samples."""
    slices = [order.batch_slice(step, rank, world) for rank in range(world)]
    means = [sum(s.indices) / len(s.indices) * s.weight(world) for s in slices]
    batch = order.global_batch(step)
    assert sum(means) / world == pytest.approx(sum(batch) / len(batch))


@given(orders, st.integers(0, 200), st.integers(1, 7))
def test_ranks_without_samples_get_weightless_padding(order: SampleOrder, step: int, world: int) -> None:
    slices = [order.batch_slice(step, rank, world) for rank in range(world)]
    assert all(s.indices for s in slices)
    assert slices[0].num_samples > 0, "rank 0 needs real samples, because its buffers are broadcast"
    assert all(s.weight(world) == 0 for s in slices if s.num_samples == 0)
    assert max(s.num_samples for s in slices) - min(s.num_samples for s in slices) <= 1
    assert sum(s.num_samples for s in slices) == slices[0].global_batch_size


def test_epoch_and_position() -> None:
    order = SampleOrder(seed=0, samples=10, batch_size=4)
    assert [(order.epoch(s), order.position(s)) for s in range(4)] == [(0, 0), (0, 4), (0, 8), (1, 0)]
    assert len(order.global_batch(2)) == 2


@given(st.integers(0, 100), st.integers(1, 9))
def test_split_covers_range_in_order(count: int, parts: int) -> None:
    bounds = [split_range(count, part, parts) for part in range(parts)]
    assert bounds[0][0] == 0
    assert bounds[-1][1] == count
    assert all(a[1] == b[0] for a, b in zip(bounds, bounds[1:], strict=False))


@given(st.integers(0, 50), st.integers(1, 9), st.integers(1, 6))
def test_evaluation_uses_each_sample_once(samples: int, batch_size: int, world: int) -> None:
    seen = [
        i
        for rank in range(world)
        for batch_slice in evaluation_slices(samples, batch_size, rank, world)
        for i in batch_slice.indices
    ]
    assert seen == list(range(samples))


def test_unsorted_epoch_is_permutation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sampler, "MAX_SORTED_SAMPLES", 0)
    for samples in (1, 2, 3, 17, 64, 65, 300):
        order = SampleOrder(seed=3, samples=samples, batch_size=7)
        first, second = (
            [i for s in range(order.steps_per_epoch) for i in order.global_batch(s + e * order.steps_per_epoch)]
            for e in (0, 1)
        )
        assert sorted(first) == sorted(second) == list(range(samples))
        assert samples < 10 or first != second != list(range(samples))


def test_huge_epoch_needs_no_sorting() -> None:
    batch = SampleOrder(seed=0, samples=10**10, batch_size=8).global_batch(10**6)
    assert len(set(batch)) == 8 and all(0 <= index < 10**10 for index in batch)
