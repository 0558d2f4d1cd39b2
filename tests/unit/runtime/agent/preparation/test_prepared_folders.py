"""What a fresh start does with the folders and the files that an init container has created."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.env import RunConfig
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_runtime.agent.preparation.fetch import FetchedSource
from disttrain_runtime.agent.preparation.work_copy import WorkCopy
from disttrain_runtime.run_record import build_record
from support.raw_objects import make_parsed_job
from support.sources import write_files


def start_fresh(job_dir: Path, uid: str) -> None:
    (root := job_dir / paths.PREPARATION / uid).mkdir(parents=True)
    source = FetchedSource(root=root, digest=uid, files={})
    WorkCopy(job_dir, uid).record_init_entries()
    WorkCopy(job_dir, uid).install(source, build_record(uid, RunConfig(command=("python",)), {}), "Never", "")


def run_installer(job_dir: Path, uid: str, index: int = 0) -> None:
    """Run the shell line with which a pod begins if the job has an init container."""
    template = {"spec": {"initContainers": [{"name": "fetch", "image": "f"}]}}
    job = make_parsed_job(
        checkpoint={"volume": {"size": "1Gi"}}, template=template, source={"configMap": {"name": "code"}}
    )
    pod = build_pod(replace(job, uid=uid), index, 1, AgentEndpoint(url="ws://operator"))
    subprocess.run([*pod["spec"]["initContainers"][0]["command"][:3], job_dir, "true"], check=True)


def test_files_of_an_added_init_container_stay(tmp_path: Path) -> None:
    start_fresh(tmp_path, "first")
    write_files(tmp_path, {"old results/last.pt": "saved"})
    run_installer(tmp_path, "second")
    write_files(tmp_path, {"data/rows": "input"})
    run_installer(tmp_path, "second", index=1)
    start_fresh(tmp_path, "second")
    assert (tmp_path / "data/rows").exists() and not (tmp_path / "old results").exists()

    run_installer(tmp_path, "second")  # A pod is replaced while the program saves.
    write_files(tmp_path, {"out/last.pt": "saved"})
    WorkCopy(tmp_path, "second").record_init_entries()
    run_installer(tmp_path, "third")  # Its init container finds the data, and skips the download.
    start_fresh(tmp_path, "third")
    assert (tmp_path / "data/rows").exists() and not (tmp_path / "out").exists()
    assert len(list(tmp_path.glob(f"{paths.BEFORE_INIT}*"))) == 1


def test_init_container_that_is_added_to_a_suspended_job_keeps_its_files(tmp_path: Path) -> None:
    start_fresh(tmp_path, "first")
    run_installer(tmp_path, "first")
    write_files(tmp_path, {"data/rows": "input"})
    WorkCopy(tmp_path, "first").record_init_entries()
    run_installer(tmp_path, "second")
    start_fresh(tmp_path, "second")
    assert (tmp_path / "data/rows").exists()


def test_output_folder_is_emptied_and_data_stays(tmp_path: Path) -> None:
    (tmp_path / "out/models").mkdir(parents=True)
    write_files(tmp_path, {"data/rows": "input"})
    start_fresh(tmp_path, "first")
    write_files(tmp_path, {"out/models/last.pt": "saved", "out/step-5/state": "saved", "data/index": "derived"})
    start_fresh(tmp_path, "second")
    assert list((tmp_path / "out").rglob("*")) == [tmp_path / "out/models"]
    assert (tmp_path / "previous/files-before-second/out/models/last.pt").read_text() == "saved"
    assert sorted(path.name for path in (tmp_path / "data").iterdir()) == ["index", "rows"]
