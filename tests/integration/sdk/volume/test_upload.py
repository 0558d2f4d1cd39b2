"""Tests uploads, with the real transport and the real program of the pod."""

from __future__ import annotations

import hashlib
import os
from pathlib import Path

import pytest

from disttrain.sdk import Client, NoSuchFile, VolumeError
from support.cases import keep_first_in_ci
from support.fakes.api import until
from support.fakes.volume_pods import VolumePods
from support.job_files import read_files

MIB = 1024 * 1024
PATH = "mnist/sources/code.tar.gz"


def write_archive(path: Path, size: int) -> tuple[bytes, str]:
    path.write_bytes(data := os.urandom(size))
    return data, hashlib.sha256(data).hexdigest()


@pytest.mark.parametrize("size", [MIB, pytest.param(100 * MIB, marks=pytest.mark.more)])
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


@pytest.mark.parametrize("is_damaged", keep_first_in_ci([False, True]))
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


@pytest.mark.more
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
