"""Tests for the live view of `follow`."""

from __future__ import annotations

import io
import re
from datetime import UTC, datetime

import pytest
from rich.console import Console

from disttrain.cli import follow
from disttrain.cli.follow import FollowView, panel
from disttrain.sdk import Job, JobUpdated, Tick
from support.api_objects import condition, job

NOW = datetime(2030, 1, 1, 0, 1, 23, tzinfo=UTC)
STATUS = {
    "state": "Running",
    "startTime": "2030-01-01T00:00:00Z",
    "workers": {"summary": "3/3"},
    "progress": {
        "step": 130,
        "totalSteps": 300,
        "epoch": 2,
        "loss": 0.32149,
        "samplesPerSecond": 1234.5,
        "etaSeconds": 80,
    },
    "checkpoint": {"lastCommitted": {"step": 120, "digest": "sha256:abc"}},
    "recovery": {"count": 1, "last": {"class": "Signal", "rank": 1, "recoverSeconds": 2.13, "lostSteps": 4}},
}


def job_update(**status: object) -> JobUpdated:
    return JobUpdated(Job(job() | {"status": status}))


def terminal() -> Console:
    return Console(file=io.StringIO(), force_terminal=True, width=120, highlight=False, markup=False)


def text_of(console: Console) -> str:
    assert isinstance(console.file, io.StringIO)
    return re.sub(r"\x1b\[[0-9;?]*[a-zA-Z]", "", console.file.getvalue())


def test_panel_shows_progress() -> None:
    console = terminal()
    console.print(panel(job_update(**STATUS).job, NOW))
    shown = text_of(console)
    assert "mnist  Running  1m23s" in shown
    assert "step 130/300 epoch 2  mean loss 0.3215  1,234 samples/s  ETA 1m20s" in shown
    assert "workers 3/3   checkpoint step 120   recoveries 1 (last: Signal on rank 1, 2.1 s, 4 steps lost)" in shown


def test_panel_without_status() -> None:
    console = terminal()
    console.print(panel(Job(job()), NOW))
    assert "mnist  Pending  -" in text_of(console)
    assert "workers 0/3   checkpoint -   recoveries 0" in text_of(console)


def test_panel_has_no_bar_without_progress() -> None:
    console = terminal()
    console.print(panel(Job(job()), NOW))
    assert [line.split()[0] for line in text_of(console).splitlines()] == ["mnist", "workers"]


def test_lines_are_printed_above_panel() -> None:
    console = terminal()
    with FollowView(console) as view:
        view.show(job_update(**STATUS, conditions=[condition("Running", "True", "Running", "incarnation 1 runs")]))
        view.print_line("killing mnist-1", "bad")
    shown = text_of(console)
    assert shown.index("incarnation 1 runs") < shown.index("killing mnist-1")
    assert "step 130/300" in shown


def test_missing_status_warning_is_printed_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follow, "NO_STATUS_SECONDS", -1.0)
    console = terminal()
    with FollowView(console) as view:
        view.show(JobUpdated(Job(job())))
        view.show(Tick())
        view.show(Tick())
    assert text_of(console).count("check that the operator is running") == 1


def test_step_before_a_restart_is_not_printed_after_it() -> None:
    console = Console(file=io.StringIO(), width=200)
    with FollowView(console, plain_every=0) as view:
        for incarnation, step in ((1, 10), (2, 24), (2, 24), (2, 21)):
            view.show(job_update(incarnation=incarnation, progress={"step": step}))
    assert re.findall(r"step (\d+)", text_of(console)) == ["10", "21"]


def test_repeated_condition_is_printed_once() -> None:
    console = Console(file=io.StringIO(), width=200)
    with FollowView(console, plain_every=1e9) as view:
        for n in (1, 1, 2):
            view.show(job_update(conditions=[condition("Running", "False", "Restarting", f"incarnation {n} starts")]))
    assert text_of(console).count("incarnation 1 starts") == 1
    assert text_of(console).count("incarnation 2 starts") == 1
