"""A saved position applies only to a file with the same data, not to any file with the same base name."""

import sys

import pytest

from disttrain_runtime.recovery.tracking.outputs import Placeholder, fill_placeholders
from disttrain_runtime.training_calls.loop_common import variables

pytestmark = pytest.mark.torch
CASES = pytest.mark.parametrize(("folder", "is_same"), [("1", True), ("copy", True), ("0", False)])


@pytest.fixture(autouse=True)
def shards(tmp_path):
    for folder, shard in (("0", 0), ("1", 1), ("copy", 1)):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "rows").write_text(f"a{shard}\nb{shard}\n")


@CASES
def test_variable_of_a_loop(folder, is_same, tmp_path):
    state = variables.FrameVariables(["file"])
    with (tmp_path / "1/rows").open() as file:
        file.readline()
        state.read([sys._getframe()])
        file.readline()
    with (tmp_path / folder / "rows").open() as file:
        lost = state.seek([sys._getframe()])
        assert (lost, file.tell()) == (([], 3) if is_same else (["file"], 0))


@CASES
def test_placeholder(folder, is_same, tmp_path):
    saved = Placeholder("TextIOWrapper rows", 3, str(tmp_path / "1/rows"))
    with (tmp_path / folder / "rows").open() as file:
        _, omitted = fill_placeholders({"file": saved}, {"file": file}, ())
        assert (omitted, file.tell()) == (([], 3) if is_same else ([saved], 0))


def test_position_without_a_path_still_loads(tmp_path):
    with (tmp_path / "1/rows").open() as file:
        assert variables._move(file, "TextIOWrapper rows", 3) and file.tell() == 3
        assert fill_placeholders(Placeholder("TextIOWrapper rows", 6), file, ()) == (file, []) and file.tell() == 6
