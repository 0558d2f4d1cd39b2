"""Where a chain of layers is cut: pure, so it can be compared with trying everything."""

from __future__ import annotations

from itertools import combinations, pairwise, product

import pytest

pytest.importorskip("torch")

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.distributed.mesh import spot_of
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.strategies.parallel.pipeline.partition import (
    VIRTUAL_STAGES_PER_RANK,
    LayerRange,
    get_stage_rank,
    partition_by_cost,
    partition_by_names,
)

pytestmark = pytest.mark.torch


@given(st.lists(st.integers(0, 50), min_size=1, max_size=9), st.integers(1, 9))
def test_no_other_cut_has_a_cheaper_dearest_run(costs: list[int], parts: int) -> None:
    if parts > len(costs):
        with pytest.raises(EntrypointError, match="fewer stages"):
            partition_by_cost(costs, parts, "1f1b")
        return
    runs = partition_by_cost(costs, parts, "1f1b")
    assert [a for a, _ in runs][1:] == [b for _, b in runs][:-1]
    assert (runs[0][0], runs[-1][1], len(runs)) == (0, len(costs), parts)
    assert all(a < b for a, b in runs)
    every = ([0, *cut, len(costs)] for cut in combinations(range(1, len(costs)), parts - 1))
    cheapest = min(max(sum(costs[a:b]) for a, b in zip(ends, ends[1:], strict=False)) for ends in every)
    assert max(sum(costs[a:b]) for a, b in runs) == cheapest


@pytest.mark.parametrize("schedule", ["interleaved1f1b", "zeroBubble"])
@pytest.mark.parametrize("stages", [2, 3])
def test_with_two_runs_a_rank_no_other_cut_of_a_models_blocks_has_a_cheaper_dearest_rank(
    stages: int, schedule: str
) -> None:
    """Equal blocks between what makes vectors of words and what makes words of vectors."""
    for blocks, first, last in product(range(2 * stages - 2, 10), (0, 1, 3), range(7)):
        costs = [first, *[1] * blocks, last]
        every = ([0, *cut, len(costs)] for cut in combinations(range(1, len(costs)), 2 * stages - 1))
        cheapest = min(dearest_rank(costs, list(pairwise(ends)), stages, schedule) for ends in every)
        runs = partition_by_cost(costs, stages, schedule)
        assert len(runs) == 2 * stages and all(a < b for a, b in runs)
        assert dearest_rank(costs, runs, stages, schedule) == cheapest, costs


def dearest_rank(costs: list[int], runs: list[LayerRange], stages: int, schedule: str) -> int:
    ranks = [0] * stages
    for chunk, (first, end) in enumerate(runs):
        ranks[get_stage_rank(chunk, stages, schedule)] += sum(costs[first:end])
    return max(ranks)


@given(st.integers(1, 5), st.sampled_from(sorted(VIRTUAL_STAGES_PER_RANK)))
def test_every_stage_gets_equally_many_runs(stages: int, schedule: str) -> None:
    homes = [get_stage_rank(chunk, stages, schedule) for chunk in range(VIRTUAL_STAGES_PER_RANK[schedule] * stages)]
    assert sorted(homes) == sorted(list(range(stages)) * VIRTUAL_STAGES_PER_RANK[schedule])
    if schedule == "zeroBubble":
        assert homes == homes[::-1], "a V: the last run is where the first one is"


@given(st.integers(1, 3), st.integers(1, 3), st.integers(1, 3))
def test_every_spot_of_the_grid_is_taken_once(replicas: int, stages: int, shards: int) -> None:
    world = replicas * stages * shards
    spots = [spot_of(rank, world, stages, shards) for rank in range(world)]
    assert len({(s.replica, s.stage, s.shard) for s in spots}) == world
    assert {s.replicas for s in spots} == {replicas}


@given(st.integers(1, 3), st.integers(1, 3), st.integers(2, 3), st.integers(1, 2))
def test_a_stage_that_is_cut_lies_in_one_worker(copies: int, stages: int, cut: int, shards: int) -> None:
    per_worker = cut * shards
    world = copies * stages * per_worker
    spots = [spot_of(rank, world, stages, shards, cut) for rank in range(world)]
    assert len({(s.replica, s.stage, s.shard) for s in spots}) == world
    assert [s.stage for s in spots] == [rank // per_worker % stages for rank in range(world)]


@pytest.mark.parametrize(
    ("begins", "says"),
    [
        (["x"], "names 'x'"),
        (["b", "c"], "has 2 names"),
        (["a"], "not the first layer"),
    ],
)
def test_a_cut_that_cannot_be_made_is_refused(begins: list[str], says: str) -> None:
    with pytest.raises(EntrypointError, match=says):
        partition_by_names(["a", "b", "c"], begins, 2)


def test_a_cut_by_name() -> None:
    assert partition_by_names(["a", "b", "c"], ["c"], 2) == [(0, 2), (2, 3)]
