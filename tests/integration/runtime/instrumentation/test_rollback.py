"""Rolls files back in forked processes, which end as abruptly as a killed rank."""

import multiprocessing
import os
import random
import shutil
import threading
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
import torch

from disttrain_contract import env
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.instrumentation.rollback import calls, tracker, undo_log
from disttrain_runtime.instrumentation.rollback.tracker import TRACKER
from disttrain_runtime.system.cache_copies import delete_cache_copies
from tests.support.scripts import file_habits
from tests.support.scripts.file_habits import WRITING, read_tree, replace_best

pytestmark = pytest.mark.torch


class Job:
    """Runs `save(out, step)` in each step, with a snapshot after every third and a checkpoint after every ninth."""

    def __init__(self, folder):
        self.folder, self.out = folder, folder / "out"
        self.out.mkdir()
        self.marks, self.notes = {}, []

    def run(self, save, start, stop, *, ends=False):
        """Return the traceback of the attempt, or an empty string."""
        receiver, sender = multiprocessing.Pipe()
        if not (pid := os.fork()):
            problem = ""
            try:
                self._train(save, start, stop)
                if ends:
                    TRACKER.end(None)
            except BaseException as error:
                problem = traceback.format_exc()
                TRACKER.end(error)
            finally:
                sender.send((problem, self.marks, self.notes))
                os._exit(0)
        sender.close()
        problem, self.marks, self.notes = receiver.recv()
        os.waitpid(pid, 0)
        return problem

    def _train(self, save, start, stop):
        calls.install()
        TRACKER.begin(str(os.getpid()), start, self.notes.append, is_restored=start > 0)
        with single_rank_group():
            TRACKER.roll_back(self.marks.get(start, ""), Group(0, 1, torch.device("cpu")))
        for step in range(start + 1, stop + 1):
            TRACKER.end_step(step)
            save(self.out, step)
            if step % 3 == 0:
                self.marks[step] = TRACKER.take_mark()
            if step % 9 == 0:
                TRACKER.note_checkpoint()

    def assert_undisturbed(self, save, steps):
        (expected := self.folder / "expected").mkdir()
        for step in range(1, steps + 1):
            save(expected, step)
        assert read_tree(self.out) == read_tree(expected)

    def count_backups(self):
        return len(list(self.folder.rglob("backup-*")))


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    return Job(tmp_path)


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize("seed", range(4))
def test_random_failures_leave_same_files(job, seed, has_room):
    def save(out, step):
        file_habits.save(out, step, *([] if has_room else [WRITING]))

    draw, start, furthest = random.Random(seed), 0, 0
    for _ in range(5):
        stop = max(10, start + draw.randrange(8))
        assert not job.run(save, start, stop)
        snapshot, furthest = stop // 3 * 3, max(furthest, stop)
        start = draw.choice([snapshot, max(start, snapshot - 3, 9), stop // 9 * 9])
        if not has_room:
            delete_cache_copies(job.folder)
    assert not job.run(save, start, furthest, ends=True)
    job.assert_undisturbed(save, furthest)
    assert bool(job.notes) != has_room and not job.count_backups()


@pytest.mark.parametrize("has_room", [True, False])
@pytest.mark.parametrize(
    ("habit", "error"), [(replace_best, "FileNotFoundError"), (file_habits.create_folders, "FileExistsError")]
)
def test_error_of_script_is_raised_again(job, habit, error, has_room):
    def save(out, step):
        for _ in range(2 if step == 5 else 1):
            habit(out, step)

    for start in (0, 3, 3):
        problem = job.run(save, start, 6)
        assert error in problem and "disttrain_runtime" not in problem
        if not has_room:
            delete_cache_copies(job.folder)


def test_backups_do_not_grow_with_steps(job):
    assert not job.run(replace_best, 0, 200)
    assert 0 < job.count_backups() <= 5


def test_removal_frees_scarce_room_at_once(job, monkeypatch):
    def save(out, step):
        if step > 1:
            (out / f"{step - 1}.pt").unlink()
        assert not job.count_backups()
        (out / f"{step}.pt").write_bytes(bytes(200_000))

    monkeypatch.setattr(undo_log, "MAX_SHARE", 100_000 / shutil.disk_usage(job.out).free)
    assert not job.run(save, 0, 5) and not job.run(save, 3, 6)
    assert list(read_tree(job.out)) == ["6.pt"]


def test_refused_folder_is_gone_in_next_attempt(job):
    def save(out, step):
        if (folder := out / f"checkpoint_{step}").exists():
            raise ValueError(f"{folder} already exists")
        folder.mkdir()
        replace_best(out, step)

    job.run(save, 0, 8)
    delete_cache_copies(job.folder)
    assert "already exists" in job.run(save, 3, 8)
    assert not job.run(save, 3, 8)


def test_file_that_was_lost_with_pod_can_be_removed(job):
    job.run(replace_best, 0, 3)
    shutil.rmtree(job.folder)
    job.out.mkdir(parents=True)
    assert not job.run(replace_best, 3, 5)
    job.assert_undisturbed(replace_best, 5)


def test_file_that_is_not_written_again_comes_back(job):
    job.run(file_habits.create_folders, 0, 5)
    (notes := job.out / "export-4/notes.txt").write_text("by hand")
    assert not job.run(file_habits.create_folders, 3, 6, ends=True)
    assert notes.read_text() == "by hand"


def test_checkpoint_can_be_restored_twice(job, monkeypatch):
    assert not job.run(file_habits.create_folders, 0, 10)
    monkeypatch.setattr(TRACKER, "note_checkpoint", lambda: None)
    assert not job.run(file_habits.create_folders, 9, 30)
    assert not job.run(file_habits.create_folders, 9, 30)
    job.assert_undisturbed(file_habits.create_folders, 30)


def test_newer_checkpoint_gets_undone_files_back(job):
    def save(out, step):
        (out / f"{step}.pt").write_text(str(step))

    assert not job.run(save, 0, 9) and not job.run(save, 6, 6) and not job.run(save, 9, 12, ends=True)
    job.assert_undisturbed(save, 12)
    assert "may be outdated" in job.notes[0]


def test_results_of_other_job_are_not_deleted(job, tmp_path_factory):
    shared = tmp_path_factory.mktemp("shared")

    def save(out, step):
        file_habits.append_row(shared, step)
        if step == 4:
            (shared / "models").mkdir(exist_ok=True)
            (shared / "models/seed-1.pt").write_text("own")

    assert not job.run(save, 0, 5)
    (other := shared / "models/seed-2.pt").write_text("other")
    file_habits.append_row(shared, 777)
    assert not job.run(save, 3, 6, ends=True)
    assert other.read_text() == "other"
    assert "777" in next(job.folder.rglob("appended.csv")).read_text()


def test_link_to_folder_stays_before_restored_step(job):
    (link := job.folder / "link").symlink_to(job.out)

    def save(out, step):
        TRACKER.begin("next", step, job.notes.append, is_restored=True)
        link.mkdir(exist_ok=True)

    assert not job.run(save, 0, 1) and link.is_symlink()


def test_backups_are_not_listed_for_each_removed_file(job, monkeypatch):
    for index in range(20):
        (job.out / f"{index}.png").write_bytes(bytes(200_000))
    monkeypatch.setattr(undo_log, "MAX_SHARE", 190e6 / shutil.disk_usage(job.out).free)
    monkeypatch.setattr(undo_log, "limit_backups", job.notes.append)
    assert not job.run(lambda out, step: shutil.rmtree(out), 0, 1)
    assert 1 <= len(job.notes) <= 3


def test_flag_and_foreign_table_stay(job, tmp_path_factory):
    (table := tmp_path_factory.mktemp("shared") / "appended.csv").write_text("other\n")

    def save(out, step):
        file_habits.append_row(table.parent, step)
        if step == 4:
            (out / "flags").mkdir()
            (out / "flags/failed").touch()

    assert not job.run(save, 0, 4) and not job.run(save, 3, 3)
    assert (job.out / "flags/failed").exists() and table.read_text().split() == ["other", *"1234"]
    assert not job.run(save, 3, 4)


def test_script_remembers_a_bad_batch(job):
    def save(out, step):
        if step == 4:
            (out / "best-4.pt").write_text("weights")
            (out / "latest.txt").write_text("best-4.pt")
        if step == 5 and not (out / "skipped.txt").exists():
            (out / "skipped.txt").write_text("5")
            raise ValueError("bad batch")

    assert "bad batch" in job.run(save, 0, 6)
    assert not job.run(save, 3, 3) and list(read_tree(job.out)) == ["skipped.txt"]
    assert not job.run(save, 3, 6)


@pytest.mark.parametrize(("name", "steps"), [("best.json", (3, 5)), ("best.txt", (2, 3, 5))])
def test_unclosed_result_is_not_continued_as_a_log(job, name, steps):
    held = {}

    def save(out, step):
        if step in steps:
            held["file"] = (out / name).open("w")
            print(step, file=held["file"], flush=True)

    assert not job.run(save, 0, 4) and not job.run(save, 3, 6)
    assert (job.out / name).read_text() == "5\n"


def test_empty_folder_stays_and_can_be_created_again(job):
    def save(out, step):
        (out / f"samples-{step}").mkdir()
        if step == 5 and not (out / "failed").exists():
            (out / "failed").mkdir()
            raise ValueError("bad batch")

    assert "bad batch" in job.run(save, 0, 6)
    assert not job.run(save, 3, 5) and not job.run(save, 3, 6)


def test_saves_of_thread_can_be_repeated(job):
    def save(out, step):
        with ThreadPoolExecutor() as pool:
            pool.submit(file_habits.save, out, step, [replace_best, file_habits.create_folders]).result()

    assert not job.run(save, 0, 5) and not job.run(save, 3, 6)
    job.assert_undisturbed(save, 6)


def test_blocked_log_does_not_hold_up_marks(job, monkeypatch):
    os.mkfifo(pipe := job.out / "train.log")
    held = []

    def save(out, step):
        if not held:
            descriptor = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
            with suppress(BlockingIOError):
                while os.write(descriptor, bytes(4096)):
                    pass
            held.append(pipe.open("w"))
        held[0].write("row\n")
        assert threading.active_count() <= 2

    monkeypatch.setattr(TRACKER, "_flushes", tracker.TimedCalls(0.1))
    assert not job.run(save, 0, 12)
    assert 12 in job.marks and "could not be flushed" in job.notes[0]
