"""Tests which tracker run a restarted script continues."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

from disttrain_contract import env
from disttrain_runtime.integrations.trackers import runs
from disttrain_runtime.rank import features

# Each word is an incarnation. A letter starts a run of that name, and a dot trains. The digits are the runs' IDs.
CASES = {
    "one run": ("a. a. a.", "0 0 0"),
    "a generated name": ("a. b. c.", "0 0 0"),
    "two runs at once": ("aa. aa.", "01 01"),
    "a failure in the first fold": ("a. a.a.", "0 01"),
    "named folds that are repeated": ("a.b. ab.c.", "01 012"),
    "named folds that are skipped": ("a.b. b.c. c.", "01 12 2"),
    "unnamed folds that are repeated": ("a.a. aa.a.", "01 213"),
    "unnamed folds that are skipped": ("a.a. a.a.", "01 23"),
}


@pytest.mark.parametrize("case", CASES)
def test_continued_runs(case: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script, expected = CASES[case]
    done: list[str] = []
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    monkeypatch.setattr(features, "_reasons", {})
    monkeypatch.setattr(runs, "_count_updates", lambda: done.count("."))
    new_ids = map(str, range(10))
    used = ""
    for incarnation, actions in enumerate(script.split(), start=1):
        monkeypatch.setenv(env.INCARNATION, str(incarnation))
        history = runs.RunHistory("tracker")
        done.clear()
        for action in actions:
            done.append(action)
            if action != ".":
                used += history.find_run(action) or next(new_ids)
                history.add_run(action, used[-1])
        used += " "
    assert used.strip() == expected


@pytest.mark.torch
def test_run_is_recorded_once_the_observer_is_imported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    importlib.import_module("disttrain_runtime.instrumentation.observer")
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    monkeypatch.setattr(features, "_reasons", {})
    monkeypatch.setenv(env.INCARNATION, "1")
    runs.RunHistory("tracker").add_run("a", "0")
    monkeypatch.setenv(env.INCARNATION, "2")
    assert runs.RunHistory("tracker").find_run("a") == "0"
