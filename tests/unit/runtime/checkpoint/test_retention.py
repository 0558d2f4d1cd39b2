"""Which checkpoints go."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.retention import select_expired

steps = st.sets(st.integers(1, 50))


def test_the_newest_three_stay() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3) == (10, 20)


def test_one_that_did_not_verify_takes_nobodys_place() -> None:
    assert select_expired({10, 20, 30, 40}, latest=40, rejected={30}, keep=2) == (10, 30)


def test_newer_ones_than_the_latest_are_left_alone_until_they_are_passed() -> None:
    assert select_expired({10, 20, 90}, latest=20, rejected={90}, keep=1) == (10,)


@given(steps, st.integers(1, 50), steps, st.integers(-1, 5))
def test_the_latest_committed_one_is_never_deleted(found: set[int], latest: int, rejected: set[int], keep: int) -> None:
    assert latest not in select_expired(found | {latest}, latest, rejected, keep)


@given(steps, st.integers(1, 50), steps, st.integers(1, 5))
def test_at_most_keep_good_ones_remain_up_to_the_latest(
    found: set[int], latest: int, rejected: set[int], keep: int
) -> None:
    found = found | {latest}
    left = found - set(select_expired(found, latest, rejected, keep))
    assert len([s for s in left if s <= latest]) <= keep
    assert {s for s in found if s > latest} <= left


def test_the_best_stays_beside_the_newest_while_it_is_the_best() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=2, best=(20, 30)) == (10, 30)


def test_the_best_before_stays_until_the_best_is_on_the_disk() -> None:
    assert select_expired({10, 20, 40}, latest=40, rejected=(), keep=1, best=(30, 20)) == (10,)


def test_a_best_one_that_did_not_verify_is_not_kept() -> None:
    assert select_expired({10, 20, 40}, latest=40, rejected={20}, keep=1, best=(20, 10)) == (20,)


def test_the_last_one_that_was_read_back_takes_the_place_of_one_that_was_not() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3, read={10, 20}) == (10, 30)
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3, read={10, 40}) == (10, 20)


def test_where_one_is_to_be_kept_there_is_no_place_for_it() -> None:
    assert select_expired({10, 20, 30}, latest=30, rejected=(), keep=1, read={10}) == (10, 20)


@given(steps, st.integers(1, 50), steps, st.integers(2, 5), steps)
def test_something_that_was_read_back_stays_if_anything_was(
    found: set[int], latest: int, rejected: set[int], keep: int, read: set[int]
) -> None:
    found = found | {latest}
    good = {s for s in found if s <= latest and s not in rejected}
    left = found - set(select_expired(found, latest, rejected, keep, read=read))
    assert latest in left and (left & good & read or not good & read)
