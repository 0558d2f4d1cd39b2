"""What ranks wish for, and what comes of it."""

from __future__ import annotations

from disttrain_runtime.recovery.coordinator import ControlFlags


def test_what_is_agreed_is_the_largest_of_each_wish() -> None:
    leader, told = ControlFlags(save=True, early=True), ControlFlags(stop=3)
    rows = zip(leader.row(), told.row(), strict=True)
    assert ControlFlags.read([max(pair) for pair in rows]) == ControlFlags(stop=3, save=True, early=True)


def test_what_a_rank_says_arrives() -> None:
    assert ControlFlags.read(ControlFlags(stop=1, report=True, copy=True).row()) == ControlFlags(
        stop=1, report=True, copy=True
    )
