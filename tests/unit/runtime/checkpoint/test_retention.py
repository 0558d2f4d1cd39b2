"""The retention policy."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.retention import select_expired

steps = st.sets(st.integers(1, 50))


def test_newest_are_kept() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3) == (10, 20)


def test_rejected_does_not_count_toward_keep() -> None:
    assert select_expired({10, 20, 30, 40}, latest=40, rejected={30}, keep=2) == (10, 30)


def test_steps_after_latest_are_kept() -> None:
    assert select_expired({10, 20, 90}, latest=20, rejected={90}, keep=1) == (10,)


@given(steps, st.integers(1, 50), steps, st.integers(-1, 5))
def test_latest_is_never_deleted(existing: set[int], latest: int, rejected: set[int], keep: int) -> None:
    assert latest not in select_expired(existing | {latest}, latest, rejected, keep)


@given(steps, st.integers(1, 50), steps, st.integers(1, 5))
def test_at_most_keep_remain(existing: set[int], latest: int, rejected: set[int], keep: int) -> None:
    existing = existing | {latest}
    remaining = existing - set(select_expired(existing, latest, rejected, keep))
    assert len([s for s in remaining if s <= latest]) <= keep
    assert {s for s in existing if s > latest} <= remaining


def test_best_is_kept_in_addition() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=2, best=(20, 30)) == (10, 30)


def test_second_best_is_kept_until_best_exists() -> None:
    assert select_expired({10, 20, 40}, latest=40, rejected=(), keep=1, best=(30, 20)) == (10,)


def test_rejected_best_is_not_kept() -> None:
    assert select_expired({10, 20, 40}, latest=40, rejected={20}, keep=1, best=(20, 10)) == (20,)


def test_last_verified_replaces_oldest_unverified() -> None:
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3, verified={10, 20}) == (10, 30)
    assert select_expired({10, 20, 30, 40, 50}, latest=50, rejected=(), keep=3, verified={10, 40}) == (10, 20)


def test_keep_one_has_no_slot_for_verified() -> None:
    assert select_expired({10, 20, 30}, latest=30, rejected=(), keep=1, verified={10}) == (10, 20)


@given(steps, st.integers(1, 50), steps, st.integers(2, 5), steps)
def test_a_verified_step_always_remains(
    existing: set[int], latest: int, rejected: set[int], keep: int, verified: set[int]
) -> None:
    existing = existing | {latest}
    valid = {s for s in existing if s <= latest and s not in rejected}
    remaining = existing - set(select_expired(existing, latest, rejected, keep, verified=verified))
    assert latest in remaining and (remaining & valid & verified or not valid & verified)
