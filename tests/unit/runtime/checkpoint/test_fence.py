"""The fence keeps older incarnations from committing."""

from __future__ import annotations

from pathlib import Path

import pytest

from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder, may_claim
from disttrain_runtime.errors import FencedError


@pytest.mark.parametrize(
    ("current", "claimant", "allowed"),
    [
        (None, FenceHolder("a", 1), True),
        (FenceHolder("a", 1), FenceHolder("a", 2), True),
        (FenceHolder("a", 2), FenceHolder("a", 2), True),
        (FenceHolder("a", 2), FenceHolder("a", 1), False),
        (FenceHolder("a", 7), FenceHolder("b", 1), True),
    ],
)
def test_may_claim(current: FenceHolder | None, claimant: FenceHolder, allowed: bool) -> None:
    assert may_claim(current, claimant) is allowed


def test_claim_fences_previous_holder(tmp_path: Path) -> None:
    old, new = Fence(tmp_path, FenceHolder("a", 1)), Fence(tmp_path, FenceHolder("a", 2))
    old.claim()
    with old.locked():
        pass
    new.claim()
    with pytest.raises(FencedError, match="start 1 of job uid a was overtaken.*start 2"), old.locked():
        raise AssertionError("never inside")
    with pytest.raises(FencedError) as refused:
        old.claim()
    assert refused.value.fenced_by == 2, "the operator needs the number to choose a higher one"
    with new.locked():
        pass


def test_recreated_job_fences_deleted_job(tmp_path: Path) -> None:
    deleted, recreated = Fence(tmp_path, FenceHolder("a", 9)), Fence(tmp_path, FenceHolder("b", 1))
    deleted.claim()
    recreated.claim()
    with pytest.raises(FencedError) as refused, deleted.locked():
        pass
    assert refused.value.fenced_by is None, "incarnations of different jobs are not comparable"


@pytest.mark.parametrize(
    "damage",
    [
        b"", b"{", b"[]", b'{"job_uid": "a"}', b"\xff\xfe", b'{"job_uid": "a", "incarnation": null}',
        b'{"job_uid": "a", "incarnation": Infinity}', b"[" * 5000,
    ],
)  # fmt: skip
def test_damaged_fence_blocks_commits_until_claimed(tmp_path: Path, damage: bytes) -> None:
    fence = Fence(tmp_path, FenceHolder("a", 1))
    fence.claim()
    (tmp_path / FENCE).write_bytes(damage)
    with pytest.raises(FencedError, match="nobody"), fence.locked():
        pass
    fence.claim()
    with fence.locked():
        pass


def test_lazy_claim_is_made_on_first_write(tmp_path: Path) -> None:
    Fence(tmp_path, FenceHolder("uid", 1)).claim()
    lazy = Fence(tmp_path, FenceHolder("uid", 2), lazy_claim=True)
    with lazy.locked():
        pass
    with pytest.raises(FencedError), Fence(tmp_path, FenceHolder("uid", 1)).locked():
        pass
    with lazy.locked():
        pass


@pytest.mark.parametrize("owner", [FenceHolder("uid", 3), FenceHolder("another", 1)])
def test_lazy_claim_respects_newer_incarnation_and_other_job(tmp_path: Path, owner: FenceHolder) -> None:
    Fence(tmp_path, owner).claim()
    with pytest.raises(FencedError), Fence(tmp_path, FenceHolder("uid", 2), lazy_claim=True).locked():
        pass


def test_late_claim_does_not_take_over_recreated_job(tmp_path: Path) -> None:
    """The job was deleted and recreated while the claim was blocked on the volume."""
    Fence(tmp_path, FenceHolder("another", 1)).claim()
    with pytest.raises(FencedError):
        Fence(tmp_path, FenceHolder("uid", 2)).claim(allow_takeover=False)
