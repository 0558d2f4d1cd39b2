"""The standard library's objects that hold data are restored or named, unless they belong to a file or a thread."""

import array
import collections
import contextlib
import dataclasses
import io
import queue
import sqlite3
import threading

import pytest

from disttrain_runtime.rank.checks import Deviation
from support.harness.tracked_state import Process, restart

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("without_library_search")]


@pytest.fixture
def connect():
    with contextlib.ExitStack() as stack:

        def create(path=":memory:"):
            database = stack.enter_context(contextlib.closing(sqlite3.connect(path, timeout=0)))
            database.execute("create table if not exists steps (amount)")
            return database

        yield create


COPIED = {
    "bytearray": (bytearray, lambda value: value.append(7), bytes),
    "large bytearray": (lambda: bytearray(5 << 20), lambda value: value.append(7), bytes),
    "array": (lambda: array.array("d"), lambda value: value.append(0.5), list),
    "text": (io.StringIO, lambda value: value.write("é\r\n"), lambda value: (value.getvalue(), value.tell())),
    "input": (lambda: io.BytesIO(b"abcd"), lambda value: value.read(1), lambda value: value.read()),
    "list": (collections.UserList, lambda value: value.append(1), list),
    "chain": (collections.ChainMap, lambda value: value.update({len(value): 1}), dict),
}
QUEUES = {
    cls.__name__: (cls, lambda value: value.put(-value.qsize()), lambda value: [value.get(), value.get(False)])
    for cls in (queue.Queue, queue.PriorityQueue)
}


@pytest.mark.parametrize("kind", COPIED | QUEUES)
def test_holder_of_the_set_up_is_restored(kind):
    create, change, read = (COPIED | QUEUES)[kind]
    old, new, losses = restart(create, lambda owner: change(owner.value))
    assert (read(new.value), losses) == (read(old.value), {})


def use_late(create, change):
    def advance(owner):
        if owner.value is None:
            owner.value = create()
        change(owner.value)

    return advance


@pytest.mark.parametrize("kind", COPIED | QUEUES)
def test_holder_that_training_creates_is_restored(kind):
    create, change, read = (COPIED | QUEUES)[kind]
    old, new, losses = restart(lambda: None, use_late(create, change))
    assert (read(new.value), losses) == (read(old.value), {})


def insert(database):
    database.execute("insert into steps values (2)")


def test_database_in_memory_is_restored(connect):
    _, new, losses = restart(connect, lambda owner: insert(owner.value))
    assert (new.value.execute("select total(amount) from steps").fetchone(), losses) == ((4,), {})


def test_database_in_a_file_is_left_alone(connect, tmp_path):
    _, new, losses = restart(lambda: connect(tmp_path / "steps.db"), lambda owner: insert(owner.value))
    assert (new.value.execute("select total(amount) from steps").fetchone(), losses) == ((0,), {})


def test_new_database_makes_the_state_incomplete(connect):
    assert list(restart(lambda: None, use_late(connect, insert))[2].values()) == [Deviation.INCOMPLETE]


@pytest.mark.parametrize("mode", ["r", "rb"])
def test_input_that_training_has_opened_is_opened_again(mode, tmp_path):
    (path := tmp_path / "rows").write_text("a\nb\nc\n")
    old, new, losses = restart(lambda: None, use_late(lambda: path.open(mode), lambda file: file.readline()))
    with old.value, new.value:
        assert (new.value.read(), losses) == (old.value.read(), {})


def test_input_in_a_global_variable_of_the_script_is_opened_again(tmp_path):
    (path := tmp_path / "rows").write_bytes(b"abc")
    old, new = ({"__name__": "__main__", "file": None} for _ in range(2))
    for variables in old, new:
        exec("def read(): return file.read(1)", variables)
    saver, loader = Process(lambda: old["read"]), Process(lambda: new["read"])
    with path.open("rb") as old["file"]:
        old["read"]()
        assert loader.load(saver.save()) == {}
    with new["file"]:
        assert new["read"]() == b"b"


def test_input_without_a_position_makes_the_state_incomplete(tmp_path):
    (path := tmp_path / "rows").write_text("a\nb\nc\n")
    old, _, losses = restart(lambda: None, use_late(path.open, next))
    old.value.close()
    assert losses == {"the position of owner.value": Deviation.INCOMPLETE}


def test_instance_of_a_generated_dataclass_is_restored():
    sample = dataclasses.make_dataclass("Sample", ["misses"], slots=True)
    _, new, losses = restart(lambda: sample(0), lambda owner: setattr(owner.value, "misses", 3))
    assert (new.value.misses, losses) == (3, {})


def test_queue_of_a_thread_is_left_alone():
    is_done = threading.Event()
    thread = threading.Thread(target=lambda: is_done.wait())
    thread.start()
    try:
        _, new, losses = restart(queue.Queue, lambda owner: owner.value.put(threading.Lock()))
    finally:
        is_done.set()
        thread.join()
    assert (new.value.qsize(), losses) == (0, {})
