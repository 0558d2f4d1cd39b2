"""Whole jobs continue the runs that earlier releases have stored. The cases of scripts are in `gloo/scripts`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from disttrain_runtime.task.strategies.privacy.accountant import Span, compute_epsilon
from support.harness.local_run import LocalRun, find_condition
from support.stored_runs import RELEASES, STEPS, assert_continued, find_stored_step, unpack

pytestmark = pytest.mark.torch


def run_again(folder: Path, *options: str) -> LocalRun:
    with LocalRun(folder, snapshot_steps=None, cli=["-f", "job.json", *options]) as run:
        run.wait()
    assert run.exit_code == 0
    return run


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("case", ["task-unfinished", "loop-bucket", "loop-unfinished", "loop-snapshot"])
def test_unfinished_run_continues(tmp_path: Path, release: str, case: str) -> None:
    folder = unpack(release, case, tmp_path)
    step = find_stored_step(folder)
    assert step < STEPS
    name = "job" if case == "loop-bucket" else "renamed"  # In a bucket, the directory's name selects the run.
    (folder / "job").rename(folder / name)
    run = run_again(folder, "--output-dir", name)
    assert_continued(run.log, release, case.partition("-")[0], step)
    assert find_condition(run.wait(), "RecoveryExact")["status"] != "False"


@pytest.mark.parametrize("release", RELEASES)
def test_finished_task_is_not_trained_again(tmp_path: Path, release: str) -> None:
    run = run_again(unpack(release, "task-finished", tmp_path), "--checkpoint-resume", "Always")
    assert_continued(run.log, release, "task", STEPS)


@pytest.mark.parametrize("release", RELEASES)
def test_private_task_continues_its_ledger(tmp_path: Path, release: str) -> None:
    folder = unpack(release, "private-unfinished", tmp_path)
    step = find_stored_step(folder)
    (stored,) = (Span(**span) for span in json.loads((folder / "job/privacy.json").read_text())["spans"])
    run = run_again(folder)
    assert 0 < step < STEPS and run.log.count("forward pass\n") == STEPS - step
    spans = [Span(**span) for span in json.loads((folder / "job/privacy.json").read_text())["spans"]]
    assert stored in spans and [(each.first, each.end) for each in spans if each != stored] == [(step, STEPS)]
    assert run.status["progress"]["metrics"]["epsilon"] == pytest.approx(compute_epsilon(spans, 1e-5), rel=1e-3)
