"""Tests which files an interrupted save has left behind."""

from __future__ import annotations

import pytest

from disttrain_runtime.instrumentation.files.journal import (
    Action,
    Entry,
    find_damage,
    find_incomplete_folder,
    find_interruption,
    list_saves,
)

# Each string is a save. A file with "?" was about to be written, but still has its previous version.
# One with "!" was removed, and a name that ends with "/" is a new folder.
CASES = {
    "a complete save": (["a.pt b.pt STEP", "a.pt b.pt"], None),
    "a kill between two files": (["a.pt b.pt STEP", "a.pt"], {"b.pt"}),
    "a kill in the second file": (["a.pt b.pt?"], {"b.pt"}),
    "a kill in the first file": (["a.pt b.pt STEP", "a.pt?"], None),
    "an error that the script has caught": (["a.pt b.pt? STEP"], {"b.pt"}),
    "a copy that keeps its time": (["a.pt config.json? STEP"], None),
    "a file that is not always saved": (["last.pt STEP", "last.pt best.pt STEP", "last.pt"], None),
    "a step after fewer files": (["last.pt best.pt STEP", "last.pt STEP"], None),
    "an exit after fewer files": (["last.pt best.pt STEP", "last.pt EXIT"], None),
    "a new name for each save": (["1.pt latest STEP", "2.pt"], None),
    "another file in between": (["a.pt b.pt STEP", "sample.pt STEP", "a.pt"], {"b.pt"}),
}


def make_entry(step: int, word: str, rank: int = 0) -> Entry:
    endings: dict[str, Action] = {"STEP": "step", "EXIT": "exit", ".pt?": "tensors", "!": "remove", "/": "mkdir"}
    return Entry(
        job_uid="job", incarnation=1, count=step, step=step, rank=rank, ranks=2, time=-step,
        action=next((action for ending, action in endings.items() if word.endswith(ending)), "write"),
        path="" if word.isupper() else word.rstrip("?!/"), version="current" if "?" in word else "previous",
    )  # fmt: skip


def parse_saves(saves: list[str]) -> list[Entry]:
    """Return the entries for these saves. A word that starts with "+" is rank 1's."""
    words = [(step, word) for step, save in enumerate(saves) for word in save.split()]
    return [make_entry(step, word.lstrip("+"), rank=int(word[0] == "+")) for step, word in words]


def find_older_files(entries: list[Entry]) -> frozenset[str] | None:
    *earlier, last = list_saves(entries)
    interruption = find_interruption(last, earlier, lambda path: "current")
    return interruption.older if interruption is not None else None


@pytest.mark.parametrize("case", CASES)
def test_files_left_behind(case: str) -> None:
    saves, expected = CASES[case]
    assert find_older_files(parse_saves(saves)) == expected


def test_exit_does_not_finish_part_of_another_rank() -> None:
    entries = [make_entry(1, "0.pt"), make_entry(1, "1.pt", rank=1), make_entry(2, "0.pt"), make_entry(2, "EXIT")]
    assert find_older_files(entries) == {"1.pt"}


FOLDERS = {
    "a complete folder": (["1/ 1/a.pt 1/b.pt STEP", "2/ 2/a.pt 2/b.pt"], None),
    "a kill in the first save": (["1/ 1/a.pt?"], "1"),
    "only the marker": (["1/ 1/meta.txt 1/a.pt STEP", "2/ 2/meta.txt"], "2"),
    "only the part of another rank": (["1/ 1/a0.pt +1/a1.pt STEP", "2/ +2/a1.pt +EXIT"], "2"),
    "one of two shards": (["1/ 1/a0.pt 1/a1.pt STEP", "2/ 2/a0.pt"], "2"),
    "no picture yet": (["1/ 1/a.pt 1/sample.png STEP", "2/ 2/a.pt"], None),
    "a file that is not always saved": (["1/ 1/a.pt STEP", "2/ 2/a.pt 2/b.pt STEP", "3/ 3/a.pt"], None),
    "a temporary name": (["1/ 1/x.part 1/x.part! 1/a.pt STEP", "2/ 2/y.part 2/y.part! 2/a.pt"], None),
    "an exit after fewer files": (["1/ 1/a.pt 1/b.pt STEP", "2/ 2/a.pt EXIT"], None),
}


@pytest.mark.parametrize("case", FOLDERS)
def test_incomplete_folder(case: str) -> None:
    saves, expected = FOLDERS[case]
    *earlier, last = list_saves(parse_saves(saves))
    assert find_incomplete_folder(last, earlier) == expected


@pytest.mark.parametrize(
    ("save", "expected"), [("1.pt!", {"1.pt"}), ("1.pt! 2.pt", set()), ("1.pt! EXIT", set()), ("/stop!", set())]
)
def test_removed_files_return_only_without_successor(save: str, expected: set[str]) -> None:
    *earlier, last = list_saves(parse_saves(["1.pt STEP", save]))
    assert find_damage(last, earlier, lambda path: "current" * (path == "2.pt")) == expected
