"""Old incarnations stay out."""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import signal
from pathlib import Path

import pytest

from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder, may_claim
from disttrain_runtime.errors import FencedError


@pytest.mark.parametrize(
    ("present", "claimant", "allowed"),
    [
        (None, FenceHolder("a", 1), True),
        (FenceHolder("a", 1), FenceHolder("a", 2), True),
        (FenceHolder("a", 2), FenceHolder("a", 2), True),
        (FenceHolder("a", 2), FenceHolder("a", 1), False),
        (FenceHolder("a", 7), FenceHolder("b", 1), True),
    ],
)
def test_within_a_job_the_number_decides_and_a_new_job_takes_over(
    present: FenceHolder | None, claimant: FenceHolder, allowed: bool
) -> None:
    assert may_claim(present, claimant) is allowed


def test_a_claim_shuts_out_the_one_before(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("a", 1)), Fence(tmp_path, FenceHolder("a", 2))
    old.claim()
    with old.locked():
        pass
    new.claim()
    with pytest.raises(FencedError, match="incarnation 1 of job uid a was overtaken.*incarnation 2"), old.locked():
        raise AssertionError("never inside")
    with pytest.raises(FencedError) as refused:
        old.claim()
    assert refused.value.fenced_by == 2, "so that the operator can go on behind it"
    with new.locked():
        pass


def test_a_job_of_the_same_name_shuts_out_the_deleted_one(tmp_path: Path) -> None:
    deleted, made_again = Fence(tmp_path, FenceHolder("a", 9)), Fence(tmp_path, FenceHolder("b", 1))
    deleted.claim()
    made_again.claim()
    with pytest.raises(FencedError) as refused, deleted.locked():
        pass
    assert refused.value.fenced_by is None, "another job's numbers are not ours"


@pytest.mark.parametrize(
    "damage",
    [
        b"", b"{", b"[]", b'{"job_uid": "a"}', b"\xff\xfe", b'{"job_uid": "a", "incarnation": null}',
        b'{"job_uid": "a", "incarnation": Infinity}', b"[" * 5000,
    ],
)  # fmt: skip
def test_a_damaged_fence_lets_nobody_commit_until_it_is_claimed_anew(tmp_path: Path, damage: bytes) -> None:
    fence = Fence(tmp_path, FenceHolder("a", 1))
    fence.claim()
    (tmp_path / FENCE).write_bytes(damage)
    with pytest.raises(FencedError, match="nobody"), fence.locked():
        pass
    fence.claim()
    with fence.locked():
        pass


def _claim(folder: str, ready: object, done: object) -> None:
    ready.set()  # type: ignore[attr-defined]
    Fence(Path(folder), FenceHolder("a", 2)).claim()
    done.set()  # type: ignore[attr-defined]


def test_a_claim_waits_for_a_commit_that_has_begun(tmp_path: Path) -> None:
    """Between the check and the rename of a commit nobody else gets in, not even from another process."""
    context = multiprocessing.get_context("spawn")
    ready, done = context.SaveEvent(), context.SaveEvent()
    committing = Fence(tmp_path, FenceHolder("a", 1))
    committing.claim()
    with committing.locked():
        other = context.Process(target=_claim, args=(str(tmp_path), ready, done))
        other.start()
        assert ready.wait(60)
        assert not done.wait(0.2)
    assert done.wait(60)
    other.join()
    with pytest.raises(FencedError), committing.locked():
        pass


def test_a_loader_that_was_forked_during_a_write_does_not_keep_the_lock(tmp_path: Path) -> None:
    """A thread writes metrics while the main one begins an epoch. What the child has of the lock it would have until the epoch ends."""
    fence = Fence(tmp_path, FenceHolder("a", 1))
    fence.claim()
    with fence.locked():
        loader = os.fork()
        if loader == 0:
            signal.pause()
    try:
        with (tmp_path / LOCK).open() as again:
            fcntl.flock(again, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.kill(loader, signal.SIGKILL)
        os.waitpid(loader, 0)


def test_an_heir_claims_with_the_first_write_that_can_be_made(tmp_path: Path) -> None:
    """It could not when it began to lead: the disk was full."""
    Fence(tmp_path, FenceHolder("uid", 1)).claim()
    heir = Fence(tmp_path, FenceHolder("uid", 2), lazy_claim=True)
    with heir.locked():
        pass
    with pytest.raises(FencedError), Fence(tmp_path, FenceHolder("uid", 1)).locked():
        pass
    with heir.with_holder(FenceHolder("uid", 3)).locked():
        pass


@pytest.mark.parametrize("owner", [FenceHolder("uid", 3), FenceHolder("another", 1)])
def test_an_heir_takes_nothing_from_a_newer_incarnation_or_another_job(tmp_path: Path, owner: FenceHolder) -> None:
    Fence(tmp_path, owner).claim()
    with pytest.raises(FencedError), Fence(tmp_path, FenceHolder("uid", 2), lazy_claim=True).locked():
        pass


def test_a_late_claim_of_a_group_that_goes_on_takes_nothing_from_another_job(tmp_path: Path) -> None:
    """Its volume did not answer for a while, and meanwhile the job was deleted and made again."""
    Fence(tmp_path, FenceHolder("another", 1)).claim()
    with pytest.raises(FencedError):
        Fence(tmp_path, FenceHolder("uid", 2)).claim(allow_takeover=False)
