"""A fresh start sets the checkpoints of Trainer and Lightning aside, or remembers those that it may not move."""

from __future__ import annotations

import json
import os
from pathlib import Path

from disttrain_runtime.agent.preparation.earlier_saves import set_aside_earlier_saves
from disttrain_runtime.checkpoint.fresh_start import is_earlier_save

SAVES = ("checkpoint-40/optimizer.pt", "lightning_logs/version_0/checkpoints/last.ckpt")
OTHERS = ("pretrained.ckpt", "data/train.pt")


def write_run(job_dir: Path, output_dir: Path, recorded: str) -> None:
    for path in (job_dir / "checkpoints/call-0001/call.json", *(output_dir / name for name in (*SAVES, *OTHERS))):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps({"identity": {"output_dir": recorded}}))
    (job_dir / ".preparation").mkdir()


def list_files(folder: Path) -> set[str]:
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def test_saves_in_the_job_directory_move_once(tmp_path: Path) -> None:
    write_run(tmp_path, tmp_path / "out", "/first/name/out")
    set_aside_earlier_saves(tmp_path, "new", tmp_path, "/first/name")
    assert list_files(tmp_path / "out") == {*OTHERS} and not (tmp_path / "out/checkpoint-40").exists()
    assert list_files(tmp_path / "previous/files-before-new/out") == {*SAVES}
    (tmp_path / "out/checkpoint-10").mkdir()
    set_aside_earlier_saves(tmp_path, "new", tmp_path, "/first/name")
    assert (tmp_path / "out/checkpoint-10").exists(), "a new pod must leave the saves of its own job alone"


def test_saves_elsewhere_are_not_resumed_until_they_are_replaced(tmp_path: Path) -> None:
    job_dir, out = tmp_path / "job", tmp_path / "out"
    write_run(job_dir, out, "out")
    set_aside_earlier_saves(job_dir, "new", tmp_path)
    assert list_files(out) == {*SAVES, *OTHERS}
    assert is_earlier_save(job_dir, "new", out / "checkpoint-40") and is_earlier_save(job_dir, "new", out / SAVES[1])
    assert not is_earlier_save(job_dir, "new", out / "pretrained.ckpt")
    os.utime(out / SAVES[0], (1, 1))
    assert not is_earlier_save(job_dir, "new", out / "checkpoint-40")
