"""A script that reads a file back does not see the rows of undone steps, and the file keeps them."""

import os
import pickle
import runpy

import pytest

from disttrain_contract import env
from disttrain_runtime.instrumentation.files.lost_rows import LostRows, read_mark


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path / "job"))
    monkeypatch.setenv("RANK", "0")
    (path := tmp_path / "rows.csv").write_text("1 2 ".replace(" ", "\n"))
    return path


def append(file, rows):
    with file.open("a") as stream:
        stream.write(rows.replace(" ", "\n"))


def recover(file, lost, *, is_own=True):
    """Take a snapshot, write some rows, and return the state of the next process."""
    marks = {str(file): read_mark(str(file))}
    append(file, lost)
    rows = LostRows()
    rows.find(marks, lambda _: is_own)
    return rows


def read(rows, file):
    descriptor = rows.open_copy(str(file))
    with file.open() if descriptor is None else os.fdopen(descriptor) as stream:
        return stream.read().replace("\n", " ")


def test_rows_of_each_recovery_are_hidden(file):
    first = recover(file, "3 4 torn")
    assert read(first, file) == "1 2 "
    append(file, "3b 4b ")
    first.end_step()
    second = recover(file, "5 ")
    append(file, "5b ")
    assert read(second, file) == "1 2 3b 4b 5b "
    assert file.read_text().split() == ["1", "2", "3", "4", "torn3b", "4b", "5", "5b"]


def test_rows_of_another_program_stay(file):
    rows = recover(file, "3 other 4 ", is_own=False)
    append(file, "3 4 5 ")
    assert read(rows, file) == "1 2 other 3 4 5 "


def test_another_rank_sees_the_same(file, monkeypatch):
    recover(file, "3 ")
    monkeypatch.setenv("RANK", "1")
    other = LostRows()
    other.find({}, bool)
    assert read(other, file) == "1 2 "


def test_replaced_file_is_read_as_it_is(file):
    rows = recover(file, "3 ")
    file.write_text("7\n8\n9\n")
    assert read(rows, file) == "7 8 9 "


def test_rows_after_a_finished_call_stay(file):
    rows = recover(file, "3 ")
    rows.end_call()
    assert rows.is_empty and read(rows, file) == "1 2 3 "


@pytest.mark.parametrize(("repeated", "expected"), [(0.5, [0.1, 0.5]), (0.6, [0.1, 0.5, 0.6])])
def test_record_of_several_lines_stays_whole(file, repeated, expected):
    def encode(loss):
        return pickle.dumps({"epoch": 10, "loss": loss})  # The 10 is a line break.

    (path := file.with_name("results.pkl")).write_bytes(encode(0.1))
    marks = {str(path): read_mark(str(path))}
    path.write_bytes(encode(0.1) + encode(0.5))
    rows = LostRows()
    rows.find(marks, lambda _: False)
    path.write_bytes(encode(0.1) + encode(0.5) + encode(repeated))
    with os.fdopen(rows.open_copy(str(path)), "rb") as stream:
        assert stream.read() == b"".join(map(encode, expected))


USES_OFFSETS = """
with open(path, "a") as file:
    offset = file.tell()
    print("3b", file=file)
with open(rows.open_copy(path) or path) as file:
    file.seek(offset)
    row = file.readline()
"""


def test_offset_from_the_writer_leads_to_its_row(file):
    (script := file.with_name("train.py")).write_text(USES_OFFSETS)
    assert runpy.run_path(str(script), {"path": str(file), "rows": recover(file, "3 4 ")})["row"] == "3b\n"
