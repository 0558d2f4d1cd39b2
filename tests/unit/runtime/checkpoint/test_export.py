"""A model out of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file
from tests.unit.runtime.checkpoint.test_sharded import NAME, write_half

from disttrain_runtime.checkpoint.export import main
from disttrain_runtime.checkpoint.writer import commit_sharded
from support.checkpoints import CheckpointDir

pytestmark = pytest.mark.torch


def test_parts_of_two_ranks_become_one_file(
    job: CheckpointDir, saver_of: Callable[..., object], tmp_path: Path
) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)  # type: ignore[arg-type]
    found = commit_sharded(job.volume, job.fence, job.volume.open_sharded_draft(NAME))
    assert main([str(found.path), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["w"].tolist() == [20.0] * 32 + [21.0] * 32


def test_a_damaged_checkpoint_gives_no_file(
    job: CheckpointDir, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = job.save(10)
    with (folder / "model.safetensors").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"x")
    assert main([str(folder), str(tmp_path / "out")]) != 0
    assert "does not match its digest" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
