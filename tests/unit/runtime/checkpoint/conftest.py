"""Fixtures for the checkpoint tests."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from support.checkpoints import CheckpointDir, make_checkpoint_dir

if TYPE_CHECKING:
    from disttrain_runtime.checkpoint.saver import Saver


@pytest.fixture
def job(tmp_path: Path) -> CheckpointDir:
    """A job's directory, claimed by incarnation 1."""
    return make_checkpoint_dir(tmp_path / "mnist")


@pytest.fixture
def saver_of() -> Iterator[Callable[..., Saver]]:
    """A factory for savers, which are closed after the test."""
    savers: list[Saver] = []

    def make(job: CheckpointDir, **changes: Any) -> Saver:
        from disttrain_runtime.checkpoint.saver import Saver

        defaults: dict[str, Any] = {"keep": 2, "asynchronous": True, "committed": None, "rejected": ()}
        savers.append(Saver(job.volume, job.fence, **(defaults | changes)))
        return savers[-1]

    yield make
    for saver in savers:
        saver.close()
