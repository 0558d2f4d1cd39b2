"""Exporting the model of a checkpoint as one file."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file

from disttrain_runtime.checkpoint.export import main
from disttrain_runtime.checkpoint.writer import commit_sharded
from support.checkpoints import DRAFT_NAME, CheckpointDir, write_half

pytestmark = pytest.mark.torch


def test_shards_are_exported_as_one_file(job: CheckpointDir, saver_of: Callable[..., object], tmp_path: Path) -> None:
    for rank in (0, 1):
        write_half(saver_of(job), job, rank)  # type: ignore[arg-type]
    found = commit_sharded(job.volume, job.fence, job.volume.open_sharded_draft(DRAFT_NAME))
    assert main([str(found.path), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["w"].tolist() == [20.0] * 32 + [21.0] * 32


def test_damaged_checkpoint_is_not_exported(
    job: CheckpointDir, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = job.save(10)
    with (folder / "model.safetensors").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"x")
    assert main([str(folder), str(tmp_path / "out")]) != 0
    assert "does not match its digest" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
