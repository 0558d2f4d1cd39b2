"""The division of a model into DiLoCo's fragments."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from disttrain_runtime.task.strategies.sync.diloco import split_into_fragments

pytestmark = pytest.mark.torch


@pytest.mark.parametrize(
    ("sizes", "count"), [([5, 5, 5, 5], 2), ([100, 1, 1, 1], 3), ([1, 1, 1, 100], 3), ([3], 4), ([7, 2, 9, 4, 1, 8], 6)]
)
def test_fragments_hold_every_parameter_once(sizes: list[int], count: int) -> None:
    fragments = split_into_fragments(sizes, count)
    assert [index for fragment in fragments for index in fragment] == list(range(len(sizes)))
    assert len(fragments) == min(count, len(sizes))
    assert all(fragments)


def test_fragments_are_balanced() -> None:
    assert split_into_fragments([5, 5, 5, 5], 2) == [(0, 1), (2, 3)]
