"""Uploads to and downloads from remote storage: verification, fencing and retention."""

from __future__ import annotations

import errno
import hashlib
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import FileEntry, RejectedError
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.claim import (
    Claim,
    decode_claim,
    encode_claim,
    make_directory_name,
    select_trusted,
)
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.checkpoint.volume import PARTIAL_MARKER, CheckpointReader
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.durable import write_file
from support.checkpoints import CheckpointDir
from support.remote_checkpoints import commit_fake_checkpoint, fence_of, list_remote_steps, memory_store, new_volume

KEEP = 3


@pytest.fixture
def store() -> Store:
    return memory_store()


def upload_steps(job: CheckpointDir, store: Store, *steps: int, keep: int = KEEP) -> RemoteCheckpoints:
    """Commit and upload each of the steps in turn."""
    remote = RemoteCheckpoints(store, job.fence)
    for step in steps:
        commit_fake_checkpoint(job, step)
        remote.copy(job.volume, step, keep)
    return remote


def download_as(job: CheckpointDir, store: Store, holder: FenceHolder) -> tuple[CheckpointDir, Any]:
    """Download into an empty volume as a new incarnation."""
    fresh = new_volume(job, holder)
    return fresh, RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, fresh.expected, ())


def test_download_matches_upload(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10, 20)
    fresh, result = download_as(job, store, FenceHolder("uid", 2))
    assert (result.step, result.skipped) == (20, ())
    for file in job.volume.path(20).iterdir():
        assert (fresh.volume.path(20) / file.name).read_bytes() == file.read_bytes()


def test_file_url(job: CheckpointDir, tmp_path: Path) -> None:
    store = connect(f"file://{tmp_path}/remote/store")
    upload_steps(job, store, 10)
    assert download_as(job, store, FenceHolder("uid", 2))[1].step == 10


def test_empty_store_is_not_an_error(job: CheckpointDir, store: Store) -> None:
    result = download_as(job, store, FenceHolder("uid", 1))[1]
    assert (result.name, result.skipped) == ("", ())


def test_existing_copy_is_not_uploaded_again(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    remote = upload_steps(job, store, 10)
    monkeypatch.setattr(store, "write", lambda *_: pytest.fail("copied twice"))
    remote.copy(job.volume, 10, KEEP)
    RemoteCheckpoints(store, fence_of(job, FenceHolder("uid", 2))).copy(job.volume, 10, KEEP)


def test_replaced_step_stays_valid_until_upload_ends(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote = upload_steps(job, store, 10, keep=1)
    commit_fake_checkpoint(job, 10, header=b"second")
    with monkeypatch.context() as patch, pytest.raises(StoreError):
        fail_nth_write(patch, store, 1)
        remote.copy(job.volume, 10, 1)
    assert remote.fetch(job.volume, job.expected, ()).step == 10
    assert (job.volume.path(10) / "model.safetensors").read_bytes().startswith(b"header")
    commit_fake_checkpoint(job, 10, header=b"second")
    digest = remote.copy(job.volume, 10, 1)
    assert list_remote_steps(store) == [10]
    assert download_as(job, store, FenceHolder("uid", 2))[1].digest == digest


def test_remote_retention(job: CheckpointDir, store: Store) -> None:
    remote = upload_steps(job, store, 10, 20, 30, 40, keep=2)
    assert list_remote_steps(store) == [40, 30]
    commit_fake_checkpoint(job, 50)
    remote.copy(job.volume, 50, 1)
    assert list_remote_steps(store) == [50]


@pytest.mark.parametrize("at", range(5))
def test_interrupted_upload_is_not_committed(
    job: CheckpointDir, store: Store, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store fails at its n-th write. The previous checkpoint stays valid, and a retry succeeds."""
    remote = upload_steps(job, store, 10)
    commit_fake_checkpoint(job, 20)
    with monkeypatch.context() as patch:
        fail_nth_write(patch, store, at)
        if at < 3:  # two files and the manifest
            with pytest.raises(StoreError, match="unreachable"):
                remote.copy(job.volume, 20, KEEP)
            assert list_remote_steps(store) == [10]
        else:
            remote.copy(job.volume, 20, KEEP)
    remote.copy(job.volume, 20, KEEP)
    assert list_remote_steps(store) == [20, 10]
    assert download_as(job, store, FenceHolder("uid", 2))[1].step == 20


def fail_nth_write(patch: pytest.MonkeyPatch, store: Store, at: int) -> None:
    calls = iter(range(1000))
    for name in ("write", "put"):
        patch.setattr(store, name, wrap_write(getattr(store, name), calls, at))


def wrap_write(call: Callable[..., None], calls: Any, at: int) -> Callable[..., None]:
    def write(path: str, data: Any, *_: int) -> None:
        if next(calls) == at:
            if not isinstance(data, bytes):  # Only the beginning of a large file arrives.
                call(path, [next(iter(data))[:100]])
            raise StoreError("RemoteUnreachable", "the store is unreachable")
        call(path, data)

    return write


@pytest.mark.parametrize("file", ["manifest.json", "structure.json", "model.safetensors"])
@pytest.mark.parametrize("damage", ["flip", "truncate", "empty", "missing", "longer"])
def test_damaged_copy_is_skipped(job: CheckpointDir, store: Store, file: str, damage: str) -> None:
    upload_steps(job, store, 10, 20)
    path = f"checkpoints/{make_directory_name(20, job.fence.claimant)}/{file}"
    data = store.get(path, 10**6) or b""
    middle = len(data) // 2
    if damage == "missing":
        store._client.delete(path)
    else:
        flipped = data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]
        store.put(path, {"flip": flipped, "truncate": data[:middle], "empty": b"", "longer": data + b" x"}[damage])
    fresh, result = download_as(job, store, FenceHolder("uid", 2))
    assert result.step == 10
    assert fresh.volume.steps() == (10,), "nothing of the damaged one is left on the volume"
    assert len(result.skipped) == (0 if (file, damage) == ("manifest.json", "missing") else 1)


def test_corrupted_upload_is_not_committed(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    upload_steps(job, store, 10)
    commit_fake_checkpoint(job, 20)
    original = store.read
    monkeypatch.setattr(store, "read", lambda path: (bytes(len(chunk)) for chunk in original(path)))
    with pytest.raises(RejectedError, match="differs after the upload"):
        RemoteCheckpoints(store, job.fence).copy(job.volume, 20, KEEP)
    assert list_remote_steps(store) == [10]


def test_damaged_source_is_not_uploaded(job: CheckpointDir, store: Store) -> None:
    remote = upload_steps(job, store, 10)
    target = commit_fake_checkpoint(job, 20) / "model.safetensors"
    target.write_bytes(b"!" + target.read_bytes()[1:])
    with pytest.raises(RejectedError, match="on the volume does not match its digest"):
        remote.copy(job.volume, 20, KEEP)
    assert list_remote_steps(store) == [10]


def commit_partial(job: CheckpointDir, store: Store, step: int, *, is_uploaded: bool = True) -> None:
    """Commit a checkpoint whose model is in another pod."""
    model = commit_fake_checkpoint(job, step) / "model.safetensors"
    entry = FileEntry(model.name, model.stat().st_size, hashlib.sha256(model.read_bytes()).hexdigest())
    other_pod = RemoteCheckpoints(store, fence_of(job, job.fence.holder))
    other_pod.copy_files(model.parent, step, [entry] if is_uploaded else [])
    model.unlink()
    model.with_name(PARTIAL_MARKER).touch()


def test_manifest_waits_for_the_files_of_all_pods(job: CheckpointDir, store: Store) -> None:
    remote = RemoteCheckpoints(store, job.fence)
    commit_partial(job, store, 10)
    assert list_remote_steps(store) == []
    remote.copy(job.volume, 10, KEEP)
    commit_partial(job, store, 20, is_uploaded=False)
    with pytest.raises(RejectedError, match=r"model\.safetensors is missing"):
        remote.copy(job.volume, 20, KEEP)
    result = download_as(job, store, FenceHolder("uid", 2))[1]
    assert (result.step, result.skipped) == (10, ())


def test_retention_spares_the_files_of_a_later_save(job: CheckpointDir, store: Store) -> None:
    remote = RemoteCheckpoints(store, job.fence)
    for step in (10, 20, 30):
        commit_partial(job, store, step)
    remote.copy(job.volume, 20, 1)
    assert sum(key.endswith("/data") for key in store.list_files("objects")) == 2
    remote.copy(job.volume, 30, 1)
    assert sum(key.endswith("/data") for key in store.list_files("objects")) == 1
    assert download_as(job, store, FenceHolder("uid", 2))[1].step == 30


def test_source_can_be_deleted_during_upload(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    commit_fake_checkpoint(job, 20)
    original = store.write

    def write(path: str, chunks: Any, _: int) -> None:
        job.volume.try_discard(job.volume.path(20))
        original(path, chunks)

    monkeypatch.setattr(store, "write", write)
    RemoteCheckpoints(store, job.fence).copy(job.volume, 20, KEEP)
    assert download_as(job, store, FenceHolder("uid", 2))[1].step == 20


def test_old_incarnation_cannot_upload(job: CheckpointDir, store: Store) -> None:
    old = upload_steps(job, store, 10)
    download_as(job, store, FenceHolder("uid", 2))
    commit_fake_checkpoint(job, 20)
    with pytest.raises(FencedError, match="belong to start 2"):
        old.copy(job.volume, 20, KEEP)
    assert list_remote_steps(store) == [10]


def test_upload_fenced_midway_is_not_committed(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = upload_steps(job, store, 10)
    commit_fake_checkpoint(job, 20)
    original = store.write

    def write(path: str, chunks: Any, _: int) -> None:
        original(path, chunks)
        monkeypatch.setattr(store, "write", original)
        download_as(job, store, FenceHolder("uid", 2))

    monkeypatch.setattr(store, "write", write)
    with pytest.raises(FencedError):
        old.copy(job.volume, 20, KEEP)
    assert list_remote_steps(store) == [10]


def test_fenced_retention_deletes_nothing(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    """The next incarnation finds step 30 damaged, resumes from step 10 and uploads step 20."""
    old = upload_steps(job, store, 10, 30)
    original = store.list_contents

    def list_contents(path: str) -> Any:
        monkeypatch.setattr(store, "list_contents", original)
        store.put(f"checkpoints/{make_directory_name(30, job.fence.claimant)}/model.safetensors", b"damaged")
        fresh, result = download_as(job, store, FenceHolder("uid", 2))
        assert result.step == 10
        commit_fake_checkpoint(fresh, 20)
        RemoteCheckpoints(store, fresh.fence).copy(fresh.volume, 20, KEEP)
        return original(path)

    monkeypatch.setattr(store, "list_contents", list_contents)
    old._apply_retention(old.claim(), 30, keep=1, best=())
    assert list_remote_steps(store) == [30, 20, 10]


def test_late_manifest_of_old_incarnation_is_ignored(job: CheckpointDir, store: Store) -> None:
    """The old incarnation is fenced between its last check and its write. Its token gives the directory away."""
    old, source = RemoteCheckpoints(store, job.fence), commit_fake_checkpoint(job, 500)
    upload_steps(job, store, 10)
    new, result = download_as(job, store, FenceHolder("uid", 2))
    directory = make_directory_name(500, job.fence.claimant)
    for file in sorted(source.iterdir(), key=lambda f: f.name == "manifest.json"):
        store.put(f"checkpoints/{directory}/{file.name}", file.read_bytes())
    assert old is not None and result.step == 10
    assert download_as(job, store, FenceHolder("uid", 3))[1].step == 10
    commit_fake_checkpoint(new, 20)
    RemoteCheckpoints(store, fence_of(new, FenceHolder("uid", 4))).copy(new.volume, 20, KEEP)
    assert list_remote_steps(store) == [20, 10], "the holder deletes untrusted directories"


def test_new_incarnation_keeps_earlier_copies(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10)
    job.fence = fence_of(job, FenceHolder("uid", 5))
    job.fence.claim()
    upload_steps(job, store, 20)
    assert list_remote_steps(store) == [20, 10]
    with pytest.raises(FencedError):
        RemoteCheckpoints(store, fence_of(job, FenceHolder("uid", 4))).claim()


def test_recreated_job_finds_copies_of_deleted_job(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10)
    job.fence = fence_of(job, FenceHolder("uid", 7))
    job.fence.claim()
    upload_steps(job, store, 20)
    assert download_as(job, store, FenceHolder("another", 1))[1].step == 20


def test_damaged_claim_hides_no_copy(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10, 20)
    store.put("fence.json", (store.get("fence.json", 10**6) or b"").replace(b"uid", b"uix"))
    assert download_as(job, store, FenceHolder("uid", 2))[1].step == 20


def test_copy_of_another_task_is_reported_and_not_loaded(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10)
    fresh = new_volume(job, FenceHolder("uid", 2))
    other = replace(fresh.expected, sampling=replace(fresh.expected.sampling, seed=9))
    result = RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, other, ())
    assert result.name == ""
    assert "seed was 0 and is 9" in result.foreign[0]
    assert fresh.volume.steps() == ()


def test_full_volume_raises_os_error(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    upload_steps(job, store, 10)

    def full(path: Path, parts: Any) -> tuple[int, str]:
        if path.name == "model.safetensors":
            raise OSError(errno.ENOSPC, "No space left on device")
        return write_file(path, parts)

    monkeypatch.setattr("disttrain_runtime.checkpoint.remote.checkpoints.write_file", full)
    fresh = new_volume(job, FenceHolder("uid", 2))
    with pytest.raises(OSError, match="No space"):
        RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, fresh.expected, ())
    assert list(fresh.volume.checkpoints.iterdir()) == []


def test_unsupported_scheme_is_refused() -> None:
    with pytest.raises(StoreError, match="not reference"):
        connect("reference://somewhere")


NAMES = st.lists(
    st.builds(make_directory_name, st.integers(0, 10**9), st.sampled_from(["a" * 32, "b" * 32])), unique=True
)


@given(names=NAMES, accepted=st.data())
def test_only_accepted_and_claimant_directories_are_trusted(names: list[str], accepted: st.DataObject) -> None:
    found = tuple(accepted.draw(st.lists(st.sampled_from(names), unique=True))) if names else ()
    claim = Claim(FenceHolder("uid", 3), "a" * 32, found)
    assert set(select_trusted(names, claim)) == {n for n in names if n in found or n.endswith("a" * 8)}
    assert decode_claim(encode_claim(claim)) == claim


@given(at=st.integers(0, 10**6), bit=st.integers(0, 7))
def test_claim_with_flipped_bit_is_rejected(at: int, bit: int) -> None:
    data = bytearray(encode_claim(Claim(FenceHolder("uid", 3), "a" * 32, (make_directory_name(7, "b" * 32),))))
    data[at % len(data)] ^= 1 << bit
    assert decode_claim(bytes(data)) is None


def test_open_files_outlive_their_directory(job: CheckpointDir) -> None:
    path = commit_fake_checkpoint(job, 10)
    with CheckpointReader(path) as folder, folder.open_files(["structure.json"]) as (file,):
        job.volume.discard(path)
        assert file.read() == b"{}"


def test_download_respects_volume_fence(job: CheckpointDir, store: Store) -> None:
    upload_steps(job, store, 10)
    fresh = new_volume(job, FenceHolder("uid", 2))
    remote = RemoteCheckpoints(store, fresh.fence)
    remote.claim()
    Fence(fresh.volume.job_dir, FenceHolder("uid", 3)).claim()
    with pytest.raises(FencedError):
        remote.fetch(fresh.volume, fresh.expected, ())
    assert fresh.volume.steps() == ()


def test_retention_reports_failure_and_continues(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    upload_steps(job, store, 10, 20)
    original = store.remove

    def remove(path: str, first: str) -> None:
        if "step-00000010" in path:
            raise StoreError("RemoteDenied", "it is locked")
        original(path, first)

    monkeypatch.setattr(store, "remove", remove)
    assert "it is locked" in upload_steps(job, store, 30, keep=1).retention_problem
    assert list_remote_steps(store) == [30, 10]
