"""The files of pods that share only a bucket."""

from __future__ import annotations

import json
import random
import shutil
import threading
import time
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from disttrain_contract import paths
from disttrain_contract.env import CheckpointConfig, RunConfig, WorkerEnv
from disttrain_runtime.checkpoint.remote.checkpoints import RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.objects import SMALL_FILE_BYTES
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.checkpoint.script_record import SCRIPT_RECORD, add_checkpoint
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.errors import FencedError, RunChangedError, StaleFileError
from disttrain_runtime.optional.bucket import file_sync
from disttrain_runtime.optional.bucket.job_files import MAX_SNAPSHOTS, PodFiles
from disttrain_runtime.optional.bucket.preparation import RemotePreparation
from disttrain_runtime.optional.bucket.view import list_job_files
from disttrain_runtime.run_record import RunRecord
from support.checkpoints import make_checkpoint_dir

RUN = RunRecord(job_uid="first", entrypoint="python train.py", source_digest="sha256:1")
SKEW_NS = 6_000_000
"""This is more than the resolution of file times."""


@pytest.fixture(autouse=True)
def reduce_clock_skew(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_runtime.optional.bucket.cut.MAX_CLOCK_SKEW_NS", SKEW_NS)


@pytest.fixture
def store(tmp_path: Path) -> Store:
    return connect(f"file://{tmp_path}/bucket")


class Pod:
    def __init__(self, store: Store, name: str, run: RunRecord = RUN, source: str = "work/train.py") -> None:
        self.run = run
        self.directory = Path(store.url.removeprefix("file://")).with_name(name)
        self.write(source, "old")
        self.files = PodFiles(lambda: store, self.directory, run.job_uid)

    def write(self, name: str, text: str) -> None:
        (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
        (self.directory / name).write_text(text)

    def save(self, name: str, text: str) -> None:
        self.write(name, text)
        assert self.files.upload(is_final=True)

    def read(self, name: str) -> str:
        return (self.directory / name).read_text()

    def add_to_journal(self, rank: int, action: str) -> None:
        fields = {"job_uid": "first", "incarnation": 1, "count": 1, "step": 1, "rank": rank, "ranks": 2, "time": 0}
        path = self.directory / f"logs/saves/files/rank-{rank}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        with path.open("a") as file:
            file.write("\n" + json.dumps(fields | {"action": action}))

    def read_outputs(self) -> dict[str, str]:
        files = (path for path in self.directory.rglob("*") if path.is_file() and path.name != "train.py")
        outputs = {str(path.relative_to(self.directory)): path.read_text() for path in files}
        return {name: text for name, text in outputs.items() if not name.startswith("logs/saves")}


def start(incarnation: int, *pods: Pod, resume: str = "IfUnchanged", has_ranks: bool = False) -> tuple[Pod, ...]:
    """Begin an incarnation. A pod of the previous one that is not among `pods` has been lost without notice."""
    for worker, pod in enumerate(pods):
        pod.files.begin(incarnation, worker, len(pods), pod.run, resume)
    for pod in pods:
        assert not pods[0].files.has_all_workers()
        with suppress(FencedError):
            assert pod.files.upload(is_final=True)
        pod.files.announce_ready()
    assert pods[0].files.has_all_workers() and not pods[0].files.has_base()
    pods[0].files.write_base(pods[0].run, resume)
    for pod in pods:
        pod.files.enter(has_ranks=has_ranks)
    pods[0].files.delete_leftovers()
    return pods


def synchronize(*pods: Pod) -> None:
    """Let all pods upload at the same moment."""
    time.sleep(2 * SKEW_NS / 1e9)
    for pod in pods:
        assert pod.files.upload()


def finish(*pods: Pod) -> str:
    """Let the pods succeed, and return the reason of the warning."""
    for pod in pods:
        assert pod.files.upload(is_final=True, has_succeeded=True)
    return warning.reason if (warning := pods[-1].files.compare_pods()) else ""


def read_bucket(store: Store) -> dict[str, str]:
    return {name: b"".join(store.read(file.key)).decode() for name, file in list_job_files(store).items()}


@pytest.mark.parametrize("is_script_first", [False, True])
def test_script_and_checkpoint_share_one_upload(store: Store, tmp_path: Path, is_script_first: bool) -> None:
    job = make_checkpoint_dir(tmp_path / "job")

    def count_objects() -> int:
        return sum(key.endswith("/data") for key in store.list_files("objects"))

    def save_checkpoint(step: int, text: str) -> None:
        job.commit(step, {"model.safetensors": CheckpointFile([text.encode()])})
        RemoteCheckpoints(store, job.fence, RUN, locks=pod.directory / paths.UPLOAD_LOCKS).copy(job.volume, step, 1)

    (pod,) = start(1, Pod(store, "a"))
    weights = "w" * (SMALL_FILE_BYTES + 1)
    saves = [lambda: save_checkpoint(1, weights), lambda: pod.save("out/model", weights)]
    deletions = [lambda: save_checkpoint(2, "small"), lambda: pod.save("out/model", "small")]
    for action in (saves[is_script_first], saves[not is_script_first], deletions[is_script_first]):
        action()
        start(pod.files._generation.incarnation + 1, pod)
        assert count_objects() == 1
    assert list(read_bucket(store).values()).count(weights) == 1
    deletions[not is_script_first]()
    finish(pod)
    assert count_objects() == 0


def save_recorded_checkpoints(pod: Pod) -> Path:
    record = pod.directory / "checkpoints/call-1" / SCRIPT_RECORD
    record.parent.mkdir(parents=True)
    for step in (1, 2, 3, 4):
        pod.write(f"out/{step}/model", "weights")
        add_checkpoint(record, pod.run.job_uid, pod.directory, pod.directory / f"out/{step}")
    time.sleep(2 * SKEW_NS / 1e9)
    pod.save("out/2/model", "rewritten")
    return record


def list_checkpoints(pod: Pod) -> str:
    return "".join(sorted(path.name for path in (pod.directory / "out").iterdir()))


def test_only_the_first_worker_downloads_older_checkpoints(store: Store) -> None:
    save_recorded_checkpoints(*start(1, Pod(store, "a")))
    pods = Pod(store, "b"), Pod(store, "c")
    for pod in pods:
        pod.files.prefetch()
    assert list(map(list_checkpoints, start(2, *pods))) == ["1234", "234"]
    assert list(map(list_checkpoints, start(3, *pods))) == ["1234", "1234"], "the script may have failed for lack of it"


def test_later_job_downloads_all_checkpoints(store: Store) -> None:
    save_recorded_checkpoints(*start(1, Pod(store, "a")))
    pods = (Pod(store, name, replace(RUN, job_uid="second")) for name in "bc")
    assert list(map(list_checkpoints, start(1, *pods))) == ["1234", "1234"]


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


def test_fresh_job_does_not_share_a_damaged_file(store: Store) -> None:
    data = "d" * (SMALL_FILE_BYTES + 1)
    start(1, Pod(store, "a"))[0].save("data", data)
    store.put(list_job_files(store)["data"].key, bytes(len(data)))
    with pytest.raises(StoreError, match="--fresh"):
        start(2, Pod(store, "b"))
    start(1, Pod(store, "c", replace(RUN, job_uid="second")), resume="Never")[0].save("data", data)
    assert read_bucket(store)["data"].count("d") == len(data)


def save_shards(step: int, *pods: Pod) -> None:
    for rank, pod in enumerate(pods):
        pod.write(f"latest-{rank}.pt", f"step {step}")
        pod.write(f"saves/{step}/shard-{rank}.pt", "")
        shutil.rmtree(pod.directory / f"saves/{step - 1}", ignore_errors=True)


def list_shards(step: int, ranks: int = 2) -> dict[str, str]:
    return {
        name: text
        for rank in range(ranks)
        for name, text in ((f"latest-{rank}.pt", f"step {step}"), (f"saves/{step}/shard-{rank}.pt", ""))
    }


@pytest.mark.parametrize("is_uploaded", [False, True])
def test_save_is_restored_whole_or_not_at_all(store: Store, is_uploaded: bool) -> None:
    remaining, lost = start(1, Pod(store, "a"), Pod(store, "b"))
    save_shards(1, remaining, lost)
    synchronize(remaining, lost)
    save_shards(2, remaining, lost)
    synchronize(remaining, *[lost] * is_uploaded)
    pods = start(2, remaining, Pod(store, "c"))
    assert [pod.read_outputs() for pod in pods] == [list_shards(1 + is_uploaded)] * 2
    assert finish(*pods) == ("" if is_uploaded else "OutputsRolledBack")
    kept = read_bucket(store).get("previous/files-before-first-start-2/latest-0.pt")
    assert kept == (None if is_uploaded else "step 2")


@pytest.mark.parametrize("seed", range(4))
def test_random_losses_never_mix_steps(store: Store, seed: int) -> None:
    generator = random.Random(seed)
    pods = list(start(1, *(Pod(store, f"first-{worker}") for worker in range(3))))
    step = 1
    save_shards(step, *pods)
    for incarnation in range(2, 5):
        synchronize(*pods)
        complete = step
        for _ in range(generator.randrange(MAX_SNAPSHOTS + 4)):
            step += (saves := generator.random() < 0.7)
            save_shards(step, *pods * saves)
            synchronize(*(uploaders := [pod for pod in pods if generator.random() < 0.6]))
            if len(uploaders) == len(pods):
                pods[0].files.compare_pods()
                complete = step
        for worker in generator.sample(range(3), generator.randint(1, 3)):
            pods[worker] = Pod(store, f"{incarnation}-{worker}")
        start(incarnation, *pods)
        step = int(pods[0].read("latest-0.pt").split()[1])
        assert step >= complete
        assert [pod.read_outputs() for pod in pods] == [list_shards(step, 3)] * 3


def test_save_without_a_later_step_is_left_out(store: Store) -> None:
    remaining, lost = start(1, Pod(store, "a"), Pod(store, "b"))
    save_shards(1, remaining, lost)
    synchronize(remaining, lost)
    save_shards(2, remaining)  # The other rank has not begun its part.
    remaining.add_to_journal(0, "done")
    synchronize(remaining, lost)
    assert start(2, remaining, Pod(store, "c"))[1].read_outputs() == list_shards(1)


def test_only_writer_keeps_its_newest_save(store: Store) -> None:
    remaining, lost = start(1, Pod(store, "a"), Pod(store, "b"))
    remaining.write("best.pt", "old")
    synchronize(remaining, lost)
    remaining.write("best.pt", "new")
    remaining.write("first.json", "This may be a part of a save.")
    assert start(2, remaining, Pod(store, "c"))[1].read_outputs() == {"best.pt": "new"}


def test_logs_do_not_delay_or_follow_a_rollback(store: Store) -> None:
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for step in range(1, 4):
        if step == 2:
            save_shards(1, *pods)
        time.sleep(2 * SKEW_NS / 1e9)
        for rank, pod in enumerate(pods):
            pod.write(f"status-{rank}.json", str(step))
            pod.write(f"losses-{rank}.dat", "loss\n" * step)
            assert pod.files.upload()
    pods[0].write("losses-0.dat", "loss\n" * 4)
    save_shards(2, pods[0])
    outputs = start(2, pods[0], Pod(store, "c"))[1].read_outputs()
    assert outputs.items() >= (list_shards(1) | {"losses-0.dat": "loss\n" * 4}).items()


def test_old_versions_are_deleted(store: Store) -> None:
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for step in (1, 2):
        save_shards(step, *pods)
        synchronize(*pods)
    assert len(store.list_files("files")) == 8
    pods[0].files.compare_pods()
    synchronize(*pods)
    assert len(store.list_files("files")) == 4
    save_shards(3, *pods)
    finish(*pods)
    assert (len(store.list_files("files")), read_bucket(store)) == (4, list_shards(3))


def test_lack_of_a_cut_is_reported(store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("disttrain_runtime.optional.bucket.conflicts.MAX_CUT_AGE_NS", 0)
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for step in range(MAX_SNAPSHOTS + 2):
        for pod in pods:
            save_shards(step, *pods)
            synchronize(pod)
    assert (warning := pods[0].files.compare_pods()) and warning.reason == "NoConsistentFiles"


def test_running_ranks_get_only_newer_copies(store: Store) -> None:
    writer, reader = start(1, Pod(store, "a"), Pod(store, "b"))
    writer.write("best", "old")
    start(2, writer, reader)
    writer.write("best", "new")
    writer.write("large", "new")
    assert start(3, writer, reader, has_ranks=True)[1].read_outputs() == {"best": "new"}


@pytest.mark.parametrize("readers", [0, 1, 2])
def test_conflicting_writes_are_found(store: Store, readers: int) -> None:
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for rank, pod in enumerate(pods):
        pod.write("work/config", "equal")
        pod.write("work/results", f"rank {rank}")
    for rank, pod in enumerate(pods):
        assert pod.read("work/results" if rank < readers else "work/config")
    synchronize(*pods)
    pods[0].files.compare_pods()  # The ranks may still be at different versions.
    with pytest.raises(StaleFileError, match="work/results") if readers == 1 else nullcontext():
        assert finish(*pods) == "OutputsConflict"


@pytest.mark.parametrize(
    ("name", "text", "reason"),
    [
        ("out/part-{}", "", "SharedFolder"),
        ("out/{}/part", "", "SharedFolder"),
        ("out/config", "equal", ""),
        ("out/train.log", "rank {}", "ConflictingFiles"),
    ],
)
def test_files_of_several_pods_are_reported(store: Store, name: str, text: str, reason: str) -> None:
    pods = start(1, Pod(store, "a"), Pod(store, "b"))
    for rank, pod in enumerate(pods):
        pod.write(name.format(rank), text.format(rank))
    assert finish(*pods) == reason


@pytest.mark.parametrize("text", ["old", "newer"])
def test_stale_read_of_source_fails(store: Store, text: str) -> None:
    writer, reader = start(1, *(Pod(store, name, source="work/best.pt") for name in "ab"))
    writer.write("work/best.pt", text)
    assert reader.read("work/best.pt") == "old"
    time.sleep(0.05)
    writer.write("work/best.pt", text)  # The read has followed only the first change.
    with pytest.raises(StaleFileError, match=r"best\.pt") if text != "old" else nullcontext():
        assert finish(writer, reader) == ""


def test_stale_link_fails(store: Store) -> None:
    writer, reader = start(1, Pod(store, "a"), Pod(store, "b"))
    writer.write("out/first/model", "old")
    (writer.directory / "out/last").symlink_to("first")
    start(2, writer, reader)
    (writer.directory / "out/last").unlink()
    (writer.directory / "out/last").symlink_to("second")
    assert reader.read("out/last/model") == "old"
    with pytest.raises(StaleFileError, match="out/last"):
        finish(writer, reader)


@pytest.mark.parametrize("restarts", [False, True])
def test_stale_read_fails(store: Store, restarts: bool) -> None:
    writer, reader = start(1, Pod(store, "a"), Pod(store, "b"))
    for name in ("early", "same", "appended", "best"):
        writer.write(name, "old")
    start(2, writer, reader)
    assert reader.read("early") == "old"
    synchronize(reader)
    time.sleep(0.02)
    for name in ("early", "appended", "best"):
        writer.write(name, "newer")
    writer.write("same", "old")
    assert reader.read("same") == "old"
    (reader.directory / "appended").open("a").close()
    synchronize(writer, reader)
    assert writer.files.compare_pods() is None
    assert reader.read("best") == "old"
    with pytest.raises(StaleFileError, match="worker 1 read its own copy of best after worker 0"):
        start(3, writer, reader) if restarts else finish(writer, reader)


def test_choice_from_an_outdated_folder_fails(store: Store) -> None:
    writer, reader = start(1, Pod(store, "a"), Pod(store, "b"))
    writer.write("out/1/model.pt", "old")
    start(2, writer, reader)
    writer.write("out/2/model.pt", "newer")
    synchronize(writer, reader)
    with (reader.directory / "out/1/model.pt").open():  # A script may load an older file by its name.
        assert list((reader.directory / "out").iterdir())
    assert finish(writer, reader) == ""
    assert (max((reader.directory / "out").iterdir()) / "model.pt").read_text() == "old"
    with pytest.raises(StaleFileError, match=r"had added out/2/model\.pt"):
        finish(writer, reader)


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


def test_outage_keeps_its_first_message(store: Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new message would be another event."""
    errors = [OSError("request 1 has failed"), OSError("request 2 has failed")]
    monkeypatch.setattr(PodFiles, "begin", Mock(side_effect=errors))
    monkeypatch.setattr(file_sync, "RETRY_SECONDS", 0)
    worker = WorkerEnv(
        job="job", job_uid="first", namespace="test", pod_name="job-0", pod_uid="pod", pod_ip="127.0.0.1",
        node_name="node", worker_index=0, workers=1, operator_url="", checkpoint_mount=str(tmp_path),
        run=RunConfig(command=("train",), checkpoint=CheckpointConfig(remote=store.url)),
    )  # fmt: skip
    turns = threading.Barrier(2, timeout=60)
    sync = file_sync.FileSync(worker, lambda: (turns.wait(), turns.wait()))
    turns.wait()
    sync.join(1, 0, 1, RUN, needs_files=True)
    for _ in errors:
        turns.wait()  # The thread makes one attempt between the two.
        turns.wait()
    sync.is_closed = True
    turns.wait()
    assert sync.problem is not None and sync.problem.message == "request 1 has failed"
