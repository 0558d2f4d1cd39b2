"""The standard library's objects that hold data are restored or named, unless they belong to a file or a thread."""

import array
import collections
import contextlib
import ctypes
import dataclasses
import gzip
import io
import multiprocessing
import queue
import sqlite3
import threading

import pytest

from disttrain_runtime.rank.checks import Deviation
from support.harness.tracked_state import Process, restart

pytestmark = pytest.mark.torch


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


def add_to_value(number):
    number.value += 3


def add_to_item(numbers):
    numbers[1] += 3


C_DATA = {
    "number": (ctypes.c_double, add_to_value, lambda number: number.value),
    "array": (ctypes.c_float * 4, add_to_item, list),
    "large array": (ctypes.c_int * (2 << 20), add_to_item, lambda numbers: numbers[1]),
}
SHARED = {
    "shared number": (lambda: multiprocessing.Value("i", 1), add_to_value, lambda number: number.value),
    "shared array": (lambda: multiprocessing.Array("d", 3), add_to_item, list),
    "shared without a lock": (lambda: multiprocessing.RawArray("q", 3), add_to_item, list),
}


@pytest.mark.parametrize("kind", C_DATA | SHARED)
def test_c_data_of_the_set_up_is_restored(kind):
    create, change, read = (C_DATA | SHARED)[kind]
    old, new, losses = restart(create, lambda owner: change(owner.value))
    assert (read(new.value), losses) == (read(old.value), {})


@pytest.mark.parametrize("kind", C_DATA)
def test_c_data_that_training_creates_is_restored(kind):
    create, change, read = C_DATA[kind]
    old, new, losses = restart(lambda: None, use_late(create, change))
    assert (type(new.value), read(new.value), losses) == (type(old.value), read(old.value), {})


@pytest.mark.parametrize("kind", SHARED)
def test_new_shared_memory_makes_the_state_incomplete(kind):
    create, change, _ = SHARED[kind]
    assert list(restart(lambda: None, use_late(create, change))[2].values()) == [Deviation.INCOMPLETE]


def test_address_is_never_restored():
    assert restart(ctypes.c_void_p, lambda owner: setattr(owner.value, "value", 64))[1].value.value is None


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


def test_closed_database_has_nothing_to_lose(connect):
    assert restart(connect, lambda owner: owner.value.close())[2] == {}


ROWS = b"a\r\nb\r\nc\r\nd\re\n"
OPENERS = {
    "text": lambda path: path.open(),
    "bytes": lambda path: path.open("rb"),
    "unbuffered": lambda path: path.open("rb", buffering=0),
    "wrapped": lambda path: io.TextIOWrapper(path.open("rb")),
    "gzip": lambda path: gzip.open(f"{path}.gz"),  # noqa: SIM115
    "gzip text": lambda path: gzip.open(f"{path}.gz", "rt"),  # noqa: SIM115
} | {repr(end): lambda path, end=end: path.open(newline=end) for end in ("", "\n", "\r", "\r\n")}


@pytest.mark.parametrize("num_lines", [1, 9])
@pytest.mark.parametrize("kind", OPENERS)
def test_input_that_training_has_opened_is_opened_again(kind, num_lines, tmp_path):
    (path := tmp_path / "rows").write_bytes(ROWS)
    (tmp_path / "rows.gz").write_bytes(gzip.compress(ROWS))
    advance = use_late(lambda: OPENERS[kind](path), lambda file: [file.readline() for _ in range(num_lines)])
    old, new, losses = restart(lambda: None, advance)
    assert losses == {}
    with old.value as expected, new.value as file:
        assert file.read() == expected.read()
        assert (file.seek(0), file.readlines()) == (expected.seek(0), expected.readlines())


def test_shard_with_the_base_name_of_the_first_one_is_opened_again(tmp_path):
    for shard in "01":
        (tmp_path / shard).mkdir()
        (tmp_path / shard / "rows").write_text(f"a{shard}\nb{shard}\n")
    with contextlib.ExitStack() as stack:

        def advance(owner):
            owner.value = stack.enter_context((tmp_path / "1/rows").open())
            owner.value.readline()

        _, new, losses = restart(lambda: stack.enter_context((tmp_path / "0/rows").open()), advance)
        with new.value:
            assert (new.value.read(), losses) == ("b1\n", {})


def test_preview_leaves_an_input_in_memory_to_be_read_again():
    old, new = (Process(lambda: io.StringIO("a\nb\n")) for _ in range(2))
    old.owner.value.read()
    new.state.preview(old.save(), None)
    assert new.owner.value.readline() == "a\n"


def test_large_input_in_memory_is_not_copied_for_a_review():
    data = bytes(5 << 20)
    process = Process(lambda: io.BytesIO(data))
    process.owner.value.read(1)
    process.save()
    assert sum(entry.nbytes for entry in process.state.tracker.encode(abridge=True)[0].values()) < len(data)


def test_input_without_a_position_makes_the_state_incomplete(tmp_path):
    (path := tmp_path / "rows").write_text("a\nb\nc\n")
    old, _, losses = restart(lambda: None, use_late(path.open, next))
    old.value.close()
    assert losses == {"the position of owner.value": Deviation.INCOMPLETE}


def test_instance_of_a_generated_dataclass_is_restored():
    sample = dataclasses.make_dataclass("Sample", ["misses"], slots=True)
    _, new, losses = restart(lambda: sample(0), lambda owner: setattr(owner.value, "misses", 3))
    assert (new.value.misses, losses) == (3, {})


@contextlib.contextmanager
def run_thread():
    is_done = threading.Event()
    thread = threading.Thread(target=lambda: is_done.wait())
    thread.start()
    try:
        yield
    finally:
        is_done.set()
        thread.join()


def test_queue_of_a_thread_is_left_alone():
    with run_thread():
        _, new, losses = restart(queue.Queue, lambda owner: owner.value.put(threading.Lock()))
    assert (new.value.qsize(), losses) == (0, {})


@pytest.mark.parametrize(("is_replaced", "losses"), [(True, []), (False, [Deviation.INCOMPLETE])])
def test_queue_of_the_next_epoch_belongs_to_its_thread(is_replaced, losses):
    process = Process(lambda: None)
    process.owner.value = queue.Queue()
    assert process.state.find_problems(1) == {}
    with run_thread():
        if is_replaced:
            process.owner.value = queue.Queue()
        assert list(process.state.find_problems(2).values()) == losses
