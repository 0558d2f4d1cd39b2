"""Tests `Client.upload` and the deletion of a claim, with the real transport and the real program of the pod."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from disttrain.sdk import BadInput, Client, VolumeError
from disttrain.sdk.job_upload import upload_to_job
from disttrain_contract import labels, paths
from disttrain_contract.env import RunConfig
from disttrain_runtime.agent.preparation.fetch import FetchedSource
from disttrain_runtime.agent.preparation.work_copy import WorkCopy
from disttrain_runtime.run_record import build_record
from support.api_objects import job
from support.fakes.api import JOBS, until
from support.fakes.volume_pods import VolumePods
from support.job_files import read_files

MIB = 1024 * 1024
CLAIM = ("persistentvolumeclaims", "ml", "mnist-checkpoints")


@pytest.fixture
def model(tmp_path: Path) -> Path:
    """A model as a cache has it, with a link to its weights."""
    (tmp_path / "model/größe 1/empty").mkdir(parents=True)
    (tmp_path / "blob").write_bytes(os.urandom(3 * MIB))
    (tmp_path / "model/weights.bin").symlink_to("../blob")
    (tmp_path / "model/config.json").write_text("{}")
    (tmp_path / "model/größe 1/none").touch(0o755)
    return tmp_path / "model"


def test_directory_is_copied_and_only_changes_are_sent_again(client: Client, job_dir: Path, model: Path) -> None:
    first = client.upload("mnist", model, "/base")
    assert (first.path, first.files, first.transferred) == ("/checkpoints/mnist/base", 3, 3 * MIB + 2)
    assert not (job_dir / "base/weights.bin").is_symlink() and (job_dir / "base/größe 1/empty").is_dir()
    assert os.access(job_dir / "base/größe 1/none", os.X_OK)
    (model / "config.json").write_text("[]")
    (job_dir / "base/kept").write_text("of the job")
    assert client.upload("mnist", model, "/base").transferred == 2
    assert read_files(job_dir / "base") == read_files(model) | {"kept": b"of the job"}
    assert sorted(path.name for path in job_dir.iterdir()) == [paths.UPLOADS, "base", "work"]


@pytest.mark.parametrize(
    ("path", "expected"),
    [("a.json", "work/a.json"), ("/work", "work/config.json"), ("/checkpoints/mnist/new/", "new/config.json")],
)
def test_paths_mean_the_same_as_in_a_download(
    client: Client, job_dir: Path, model: Path, path: str, expected: str
) -> None:
    client.upload("mnist", model / "config.json", path)
    shutil.rmtree(job_dir / paths.UPLOADS)
    assert read_files(job_dir) == {expected: b"{}"}


def test_refused_paths_change_nothing(client: Client, job_dir: Path, model: Path) -> None:
    (job_dir / "work").rmdir()
    (job_dir.parent / "other").mkdir()
    (job_dir / "link").symlink_to("../other")
    (job_dir / "file").write_text("x")
    for path, cause in (
        ("/../other", "outside the job's folder"),
        ("/checkpoints/step-1", "belongs to the runtime"),
        ("data", "has not created its working directory"),
        ("/link/data", "leads out of the job's folder"),
        ("/file", "is not a directory"),
    ):
        with pytest.raises((BadInput, VolumeError), match=cause):
            client.upload("mnist", model, path)
    (model / "loop").symlink_to(".")
    for source, cause in ((model, "link to a directory that contains it"), (model / "absent", "cannot read")):
        with pytest.raises(BadInput, match=cause):
            client.upload("mnist", source, "/base")
    assert read_files(job_dir.parent) == {"mnist/file": b"x"}


def test_interrupted_upload_is_invisible_and_continues(client: Client, job_dir: Path, model: Path) -> None:
    def interrupt(done: int, total: int) -> None:
        if done > 2 * MIB:
            until(lambda: sum(path.stat().st_size for path in job_dir.rglob("weights.bin")) >= MIB)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        upload_to_job(client._cluster, "mnist", model, "/base", on_progress=interrupt)
    assert not (job_dir / "base").exists()
    assert client.upload("mnist", model, "/base").transferred <= 2 * MIB
    shutil.rmtree(job_dir / paths.UPLOADS)
    assert read_files(job_dir) == {f"base/{name}": data for name, data in read_files(model).items()}


def test_changed_data_replaces_no_file(client: Client, pods: VolumePods, job_dir: Path, model: Path) -> None:
    (job_dir / "base").write_text("old")
    with pytest.raises(BadInput, match="changed during the upload"):
        upload_to_job(
            client._cluster,
            "mnist",
            model / "weights.bin",
            "/base",
            on_progress=lambda *_: os.utime(model.parent / "blob", (1, 1)),
        )
    pods.to_pod = lambda data, before: bytes(len(data)) if len(data) > 100_000 else data
    (model.parent / "blob").write_bytes(os.urandom(MIB))
    with pytest.raises(VolumeError, match="does not match its digest"):
        client.upload("mnist", model / "weights.bin", "/base")
    assert read_files(job_dir) == {"base": b"old"}


def test_suspended_job_gets_its_claim(client: Client, pods: VolumePods, model: Path, tmp_path: Path) -> None:
    pods.api.put(JOBS, job(checkpoint={"volume": {"size": "1Gi", "whenDeleted": "Delete"}}, suspend=True))
    client.upload("mnist", model, "base")
    assert read_files(tmp_path / "claims/mnist-checkpoints/mnist/base") == read_files(model)
    assert pods.api.objects[CLAIM]["metadata"]["labels"][labels.DELETE_WITH_JOB] == "true"

    pods.api.put(JOBS, job("other", checkpoint={"volume": {"claimName": "mnist-checkpoints"}}))
    other = pods.api.objects[JOBS, "ml", "other"]
    other["metadata"]["uid"] = "other-uid"
    with pytest.raises(BadInput, match="job other also uses claim"):
        client.delete_job("mnist", with_claim=True)
    client.delete_job("other", with_claim=True)
    assert CLAIM in pods.api.objects
    client.delete_job("mnist", with_claim=True)
    assert CLAIM not in pods.api.objects


def test_fresh_start_keeps_uploads_that_no_program_has_changed(client: Client, job_dir: Path, model: Path) -> None:
    def start_job(uid: str) -> None:
        (root := job_dir / paths.PREPARATION / uid).mkdir(parents=True)
        source = FetchedSource(root=root, digest=uid, files={})
        WorkCopy(job_dir, uid).install(source, build_record(uid, RunConfig(command=("python",)), {}), "Never", "")

    start_job("first")
    for path in ("/base", "/extended"):
        client.upload("mnist", model, path)
    for path in ("/config.json", "/changed.json"):
        client.upload("mnist", model / "config.json", path)
    (job_dir / "extended/last.pt").write_text("saved")
    (job_dir / "changed.json").write_text("saved")
    start_job("second")
    assert read_files(job_dir / "base") == read_files(model) and (job_dir / "config.json").exists()
    assert sorted(path.name for path in job_dir.glob("previous/*/*")) == ["changed.json", "extended", "work"]
