"""The second tier: whole, verified, fenced, or not there."""

from __future__ import annotations

import errno
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_runtime.checkpoint.durable import write_file
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.remote import claim as remote_claim
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.claim import Claim, select_trusted, make_directory_name
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect, to_store_error, clear_client_cache
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.errors import FencedError
from support.checkpoints import CheckpointDir
from support.remote_checkpoints import committed, fence_of, good, memory_store, new_volume

KEEP = 3


@pytest.fixture
def store() -> Store:
    return memory_store()


def copied(job: CheckpointDir, store: Store, *steps: int, keep: int = KEEP) -> RemoteCheckpoints:
    """These steps are committed and copied, one after the other."""
    remote = RemoteCheckpoints(store, job.fence)
    for step in steps:
        committed(job, step)
        remote.copy(job.volume, step, keep)
    return remote


def fetched(job: CheckpointDir, store: Store, holder: FenceHolder) -> tuple[CheckpointDir, Any]:
    """What a new incarnation with an empty volume gets."""
    fresh = new_volume(job, holder)
    return fresh, RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, fresh.expected, ())


def test_what_was_copied_comes_back_byte_by_byte(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10, 20)
    fresh, got = fetched(job, store, FenceHolder("uid", 2))
    assert (got.step, got.skipped) == (20, ())
    for file in job.volume.path(20).iterdir():
        assert (fresh.volume.path(20) / file.name).read_bytes() == file.read_bytes()


def test_a_local_folder_does_as_well(job: CheckpointDir, tmp_path: Path) -> None:
    store = connect(f"file://{tmp_path}/second/tier")
    copied(job, store, 10)
    assert fetched(job, store, FenceHolder("uid", 2))[1].step == 10


def test_an_empty_store_has_nothing_and_that_is_no_error(job: CheckpointDir, store: Store) -> None:
    got = fetched(job, store, FenceHolder("uid", 1))[1]
    assert (got.name, got.skipped) == ("", ())


def test_a_copy_that_is_there_is_not_made_again(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    remote = copied(job, store, 10)
    monkeypatch.setattr(store, "write", lambda *_: pytest.fail("copied twice"))
    remote.copy(job.volume, 10, KEEP)
    RemoteCheckpoints(store, fence_of(job, FenceHolder("uid", 2))).copy(job.volume, 10, KEEP)


def test_retention_keeps_as_many_as_on_the_volume_and_the_newest_always(job: CheckpointDir, store: Store) -> None:
    remote = copied(job, store, 10, 20, 30, 40, keep=2)
    assert good(store) == [40, 30]
    committed(job, 50)
    remote.copy(job.volume, 50, 1)
    assert good(store) == [50]


@pytest.mark.parametrize("at", range(5))
def test_a_copy_that_breaks_off_is_none_and_the_next_one_is_whole(
    job: CheckpointDir, store: Store, at: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store fails at its n-th write; what was there before stays, and is what a restore gets."""
    remote = copied(job, store, 10)
    committed(job, 20)
    with monkeypatch.context() as patch:
        break_at(patch, store, at)
        if at < 3:  # two files and the manifest
            with pytest.raises(StoreError, match="away"):
                remote.copy(job.volume, 20, KEEP)
            assert good(store) == [10]
        else:
            remote.copy(job.volume, 20, KEEP)
    remote.copy(job.volume, 20, KEEP)
    assert good(store) == [20, 10]
    assert fetched(job, store, FenceHolder("uid", 2))[1].step == 20


def break_at(patch: pytest.MonkeyPatch, store: Store, at: int) -> None:
    calls = iter(range(1000))
    for name in ("write", "put"):
        patch.setattr(store, name, broken(getattr(store, name), calls, at))


def broken(call: Callable[..., None], calls: Any, at: int) -> Callable[..., None]:
    def write(path: str, data: Any) -> None:
        if next(calls) == at:
            if not isinstance(data, bytes):  # half of a large file arrives
                call(path, [next(iter(data))[:100]])
            raise StoreError("RemoteUnreachable", "the store is away")
        call(path, data)

    return write


@pytest.mark.parametrize("file", ["manifest.json", "structure.json", "model.safetensors"])
@pytest.mark.parametrize("damage", ["flip", "cut", "empty", "missing", "longer"])
def test_a_damaged_copy_is_passed_over(job: CheckpointDir, store: Store, file: str, damage: str) -> None:
    copied(job, store, 10, 20)
    path = f"checkpoints/{make_directory_name(20, job.fence.claimant)}/{file}"
    whole = store.get(path, 10**6) or b""
    middle = len(whole) // 2
    if damage == "missing":
        store._fs.rm_file(store._path(path))
    else:
        flipped = whole[:middle] + bytes([whole[middle] ^ 1]) + whole[middle + 1 :]
        store.put(path, {"flip": flipped, "cut": whole[:middle], "empty": b"", "longer": whole + b" x"}[damage])
    fresh, got = fetched(job, store, FenceHolder("uid", 2))
    assert got.step == 10
    assert fresh.volume.steps() == (10,), "nothing of the damaged one is left on the volume"
    assert len(got.skipped) == (0 if (file, damage) == ("manifest.json", "missing") else 1)


def test_a_file_that_the_store_changes_is_not_committed(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    copied(job, store, 10)
    committed(job, 20)
    honest = store.read
    monkeypatch.setattr(store, "read", lambda path: (bytes(len(piece)) for piece in honest(path)))
    with pytest.raises(RejectedError, match="came back from the store changed"):
        RemoteCheckpoints(store, job.fence).copy(job.volume, 20, KEEP)
    assert good(store) == [10]


def test_a_damaged_checkpoint_on_the_volume_is_not_copied(job: CheckpointDir, store: Store) -> None:
    remote = copied(job, store, 10)
    target = committed(job, 20) / "model.safetensors"
    target.write_bytes(b"!" + target.read_bytes()[1:])
    with pytest.raises(RejectedError, match="on the volume does not match its digest"):
        remote.copy(job.volume, 20, KEEP)
    assert good(store) == [10]


def test_the_source_may_be_deleted_while_it_is_copied(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    committed(job, 20)
    honest = store.write

    def write(path: str, pieces: Any) -> None:
        job.volume.try_discard(job.volume.path(20))
        honest(path, pieces)

    monkeypatch.setattr(store, "write", write)
    RemoteCheckpoints(store, job.fence).copy(job.volume, 20, KEEP)
    assert fetched(job, store, FenceHolder("uid", 2))[1].step == 20


def test_an_old_incarnation_cannot_copy_any_more(job: CheckpointDir, store: Store) -> None:
    old = copied(job, store, 10)
    fetched(job, store, FenceHolder("uid", 2))
    committed(job, 20)
    with pytest.raises(FencedError, match="belong to incarnation 2"):
        old.copy(job.volume, 20, KEEP)
    assert good(store) == [10]


def test_a_copy_that_is_overtaken_in_the_middle_is_not_committed(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = copied(job, store, 10)
    committed(job, 20)
    honest = store.write

    def write(path: str, pieces: Any) -> None:
        honest(path, pieces)
        monkeypatch.setattr(store, "write", honest)
        fetched(job, store, FenceHolder("uid", 2))

    monkeypatch.setattr(store, "write", write)
    with pytest.raises(FencedError):
        old.copy(job.volume, 20, KEEP)
    assert good(store) == [10]


def test_a_clean_up_that_is_overtaken_removes_nothing_any_more(
    job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next incarnation found the newest copy damaged, took an older one, and made one of its own."""
    old = copied(job, store, 10, 30)
    honest = store.list_directories

    def list_directories(path: str) -> Any:
        monkeypatch.setattr(store, "folders", honest)
        store.put(f"checkpoints/{make_directory_name(30, job.fence.claimant)}/model.safetensors", b"damaged")
        fresh, got = fetched(job, store, FenceHolder("uid", 2))
        assert got.step == 10
        committed(fresh, 20)
        RemoteCheckpoints(store, fresh.fence).copy(fresh.volume, 20, KEEP)
        return honest(path)

    monkeypatch.setattr(store, "folders", list_directories)
    old._apply_retention(old.claim(), 30, keep=1)
    assert good(store) == [30, 20, 10]


def test_a_manifest_that_an_old_incarnation_writes_late_is_not_believed(job: CheckpointDir, store: Store) -> None:
    """The one moment that no check can close: it looked, was overtaken, and wrote. Its folder carries its own mark."""
    old, seen = RemoteCheckpoints(store, job.fence), committed(job, 500)
    copied(job, store, 10)
    new, got = fetched(job, store, FenceHolder("uid", 2))
    place = make_directory_name(500, job.fence.claimant)
    for file in sorted(seen.iterdir(), key=lambda f: f.name == "manifest.json"):
        store.put(f"checkpoints/{place}/{file.name}", file.read_bytes())
    assert old is not None and got.step == 10
    assert fetched(job, store, FenceHolder("uid", 3))[1].step == 10
    committed(new, 20)
    RemoteCheckpoints(store, fence_of(new, FenceHolder("uid", 4))).copy(new.volume, 20, KEEP)
    assert good(store) == [20, 10], "the holder clears what does not count"


def test_a_survivor_goes_on_under_its_next_number(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10)
    job.fence = job.fence.with_holder(FenceHolder("uid", 5))
    copied(job, store, 20)
    assert good(store) == [20, 10]
    with pytest.raises(FencedError):
        RemoteCheckpoints(store, fence_of(job, FenceHolder("uid", 4))).claim()


def test_a_job_made_again_goes_on_from_the_copies_of_the_deleted_one(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10)
    job.fence = job.fence.with_holder(FenceHolder("uid", 7))
    copied(job, store, 20)
    assert fetched(job, store, FenceHolder("another", 1))[1].step == 20


def test_a_damaged_claim_hides_no_copy(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10, 20)
    store.put("fence.json", (store.get("fence.json", 10**6) or b"").replace(b"uid", b"uix"))
    assert fetched(job, store, FenceHolder("uid", 2))[1].step == 20


def test_a_copy_of_another_task_is_named_and_not_loaded(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10)
    fresh = new_volume(job, FenceHolder("uid", 2))
    other = replace(fresh.expected, sampling=replace(fresh.expected.sampling, seed=9))
    got = RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, other, ())
    assert got.name == ""
    assert "seed was 0 and is 9" in got.foreign[0]
    assert fresh.volume.steps() == ()


def test_a_full_volume_is_the_volumes_error(job: CheckpointDir, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    copied(job, store, 10)

    def full(path: Path, parts: Any) -> tuple[int, str]:
        if path.name == "model.safetensors":
            raise OSError(errno.ENOSPC, "No space left on device")
        return write_file(path, parts)

    monkeypatch.setattr("disttrain_runtime.checkpoint.remote.checkpoints.write_file", full)
    fresh = new_volume(job, FenceHolder("uid", 2))
    with pytest.raises(OSError, match="No space"):
        RemoteCheckpoints(store, fresh.fence).fetch(fresh.volume, fresh.expected, ())
    assert list(fresh.volume.checkpoints.iterdir()) == []


def test_only_plain_stores_are_opened() -> None:
    with pytest.raises(StoreError, match="not reference"):
        connect("reference://somewhere")


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (PermissionError("Forbidden"), "RemoteDenied"),
        (type("NoCredentialsError", (Exception,), {})("none"), "RemoteDenied"),
        (FileNotFoundError("The specified bucket does not exist"), "RemoteMissing"),
        (type("EndpointConnectionError", (Exception,), {})("no"), "RemoteUnreachable"),
        (TimeoutError(), "RemoteUnreachable"),
        (ImportError("Install gcsfs"), "RemoteUnsupported"),
        (OSError(errno.ENOSPC, "full"), "RemoteFull"),
        (ValueError("odd"), "RemoteFailed"),
    ],
)
def test_an_error_says_who_must_act(error: Exception, reason: str) -> None:
    found = to_store_error(error, "s3://bucket/prefix")
    assert found.reason == reason
    assert "s3://bucket/prefix" in str(found)


NAMES = st.lists(st.builds(make_directory_name, st.integers(0, 10**9), st.sampled_from(["a" * 32, "b" * 32])), unique=True)


@given(names=NAMES, accepted=st.data())
def test_only_the_owners_and_what_it_found_counts(names: list[str], accepted: st.DataObject) -> None:
    found = tuple(accepted.draw(st.lists(st.sampled_from(names), unique=True))) if names else ()
    claim = Claim(FenceHolder("uid", 3), "a" * 32, found)
    assert set(select_trusted(names, claim)) == {n for n in names if n in found or n.endswith("a" * 8)}
    assert remote_claim.decode(remote_claim.encode(claim)) == claim


@given(at=st.integers(0, 10**6), bit=st.integers(0, 7))
def test_a_claim_with_a_flipped_bit_is_none(at: int, bit: int) -> None:
    data = bytearray(remote_claim.encode(Claim(FenceHolder("uid", 3), "a" * 32, (make_directory_name(7, "b" * 32),))))
    data[at % len(data)] ^= 1 << bit
    assert remote_claim.decode(bytes(data)) is None


def test_open_files_of_a_folder_outlive_it(job: CheckpointDir) -> None:
    path = committed(job, 10)
    with CheckpointReader(path) as folder, folder.open_files(["structure.json"]) as (file,):
        job.volume.discard(path)
        assert file.read() == b"{}"


def test_a_fence_of_the_volume_is_respected_by_a_fetch(job: CheckpointDir, store: Store) -> None:
    copied(job, store, 10)
    fresh = new_volume(job, FenceHolder("uid", 2))
    remote = RemoteCheckpoints(store, fresh.fence)
    remote.claim()
    Fence(fresh.volume.job_dir, FenceHolder("uid", 3)).claim()
    with pytest.raises(FencedError):
        remote.fetch(fresh.volume, fresh.expected, ())
    assert fresh.volume.steps() == ()


def test_a_store_that_has_refused_is_connected_to_anew() -> None:
    """fsspec would keep the credentials that it found first."""
    url = "file:///tmp/anywhere"
    assert connect(url)._fs is connect(url)._fs
    before = connect(url)._fs
    clear_client_cache(url)
    assert connect(url)._fs is not before
