"""A model out of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file
from tests.unit.runtime.checkpoint.test_joint import NAME, write_half

from disttrain_runtime.checkpoint.export import main
from disttrain_runtime.checkpoint.writer import unite
from support.checkpoints import Shelf

pytestmark = pytest.mark.torch


def test_parts_of_two_ranks_become_one_file(shelf: Shelf, saver_of: Callable[..., object], tmp_path: Path) -> None:
    for rank in (0, 1):
        write_half(saver_of(shelf), shelf, rank)  # type: ignore[arg-type]
    found = unite(shelf.volume, shelf.fence, shelf.volume.joint_draft(NAME))
    assert main([str(found.path), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["w"].tolist() == [20.0] * 32 + [21.0] * 32


def test_a_damaged_checkpoint_gives_no_file(shelf: Shelf, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = shelf.save(10)
    with (folder / "model.safetensors").open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"x")
    assert main([str(folder), str(tmp_path / "out")]) != 0
    assert "does not match its digest" in capsys.readouterr().err
    assert not (tmp_path / "out").exists()
