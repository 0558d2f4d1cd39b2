"""Tests uploads, with the real transport and the real program of the pod."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import pytest

from disttrain.sdk import Client, NoSuchFile, VolumeError
from disttrain.sdk.run.archive import LARGE_FILE_BYTES, pack_files
from disttrain.sdk.run.files import select_files
from disttrain_runtime.agent.preparation.files import unpack_archive
from support.fakes.api import until
from support.fakes.volume_pods import VolumePods
from support.job_files import read_files

MIB = 1024 * 1024
PATH = "mnist/sources/code.tar.gz"


def write_archive(path: Path, size: int) -> tuple[bytes, str]:
    path.write_bytes(data := os.urandom(size))
    return data, hashlib.sha256(data).hexdigest()


@pytest.mark.parametrize("size", [MIB, 100 * MIB])
def test_upload_is_stored_once_and_repaired(client: Client, pods: VolumePods, tmp_path: Path, size: int) -> None:
    claim, (data, digest) = pods.add_claim("disk"), write_archive(tmp_path / "a", size)
    with client._cluster.open_volume("disk", writable=True) as volume:
        with pytest.raises(NoSuchFile):
            volume.read(PATH)
        assert [volume.upload(tmp_path / "a", PATH, sha256=digest) for _ in range(2)] == [True, False]
        (claim / PATH).write_bytes(b"damaged")
        assert volume.upload(tmp_path / "a", PATH, sha256=digest)
        assert volume.read(PATH, 5, 7) == data[5:12]
    assert read_files(claim) == {PATH: data} and len(pods.created) == 1


@pytest.mark.parametrize("is_damaged", [False, True])
def test_interrupted_upload_is_invisible_and_continues(
    client: Client, pods: VolumePods, tmp_path: Path, is_damaged: bool
) -> None:
    claim, (data, digest) = pods.add_claim("disk"), write_archive(tmp_path / "a", 4 * MIB)
    partial, seen = (claim / PATH).with_name(f".{digest}.partial"), []

    def interrupt(done: int, total: int) -> None:
        if done == 2 * MIB:
            until(lambda: partial.stat().st_size == done)
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), client._cluster.open_volume("disk", writable=True) as volume:
        volume.upload(tmp_path / "a", PATH, sha256=digest, on_progress=interrupt)
    assert not (claim / PATH).exists() and not pods.list_remaining()
    if is_damaged:
        partial.write_bytes(bytes(2 * MIB))
    with client._cluster.open_volume("disk", writable=True) as volume:
        volume.upload(tmp_path / "a", PATH, sha256=digest, on_progress=lambda done, total: seen.append(done))
    assert seen[0] > 2 * MIB and read_files(claim) == {PATH: data}


def test_lost_connections_are_continued(client: Client, pods: VolumePods, tmp_path: Path) -> None:
    claim, (data, digest) = pods.add_claim("disk"), write_archive(tmp_path / "a", 4 * MIB)
    pods.to_pod = lambda piece, before: None if before > 2.5 * MIB else piece
    with client._cluster.open_volume("disk", writable=True) as volume:
        volume.upload(tmp_path / "a", PATH, sha256=digest)
    assert read_files(claim) == {PATH: data} and len(pods.created) > 1


def test_wrong_digest_stores_nothing(client: Client, pods: VolumePods, tmp_path: Path) -> None:
    claim, _ = pods.add_claim("disk"), write_archive(tmp_path / "a", 100)
    with client._cluster.open_volume("disk", writable=True) as volume:
        with pytest.raises(VolumeError, match="does not match its digest"):
            volume.upload(tmp_path / "a", PATH, sha256="0" * 64)
        with pytest.raises(VolumeError, match="leads out of the volume"):
            volume.upload(tmp_path / "a", "../other/file", sha256="0" * 64)
    assert not read_files(claim)


def test_large_file_is_neither_compressed_nor_sent_again(client: Client, pods: VolumePods, tmp_path: Path) -> None:
    claim, project, sent = pods.add_claim("disk"), tmp_path / "project", []
    pods.to_pod = lambda data, before: sent.append(len(data)) or data
    project.mkdir()
    (project / "model.bin").write_bytes(weights := os.urandom(LARGE_FILE_BYTES))
    (project / "corpus.txt").write_bytes(b"text" * (LARGE_FILE_BYTES // 4))

    def upload_version(number: int) -> tuple[Path, int]:
        for name in ("a.py", "train.py"):
            (project / name).write_text(f"version = {10**number}")
        archive = pack_files(select_files(project), tmp_path / "archive")
        path = f"job-{number}/sources/{archive.sha256}.tar.gz"
        sent.clear()
        volume.upload(archive.path, path, sha256=archive.sha256, parts=archive.parts)
        assert (claim / path).read_bytes() == archive.path.read_bytes()
        return claim / path, sum(sent)

    with client._cluster.open_volume("disk", writable=True) as volume:
        first, size = upload_version(1)
        assert LARGE_FILE_BYTES < size < 1.1 * LARGE_FILE_BYTES, "the text is compressed"
        second, size = upload_version(2)
        assert size < 10_000
        for archive in (first, second):
            archive.write_bytes(archive.read_bytes().replace(weights[MIB : MIB + 8], bytes(8)))
        third, size = upload_version(3)
        assert size > LARGE_FILE_BYTES, "damaged parts are not reused"
    (tmp_path / "work").mkdir()
    with third.open("rb") as file:
        unpack_archive(file, tmp_path / "work")
    assert read_files(tmp_path / "work") == read_files(project)
