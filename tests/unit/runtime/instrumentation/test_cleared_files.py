"""Which version of a file a repeated set-up ends with."""

import os
from pathlib import Path
from unittest.mock import Mock

import pytest

from disttrain_contract import env
from disttrain_runtime.instrumentation.files import cleared, journal
from disttrain_runtime.instrumentation.files.cleared import ClearedFiles
from disttrain_runtime.instrumentation.set_up.record import SetUpRecord
from disttrain_runtime.integrations.loops.outputs import _is_dated

pytestmark = pytest.mark.torch


@pytest.fixture
def path(tmp_path):
    return tmp_path / "table.csv"


@pytest.fixture
def start(path, monkeypatch):
    """Return a function that starts a later set-up, which is about to write the file."""
    monkeypatch.setenv(env.JOB_DIR, str(path.parent))
    monkeypatch.setattr(cleared, "RECORDER", Mock(earlier_steps={}))
    monkeypatch.setattr(cleared, "audit", Mock())
    path.write_text("header")
    record = SetUpRecord(seed="", written={str(path): journal.read_version(path)}, periods=[[1, 2]])

    def begin():
        files = ClearedFiles(record, may_reuse=True)
        files._note_change(str(path), "write", True)
        return files

    return begin


def test_half_written_file_of_other_set_up_is_not_put_back(path, start):
    start()
    path.write_text("he")
    files = start()
    path.write_text("header")
    files.put_back([str(path)])
    assert path.read_text() == "header"


def test_result_is_put_back_and_replaced_file_is_kept(path, start):
    start().remove_marks()
    path.write_text("header row")
    files = start()
    path.write_text("other")
    files.put_back([str(path)])
    assert path.read_text() == "header row"
    assert [file.read_text() for file in path.parent.glob("**/replaced-*/**/table.csv")] == ["other"]


@pytest.mark.parametrize(("mode", "text", "end"), [("a", " new", " new"), ("w", " new", " new"), ("w", "header", "")])
def test_open_log_has_each_row_once(path, start, mode, text, end):
    path.write_text("header row")
    files = start()
    with path.open(mode) as log:
        log.write(text)
        files.put_back([str(path)])
    assert path.read_text() == "header row" + end


def test_padded_step_is_not_a_date():
    assert not _is_dated(Path("step-00000200.pt"), Path("step-00000100.pt"))
    assert _is_dated(Path("20300102-000100"), Path("20300101-235900"))


def test_other_thread_closes_file_during_listing(path, start, monkeypatch):
    files, read_link = start(), os.readlink

    def close_and_read(link):
        if read_link(link) == other.name:
            other.close()
        return read_link(link)

    with path.open(), path.with_name("other").open("w") as other, monkeypatch.context() as patches:
        patches.setattr(os, "readlink", close_and_read)
        assert files.list_open() & {str(path), other.name} == {str(path)}
