"""Tests the copies of the pods' caches on the volume."""

from __future__ import annotations

import errno
import os
import re
import shutil
import stat
import sys
from pathlib import Path
from types import SimpleNamespace
from zipfile import ZipFile, ZipInfo

import pytest

from disttrain.sdk.volume.download import TEMPORARY
from disttrain_contract import env, paths
from disttrain_runtime.agent import bootstrap
from disttrain_runtime.checkpoint import script_saves, space
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.optional.caches import store
from disttrain_runtime.optional.caches.files import CACHES, is_own_cache

BLOB = "huggingface/hub/models--a/blobs/1"


class Pod:
    """The caches of one pod. `folder` is the job's directory."""

    def __init__(self, folder: Path, name: str, files: dict[str, bytes] | None = None, job: str = "job") -> None:
        self.root = folder / name
        self.copies = store.CacheStore(self.root, CACHES, folder, job)
        for file, data in (files or {}).items():
            (self.root / file).parent.mkdir(parents=True, exist_ok=True)
            (self.root / file).write_bytes(data)

    def restore(self) -> dict[str, bytes]:
        self.copies.restore(lambda: None)
        return {str(path.relative_to(self.root)): path.read_bytes() for path in self.root.rglob("*") if path.is_file()}


def list_archives(folder: Path) -> list[Path]:
    return list((folder / paths.CACHES).glob("*.zip"))


@pytest.fixture(autouse=True)
def volume(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    usage = SimpleNamespace(total=10_000, free=10_000)
    monkeypatch.setattr(store, "SETTLE_SECONDS", 0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    return usage


def test_each_file_is_stored_once(tmp_path: Path) -> None:
    for name in "abb":
        Pod(tmp_path, name, {BLOB: b"weights", f"triton/{name}": b"code"}).copies.store()
    assert len(list_archives(tmp_path)) == 3
    restored = Pod(tmp_path, "new", {"triton/a": b"own"}).restore()
    assert restored == {BLOB: b"weights", "triton/a": b"own", "triton/b": b"code"}


def test_tokens_datasets_and_unfinished_files_are_not_stored(tmp_path: Path) -> None:
    names = ("huggingface/token", "huggingface/hub/datasets--a/x", f"{BLOB}.incomplete", "torch_extensions/a/lock")
    torn = {"torchinductor/empty.so": b"", "torchinductor/short.so": Path(sys.executable).read_bytes()[:1000]}
    Pod(tmp_path, "a", dict.fromkeys(names, b"x") | torn).copies.store()
    assert not list_archives(tmp_path)


def test_shared_blob_is_stored_with_its_model(tmp_path: Path) -> None:
    pod = Pod(tmp_path, "a", {"huggingface/hub/blobs/ab/cd": b"weights"})
    (pod.root / BLOB).parent.mkdir(parents=True)
    (pod.root / BLOB).symlink_to("../../blobs/ab/cd")
    pod.copies.store()
    assert Pod(tmp_path, "new").restore() == {BLOB: b"weights"}


def test_copy_of_killed_pod_is_ignored_and_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    pod = Pod(tmp_path, "a", {BLOB: b"weights"})
    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(os, "fsync", sys.exit)
        patch.setattr(Path, "unlink", lambda *_, **__: None)
        pod.copies.store()
    (draft,) = list_archives(tmp_path)
    assert not Pod(tmp_path, "new").restore()
    pod.copies.store()
    assert not draft.exists() and Pod(tmp_path, "new").restore()


def test_damaged_archive_restores_nothing(tmp_path: Path) -> None:
    Pod(tmp_path, "a", {"triton/a": b"first", "triton/b": b"second"}).copies.store()
    (archive,) = list_archives(tmp_path)
    archive.write_bytes(archive.read_bytes().replace(b"second", bytes(6)))
    assert not Pod(tmp_path, "new").restore() and not archive.exists()


def test_archive_with_damaged_header_is_deleted(tmp_path: Path) -> None:
    Pod(tmp_path, "a", {"triton/a": b"code"}).copies.store()
    (archive,) = list_archives(tmp_path)
    data = bytearray(archive.read_bytes())
    data[data.rindex(b"PK\x01\x02") + 10] = 64  # The compression method.
    archive.write_bytes(data)
    assert not Pod(tmp_path, "new").restore() and not archive.exists()


@pytest.mark.parametrize("parent", ["../../..", "link", "{}"])
def test_nothing_is_extracted_outside_cache(tmp_path: Path, parent: str) -> None:
    Pod(tmp_path, "a", {"triton/a": b"code"}).copies.store()
    link = ZipInfo("link")
    link.external_attr = stat.S_IFLNK << 16
    with ZipFile(list_archives(tmp_path)[0], "a") as archive:
        archive.writestr(link, str(tmp_path))
        archive.writestr(f"{parent.format(tmp_path)}/outside", "")
    assert not Pod(tmp_path, "new").restore() and not (tmp_path / "outside").exists()


def test_checkpoint_of_later_stage_deletes_copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Pod(tmp_path, "a", {BLOB: b"weights"}).copies.store()
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    (stage := tmp_path / "stages/2").mkdir(parents=True)
    space.make_room_from_caches(Volume(stage), None)
    assert not list_archives(tmp_path)


def test_other_job_or_processor_gets_no_compiled_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Pod(tmp_path, "a", {BLOB: b"weights", "triton/a": b"code"}).copies.store()
    assert not Pod(tmp_path, "b", job="other").restore()
    monkeypatch.setattr(store, "read_processor_features", lambda: "other")
    assert Pod(tmp_path, "c").restore() == {BLOB: b"weights"}


def test_copies_exist_only_while_half_of_volume_is_free(tmp_path: Path, volume: SimpleNamespace) -> None:
    pod = Pod(tmp_path, "a", {BLOB: bytes(5001), "triton/a": b"code"})
    pod.copies.store()
    pod.copies.release_room()
    assert Pod(tmp_path, "new").restore() == {"triton/a": b"code"}
    volume.free = 4999
    pod.copies.release_room()
    volume.free = 6000
    pod.copies.store()
    assert not list_archives(tmp_path) and (pod.root / "triton/a").exists()


def test_save_over_quota_deletes_copies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Pod(tmp_path, "a", {BLOB: b"weights"}).copies.store()
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    monkeypatch.setattr(script_saves, "_owner", None)

    def save() -> str:
        if list_archives(tmp_path):
            raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))
        return "saved"

    assert list_archives(tmp_path) and script_saves.retry_when_full(tmp_path / "model.pt", save) == "saved"


def test_copies_are_not_downloaded_with_results() -> None:
    assert re.search(TEMPORARY, paths.CACHES)


def test_cache_of_image_is_left_alone(tmp_path: Path) -> None:
    pod = Pod(tmp_path, "a", {BLOB: b"weights"})
    assert [cache.folder for cache in CACHES if not is_own_cache(pod.root, cache)] == ["huggingface/hub"]


def test_variables_of_job_and_writable_ones_of_image_win(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "access", lambda path, _: path == tmp_path)
    kept = {"XDG_CACHE_HOME": "/usr", env.OWN_CACHES: "XDG_CACHE_HOME", "TRITON_CACHE_DIR": str(tmp_path / "new")}
    environment = kept | {"TORCHINDUCTOR_CACHE_DIR": "/usr/cache"}
    bootstrap.set_cache_defaults(environment)
    assert kept.items() < environment.items()
    assert environment["TORCHINDUCTOR_CACHE_DIR"] == "/scratch/.cache/torchinductor"
