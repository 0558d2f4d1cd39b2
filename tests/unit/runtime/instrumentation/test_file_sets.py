"""Tests which files an interrupted save has left behind."""

from __future__ import annotations

import pytest

from disttrain_runtime.instrumentation.file_sets.journal import Entry, find_interruption, list_saves

# Each string is a save. A file with "?" was about to be written, but still has its previous version.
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
    return Entry(
        job_uid="job", incarnation=1, step=step, rank=rank, time=-step,
        path="" if word.isupper() else word.rstrip("?"), version="current" if "?" in word else "previous",
        has_tensors=".pt" in word, has_stepped=word == "STEP", has_exited=word == "EXIT",
    )  # fmt: skip


def find_older_files(entries: list[Entry]) -> frozenset[str] | None:
    *earlier, last = list_saves(entries)
    interruption = find_interruption(last, earlier, lambda path: "current")
    return interruption.older if interruption is not None else None


@pytest.mark.parametrize("case", CASES)
def test_files_left_behind(case: str) -> None:
    saves, expected = CASES[case]
    entries = [make_entry(step, word) for step, save in enumerate(saves) for word in save.split()]
    assert find_older_files(entries) == expected


def test_exit_does_not_finish_part_of_another_rank() -> None:
    entries = [make_entry(1, "0.pt"), make_entry(1, "1.pt", rank=1), make_entry(2, "0.pt"), make_entry(2, "EXIT")]
    assert find_older_files(entries) == {"1.pt"}
