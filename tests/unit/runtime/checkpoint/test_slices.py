"""Parts of tensors, and the whole that they make."""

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
from hypothesis import strategies as some

from disttrain_runtime.checkpoint.slices import DimSplit, TensorSlice, compute_slice_bounds, merge_shards
from disttrain_runtime.checkpoint.structure import flatten_state, unflatten_state

pytestmark = pytest.mark.torch


def cut(whole: torch.Tensor, cuts: tuple[DimSplit, ...]) -> TensorSlice:
    offsets, sizes = compute_slice_bounds(whole.shape, cuts)
    place = tuple(slice(o, o + n) for o, n in zip(offsets, sizes, strict=True))
    return TensorSlice(whole[place], offsets, tuple(whole.shape))


@given(
    shape=some.lists(some.integers(0, 7), min_size=1, max_size=3),
    ways=some.lists(some.tuples(some.integers(0, 2), some.integers(1, 4)), max_size=3),
)
def test_parts_make_the_whole_however_it_was_cut(shape: list[int], ways: list[tuple[int, int]]) -> None:
    """Also where ranks get nothing, and where a dimension is cut twice."""
    whole = torch.arange(math.prod(shape)).reshape(shape)
    ways = [(dimension % len(shape), ranks) for dimension, ranks in ways]
    ranks = itertools.product(*(range(ranks) for _, ranks in ways))
    parts = [
        {"model": {"w": cut(whole, tuple(DimSplit(d, n, place) for (d, n), place in zip(ways, places, strict=True)))}}
        for places in ranks
    ]
    assert torch.equal(merge_shards(parts)["model"]["w"], whole)


def test_a_second_cut_is_made_in_what_the_first_has_left() -> None:
    """Tensor parallel first, FSDP inside of it: 3 rows are cut into 2 and 1."""
    assert compute_slice_bounds([6, 4], [DimSplit(0, 2, 1), DimSplit(0, 2, 1)]) == ((5, 0), (1, 4))


def test_layers_of_several_stages_are_merged_and_what_is_alike_is_taken_once() -> None:
    parts: list[Mapping[str, Any]] = [
        {"model": {"a": torch.ones(1)}, "optimizer": {"state": {0: {"step": 3}}, "param_groups": [{"lr": 0.1}]}},
        {"model": {"b": torch.zeros(1)}, "optimizer": {"state": {1: {"step": 3}}, "param_groups": [{"lr": 0.1}]}},
    ]
    whole = merge_shards(parts)
    assert list(whole["model"]) == ["a", "b"]
    assert whole["optimizer"] == {"state": {0: {"step": 3}, 1: {"step": 3}}, "param_groups": [{"lr": 0.1}]}


def test_what_is_on_two_ranks_alike_counts_once() -> None:
    whole = torch.arange(4)
    first, last = cut(whole, (DimSplit(0, 2, 0),)), cut(whole, (DimSplit(0, 2, 1),))
    assert torch.equal(merge_shards([{"w": first}, {"w": last}, {"w": last}])["w"], whole)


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
def test_what_makes_no_whole_is_refused_before_memory_is_taken(slices: list[TensorSlice]) -> None:
    with pytest.raises(ValueError, match="do not make a whole"):
        merge_shards([{"w": part} for part in slices])


def test_a_slice_keeps_its_place_in_a_file() -> None:
    structure, tensors = flatten_state({"part_1": {"w": TensorSlice(torch.ones(2), (2,), (4,))}})
    read = unflatten_state(structure, tensors)["part_1"]["w"]
    assert (read.offsets, read.shape, read.values.tolist()) == ((2,), (4,), [1.0, 1.0])


@pytest.mark.parametrize("place", [[-1], [0.5], ["a"], 3, None, [math.inf]])
def test_a_file_with_a_place_that_is_none_is_a_value_error(place: Any) -> None:
    structure = json.dumps({"part_1": {"dict": [["w", {"slice": [{"tensor": "w"}, place, [4]]}]]}}).encode()
    with pytest.raises(ValueError, match="place"):
        unflatten_state(structure, {"part_1": {"w": torch.ones(2)}})
