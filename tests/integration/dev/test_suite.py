"""Tests that the parts cover every test, and runs the runner on a small suite."""

from __future__ import annotations

import itertools
import re
import subprocess
from collections import Counter
from pathlib import Path

import pytest
import yaml

from dev.cluster.paths import REPOSITORY
from dev.lint_workflows import WORKFLOWS
from dev.suite.__main__ import Settings, digest_code, run_parts
from dev.suite.parts import ALL_PARTS, INTEGRATION_PARTS, QUICK_PARTS, TESTS, Part, Selection, Stack
from dev.suite.record import read_record
from tests.support.cases import skip_unless_ci

SUITE = """
import os, pytest

@pytest.fixture
def resource():
    yield
    assert os.path.exists("repaired")

@pytest.mark.xdist_group("group")
def test_good(): pass
def test_teardown(resource): pass
def test_skip(): pytest.skip("no tool")
"""


@pytest.mark.parametrize("runs_all", [True, False], ids=["test-all", "ci"])
def test_each_test_is_in_one_part(runs_all: bool) -> None:
    parts = list(ALL_PARTS.values()) if runs_all else [*QUICK_PARTS.values(), *INTEGRATION_PARTS.values()]
    selections = [selection for part in parts if part.stack == Stack() for selection in part.selections]
    assert all(selection.files for selection in selections)
    files = {*TESTS.rglob("test_*.py"), *TESTS.rglob("*_test.py")}
    unit = {file for file in files if file.is_relative_to(TESTS / "unit")}
    marked = {file for file in files if re.search(r"\bmark\.quick\b", file.read_text())}
    exhaustive = {file for file in unit if "exhaustive\n" in file.read_text()}
    for values in itertools.product([False, True], repeat=4):
        markers = dict(zip(("quick", "disruptive", "more", "accuracy"), values, strict=True))
        if runs_all or not (markers["more"] or markers["accuracy"]):
            possible = unit | marked if markers["quick"] else files - unit | exhaustive
            selected = [
                file for s in selections if eval(s.markers or "True", {}, markers) for file in s.files & possible
            ]
            assert Counter(selected) == Counter(possible), markers


def test_scheduled_workflow_runs_every_part() -> None:
    workflow = yaml.safe_load((WORKFLOWS / "test-all.yaml").read_text())
    assert workflow["jobs"]["part"]["strategy"]["matrix"]["part"] == list(ALL_PARTS)


def test_digest_follows_files_that_are_not_ignored(tmp_path: Path) -> None:
    subprocess.run(["git", "init", "-q", tmp_path], check=True)
    (tmp_path / ".gitignore").write_text("ignored")
    first = digest_code(tmp_path)
    (tmp_path / "ignored").touch()
    subprocess.run(["git", "add", "."], cwd=tmp_path, check=True)
    assert digest_code(tmp_path) == first
    (tmp_path / ".gitignore").write_text("ignored\n")
    edited = digest_code(tmp_path)
    (tmp_path / "untracked").touch()
    assert len({first, edited, digest_code(tmp_path)}) == 3


def test_run_continues_after_failure_and_resumes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text(SUITE)
    (tmp_path / "test_b.py").write_text("def test_other(): pass")
    parts = {
        "a": Part([Selection(frozenset([tmp_path / "test_a.py"]), options=("-n1", "--dist=loadgroup"))]),
        "b": Part([Selection(frozenset([tmp_path / "test_b.py"]))]),
    }
    settings = Settings(tmp_path, tmp_path / "records", tmp_path / "logs", resumes=True, jobs=0)

    a, b = run_parts(parts, settings, concurrency=2).values()
    assert (a.outcome, b.outcome) == ("failed", "passed")
    assert a.lines == ["1 failed, 1 passed, 1 skipped", "failed: test_a.py::test_teardown", "skipped 1: no tool"]
    assert "repaired" in read_record(settings.folder / "locked.jsonl")["test_a.py::test_teardown"]["reason"]
    printed = capsys.readouterr().out
    assert "ERROR at teardown of test_teardown" in printed
    assert "a: finished (failed)" in printed and "b: finished (passed)" in printed

    (tmp_path / "repaired").touch()
    a, b = run_parts(parts, settings, concurrency=2).values()
    assert (a.outcome, a.lines[0], b.lines[0]) == ("passed", "1 passed, 1 skipped", "in an earlier run")


def test_interrupt_starts_no_further_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text("def test_interrupted(): raise KeyboardInterrupt")
    (tmp_path / "test_b.py").write_text("def test_later(): pass")
    part = Part([Selection(frozenset([tmp_path / name])) for name in ("test_a.py", "test_b.py")])
    (result,) = run_parts({"a": part}, Settings(tmp_path, tmp_path, tmp_path, resumes=False, jobs=0), 1).values()
    assert (result.outcome, result.lines) == ("failed", ["no tests ran", "pytest exited with 2"])


@pytest.mark.parametrize(("ci", "outcome"), [("", "skipped"), ("true", "failed")])
def test_missing_layer_fails_only_in_ci(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: str) -> None:
    monkeypatch.setenv("CI", ci)
    monkeypatch.setattr("dev.suite.__main__.CLUSTER", ("sh", "-c", "echo no cgroups; exit 77"))
    settings = Settings(tmp_path, tmp_path, tmp_path, resumes=True, jobs=0)
    for _ in range(2):
        (result,) = run_parts({"cluster": QUICK_PARTS["cluster"]}, settings, concurrency=1).values()
        assert (result.outcome, result.lines) == (outcome, ["cannot run here: no cgroups"])
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as raised:
        skip_unless_ci("no compiler")
    assert raised.typename.lower() == outcome
