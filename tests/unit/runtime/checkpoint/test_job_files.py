"""The files of pods that share only a bucket."""

from __future__ import annotations

import shutil
import time
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract import paths
from disttrain_runtime.agent.preparation.remote import RemotePreparation
from disttrain_runtime.checkpoint.remote.job_files import SMALL_FILE_BYTES, PodFiles
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.checkpoint.remote.view import list_job_files
from disttrain_runtime.errors import FencedError, RunChangedError
from disttrain_runtime.run_record import RunRecord

RUN = RunRecord(job_uid="first", entrypoint="python train.py", source_digest="sha256:1")


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return connect(f"file://{tmp_path}/bucket")


class Pod:
    def __init__(self, store: Store, name: str, run: RunRecord = RUN) -> None:
        self.run = run
        self.directory = Path(store.url.removeprefix("file://")).with_name(name)
        self.write("work/train.py", "source")
        self.files = PodFiles(lambda: store, self.directory, run.job_uid)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def save(self, name: str, text: str) -> None:
        self.write(name, text)
        assert self.files.upload(is_final=True)

    def read_outputs(self) -> dict[str, str]:
        files = (path for path in self.directory.rglob("*") if path.is_file() and path.name != "train.py")
        return {str(path.relative_to(self.directory)): path.read_text() for path in files}


def start(incarnation: int, *pods: Pod, resume: str = "IfUnchanged") -> tuple[Pod, ...]:
    for worker, pod in enumerate(pods):
        pod.files.begin(incarnation, worker, pod.run, resume)
    pods[0].files.write_base(pods[0].run, resume)
    for pod in pods:
        assert not pod.files.is_ready(len(pods))
        assert pod.files.upload()
    for pod in pods:
        assert pod.files.is_ready(len(pods))
        pod.files.download()
    pods[0].files.delete_leftovers(is_complete=True)
    return pods


def read_bucket(store: Store) -> dict[str, str]:
    return {name: b"".join(store.read(file.key)).decode() for name, file in list_job_files(store).items()}


def test_restart_gives_all_pods_the_same_files(store: Store) -> None:
    first, second = start(1, Pod(store, "a"), Pod(store, "b"))
    first.save("out/10/model", "old")
    start(2, first, second)
    assert second.read_outputs() == {"out/10/model": "old"}
    shutil.rmtree(first.directory / "out/10")
    first.write("out/20/model", "new")
    second.write("out/20/rank 1 #%é", "")
    expected = {"out/20/model": "new", "out/20/rank 1 #%é": ""}
    assert [pod.read_outputs() for pod in start(3, first, second, Pod(store, "c"))] == [expected] * 3
    assert not (second.directory / "out/10").exists()
    assert read_bucket(store) == expected
    assert len(store.list_files("files")) == 2


def test_links_modes_and_times_are_kept(store: Store) -> None:
    (old,) = start(1, Pod(store, "a"))
    old.write("out/run.sh", "text")
    (old.directory / "out/run.sh").chmod(0o700)
    (old.directory / "last").symlink_to("out")
    old.files.upload()
    (new,) = start(2, Pod(store, "b"))
    before, after = ((pod.directory / "last/run.sh").stat() for pod in (old, new))
    assert (before.st_mode, before.st_mtime_ns) == (after.st_mode, after.st_mtime_ns)


def test_old_incarnation_cannot_commit(store: Store) -> None:
    (old,) = start(1, Pod(store, "a"))
    old.save("model", "valid")
    start(2, Pod(store, "b"))
    with pytest.raises(FencedError):
        old.save("model", "too late")
    assert read_bucket(store) == {"model": "valid"}


def test_interrupted_upload_keeps_the_previous_set(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    def write(path: str, *args: object) -> None:
        if path.endswith("optimizer"):
            raise StoreError("RemoteUnreachable", "down")
        Store.write(store, path, *args)

    (pod,) = start(1, Pod(store, "a"))
    pod.write("model", "1")
    pod.save("optimizer", "1")
    monkeypatch.setattr(store, "write", write)
    pod.write("model", "20")
    with pytest.raises(StoreError):
        pod.save("optimizer", "20")
    assert read_bucket(store) == {"model": "1", "optimizer": "1"}
    monkeypatch.undo()
    assert pod.files.upload()
    assert read_bucket(store) == {"model": "20", "optimizer": "20"}


def test_file_that_changes_during_its_upload(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    versions = iter(["b" * (SMALL_FILE_BYTES + 2), "c"])

    def write(*args: object) -> None:
        pod.write("model", next(versions))
        Store.write(store, *args)

    (pod,) = start(1, Pod(store, "a"))
    monkeypatch.setattr(store, "write", write)
    pod.write("model", "a" * (SMALL_FILE_BYTES + 1))
    assert not pod.files.upload()
    assert not read_bucket(store)
    assert pod.files.upload()
    assert read_bucket(store) == {"model": "b" * (SMALL_FILE_BYTES + 2)}


def test_damaged_file_is_refused(store: Store) -> None:
    start(1, Pod(store, "a"))[0].save("model", "valid")
    store.put(list_job_files(store)["model"].key, b"wrong")
    with pytest.raises(StoreError, match="does not match its digest"):
        start(2, Pod(store, "b"))


def test_conflicting_writes_are_found(store: Store) -> None:
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for rank, pod in enumerate(pods):
        pod.write("config", "equal")
        pod.save("results", f"rank {rank}")
    assert pods[0].files.find_conflicts() == (["results"], [])


def test_stale_read_is_found(store: Store) -> None:
    writer, reader = start(1, Pod(store, "a"), Pod(store, "b"))
    writer.write("unread", "old")
    writer.save("best", "old")
    start(2, writer, reader)
    writer.write("unread", "newer")
    writer.save("best", "newer")
    assert (reader.directory / "best").read_text() == "old"
    deadline = time.monotonic() + 30
    while reader.files.upload(is_final=True) and writer.files.find_conflicts() != ([], ["best"]):
        assert time.monotonic() < deadline


def test_each_pod_keeps_its_logs(store: Store) -> None:
    for incarnation, name in enumerate("ab", 1):
        start(incarnation, Pod(store, name))[0].save("logs/agents/agent-0.log", name)
    assert sorted(read_bucket(store).values()) == ["a", "b"]


@pytest.mark.parametrize("is_managed", [False, True])
def test_only_managed_checkpoints_are_left_out(store: Store, is_managed: bool) -> None:
    (pod,) = start(1, Pod(store, "a"))
    if is_managed:
        (pod.directory / paths.CHECKPOINT_TRANSFERS).mkdir(parents=True)
    pod.save("checkpoints/step-00000010/model.pt", "text")
    assert bool(read_bucket(store)) is not is_managed


def test_resume_policy(store: Store) -> None:
    start(4, Pod(store, "a"))[0].save("model", "valid")
    assert start(1, Pod(store, "b", replace(RUN, job_uid="same")))[0].read_outputs() == {"model": "valid"}
    changed = replace(RUN, job_uid="changed", args=("--lr=1",))
    with pytest.raises(RunChangedError, match="--lr=1"):
        start(1, Pod(store, "c", changed))
    assert start(1, Pod(store, "d", changed), resume="Always")[0].read_outputs() == {"model": "valid"}
    (fresh,) = start(1, Pod(store, "e", replace(RUN, job_uid="fresh")), resume="Never")
    fresh.save("new", "text")
    assert start(2, Pod(store, "f", fresh.run), resume="Never")[0].read_outputs() == {"new": "text"}
    assert read_bucket(store)["previous/files-before-fresh/model"] == "valid"


def test_all_pods_get_the_first_preparation(store: Store) -> None:
    pods = [Pod(store, name) for name in "ab"]
    for version, pod in enumerate(pods):
        pod.write(f"packages/version-{version}", "")
        RemotePreparation(store.url, pod.directory, "uid", lambda _: None).upload_prepared()
    assert [pod.read_outputs() for pod in pods] == [{"packages/version-0": ""}] * 2
