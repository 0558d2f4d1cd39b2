"""Repeats steps and set-ups in forked processes, which end as abruptly as a killed rank."""

import base64
import fcntl
import itertools
import json
import multiprocessing
import os
import random
import shutil
import sqlite3
import subprocess
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import xxhash

from disttrain_contract import env
from disttrain_runtime.instrumentation.files import calls, history, logs, watcher
from disttrain_runtime.instrumentation.files.watcher import WATCHER
from disttrain_runtime.instrumentation.set_up import record
from disttrain_runtime.rank import training_start
from support.scripts import file_habits
from support.scripts.file_habits import append_row, create_folders, read_tree, replace_best
from support.tokens import HUGGING_FACE

pytestmark = pytest.mark.torch


def do_nothing(*_):
    pass


class Job:
    """Runs a program once for each start, in the order in which a session reports its events."""

    def __init__(self, folder):
        self.folder, self.out = folder, folder / "out"
        self.out.mkdir()
        self.starts = 0
        self.seen = SimpleNamespace(states={}, notes=[], certain=[], possible=[], obstacle="", followed=[])

    def start(self, program):
        """Return the traceback of the start, or an empty string."""
        self.starts += 1
        receiver, sender = multiprocessing.Pipe()
        if not (pid := os.fork()):
            problem = ""
            try:
                os.environ[env.INCARNATION] = str(self.starts)
                record.current = record.ProgramStart(["python", "train.py"], is_agents_child=True)
                calls.install()
                watcher.install()
                program()
            except BaseException:
                problem = traceback.format_exc()
            finally:
                sender.send((problem, self.seen))
                os._exit(0)
        sender.close()
        problem, self.seen = receiver.recv()
        os.waitpid(pid, 0)
        return problem

    def run(self, save, start, stop, set_up=do_nothing, seek=do_nothing):
        return self.start(lambda: [set_up(self.out), self.train(save, start, stop, seek)])

    def train(self, save, start, stop, seek=do_nothing, call_id=0):
        """Call `save(out, step)` in each step, and take a snapshot after every third."""
        seen = self.seen
        training_start.announce(training_start.StartKind.NOT_RESTORED)
        WATCHER.begin(start, seen.notes.append, call_id=call_id or time.monotonic_ns(), is_restored=start > 0)
        for action in (seek, do_nothing):
            if WATCHER.has_cleared_files():
                WATCHER.put_back_cleared_files()
            action(self.out)
        if start and WATCHER.has_cleared_files():
            WATCHER.rewind_cleared_files(seen.states[start])
        losses = WATCHER.restore(seen.states.get(start, ""))
        seen.certain += losses.certain
        seen.possible += losses.possible
        for step in range(start + 1, stop + 1):
            WATCHER.end_step(step)
            save(self.out, step)
            seen.followed += [step] * WATCHER.has_new_saves
            if step % 3 == 0:
                seen.states[step] = WATCHER.capture()
        seen.obstacle = WATCHER.describe_set_up_obstacle()
        WATCHER.end()

    def assert_undisturbed(self, save, steps):
        (expected := self.folder / "expected").mkdir()
        for step in range(1, steps + 1):
            save(expected, step)
        assert read_tree(self.out) == read_tree(expected)
        assert self.seen.certain == self.seen.possible == []


@pytest.fixture
def job(tmp_path, monkeypatch):
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path / "job"))
    monkeypatch.setenv(env.JOB_SECRET, "first job")
    return Job(tmp_path)


# Repeated steps


@pytest.mark.parametrize("seed", range(6))
def test_random_failures_leave_same_files(job, seed):
    draw, start, furthest = random.Random(seed), 0, 0
    for _ in range(5):
        stop = max(10, start + draw.randrange(8))
        assert not job.run(file_habits.save, start, stop)
        snapshot, furthest = stop // 3 * 3, max(furthest, stop)
        start = draw.choice([snapshot, max(start, snapshot - 3, 9), stop // 9 * 9])
    assert not job.run(file_habits.save, start, furthest)
    job.assert_undisturbed(file_habits.save, furthest)
    assert not job.seen.notes


def test_recovery_changes_no_file(job):
    def save(out, step):
        file_habits.save(out, step)
        append_row(out, step)
        (out / "board.json").write_text(str(step))

    job.run(save, 0, 5)
    append_row(job.out, 777)
    (job.out / "board.json").write_text("other")
    (job.out / "export-4/notes.txt").write_text("by hand")
    before = read_tree(job.out)
    assert not job.run(save, 3, 3) and read_tree(job.out) == before
    assert not job.run(save, 3, 6)
    assert (job.out / "export-4/notes.txt").read_text() == "by hand"
    assert (job.out / "appended.csv").read_text().split() == [*"12345", "777", *"456"]


@pytest.mark.parametrize(("habit", "error"), [(replace_best, "FileNotFoundError"), (create_folders, "FileExistsError")])
def test_error_of_script_is_raised_again(job, habit, error):
    def save(out, step):
        for _ in range(2 if step == 5 else 1):
            habit(out, step)

    for start in (0, 3, 3):
        problem = job.run(save, start, 6)
        assert error in problem and "disttrain_runtime" not in problem


def test_trigger_is_seen_once(job):
    def save(out, step):
        with suppress(FileNotFoundError):
            if step >= 5:
                (out / "STOP").unlink()
                raise SystemExit(3)

    (job.out / "STOP").write_text("now")
    assert "SystemExit" in job.run(save, 0, 6) and not job.run(save, 3, 6)


def test_lock_of_other_program_holds(job):
    def save(out, step):
        (out / "lock").mkdir()
        (out / "lock").rmdir()

    job.run(save, 0, 5)
    (job.out / "lock").mkdir()
    assert "FileExistsError" in job.run(save, 3, 6)


def test_search_for_a_free_name_sees_taken_ones(job):
    def save(out, step):
        for number in range(9):
            with suppress(FileExistsError):
                (out / str(number)).mkdir()
                (out / f"{number}/step").write_text(str(step))
                break

    assert not job.run(save, 0, 5) and not job.run(save, 3, 6)
    assert [path.read_text() for path in sorted(job.out.glob("*/step"))] == [*"12345456"]


@pytest.mark.parametrize("in_set_up", [False, True])
def test_shared_table_is_not_created_again(job, in_set_up):
    def create(out, step=4):
        if step == 4:
            with suppress(FileExistsError), (out / "appended.csv").open("x") as table:
                table.write("header\n")

    job.run(create, 0, 5, create if in_set_up else do_nothing)
    append_row(job.out, 777)
    assert not job.run(create, 3, 6, create if in_set_up else do_nothing)
    assert (job.out / "appended.csv").read_text().split() == ["header", "777"]


def test_file_that_was_lost_with_pod_can_be_removed(job):
    job.run(replace_best, 0, 3)
    shutil.rmtree(job.folder)
    job.out.mkdir(parents=True)
    assert not job.run(replace_best, 3, 5)
    job.assert_undisturbed(replace_best, 5)
    assert "are gone, such as" in job.seen.notes[0]


def test_saves_of_thread_can_be_repeated(job):
    def save(out, step):
        with ThreadPoolExecutor() as pool:
            pool.submit(file_habits.save, out, step).result()

    assert not job.run(save, 0, 5) and not job.run(save, 3, 6)
    job.assert_undisturbed(save, 6)


def test_only_saves_ask_for_a_snapshot(job):
    def save(out, step):
        append_row(out, step)
        (out / "status.json").write_text("{}")
        if step == 6:
            (out / "last.pt").write_text("weights")

    assert not job.run(save, 0, 9) and job.seen.followed == [6]


@pytest.mark.parametrize("first_row", [3, 4])
def test_only_lost_rows_are_hidden_if_a_restart_skips_finished_calls(job, first_row):
    def train(trial, start, stop):
        def save(out, step):
            if step >= first_row:
                with (out / f"rows-{trial}.txt").open("a") as file:
                    print(step, file=file)

        job.train(save, start, stop)

    def continue_last_trial(start, stop):
        train(2, start, stop)
        for trial, last in enumerate((5, 5, stop)):
            assert (job.out / f"rows-{trial}.txt").read_text().split() == list(map(str, range(first_row, last + 1)))

    assert not job.start(lambda: [train(trial, 0, 5) for trial in range(3)])
    assert not job.start(lambda: continue_last_trial(3, 7))
    assert not job.start(lambda: continue_last_trial(6, 8))


@pytest.mark.parametrize("first_row", [3, 4])
def test_only_lost_rows_are_hidden_in_the_file_of_another_rank(job, first_row):
    def train(rank, start, stop):
        def save(out, step):
            if step >= first_row:
                with (out / f"rows-{rank}.txt").open("a") as file:
                    print(step, file=file)

        os.environ["RANK"] = str(rank)
        job.seen.states = states[rank]
        job.train(save, start, stop, call_id=1)

    def continue_and_read(rank):
        train(rank, 3, 6)
        assert (job.out / f"rows-{rank}.txt").read_text().split() == list(map(str, range(first_row, 7)))

    states = [{}, {}]
    for rank in (0, 1):
        assert not job.start(partial(train, rank, 0, 5))
        states[rank] = job.seen.states
    for rank in (0, 1):
        assert not job.start(partial(continue_and_read, rank))


def test_history_does_not_grow_with_steps(job, monkeypatch):
    monkeypatch.setattr(history, "MAX_PATHS", 16)
    assert not job.run(replace_best, 0, 200) and not job.run(replace_best, 198, 201)
    assert len(next(job.folder.rglob("changes-0.jsonl")).read_text().split("\n")) < 64


@pytest.mark.parametrize(("name", "steps"), [("best.json", (3, 5)), ("best.txt", (2, 3, 5))])
def test_unclosed_result_is_not_continued_as_a_log(job, name, steps):
    held = {}

    def save(out, step):
        if step in steps:
            held["file"] = (out / name).open("w")
            print(step, file=held["file"], flush=True)

    assert not job.run(save, 0, 4) and not job.run(save, 3, 6)
    assert (job.out / name).read_text() == "5\n"


def test_blocked_log_does_not_hold_up_snapshots(job, monkeypatch):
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

    monkeypatch.setattr(logs, "FLUSH_SECONDS", 0.1)
    assert not job.run(save, 0, 12)
    assert 12 in job.seen.states and "could not be flushed" in job.seen.notes[0]


# Repeated set-ups


@pytest.mark.parametrize("place", ["set_up", "seek", "step"])
@pytest.mark.parametrize("mode", ["w", "a", "x"])
def test_open_log_keeps_its_rows(job, place, mode):
    held = []

    def open_log(out):
        held.append((out / "rows.csv").open(mode))
        print("header", file=held[0])

    def save(out, step):
        if not held:
            open_log(out)
        print(step, file=held[0])

    for start in (0, 3, 6):
        assert not job.run(save, start, start + 4, **({} if place == "step" else {place: open_log}))
    rows = (job.out / "rows.csv").read_text().split()
    assert [row for row in rows if row != "header"] == [*"123456789"]
    assert rows.count("header") == (3 if mode == "a" or place == "step" else 1)


@pytest.mark.parametrize("remove", [shutil.rmtree, lambda out: subprocess.run(["rm", "-r", out], check=True)])
@pytest.mark.parametrize("is_killed_in_set_up", [False, True])
def test_cleared_folder_gets_its_files_back(job, remove, is_killed_in_set_up):
    def set_up(out):
        remove(out)
        out.mkdir()
        (out / "appended.csv").write_text("")

    def save(out, step):
        replace_best(out, step)
        append_row(out, step)

    assert not job.run(save, 0, 3, set_up)
    if is_killed_in_set_up:
        job.start(lambda: set_up(job.out))
    assert not job.run(save, 3, 6, set_up)
    job.assert_undisturbed(save, 6)


def test_sweep_keeps_the_output_of_each_call(job):
    def sweep(*spans):
        for number, span in enumerate(spans):
            shutil.rmtree(folder := job.out / str(number), ignore_errors=True)
            folder.mkdir()
            job.train(lambda _, step, folder=folder: append_row(folder, step), *span)

    assert not job.start(lambda: sweep((0, 6), (0, 6), (0, 3))) and not job.start(lambda: sweep((6, 6), (6, 6), (3, 6)))
    assert [(job.out / f"{number}/appended.csv").read_text().split() for number in range(3)] == [[*"123456"]] * 3


def test_trigger_that_set_up_removes_stays_away(job):
    def set_up(out):
        (out / "STOP").unlink(missing_ok=True)

    job.run(do_nothing, 0, 3, set_up)
    (job.out / "STOP").write_text("now")
    assert not job.run(do_nothing, 3, 6, set_up) and not read_tree(job.out)


def test_flags_do_not_come_back_with_their_folder(job):
    def save(out, step):
        (out / "busy").write_text("1234")
        (out / "best.pt").write_text("weights")

    job.run(save, 0, 3)
    (job.out / "STOP").write_text("now")
    assert not job.run(save, 3, 3, lambda out: shutil.rmtree(out)) and list(read_tree(job.out)) == ["best.pt"]


def test_log_that_set_up_rewrites_gets_its_earlier_contents(job):
    job.run(append_row, 0, 3)
    assert not job.run(append_row, 3, 4, lambda out: (out / "appended.csv").write_text("1\nother\n"))
    assert (job.out / "appended.csv").read_text().split() == [*"1234"]
    assert [file.read_text() for file in job.folder.glob("**/replaced-*/**/appended.csv")] == ["1\nother\n"]


def test_log_to_which_set_up_only_adds_is_left_alone(job):
    def set_up(out):
        (out / "appended.csv").write_text((out / "appended.csv").read_text() + "again\n")

    job.run(append_row, 0, 3)
    append_row(job.out, 777)
    assert not job.run(append_row, 3, 4, set_up)
    assert (job.out / "appended.csv").read_text().split() == [*"123", "777", "again", "4"]


def write_header(out):
    (out / "appended.csv").write_text(f"start-{time.monotonic_ns()}\n")


@pytest.mark.parametrize("first_row", [1, 4, 5])
@pytest.mark.parametrize("is_removed", [False, True])
def test_emptied_log_has_the_rows_of_one_training(job, first_row, is_removed):
    def set_up(out):
        (out / "appended.csv").unlink(missing_ok=True) if is_removed else write_header(out)

    def save(out, step):
        if step >= first_row:
            if not (out / "appended.csv").exists():
                with (out / "appended.csv").open("a") as file:
                    print("start", file=file)
            append_row(out, step)

    for start, stop in ((0, 5), (3, 3), (3, 8), (6, 9)):
        assert not job.run(save, start, stop, set_up)
    header, *rows = (job.out / "appended.csv").read_text().split()
    assert header.startswith("start") and rows == list(map(str, range(first_row, 10)))
    assert job.seen.certain == job.seen.possible == [] and not list(job.folder.rglob("last-versions"))


def test_log_of_several_calls_has_the_rows_of_one_training(job):
    def run(*spans):
        write_header(job.out)
        for states, span in zip(job.seen.calls, spans, strict=False):
            job.seen.states = states
            job.train(append_row, *span, call_id=len(states) + 1)
            append_row(job.out, 0)

    job.seen.calls = [{}, {}]
    for spans in ([(0, 3), (0, 5)], [(3, 3), (3, 6)]):
        assert not job.start(partial(run, *spans))
    assert (job.out / "appended.csv").read_text().split()[1:] == [*"1230", *"1234560"]


@pytest.mark.parametrize(("first_entry", "padding"), [(1, 0), (4, 0), (1, 300_000)])
def test_reset_file_that_training_updates_returns_to_the_restored_step(job, first_entry, padding):
    def save(out, step):
        if step >= first_entry:
            entries = json.loads((out / "history.json").read_text())
            (out / "history.json").write_text(json.dumps([*entries, step]) + " " * padding)

    for start, stop in ((0, 5), (3, 8), (6, 9)):
        assert not job.run(save, start, stop, lambda out: (out / "history.json").write_text("[]"))
    if padding:
        assert "history.json" in job.seen.certain[0]
    else:
        assert json.loads((job.out / "history.json").read_text()) == list(range(first_entry, 10))
        assert job.seen.certain == job.seen.possible == []


def test_removed_file_that_training_updates_returns_to_the_restored_step(job):
    def save(out, step):
        entries = json.loads(file.read_text()) if (file := out / "history.json").exists() else []
        file.write_text(json.dumps([*entries, step]))

    for start, stop in ((0, 5), (3, 8), (6, 9)):
        assert not job.run(save, start, stop, lambda out: (shutil.rmtree(out), out.mkdir()))
    job.assert_undisturbed(save, 9)


def test_state_has_no_copy_of_a_renewed_token(job):
    def renew(out, step):
        (out / "login.json").read_text()
        (out / "login.json").write_text(json.dumps({"token": HUGGING_FACE, "step": step}))

    assert not job.run(renew, 0, 3, lambda out: (out / "login.json").write_text("{}"))
    assert base64.b64encode((job.out / "login.json").read_bytes()).decode() not in job.seen.states[3]
    assert not job.run(renew, 3, 6, lambda out: (out / "login.json").write_text("{}"))
    job.assert_undisturbed(lambda out, step: [(out / "login.json").touch(), renew(out, step)], 6)


def test_large_save_that_its_step_copies_is_no_loss(job):
    def save(out, step):
        (out / "last.pt").write_text(str(step) * 300_000)
        shutil.copyfile(out / "last.pt", out / "best.pt")

    for start, stop in ((0, 5), (3, 6)):
        assert not job.run(save, start, stop, lambda out: (shutil.rmtree(out), out.mkdir()))
    job.assert_undisturbed(save, 6)


def test_other_program_writes_while_folder_is_cleared(job):
    def set_up(out):
        subprocess.run("echo early > notes.txt", shell=True, cwd=out, check=True)
        shutil.rmtree(out)
        out.mkdir()
        subprocess.run("echo other > appended.csv", shell=True, cwd=out, check=True)

    assert not job.run(append_row, 0, 3) and not job.run(append_row, 3, 4, set_up)
    assert (job.out / "appended.csv").read_text().split() == [*"1234"]
    assert [path.read_text() for path in job.folder.glob("**/replaced-*/**/appended.csv")] == ["other\n"]
    assert [path.read_text() for path in job.folder.rglob("notes.txt")] == ["early\n"]


def test_obstacle_outlasts_a_restart(job):
    for start in (0, 3):
        (job.out / "todo").mkdir()
        assert not job.run(do_nothing, start, start + 3, lambda out: (out / "todo").rename(out / f"done-{job.starts}"))
        assert "todo" in job.seen.obstacle


def test_shared_file_that_set_up_updates_is_left_alone(job):
    def publish(out, name="started"):
        with (out / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            (out / "board.json").write_text(json.dumps([*json.loads((out / "board.json").read_text()), name]))

    (job.out / "board.json").write_text("[]")
    job.run(publish, 0, 3, publish)
    publish(job.out, "other")
    assert not job.run(publish, 3, 4, publish)
    assert json.loads((job.out / "board.json").read_text()) == ["started", 1, 2, 3, "other", "started", 4]
    assert job.seen.certain == job.seen.possible == []


def test_reset_result_is_put_back_and_replaced_file_is_kept(job):
    def save(out, step=0):
        (out / "best.pt").write_text(f"step {step}" if step else "initial")

    assert not job.run(save, 0, 3, save) and not job.run(save, 3, 3, save)
    job.assert_undisturbed(save, 3)
    assert [file.read_text() for file in job.folder.glob("**/replaced-*/**/best.pt")] == ["initial"]


def test_half_written_file_of_other_set_up_is_ignored(job):
    job.run(do_nothing, 0, 3, lambda out: (out / "config.yaml").write_text("header"))
    job.start(lambda: (job.out / "config.yaml").write_text("he"))
    job.run(do_nothing, 3, 6, lambda out: (out / "config.yaml").write_text("header"))
    assert read_tree(job.out) == {"config.yaml": b"header"} and job.seen.certain == job.seen.possible == []


def test_reset_file_of_unknown_writer_is_kept_and_named(job):
    def set_up(out):
        (out / "control.json").write_text("{}")

    job.run(do_nothing, 0, 3, set_up)
    (job.out / "control.json").write_text('{"stop": true}')
    job.run(do_nothing, 3, 6, set_up)
    assert read_tree(job.out) == {"control.json": b"{}"} and "control.json" in job.seen.certain[0]
    assert "stop" in next(job.folder.glob("**/cleared-*/**/control.json")).read_text()


def test_mapped_array_is_put_back(job):
    held = []
    for start in (0, 3):
        assert not job.run(
            lambda _, step: held[0].put(step - 1, step),
            start,
            start + 3,
            lambda out: held.append(np.lib.format.open_memmap(out / "losses.npy", "w+", "i4", (6,))),
        )
    assert np.load(job.out / "losses.npy").tolist() == [1, 2, 3, 4, 5, 6]


def test_set_up_that_changes_a_database_is_an_obstacle(job):
    def set_up(out):
        with closing(sqlite3.connect(out / "losses.db")) as database:
            database.executescript("drop table if exists losses; create table losses(step)")

    assert not job.run(do_nothing, 0, 3, set_up) and "losses.db" in job.seen.obstacle
    assert not job.run(do_nothing, 3, 6, set_up) and job.seen.certain == job.seen.possible == []


CREATE = "create table if not exists t(key text primary key, a, b)"
ROWS = "insert or {} into t values " + ", ".join(f"('{step}', null, x'00')" for step in range(1, 9))
DATABASE_HABITS = {
    "progress": (f"{CREATE}; replace into t values ('run', 0, 'running')", "update t set a = {0}"),
    "counter": (f"{CREATE}; replace into t values ('total', 0, null)", "update t set a = a + {0}"),
    "column": (f"{CREATE}; {ROWS.format('replace')}", "update t set a = {0} / 7.0, b = x'0{0}' where key = '{0}'"),
    "kept column": (f"{CREATE}; {ROWS.format('ignore')}", "update t set a = {0} where key = '{0}'"),
    "queue": (f"{CREATE}; {ROWS.format('ignore')}", "delete from t where key = '{0}'"),
    "dropped table": (f"drop table if exists t; {CREATE}", "insert into t values ({0}, 1, 2)"),
    "late table": ("drop table if exists t", "create table if not exists t('a\"b');insert into t values ({0})"),
    "last rows": (f"{CREATE}; delete from t", "insert into t values ({0}, {0}, 0);delete from t where a < {0} - 2"),
    "long text": (f"{CREATE}; replace into t values (1, '', 0)", f"update t set a = a || '{'x' * 100}{{0}}'"),
    "unique name": (
        "create table if not exists t(b unique, a); replace into t values (1, 0)",
        "update t set a = a + 1",
    ),
    "tuned": (f"pragma temp_store = memory; {CREATE}; replace into t values (1, 0, 0)", "update t set a = a + {0}"),
    "dropped column": (
        f"{CREATE}; alter table t add column c; alter table t drop column c; replace into t values (1, 0, 0)",
        "update t set a = a + {0}",
    ),
    "dropped counter": (
        f"drop table if exists t; {CREATE}; insert into t values (1, 0, random())",
        "update t set a = a + 1, b = 0",
    ),
}


class DatabaseScript:
    """Runs some statements in its set-up and others in each step. Step 4 is lost, and so is a start without steps."""

    def __init__(self, set_up, step, *, mode="delete", commit_every=1, removes_file=False):
        self.statements, self.step = f"pragma journal_mode = {mode}; {set_up}".split(";"), step.split(";")
        self.commit_every, self.removes_file = commit_every, removes_file

    def set_up(self, out):
        if self.removes_file:
            (out / "losses #1.db").unlink(missing_ok=True)
        self.database = sqlite3.connect(out / "losses #1.db", isolation_level=None if self.commit_every == 1 else "")
        self.database.row_factory, self.database.text_factory = lambda *_: None, bytes
        for statement in self.statements:
            self.database.execute(statement)

    def save(self, _, step):
        time.sleep(0.02)  # The times of files are coarse.
        for statement in self.step:
            self.database.execute(statement.format(step))
        if step % self.commit_every == 0:
            self.database.commit()

    def recover(self, job):
        assert not job.run(self.save, 0, 4, self.set_up)
        assert not job.start(lambda: self.set_up(job.out))
        assert not job.run(self.save, 3, 6, self.set_up)

    def assert_undisturbed(self, job):
        self.set_up(job.folder)
        for step in range(1, 7):
            self.save(job.folder, step)
        self.database.close()
        assert read_rows(job.out) == read_rows(job.folder) and not job.seen.certain


def read_rows(folder, condition="true"):
    with closing(sqlite3.Connection(folder / "losses #1.db")) as database:
        return sorted(database.execute(f"select * from t where {condition}"), key=repr)


@pytest.mark.parametrize(
    ("habit", "options"),
    [
        *((habit, {}) for habit in DATABASE_HABITS),
        *itertools.product(["counter", "column"], [{"mode": "wal"}, {"commit_every": 2}, {"removes_file": True}]),
    ],
    ids=str,
)
def test_database_returns_to_the_restored_step(job, habit, options):
    script = DatabaseScript(*DATABASE_HABITS[habit], **options)
    script.recover(job)
    script.assert_undisturbed(job)
    assert "removes_file" in options or not job.seen.possible


@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_rows_that_were_not_committed_come_back(job, mode):
    script = DatabaseScript(CREATE, "insert into t values ({0}, 1, 2)", mode=mode, commit_every=6)
    script.recover(job)
    script.assert_undisturbed(job)


@pytest.mark.parametrize("mode", ["delete", "wal"])
@pytest.mark.parametrize(
    "step",
    [
        "update t set a = a + {0}",
        "insert into t values ({0}, 0); update t set a = a + 1",
        "insert into t values ({0}, 0); delete from t where owner = {0} - 1",
    ],
    ids=["counter", "new rows", "last row"],
)
def test_uncommitted_change_of_a_committed_change_comes_back(job, step, mode):
    set_up = f"{QUEUE}; insert or ignore into t (rowid, owner, a) values (9, 'own', 0)"
    script = DatabaseScript(set_up, step, mode=mode, commit_every=2)
    assert not job.run(script.save, 0, 3, script.set_up) and not job.run(script.save, 3, 6, script.set_up)
    script.assert_undisturbed(job)


def test_counter_survives_a_new_row_id(job):
    create = "create table if not exists t(id integer primary key autoincrement, a)"
    DatabaseScript(f"{create}; delete from t; insert into t(a) values (0)", "update t set a = a + 1").recover(job)
    assert [a for _, a in read_rows(job.out)] == [6] and job.seen.certain == job.seen.possible == []


def test_removed_database_returns_twice_without_a_write_between(job):
    script = DatabaseScript(QUEUE, ADD, removes_file=True)
    assert not job.run(script.save, 0, 3, script.set_up) and not job.run(do_nothing, 3, 6, script.set_up)
    assert not job.run(do_nothing, 6, 6, script.set_up) and not job.seen.certain
    assert read_rows(job.out) == [("own", 1), ("own", 2), ("own", 3)]


@pytest.mark.parametrize("step", ["update t set logins = logins + 1", "delete from t"])
def test_state_has_no_plain_digest_of_a_password(job, step):
    set_up = "create table if not exists t(password, logins); replace into t values ('hunter2', 0)"
    script = DatabaseScript(set_up, step)
    assert not job.run(script.save, 0, 3, script.set_up)
    assert xxhash.xxh3_64_hexdigest(b"('hunter2', 0)") not in job.seen.states[3]


def test_rows_of_other_programs_stay(job):
    set_up = f"{CREATE}; replace into t values ('own', 0, 0); insert into t values (random(), 'start', 0)"
    script = DatabaseScript(set_up, "update t set a = a + 1 where key = 'own'")
    with closing(sqlite3.connect(job.out / "losses #1.db")) as other:
        other.executescript(f"{CREATE}; insert into t values ('other', 1, 0), ('taken', 1, 0)")
    assert not job.run(script.save, 0, 4, script.set_up)
    with closing(sqlite3.connect(job.out / "losses #1.db")) as other:
        other.executescript("update t set a = 2 where key = 'other'; delete from t where key = 'taken'")
    assert not job.run(script.save, 3, 6, script.set_up) and not job.seen.certain
    assert [a for _, a, _ in read_rows(job.out)] == ["start", "start", 2, 6]


def write_as_other_program(out, statements):
    with closing(sqlite3.Connection(out / "losses #1.db")) as other:  # Only `connect` counts as the script's access.
        other.executescript(statements)


QUEUE = "create table if not exists t(owner, a)"
TAKE = "delete from t where a = 'first'"
OWN_ROW = "replace into t (rowid, owner, a) values (9, 'own', 0)"
COUNT = "update t set a = a + 1 where owner = 'own'"
ADD = "insert into t values ('own', {0})"
CLEAR = "delete from t where owner = 'own'"
REUSE = "insert into t values ('other', 'new')"
SHARED_HABITS = {  # The set-up, a step, what another program does after the repeated set-up, and the job's values.
    "read": ("select * from t", "select * from t", TAKE, []),
    "other table": ("create table if not exists log(a); delete from log", "insert into log values (1)", TAKE, []),
    "deleted row": (OWN_ROW, COUNT, TAKE, [3]),
    "deleted by both": (CLEAR, ADD, TAKE, [1, 2, 3]),
    "reused rowid": (CLEAR, ADD, REUSE, [1, 2, 3]),
    "dropped table": (f"drop table t; {QUEUE}", ADD, REUSE, [1, 2, 3]),
    "claimed row": (OWN_ROW, COUNT, "update t set owner = 'other', a = 7 where rowid = 9", []),
    "consumed rows": ("select * from t", ADD, CLEAR, []),
    "unique name": (
        f"create unique index if not exists i on t(a); {CLEAR}",
        ADD,
        "insert into t (rowid, owner, a) values (99, 'other', 2)",
        [1, 3],
    ),
}


@pytest.mark.parametrize(("habit", "mode"), [*zip(SHARED_HABITS, itertools.cycle(["delete", "wal"]))])
def test_recovery_leaves_the_work_of_another_writer(job, habit, mode):
    set_up, step, meanwhile, values = SHARED_HABITS[habit]
    script = DatabaseScript(set_up, step, mode=mode)
    write_as_other_program(job.out, f"{QUEUE}; insert into t values ('other', 'first'), ('other', 'second')")
    assert not job.run(script.save, 0, 4, script.set_up)
    write_as_other_program(job.out, "update t set a = 'changed' where a = 'second'")

    def program():
        script.set_up(job.out)
        write_as_other_program(job.out, meanwhile)
        before = read_rows(job.out, "owner = 'other'")
        job.train(script.save, 3, 3)
        assert read_rows(job.out, "owner = 'other'") == before

    assert not job.start(program)
    assert [a for _, a in read_rows(job.out, "owner = 'own'")] == values and not job.seen.certain
    assert job.seen.possible or habit not in ("claimed row", "unique name")


def test_value_that_another_program_sets_back_and_forth_stays(job):
    script = DatabaseScript(OWN_ROW, COUNT)

    def save(out, step):
        script.save(out, step)
        write_as_other_program(out, f"update t set a = {step % 2} where owner = 'other'")

    write_as_other_program(job.out, f"{QUEUE}; insert into t values ('other', 0)")
    assert not job.run(save, 0, 10, script.set_up) and not job.run(save, 9, 9, script.set_up)
    assert read_rows(job.out, "owner = 'other'") == [("other", 0)] and job.seen.possible and not job.seen.certain


@pytest.mark.parametrize("style", ["one connection", "connection for each step"])
def test_row_returns_in_a_shared_table_that_no_file_of_ours_shows(job, style):
    script = DatabaseScript(f"{QUEUE}; {OWN_ROW}", COUNT)

    def save(out, step):
        if style == "connection for each step":
            script.database = sqlite3.connect(out / "losses #1.db", isolation_level=None)
        script.save(out, step)
        write_as_other_program(out, "insert into t values ('other', 'confidential')")

    assert not job.run(save, 0, 4, script.set_up) and not job.start(lambda: script.set_up(job.out))
    written = [file.read_text() for file in (job.folder / "job").rglob("*") if file.is_file()]
    assert not job.run(save, 3, 6, script.set_up) and job.seen.certain == job.seen.possible == []
    assert read_rows(job.out) == [("other", "confidential")] * 7 + [("own", 6)]
    assert not any("confidential" in text for text in [*written, *job.seen.states.values()])


@pytest.mark.parametrize(
    ("habit", "is_shared", "last_step", "report"),
    [
        ("counter", False, 4, ""),
        ("counter", True, 3, ""),
        ("dropped table", True, 3, ""),
        ("column", True, 4, "possible"),
        ("dropped table", True, 4, "certain"),
    ],
)
def test_later_job_continues_a_database(job, monkeypatch, habit, is_shared, last_step, report):
    script = DatabaseScript(*DATABASE_HABITS[habit])

    def save(out, step):
        script.save(out, step)
        write_as_other_program(out, "create table if not exists other(a); insert into other values (1);" * is_shared)

    assert not job.run(save, 0, last_step, script.set_up)
    monkeypatch.setenv(env.JOB_SECRET, "later job")
    assert not job.run(save, 3, 6, script.set_up)
    assert (bool(job.seen.certain), bool(job.seen.possible)) == (report == "certain", report == "possible")
    if report != "certain":
        script.assert_undisturbed(job)


@pytest.mark.parametrize("writer", ["lost step", "other rank", "child process"])
def test_dropped_table_that_the_state_of_a_rank_lacks(job, writer):
    script = DatabaseScript(*DATABASE_HABITS["late table"])

    def save(out, step):
        if writer == "child process":
            time.sleep(0.02)  # The times of files are coarse.
            write_as_other_program(out, f"{QUEUE}; {ADD.format(step)}")
        elif writer == "other rank" or step == 4:
            script.save(out, step)

    assert not job.run(save, 0, 4, script.set_up)
    if writer == "other rank":
        state = json.loads(job.seen.states[3])
        job.seen.states[3] = json.dumps(state | {"databases": {path: {} for path in state["databases"]}})
    assert not job.run(save, 3, 3, script.set_up)
    assert bool(job.seen.certain) == (writer == "child process") and not job.seen.possible


WHOLE_TABLE = {"name": "t", "schema": [CREATE], "keys": ["key"], "columns": ["a", "b"], "committed": {}}
COLUMN_ROWS = [[str(key), key / 7, [f"0{key}"]] if key <= 3 else [str(key), None, ["00"]] for key in range(1, 9)]


@pytest.mark.parametrize(
    ("habit", "saved"),
    [
        ("column", {"t": WHOLE_TABLE | {"count": 8, "rows": COLUMN_ROWS}, "unwritten": {}}),
        ("dropped table", {"t": WHOLE_TABLE | {"count": 3, "rows": [[key, 1, 2] for key in "123"]}}),
        ("dropped table", {"t": None}),
        ("dropped table", None),
    ],
    ids=["reset rows", "removed rows", "table without rows", "release 0.7.0"],
)
def test_database_in_an_older_state(job, habit, saved):
    script = DatabaseScript(*DATABASE_HABITS[habit])
    assert not job.run(script.save, 0, 4, script.set_up)
    state = json.loads(job.seen.states[3])
    (path,) = state.pop("databases")
    job.seen.states[3] = json.dumps(state | ({"databases": {path: saved}} if saved else {}))
    assert not job.run(script.save, 3, 6, script.set_up)
    if saved and saved["t"]:
        script.assert_undisturbed(job)
    else:
        assert "losses #1.db" in job.seen.certain[0]


def test_uncommitted_row_whose_rowid_was_reused_comes_back(job):
    script = DatabaseScript(QUEUE, ADD, commit_every=6)
    assert not job.run(script.save, 0, 4, script.set_up)
    write_as_other_program(job.out, REUSE)
    assert not job.run(script.save, 3, 3, script.set_up) and not job.seen.certain
    assert read_rows(job.out) == [("other", "new"), ("own", 1), ("own", 2), ("own", 3)]


def test_connection_of_a_repeated_set_up_is_as_in_the_first(job):
    def set_up(out):
        script.set_up(out)
        with closing(sqlite3.connect(out / "losses #1.db")) as database:
            database.execute("pragma temp_store = memory")
            queries = ("pragma temp_store", "pragma recursive_triggers", "select count(*) from sqlite_temp_master")
            assert [database.execute(query).fetchone()[0] for query in queries] == [2, 0, 0]

    script = DatabaseScript(*DATABASE_HABITS["counter"])
    assert not job.run(script.save, 0, 4, set_up) and not job.run(script.save, 3, 6, set_up)


def test_old_view_of_a_reading_transaction_is_not_put_back(job):
    script = DatabaseScript(
        f"{QUEUE}; {OWN_ROW}; commit; begin; select count(*) from t", "", mode="wal", commit_every=9
    )
    write_as_other_program(job.out, f"{QUEUE}; insert into t values ('other', 'first')")
    assert not job.run(do_nothing, 0, 4, lambda out: [script.set_up(out), write_as_other_program(out, TAKE)])
    assert not job.run(do_nothing, 3, 3, DatabaseScript(QUEUE, "", mode="wal").set_up)
    assert read_rows(job.out) == [("own", 0)]


@pytest.mark.parametrize("style", ["authorizer", "connection for each step", "subclass", "no autocommit"])
def test_private_database_is_restored_with_any_connection(job, style):
    class Custom(sqlite3.Connection):
        pass

    def connect(out):
        options = {"subclass": {"factory": Custom}, "no autocommit": {"autocommit": False}}.get(style, {})
        database = sqlite3.connect(out / "losses #1.db", **options)
        assert isinstance(database, Custom) == (style == "subclass")
        if style == "authorizer":
            database.set_authorizer(lambda action, *_: sqlite3.SQLITE_DENY * (action == sqlite3.SQLITE_ATTACH))
            with pytest.raises(sqlite3.DatabaseError, match="not authorized"):
                database.execute("attach ':memory:' as other")
        return database

    def execute(out, statements):
        time.sleep(0.02)
        held[:] = held if held and style != "connection for each step" else [connect(out)]
        with held[0] as database:
            database.executescript(statements)

    held = []
    for start, stop in ((0, 4), (3, 7), (6, 8)):
        assert not job.run(
            lambda out, _: execute(out, COUNT), start, stop, partial(execute, statements=f"{QUEUE}; {OWN_ROW}")
        )
    assert read_rows(job.out) == [("own", 8)] and job.seen.certain == job.seen.possible == []


def test_another_rank_is_no_other_program(job):
    script = DatabaseScript("create table if not exists starts(a); insert into starts values (1)", COUNT)

    def set_up_rank_one():
        os.environ["RANK"] = "1"
        DatabaseScript(f"{QUEUE}; {OWN_ROW}", "").set_up(job.out)

    for start, stop in ((0, 4), (3, 6)):
        assert not job.start(set_up_rank_one) and not job.run(script.save, start, stop, script.set_up)
    assert read_rows(job.out) == [("own", 6)] and job.seen.certain == job.seen.possible == []


@pytest.mark.parametrize("skips_first_call", [False, True])
def test_later_call_gets_its_own_rows(job, skips_first_call):
    script = DatabaseScript(*DATABASE_HABITS["counter"])

    def program(calls):
        script.set_up(job.out)
        for call_id, (start, stop) in calls.items():
            script.database.execute("replace into t values ('fold 2', 0, null)" * (call_id == 2))
            job.seen.states = job.seen.calls[call_id]
            job.train(script.save, start, stop, call_id=call_id)

    job.seen.calls = {1: {}, 2: {}}
    assert not job.start(lambda: program({1: (0, 3), 2: (0, 7)}))
    assert not job.start(lambda: program({2: (6, 7)} if skips_first_call else {1: (3, 3), 2: (6, 7)}))
    assert read_rows(job.out) == [("fold 2", 28, None), ("total", 6 + 28, None)] and not job.seen.certain


@pytest.mark.parametrize("value", ["zeroblob(600000)", f"'{HUGGING_FACE}'"], ids=["large", "credential"])
@pytest.mark.parametrize("is_reset", [False, True])
def test_table_is_lost_only_if_it_is_large_and_reset(job, value, is_reset):
    set_up = f"{CREATE}; create table if not exists p(id integer primary key, step); replace into p values (1, 0)"
    step = f"replace into t values ({{0}}, {value}, 0);update p set step = {{0}}"
    DatabaseScript(set_up + "; delete from t" * is_reset, step).recover(job)
    assert ["losses #1.db" in each for each in job.seen.certain] == [True] * (is_reset and "zeroblob" in value)
    assert HUGGING_FACE not in job.seen.states[3] and len(job.seen.states[3]) < 10_000


@pytest.mark.parametrize("mode", ["w", "a"])
def test_snapshot_keeps_the_locks_of_the_script(job, mode):
    def program():
        with (job.out / "lock").open(mode) as file:
            fcntl.lockf(file, fcntl.LOCK_EX)
            job.train(do_nothing, 0, 6)
            if not (pid := os.fork()):
                with suppress(OSError):
                    fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    os._exit(1)
                os._exit(0)
            assert os.waitpid(pid, 0)[1] == 0, "another process has got the lock"

    assert not job.start(program)


@pytest.mark.parametrize(
    ("source", "is_repeatable"),
    [
        ("os.makedirs(run)", False),
        ("run.mkdir(parents=True)", False),
        ("assert not run.exists()", False),
        ("os.makedirs(run, exist_ok=True)\nif os.listdir(run): raise FileExistsError", False),
        ("os.rename(out / 'item', out / 'taken')", False),
        ("(out / 'item').read_text()\nos.remove(out / 'item')", False),
        ("(out / 'item').unlink(missing_ok=True)", True),
        ("try:\n  os.makedirs(run)\nexcept OSError:\n  pass", True),
        ("os.makedirs(run, exist_ok=True)", True),
        ("run.mkdir(parents=True, exist_ok=True)", True),
        ("if not run.exists(): os.makedirs(run / 'samples')", True),
        ("shutil.rmtree(run, ignore_errors=True)\nos.makedirs(run)", True),
        ("if (run / 'done').exists(): raise SystemExit", True),
        ("os.symlink('item', out / 'latest')", True),
        ("tempfile.mkdtemp(dir=out)", True),
    ],
)
def test_obstacle_matches_second_start(job, source, is_repeatable):
    (script := job.folder / "train.py").write_text(f"import os, shutil, tempfile\n{source}\n")
    (job.out / "item").touch()

    def set_up(out):
        exec(compile(script.read_text(), script, "exec"), {"__name__": "train", "out": out, "run": out / "runs/a"})

    def save(out, step):
        (out / f"runs/a/{step}").mkdir(parents=True)

    assert not job.run(save, 0, 3, set_up)
    assert (not job.seen.obstacle, not job.run(save, 3, 6, set_up)) == (is_repeatable, is_repeatable)
