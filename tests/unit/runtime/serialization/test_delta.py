"""Tests that a delta restores the new bytes, and has about the size of what has changed."""

from __future__ import annotations

from random import Random

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.serialization.delta import apply_delta, encode_delta

PIECES = [
    b"",
    b"a",
    bytes(127),
    bytes(128),
    b"ab" * 300,
    *(Random(n).randbytes(n) for n in (129, 700, 20_000)),
]
TEXTS = st.lists(st.sampled_from(PIECES) | st.binary(), max_size=8).map(b"".join)
OLD = Random(0).randbytes(50_000)
EDIT_BYTES = 2 * 128 + 12
"""What an edit costs beyond its new bytes: at most a block on each side, and a header."""


def measure_delta(old: bytes, new: bytes) -> int:
    delta = encode_delta(old, new)
    assert apply_delta(old, delta) == new
    return len(delta)


@given(TEXTS, TEXTS)
def test_delta_is_hardly_longer_than_new_bytes(old: bytes, new: bytes) -> None:
    assert measure_delta(old, new) <= len(new) + 12


def test_equal_bytes_take_two_headers() -> None:
    assert measure_delta(OLD, OLD) == 24


@given(st.lists(st.tuples(st.integers(0, len(OLD)), st.integers(0, 2000), st.integers(0, 2000)), max_size=5))
def test_moved_parts_are_not_sent(edits: list[tuple[int, int, int]]) -> None:
    new = bytearray(OLD)
    for index, (position, removed, added) in enumerate(edits, 1):
        new[position : position + removed] = Random(index).randbytes(added)
    changed = sum(added + EDIT_BYTES for _, _, added in edits)
    assert measure_delta(OLD, bytes(new)) <= 1.25 * changed + 24  # The search skips ahead in a long new part.


def test_swapped_parts_are_not_sent() -> None:
    assert measure_delta(OLD, OLD[:1000] + OLD[9000:15000] + OLD[1000:9000] + OLD[15000:]) <= 3 * EDIT_BYTES + 24
