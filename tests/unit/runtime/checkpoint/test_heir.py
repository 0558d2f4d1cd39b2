"""Who never led saves what it has, and takes nothing from whoever leads."""

from __future__ import annotations

import errno
import fcntl
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch")

from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_runtime.checkpoint import emergency as heir
from disttrain_runtime.checkpoint.fence import WRITING, Fence, Holder, locked
from disttrain_runtime.checkpoint.restore import assemble, verify
from support.checkpoints import Shelf, state_of

pytestmark = pytest.mark.torch

US = Holder("uid", 1)


@pytest.fixture(autouse=True)
def _no_moment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heir, "MOMENT_SECONDS", 0.0)


def save(shelf: Shelf, step: int, holder: Holder = US, patience: float = 0.0) -> Checkpoint | CheckpointProblem | None:
    return heir.save(shelf.volume.job_dir, holder, state_of(step), shelf.facts(step), patience)


def test_the_last_that_hold_the_state_save_it_once(shelf: Shelf) -> None:
    told = save(shelf, 7)
    assert isinstance(told, Checkpoint) and (told.step, told.incarnation) == (7, 1)
    assert assemble(verify(shelf.volume.path(7), 7, shelf.expected).files.items())["model"]["w"].tolist() == [7.0] * 64
    assert save(shelf, 7) is None, "the first one has saved it"


def test_a_leader_that_lives_loses_neither_its_claim_nor_its_draft_nor_a_checkpoint(shelf: Shelf) -> None:
    for step in (1, 2, 3):
        shelf.save(step)
    draft = shelf.volume.draft(8)
    save(shelf, 7)
    assert draft.exists()
    shelf.save(8)
    assert shelf.volume.steps() == (8, 7, 3, 2, 1)


@pytest.mark.parametrize("newer", [Holder("uid", 2), Holder("another of the same name", 1)])
def test_where_others_go_on_nothing_is_saved(shelf: Shelf, newer: Holder) -> None:
    Fence(shelf.volume.job_dir, newer).claim()
    assert save(shelf, 7) is None
    assert shelf.volume.steps() == ()


def test_a_checkpoint_of_another_group_does_not_count_for_this_one(shelf: Shelf) -> None:
    """It may be the one that was damaged, so that the group began before it."""
    shelf.save(7)
    Fence(shelf.volume.job_dir, Holder("uid", 2)).claim()
    told = save(shelf, 7, Holder("uid", 2))
    assert isinstance(told, Checkpoint) and told.incarnation == 2


def test_a_volume_that_is_gone_is_a_problem_with_a_reason(shelf: Shelf) -> None:
    shelf.volume.checkpoints.rmdir()
    told = save(shelf, 7)
    assert isinstance(told, CheckpointProblem) and told.reason == "IOError"


def test_what_the_leader_is_writing_is_not_written_a_second_time(shelf: Shelf) -> None:
    """Two copies of a large state on one disk would both be late."""
    with ThreadPoolExecutor(1) as pool, locked(shelf.volume.job_dir / WRITING):
        told = pool.submit(save, shelf, 7, patience=60.0)
        shelf.save(7)
        assert told.result(30) is None, "it is there, and nobody waits for the lock's end"


def test_what_smb_says_of_a_lock_that_somebody_has_is_understood(shelf: Shelf, monkeypatch: pytest.MonkeyPatch) -> None:
    flock = fcntl.flock

    def smb(fd: int, how: int) -> None:
        try:
            flock(fd, how)
        except BlockingIOError as error:
            raise PermissionError(errno.EACCES, "Permission denied") from error

    monkeypatch.setattr(fcntl, "flock", smb)
    with locked(shelf.volume.job_dir / WRITING):
        assert isinstance(save(shelf, 7, patience=0.1), Checkpoint)


def test_a_lock_that_is_left_of_a_dead_node_costs_no_state(shelf: Shelf) -> None:
    with locked(shelf.volume.job_dir / WRITING):
        assert isinstance(save(shelf, 7, patience=0.1), Checkpoint)
