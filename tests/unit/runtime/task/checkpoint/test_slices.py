"""Splitting tensors into slices and merging them again."""

from __future__ import annotations

import itertools
import json
import math
from collections.abc import Mapping
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.serialization.splits import DimSplit, compute_slice_bounds
from disttrain_runtime.serialization.structure import TensorSlice, flatten_state, unflatten_state
from disttrain_runtime.task.checkpoint.slices import merge_shards

pytestmark = pytest.mark.torch


def take_slice(full: torch.Tensor, splits: tuple[DimSplit, ...]) -> TensorSlice:
    offsets, sizes = compute_slice_bounds(full.shape, splits)
    bounds = tuple(slice(o, o + n) for o, n in zip(offsets, sizes, strict=True))
    return TensorSlice(full[bounds], offsets, tuple(full.shape))


@given(
    shape=st.lists(st.integers(0, 7), min_size=1, max_size=3),
    splits=st.lists(st.tuples(st.integers(0, 2), st.integers(1, 4)), max_size=3),
)
def test_merge_restores_any_split(shape: list[int], splits: list[tuple[int, int]]) -> None:
    """This includes empty slices and dimensions that are split twice."""
    full = torch.arange(math.prod(shape)).reshape(shape)
    splits = [(dimension % len(shape), ranks) for dimension, ranks in splits]
    ranks = itertools.product(*(range(ranks) for _, ranks in splits))
    shards = [
        {
            "model": {
                "w": take_slice(
                    full, tuple(DimSplit(d, n, bounds) for (d, n), bounds in zip(splits, indices, strict=True))
                )
            }
        }
        for indices in ranks
    ]
    assert torch.equal(merge_shards(shards)["model"]["w"], full)


def test_nested_split() -> None:
    """Tensor parallelism leaves 3 rows, which FSDP splits into 2 and 1."""
    assert compute_slice_bounds([6, 4], [DimSplit(0, 2, 1), DimSplit(0, 2, 1)]) == ((5, 0), (1, 4))


def test_pipeline_stages_are_merged() -> None:
    shards: list[Mapping[str, Any]] = [
        {"model": {"a": torch.ones(1)}, "optimizer": {"state": {0: {"step": 3}}, "param_groups": [{"lr": 0.1}]}},
        {"model": {"b": torch.zeros(1)}, "optimizer": {"state": {1: {"step": 3}}, "param_groups": [{"lr": 0.1}]}},
    ]
    full = merge_shards(shards)
    assert list(full["model"]) == ["a", "b"]
    assert full["optimizer"] == {"state": {0: {"step": 3}, 1: {"step": 3}}, "param_groups": [{"lr": 0.1}]}


def test_replicated_slice_counts_once() -> None:
    full = torch.arange(4)
    first, last = take_slice(full, (DimSplit(0, 2, 0),)), take_slice(full, (DimSplit(0, 2, 1),))
    assert torch.equal(merge_shards([{"w": first}, {"w": last}, {"w": last}])["w"], full)


@pytest.mark.parametrize(
    "slices",
    [
        [TensorSlice(torch.ones(2), (0,), (4,))],
        [TensorSlice(torch.ones(2), (0,), (4,)), TensorSlice(torch.ones(2), (3,), (4,))],
        [TensorSlice(torch.ones(2), (0,), (4,)), TensorSlice(torch.ones(1, 2), (0, 2), (4,))],
        [TensorSlice(torch.ones(2), (0,), (2**60,))],
        [TensorSlice(torch.ones(2), (0,), (4,)), TensorSlice(torch.ones(2), (1,), (4,))],
        [TensorSlice(torch.ones(1, 2), (0, 0), (2, 2)), TensorSlice(torch.ones(2, 1), (0, 1), (2, 2))],
    ],
    ids=[
        "one is missing",
        "one lies beyond the end",
        "another number of dimensions",
        "more than any memory",
        "two overlap and leave a hole",
        "two cross each other",
    ],
)
def test_invalid_tiling_is_refused_before_allocation(slices: list[TensorSlice]) -> None:
    with pytest.raises(ValueError, match="do not tile it"):
        merge_shards([{"w": shard} for shard in slices])


def test_slice_bounds_survive_serialization() -> None:
    structure, tensors = flatten_state({"part_1": {"w": TensorSlice(torch.ones(2), (2,), (4,))}})
    read = unflatten_state(structure, tensors)["part_1"]["w"]
    assert (read.offsets, read.shape, read.values.tolist()) == ((2,), (4,), [1.0, 1.0])


@pytest.mark.parametrize("bounds", [[-1], [0.5], ["a"], 3, None, [math.inf]])
def test_malformed_bounds_raise_value_error(bounds: Any) -> None:
    structure = json.dumps({"part_1": {"dict": [["w", {"slice": [{"tensor": "w"}, bounds, [4]]}]]}}).encode()
    with pytest.raises(ValueError, match="bounds of a slice"):
        unflatten_state(structure, {"part_1": {"w": torch.ones(2)}})
