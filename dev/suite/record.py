"""A pytest plugin that collects only a part's files, records each test as it ends, and omits those that have passed.

A record has one JSON object per line, with the keys `test`, `outcome`, `seconds` and `reason`.
"""

from __future__ import annotations

import json
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest


def read_record(path: Path, offset: int = 0) -> dict[str, dict[str, Any]]:
    """Return the latest entry of each test, starting at an offset in bytes."""
    entries = {}
    for line in path.read_bytes()[offset:].splitlines():
        with suppress(ValueError):  # A full disk may have cut the line short.
            entry = json.loads(line)
            entries[entry["test"]] = entry
    return entries


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the option that the runner passes."""
    parser.addoption("--plan", help="a JSON file with the `files` to collect, the `passed` tests and the `record`")


def pytest_configure(config: pytest.Config) -> None:
    """Select tests in every process, and record them in the one that receives all reports."""
    plan = json.loads(Path(config.getoption("plan")).read_text())
    config.pluginmanager.register(_Selector(plan["files"], plan["passed"]))
    if not hasattr(config, "workerinput"):
        config.pluginmanager.register(_Recorder(Path(plan["record"])))


class _Selector:
    def __init__(self, files: list[str], passed: list[str]) -> None:
        self._paths = {path for file in map(Path, files) for path in (file, *file.parents)}
        self._passed = set(passed)

    def pytest_ignore_collect(self, collection_path: Path) -> bool | None:
        return None if collection_path in self._paths else True

    # The `matrix` marker must see all cases, and xdist first appends a test's group to its ID.
    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        items[:] = [item for item in items if item.nodeid not in self._passed]


class _Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._phases: dict[str, list[pytest.TestReport]] = defaultdict(list)

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if not report.passed:
            self._append(report, 0.0)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._phases[report.nodeid].append(report)
        if report.when not in ("setup", "call"):  # This is the teardown, or the crash of a worker.
            phases = self._phases.pop(report.nodeid)
            worst = max(phases, key=lambda phase: (phase.failed, phase.skipped))
            self._append(worst, sum(phase.duration for phase in phases))

    def _append(self, report: pytest.TestReport | pytest.CollectReport, seconds: float) -> None:
        reason = report.longrepr[2] if isinstance(report.longrepr, tuple) else report.longreprtext[-4000:]
        entry = {"test": report.nodeid, "outcome": report.outcome, "seconds": round(seconds, 2), "reason": reason}
        with self._path.open("a") as file:
            file.write(json.dumps(entry) + "\n")
