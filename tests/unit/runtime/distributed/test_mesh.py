"""The mapping from ranks to mesh coordinates."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.distributed.mesh import get_coordinate

pytestmark = pytest.mark.torch


@given(st.integers(1, 3), st.integers(1, 3), st.integers(1, 3))
def test_coordinates_are_unique(replicas: int, stages: int, tp_size: int) -> None:
    world = replicas * stages * tp_size
    coordinates = [get_coordinate(rank, world, stages, tp_size) for rank in range(world)]
    assert len({(c.dp_rank, c.stage, c.tp_rank) for c in coordinates}) == world
    assert {c.dp_size for c in coordinates} == {replicas}


@given(st.integers(1, 3), st.integers(1, 3), st.integers(2, 3), st.integers(1, 2))
def test_hybrid_sharded_stage_lies_in_one_worker(replicas: int, stages: int, dp_shards: int, tp_size: int) -> None:
    per_worker = dp_shards * tp_size
    world = replicas * stages * per_worker
    coordinates = [get_coordinate(rank, world, stages, tp_size, dp_shards) for rank in range(world)]
    assert len({(c.dp_rank, c.stage, c.tp_rank) for c in coordinates}) == world
    assert [c.stage for c in coordinates] == [rank // per_worker % stages for rank in range(world)]
