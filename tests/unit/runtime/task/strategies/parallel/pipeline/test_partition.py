"""Partitioning of layers into pipeline stages, compared with exhaustive search."""

from __future__ import annotations

from itertools import combinations, pairwise, product

import pytest

pytest.importorskip("torch")

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies.parallel.pipeline.partition import (
    VIRTUAL_STAGES_PER_RANK,
    LayerRange,
    get_stage_rank,
    partition_by_cost,
    partition_by_names,
)

pytestmark = pytest.mark.torch


@given(st.lists(st.integers(0, 50), min_size=1, max_size=9), st.integers(1, 9))
def test_partition_minimizes_most_expensive_stage(costs: list[int], count: int) -> None:
    if count > len(costs):
        with pytest.raises(EntrypointError, match="fewer stages"):
            partition_by_cost(costs, count, "1f1b")
        return
    ranges = partition_by_cost(costs, count, "1f1b")
    assert [a for a, _ in ranges][1:] == [b for _, b in ranges][:-1]
    assert (ranges[0][0], ranges[-1][1], len(ranges)) == (0, len(costs), count)
    assert all(a < b for a, b in ranges)
    candidates = ([0, *bounds, len(costs)] for bounds in combinations(range(1, len(costs)), count - 1))
    optimum = min(max(sum(costs[a:b]) for a, b in zip(ends, ends[1:], strict=False)) for ends in candidates)
    assert max(sum(costs[a:b]) for a, b in ranges) == optimum


@pytest.mark.parametrize("schedule", ["interleaved1f1b", "zeroBubble"])
@pytest.mark.parametrize("stages", [2, 3])
def test_interleaved_partition_minimizes_most_expensive_rank(stages: int, schedule: str) -> None:
    """The model has equal blocks between an embedding and an output layer."""
    for blocks, first, last in product(range(2 * stages - 2, 10), (0, 1, 3), range(7)):
        costs = [first, *[1] * blocks, last]
        candidates = ([0, *bounds, len(costs)] for bounds in combinations(range(1, len(costs)), 2 * stages - 1))
        optimum = min(compute_max_rank_cost(costs, list(pairwise(ends)), stages, schedule) for ends in candidates)
        ranges = partition_by_cost(costs, stages, schedule)
        assert len(ranges) == 2 * stages and all(a < b for a, b in ranges)
        assert compute_max_rank_cost(costs, ranges, stages, schedule) == optimum, costs


def compute_max_rank_cost(costs: list[int], ranges: list[LayerRange], stages: int, schedule: str) -> int:
    ranks = [0] * stages
    for chunk, (first, end) in enumerate(ranges):
        ranks[get_stage_rank(chunk, stages, schedule)] += sum(costs[first:end])
    return max(ranks)


@given(st.integers(1, 5), st.sampled_from(sorted(VIRTUAL_STAGES_PER_RANK)))
def test_ranks_get_equally_many_virtual_stages(stages: int, schedule: str) -> None:
    ranks = [get_stage_rank(chunk, stages, schedule) for chunk in range(VIRTUAL_STAGES_PER_RANK[schedule] * stages)]
    assert sorted(ranks) == sorted(list(range(stages)) * VIRTUAL_STAGES_PER_RANK[schedule])
    if schedule == "zeroBubble":
        assert ranks == ranks[::-1], "the placement is V-shaped"


@pytest.mark.parametrize(
    ("split", "message"),
    [
        (["x"], "names 'x'"),
        (["b", "c"], "has 2 names"),
        (["a"], "not the first layer"),
    ],
)
def test_invalid_split_is_rejected(split: list[str], message: str) -> None:
    with pytest.raises(EntrypointError, match=message):
        partition_by_names(["a", "b", "c"], split, 2)


def test_partition_by_names() -> None:
    assert partition_by_names(["a", "b", "c"], ["c"], 2) == [(0, 2), (2, 3)]
