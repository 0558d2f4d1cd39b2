"""Tests which steps a rank records, and with which of them it compares the steps after a restore."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from disttrain_contract.losses import Precision, StepOutcome
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.repeats.check import RepeatCheck
from disttrain_runtime.recovery.repeats.history import StepHistory
from disttrain_runtime.recovery.repeats.recorder import MAX_LOSSES, OutcomeRecorder
from disttrain_runtime.torch_compat.autograd import add_backward_listener

pytestmark = pytest.mark.torch


def run_backward(value):
    torch.tensor(float(value), requires_grad=True).backward()


@pytest.fixture
def history(tmp_path):
    return StepHistory(tmp_path / "history", 16)


@pytest.fixture
def recorder():
    recorder = OutcomeRecorder()
    remove = add_backward_listener(recorder.add_losses)
    yield recorder
    remove()


def train(history, losses, *, is_first=False, scope="job"):
    """Make the steps after step 10, whose snapshot the first attempt has taken, and return the report."""
    checks = RecoveryChecks(reporter := Mock(), require_exact=False)
    checks.set_restored_step(10)
    repeats = RepeatCheck(checks, history, None, "first" if is_first else "later", scope)
    with repeats.record_losses():
        repeats.note_snapshot(10) if is_first else repeats.start_comparison("first", 10)
        for step, loss in enumerate(losses, 11):
            repeats.begin_step()
            run_backward(loss)
            repeats.end_step(step, [0.1])
            run_backward(torch.rand(()))  # An evaluation.
    repeats.report_progress(is_final=True)
    checks.publish(Mock(rank=0, is_rank_zero=True, all_gather_bytes=lambda own: [own]))
    return reporter.report_recovery.call_args[0][0]


@pytest.mark.parametrize(("num_steps", "expected"), [(1, 0), (2, 2), (100, 16)])
def test_first_steps_after_a_snapshot_are_compared(history, num_steps, expected):
    train(history, range(1, num_steps + 1), is_first=True)
    report = train(history, range(1, 200))
    assert (report.repeated_steps, report.difference) == (expected, "")


def test_wrong_attempt_does_not_confirm_the_next_one(history):
    train(history, [1, 2, 3], is_first=True)
    for _ in range(2):
        assert "step 12 on rank 0 has the loss 5 instead of 2" in train(history, [1, 5, 6]).difference


def test_steps_of_another_job_are_not_compared(history):
    train(history, [1, 2, 3], is_first=True)
    report = train(history, [1, 2, 4], scope="other job")
    assert (report.repeated_steps, report.difference) == (0, "")


def test_torn_row_is_ignored(history, tmp_path):
    outcomes = [StepOutcome(step, (1.0,)) for step in (2, 4, 6)]
    for outcome in outcomes:
        history.write("first", outcome)
    (tmp_path / "history").write_bytes((tmp_path / "history").read_bytes()[:-1])
    assert history.read("first", 0) == outcomes[:2]


def test_large_step_fits_a_row(history, recorder):
    for step in (1, 2):
        for _ in range(500):
            run_backward(1)
        recorder.end_step(step, [torch.tensor(0.5)] * 300)
    outcomes = list(recorder.pop_outcomes())
    for outcome in outcomes:
        history.write("first", outcome)
    assert history.read("first", 0) == outcomes
    assert (len(outcomes[0].losses), sum(outcomes[0].losses)) == (MAX_LOSSES, 500)


def test_inner_passes_and_other_threads_are_not_recorded(recorder):
    loss = 2 * checkpoint(torch.square, torch.tensor(3.0, requires_grad=True), use_reentrant=True)
    loss.backward()
    loss.data.zero_()
    with ThreadPoolExecutor() as pool:
        pool.submit(run_backward, 7).result()
    recorder.end_step(1, [])
    assert list(recorder.pop_outcomes()) == [StepOutcome(1, (18.0,))]


@pytest.mark.parametrize("precision", [Precision.FULL, Precision.REDUCED])
def test_precision_follows_autocast(recorder, precision):
    with torch.autocast("cpu", enabled=precision is Precision.REDUCED):
        output = torch.nn.Linear(2, 2)(torch.ones(2))
    output.float().sum().backward()
    recorder.end_step(1, [])
    assert next(recorder.pop_outcomes()).precision is precision
