"""Tests that the parts cover every test, and runs the runner on a small suite."""

from __future__ import annotations

import itertools
import re
from collections import Counter
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from dev.cluster.paths import REPOSITORY
from dev.lint_workflows import WORKFLOWS
from dev.suite.__main__ import Result, Settings, record_durations, run_parts
from dev.suite.parts import LEVELS, Part, Selection, Stack
from support.cases import skip_unless_ci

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


def is_locked(part) -> bool:
    return part.stack.venv == Stack.venv and "TEST_WORKER_PYTHON" not in part.stack.env


def count_runs(levels: list[str], markers: dict[str, bool]) -> Counter[Path]:
    """Count for each file the sessions that would run a test with these markers in the locked environment."""
    runs = Counter[Path]()
    for part in (part for level in levels for part in LEVELS[level].parts.values() if is_locked(part)):
        for selection in part.selections:
            if eval(selection.markers or "True", {}, markers):
                runs.update(find_files(selection.paths) - find_files(selection.ignored))
    return runs


def find_files(names: tuple[str, ...]) -> set[Path]:
    paths = [REPOSITORY / name for name in names]
    return {file for path in paths for file in (path.rglob("test_*.py") if path.is_dir() else [path])}


@pytest.mark.parametrize(("level", "slow"), list(itertools.product(["all", "release"], [False, True])))
def test_each_test_is_in_one_part(level: str, slow: bool) -> None:
    files = find_files(("tests",))
    marked = {file for file in files if re.search(r"\bmark\.quick\b", file.read_text())}
    for quick, disruptive in itertools.product([False, True], repeat=2):
        markers = {"quick": quick, "disruptive": disruptive, "slow": slow, "release": level == "release"}
        runs = count_runs([level], markers | {"cluster": True})
        assert not {file: runs[file] for file in (marked if quick else files) if runs[file] != 1}


def test_selected_paths_exist() -> None:
    for selection in (s for level in LEVELS.values() for part in level.parts.values() for s in part.selections):
        assert selection.paths
        for path in (*selection.paths, *selection.ignored):
            file, _, test = path.partition("[")[0].partition("::")
            assert (REPOSITORY / file).exists()
            assert not test or f"def {test}(" in (REPOSITORY / file).read_text()


def test_ci_runs_every_part() -> None:
    named = re.findall(r"make test-all PARTS='(.*?)'", (REPOSITORY / ".ci/run").read_text())
    assert sorted(" ".join(named).split()) == sorted(LEVELS["all"].parts)


def test_scheduled_workflow_runs_every_part() -> None:
    workflow = yaml.safe_load((WORKFLOWS / "test-all.yaml").read_text())
    expected = [{"level": level, "part": part} for level in ("all", "release") for part in LEVELS[level].parts]
    assert workflow["jobs"]["part"]["strategy"]["matrix"]["include"] == expected


def test_run_continues_and_repeats_failures(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text(SUITE)
    (tmp_path / "test_b.py").write_text("def test_other(): pass")
    parts = {
        "a": Part([Selection(("test_a.py",), options=("-n1", "--dist=loadgroup"))]),
        "b": Part([Selection(("test_b.py",))]),
    }
    settings = Settings(tmp_path, tmp_path / "logs", jobs=0)

    a, b = run_parts(parts, settings, concurrency=2).values()
    assert (a.outcome, b.outcome) == ("failed", "passed")
    assert a.lines == ["1 failed, 1 passed, 1 skipped", "failed: test_a.py::test_teardown", "skipped 1: no tool"]
    assert set(b.durations) == {"test_b.py::test_other"}
    printed = capsys.readouterr().out
    assert "ERROR at teardown of test_teardown" in printed
    assert "a: finished (failed)" in printed and "b: finished (passed)" in printed

    (tmp_path / "repaired").touch()
    a, b = run_parts(parts, replace(settings, options=["--lf", "--lfnf=none"]), concurrency=2).values()
    assert (a.outcome, a.lines, b.outcome, b.lines) == ("passed", ["1 passed"], "passed", ["no tests ran"])


def test_slowest_tests_come_first(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    results = {
        "a": Result("passed", durations={f"fast[{index}]": index / 100 for index in range(20)}),
        "b": Result("failed", durations={"slow": 12.0}),
    }
    record_durations(results, tmp_path / "durations.tsv")
    rows = (tmp_path / "durations.tsv").read_text().splitlines()
    assert (len(rows), rows[:2]) == (21, ["12.000\tb\tslow", "0.190\ta\tfast[19]"])
    printed = capsys.readouterr().out
    assert "12.0 s  slow" in printed and "fast[0]" not in printed


def test_only_the_release_tests_other_versions() -> None:
    assert all(is_locked(part) for name, level in LEVELS.items() if name != "release" for part in level.parts.values())


def test_interrupt_starts_no_further_session(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_PLUGINS", "xdist.plugin")
    (tmp_path / "pytest.ini").touch()
    (tmp_path / "test_a.py").write_text("def test_interrupted(): raise KeyboardInterrupt")
    (tmp_path / "test_b.py").write_text("def test_later(): pass")
    part = Part([Selection((name,)) for name in ("test_a.py", "test_b.py")])
    (result,) = run_parts({"a": part}, Settings(tmp_path, tmp_path / "logs", jobs=0), 1).values()
    assert (result.outcome, result.lines) == ("failed", ["no tests ran", "pytest exited with 2"])


@pytest.mark.parametrize(("ci", "outcome"), [("", "skipped"), ("true", "failed")])
def test_missing_layer_fails_only_in_ci(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: str) -> None:
    monkeypatch.setenv("CI", ci)
    monkeypatch.setattr("dev.suite.__main__.CLUSTER", ("sh", "-c", "echo no cgroups; exit 77"))
    settings = Settings(tmp_path, tmp_path / "logs", jobs=0)
    (result,) = run_parts({"cluster": LEVELS["quick"].parts["cluster"]}, settings, concurrency=1).values()
    assert (result.outcome, result.lines) == (outcome, ["cannot run here: no cgroups"])
    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as raised:
        skip_unless_ci("no compiler")
    assert raised.typename.lower() == outcome
