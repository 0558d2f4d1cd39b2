"""What a fresh start does with the folders that an init container has created before the first start."""

from __future__ import annotations

from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.env import RunConfig
from disttrain_runtime.agent.preparation.fetch import FetchedSource
from disttrain_runtime.agent.preparation.work_copy import WorkCopy
from disttrain_runtime.run_record import build_record
from support.sources import write_files


def start_fresh(job_dir: Path, uid: str) -> None:
    (root := job_dir / paths.PREPARATION / uid).mkdir(parents=True)
    source = FetchedSource(root=root, digest=uid, files={})
    WorkCopy(job_dir, uid).install(source, build_record(uid, RunConfig(command=("python",)), {}), "Never", "")


def test_output_folder_is_emptied_and_data_stays(tmp_path: Path) -> None:
    (tmp_path / "out/models").mkdir(parents=True)
    write_files(tmp_path, {"data/rows": "input"})
    start_fresh(tmp_path, "first")
    write_files(tmp_path, {"out/models/last.pt": "saved", "out/step-5/state": "saved", "data/index": "derived"})
    start_fresh(tmp_path, "second")
    assert list((tmp_path / "out").rglob("*")) == [tmp_path / "out/models"]
    assert (tmp_path / "previous/files-before-second/out/models/last.pt").read_text() == "saved"
    assert sorted(path.name for path in (tmp_path / "data").iterdir()) == ["index", "rows"]
