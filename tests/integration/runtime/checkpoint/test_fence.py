"""Tests the fence's lock with several processes."""

from __future__ import annotations

import fcntl
import multiprocessing
import os
import signal
from pathlib import Path

import pytest

from disttrain_runtime.checkpoint.fence import LOCK, Fence, FenceHolder
from disttrain_runtime.errors import FencedError


def _claim(folder: str, ready: object, done: object) -> None:
    ready.set()  # type: ignore[attr-defined]
    Fence(Path(folder), FenceHolder("a", 2)).claim()
    done.set()  # type: ignore[attr-defined]


def test_claim_waits_for_commit_in_progress(tmp_path: Path) -> None:
    """No other process can claim between a commit's check and its rename."""
    context = multiprocessing.get_context("spawn")
    ready, done = context.Event(), context.Event()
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


def test_forked_data_loader_does_not_keep_lock(tmp_path: Path) -> None:
    """A data loader may be forked while a thread writes metrics under the lock, and lives for a whole epoch."""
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
