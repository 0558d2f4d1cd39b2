"""`spec.checkpoint.resume` on the volume and in remote storage."""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract.messages import MAX_TEXT
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.job_success import name_mark, write_mark
from disttrain_runtime.checkpoint.previous_run import (
    archive_previous_run,
    check_previous_run,
    finish_archives,
    read_record,
    write_record,
)
from disttrain_runtime.checkpoint.remote.checkpoints import FetchResult, RemoteCheckpoints
from disttrain_runtime.checkpoint.remote.store import Store, connect
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError, RunChangedError
from disttrain_runtime.run_record import Action, RunRecord, build_refusal, list_differences
from support.checkpoints import CheckpointDir
from support.remote_checkpoints import commit_fake_checkpoint, list_remote_steps

OLD = RunRecord(
    job_uid="old",
    entrypoint="digits.task:build",
    args=("--epochs", "4", "--lr", "0.1"),
    image="trainer:1",
    image_digest="sha256:" + "a" * 64,
    env_hashes={"MODE": "1"},
)
SAME = replace(OLD, job_uid="new")
CHANGED = replace(SAME, args=("--epochs", "4", "--lr", "0.2"))
RUN_FILES = ("tensorboard", "run.json")


def start(job_dir: Path, run: RunRecord, policy: str = "IfUnchanged", incarnation: int = 1) -> CheckpointDir:
    """Open the volume in the order in which rank 0 does."""
    action = check_previous_run(job_dir, run, policy)
    volume, fence = Volume(job_dir), Fence(job_dir, FenceHolder(run.job_uid, incarnation))
    volume.create()
    fence.claim()
    finish_archives(job_dir, fence)
    if action is Action.ARCHIVE:
        archive_previous_run(volume, fence, run)
    write_record(job_dir, fence, run)
    return CheckpointDir(volume, fence)


def make_old_run(job_dir: Path) -> Path:
    commit_fake_checkpoint(start(job_dir, OLD), 60)
    (job_dir / "tensorboard").mkdir()
    for name in ("privacy.json", "tensorboard/events"):
        (job_dir / name).write_text(name)
    return job_dir


def read_files(directory: Path) -> dict[str, bytes]:
    return {str(p.relative_to(directory)): p.read_bytes() for p in directory.rglob("*") if p.is_file()}


def read_run_files(directory: Path) -> dict[str, bytes]:
    return {name: data for name, data in read_files(directory).items() if name.startswith((*RUN_FILES, "checkpoints"))}


@pytest.fixture
def job_dir(tmp_path: Path) -> Path:
    return make_old_run(tmp_path / "mnist")


@pytest.mark.parametrize(
    ("change", "difference"),
    [
        ({"entrypoint": "other:build"}, "entrypoint was digits.task:build and is now other:build"),
        ({"args": CHANGED.args}, "args had [--lr 0.1] and now have [--lr 0.2]"),
        ({"args": ("--epochs", "8", "--lr", "0.1")}, "args had [--epochs 4] and now have [--epochs 8]"),
        ({"args": (*OLD.args, "--amp")}, "args now include [--amp]"),
        ({"args": OLD.args[2:]}, "args no longer include [--epochs 4]"),
        ({"image": "trainer:2"}, "image was trainer:1 and is now trainer:2"),
        ({"image_digest": "sha256:" + "b" * 64}, "digest was sha256:aaaaaaaaaaaa and is now sha256:bbbbbbbbbbbb"),
        ({"env_hashes": {"MODE": "2"}}, "env MODE was changed"),
        ({"env_hashes": {"NEW": "1"}}, "env MODE was removed; env NEW was added"),
    ],
)
def test_changed_run_is_refused(job_dir: Path, change: dict[str, Any], difference: str) -> None:
    before = read_files(job_dir)
    with pytest.raises(RunChangedError) as error:
        start(job_dir, replace(SAME, **change))
    assert f"{difference}. Nothing was trained" in str(error.value)
    assert read_files(job_dir) == before


@pytest.mark.parametrize(
    ("entrypoint", "args"),
    [("a:build", ("--password", "{}")), ("python a.py --password", ("{}",)), ("python a.py db.password={} -v", ())],
)
def test_record_has_no_password_but_notices_another(tmp_path: Path, entrypoint: str, args: tuple[str, ...]) -> None:
    def describe(uid: str, password: str) -> RunRecord:
        words = tuple(word.format(password) for word in args)
        return RunRecord(job_uid=uid, entrypoint=entrypoint.format(password), args=words)

    commit_fake_checkpoint(start(tmp_path, describe("first", "summer2024")), 60)
    start(tmp_path, describe("second", "summer2024"))
    assert "summer" not in (tmp_path / "run.json").read_text()
    with pytest.raises(RunChangedError, match="redacted") as error:
        start(tmp_path, describe("third", "winter2025"))
    assert "winter" not in str(error.value)


def test_unknown_digest_is_not_a_difference() -> None:
    assert list(list_differences(OLD, replace(SAME, image_digest=""))) == []


def test_long_differences_leave_room_for_the_advice() -> None:
    run = replace(SAME, args=("x" * 4096,) * 256, image="i" * 1024, env_hashes={f"V{i}": "" for i in range(128)})
    message = str(build_refusal("s3://" + "b" * 1024, OLD, run))
    assert len(message) <= MAX_TEXT and "resume: Always" in message and "--fresh" in message


@pytest.mark.parametrize(("run", "policy"), [(SAME, "IfUnchanged"), (CHANGED, "Always")])
def test_resume_keeps_checkpoints_and_updates_record(job_dir: Path, run: RunRecord, policy: str) -> None:
    assert start(job_dir, run, policy).volume.steps() == (60,)
    assert read_record(job_dir) == run


@pytest.mark.parametrize("policy", ["IfUnchanged", "Never"])
@pytest.mark.parametrize("loses_record", [False, True])
def test_recovery_is_not_checked(job_dir: Path, policy: str, loses_record: bool) -> None:
    commit_fake_checkpoint(start(job_dir, SAME, policy), 70)
    if loses_record:
        (job_dir / "run.json").unlink()
    replacement = replace(SAME, image_digest="sha256:" + "b" * 64)
    assert start(job_dir, replacement, policy, incarnation=2).volume.steps()[0] == 70
    assert read_record(job_dir) == (replacement if loses_record else SAME)


@pytest.mark.parametrize("damage", [None, b"", b'{"job_uid": 1}'])
def test_checkpoints_without_record_need_a_decision(job_dir: Path, damage: bytes | None) -> None:
    (job_dir / "run.json").unlink()
    if damage is not None:
        (job_dir / "run.json").write_bytes(damage)
    with pytest.raises(RunChangedError, match="no readable record.*resume: Always.*--fresh"):
        start(job_dir, SAME)
    assert start(job_dir, SAME, "Always").volume.steps() == (60,)


def test_record_without_checkpoints_is_replaced(tmp_path: Path) -> None:
    start(tmp_path, OLD)
    start(tmp_path, CHANGED)
    assert read_record(tmp_path) == CHANGED


def test_never_on_empty_volume_archives_nothing(tmp_path: Path) -> None:
    commit_fake_checkpoint(start(tmp_path, SAME, "Never"), 10)
    assert start(tmp_path, SAME, "Never", incarnation=2).volume.steps() == (10,)
    assert not (tmp_path / "previous").exists()


def test_never_archives_each_earlier_run(job_dir: Path) -> None:
    before = read_run_files(job_dir)
    fresh = start(job_dir, CHANGED, "Never")
    assert read_files(job_dir / "previous/before-new") == before
    assert list(read_run_files(job_dir)) == ["run.json"] and read_record(job_dir) == CHANGED
    assert (job_dir / "privacy.json").exists(), "the archived model has spent its budget"
    commit_fake_checkpoint(fresh, 5)
    start(job_dir, replace(CHANGED, job_uid="third"), "Never")
    assert read_files(job_dir / "previous/before-new") == before
    assert Volume(job_dir / "previous/before-third").steps() == (5,)


@pytest.mark.parametrize(
    ("marks", "steps"),
    [
        ([("old", 2, 0, 2), ("old", 2, 1, 2)], ()),
        ([("old", 1, 0, 2), ("old", 2, 1, 2)], (60,)),
        ([("old", 2, 0, 2)], (60,)),
        ([("older", 1, 0, 1)], (60,)),
    ],
)
def test_default_archives_only_after_a_success(job_dir: Path, marks: list[Any], steps: tuple[int, ...]) -> None:
    for mark in marks:
        write_mark(job_dir, name_mark(*mark))
    assert start(job_dir, OLD, "IfUnfinished", incarnation=3).volume.steps() == (60,), "its own restart continues"
    Fence(job_dir, FenceHolder("new", 1)).claim()  # The first start has died before its archive.
    assert start(job_dir, SAME, "IfUnfinished", incarnation=2).volume.steps() == steps


def test_older_incarnation_cannot_archive(job_dir: Path) -> None:
    stale = Fence(job_dir, FenceHolder("new", 1))
    stale.claim()
    current = start(job_dir, SAME, "Never", incarnation=2)
    commit_fake_checkpoint(current, 5)
    with pytest.raises(FencedError):
        archive_previous_run(current.volume, stale, SAME)
    assert current.volume.steps() == (5,)


class CrashError(BaseException):
    """Stands for the death of the process."""


def start_and_crash(job_dir: Path, after: int) -> bool:
    """Start with `Never`, and die before the file operation with this index. Return whether it was reached."""
    calls = count()

    def wrap(real: Any) -> Any:
        def call(*args: Any, **kwargs: Any) -> Any:
            if next(calls) == after:
                raise CrashError
            return real(*args, **kwargs)

        return call

    with pytest.MonkeyPatch.context() as patch, suppress(CrashError):
        for name in ("rename", "replace", "mkdir"):
            patch.setattr(os, name, wrap(getattr(os, name)))
        start(job_dir, CHANGED, "Never")
        return False
    return True


@pytest.mark.parametrize("has_record", [True, False])
def test_archive_survives_a_crash_at_every_point(tmp_path: Path, has_record: bool) -> None:
    for point in count():
        job_dir = make_old_run(tmp_path / str(point))
        if not has_record:
            (job_dir / "run.json").unlink()
        before = read_run_files(job_dir)
        crashed = start_and_crash(job_dir, point)
        start(job_dir, CHANGED, "Never", incarnation=2)
        assert [p.name for p in (job_dir / "previous").iterdir()] == ["before-new"], point
        assert read_files(job_dir / "previous/before-new") == before, point
        assert list(read_run_files(job_dir)) == ["run.json"], point
        if not crashed:
            break
    assert point > len(RUN_FILES)


def test_another_job_never_sees_half_an_archive(tmp_path: Path) -> None:
    outcomes = set()
    for point in count():
        job_dir = make_old_run(tmp_path / str(point))
        if not start_and_crash(job_dir, point):
            break
        has_steps = bool(start(job_dir, replace(OLD, job_uid="third")).volume.steps())
        assert (job_dir / "tensorboard").exists() == has_steps, point
        assert (job_dir / "previous/before-new/tensorboard").exists() != has_steps, point
        outcomes.add(has_steps)
    assert outcomes == {True, False}


@pytest.fixture
def store(tmp_path: Path, job_dir: Path) -> Store:
    """Remote storage with step 60 of the old run."""
    store, old = connect(f"file://{tmp_path}/remote"), start(job_dir, OLD)
    RemoteCheckpoints(store, old.fence, OLD).copy(old.volume, 60, keep=1)
    return store


def fetch(store: Store, job: CheckpointDir, run: RunRecord, policy: str = "IfUnchanged") -> FetchResult:
    return RemoteCheckpoints(store, job.fence, run, policy).fetch(job.volume, job.expected, ())


@pytest.mark.parametrize("has_record", [True, False])
def test_changed_run_is_not_restored_from_remote(tmp_path: Path, store: Store, has_record: bool) -> None:
    if not has_record:
        (tmp_path / "remote/checkpoints/run.json").unlink()
    before, empty = read_files(tmp_path / "remote"), start(tmp_path / "empty", CHANGED)
    with pytest.raises(RunChangedError, match="--lr 0.2" if has_record else "no readable record"):
        fetch(store, empty, CHANGED)
    assert read_files(tmp_path / "remote") == before and empty.volume.steps() == ()


@pytest.mark.parametrize(("run", "policy"), [(SAME, "IfUnchanged"), (CHANGED, "Always")])
def test_remote_record_follows_the_resumed_run(tmp_path: Path, store: Store, run: RunRecord, policy: str) -> None:
    assert fetch(store, start(tmp_path / "empty", run, policy), run, policy).step == 60
    assert read_record(tmp_path / "remote/checkpoints") == run


def test_remote_record_stays_if_the_copies_do_not_fit(tmp_path: Path, store: Store) -> None:
    empty = start(tmp_path / "empty", CHANGED, "Always")
    other_task = replace(empty.expected, sampling=replace(empty.expected.sampling, seed=9))
    assert RemoteCheckpoints(store, empty.fence, CHANGED, "Always").fetch(empty.volume, other_task, ()).foreign
    assert read_record(tmp_path / "remote/checkpoints") == OLD


@pytest.mark.parametrize("policy", ["Never", "IfUnchanged"])
def test_new_run_keeps_remote_copies_and_never_restores_them(tmp_path: Path, store: Store, policy: str) -> None:
    """With `IfUnchanged`, the job has its own checkpoints on the volume and first reaches the store to copy one."""
    before, new = read_files(tmp_path / "remote/checkpoints"), start(tmp_path / "new", CHANGED, policy)
    if policy == "Never":
        assert fetch(store, new, CHANGED, policy).name == ""
    for step in (10, 20):
        commit_fake_checkpoint(new, step)
        RemoteCheckpoints(store, new.fence, CHANGED, policy).copy(new.volume, step, keep=1)
    replacement = replace(CHANGED, image_digest="sha256:" + "b" * 64)
    assert fetch(store, start(tmp_path / "lost", replacement, policy, 2), replacement, policy).step == 20
    assert read_files(tmp_path / "remote/checkpoints") == before and list_remote_steps(store) == [60]
    assert sorted(store.list_directories("")) == ["checkpoints", "checkpoints-2"]


def test_record_follows_edit_of_suspended_job(tmp_path: Path) -> None:
    make_old_run(tmp_path)
    edited = replace(OLD, image="trainer:fixed")
    start(tmp_path, edited)
    assert read_record(tmp_path) == edited


def test_stored_snapshot_of_a_task_counts_as_a_checkpoint(tmp_path: Path) -> None:
    (start(tmp_path, OLD).volume.checkpoints / "snapshot-00000007-abc").mkdir()
    with pytest.raises(RunChangedError):
        start(tmp_path, CHANGED)
