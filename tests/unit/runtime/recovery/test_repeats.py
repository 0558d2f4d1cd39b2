"""Tests which steps a rank records, and with which of them it compares the steps after a restore."""

from __future__ import annotations

import os
import random
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.checkpoint import checkpoint

from disttrain_contract.losses import Precision, StepInputs, StepOutcome
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data.recorder import DataRecorder
from disttrain_runtime.recovery.repeats import history as history_module
from disttrain_runtime.recovery.repeats.check import SAMPLED_STEPS, RepeatCheck
from disttrain_runtime.recovery.repeats.history import StepHistory
from disttrain_runtime.recovery.repeats.recorder import MAX_LOSSES, OutcomeRecorder
from disttrain_runtime.recovery.repeats.sample import SAMPLE_SIZE, take_sample

pytestmark = pytest.mark.torch


def run_backward(value):
    torch.tensor(float(value), requires_grad=True).backward()


@pytest.fixture
def history(tmp_path):
    return StepHistory(tmp_path / "history", 16)


@pytest.fixture
def recorder():
    recorder = OutcomeRecorder()
    with recorder.attach():
        yield recorder


def train(history, losses, *, is_first=False, scope="job", was_damaged=False):
    """Make the steps after step 10, whose snapshot the first attempt has taken, and return the report."""
    checks = RecoveryChecks(reporter := Mock(), require_exact=False)
    checks.set_restored_step(10)
    repeats = RepeatCheck(checks, history, None, "first" if is_first else "later", scope)
    with repeats.record_steps():
        repeats.note_snapshot(10) if is_first else repeats.start_comparison("first", 10, list, was_damaged=was_damaged)
        for step, loss in enumerate(losses, 11):
            repeats.begin_step()
            run_backward(loss)
            repeats.end_step(step, [0.1], list)
            run_backward(torch.rand(()))  # An evaluation.
    repeats.report_progress(is_final=True)
    checks.publish(SoloGroup(0, 1, torch.device("cpu")))
    return reporter.report_recovery.call_args[0][0]


@pytest.mark.parametrize("was_damaged", [False, True])
def test_damaged_steps_are_no_reference(history, was_damaged):
    train(history, [1, 2, 3, 40, 50], is_first=True)
    report = train(history, [1, 2, 3, 4, 5], was_damaged=was_damaged)
    assert (report.repeated_steps, bool(report.difference), report.doubt) == (3, not was_damaged, "")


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


def test_history_opens_its_file_once(tmp_path, monkeypatch):
    history, outcomes = StepHistory(tmp_path / "history", 16), [StepOutcome(step, (1.0,)) for step in (1, 2, 3)]
    monkeypatch.setattr(os, "open", opener := Mock(wraps=os.open))
    monkeypatch.setattr(os, "close", closer := Mock(wraps=os.close))
    for outcome in outcomes:
        history.write("first", outcome)
    assert history.read("first", 0) == outcomes
    del history
    assert (opener.call_count, closer.call_count) == (1, 1)


def test_row_without_inputs_is_read(history, monkeypatch):
    """Releases up to 0.7 have written such rows."""
    encode = history_module._encode_outcome
    monkeypatch.setattr(history_module, "_encode_outcome", lambda outcome: encode(outcome)[:-20])
    history.write("first", StepOutcome(1, (1.0,), (0.1,), inputs=StepInputs(1, 2, 3, 4, 5)))
    assert history.read("first", 0) == [StepOutcome(1, (1.0,), (0.1,))]


@pytest.mark.parametrize("draw", [torch.rand, np.random.rand, random.randbytes])
def test_step_records_its_batches_and_random_states(recorder, draw):
    data = DataRecorder(Mock())

    def record(seed, batch, draws):
        data.end_load(torch.rand(3))  # An evaluation.
        for set_seed in (torch.manual_seed, np.random.seed, random.seed):
            set_seed(seed)
        recorder.begin_step()
        data.end_load(torch.tensor(batch))
        draw(5 * draws)
        recorder.end_step(1, [])
        return next(recorder.pop_outcomes()).inputs._asdict().items()

    first = record(0, 1, 1)
    others = [record(0, 1, 1), record(1, 1, 1), record(0, 2, 1), record(0, 1, 2)]
    changes = [sorted(name for name, _ in each - first) for each in others]
    assert changes == [[], ["random_after", "random_before"], ["batches"], ["random_after"]]


def test_large_step_fits_a_row(history, recorder):
    recorder.sampled_steps = 2
    weight = torch.nn.Parameter(torch.randn(1000))
    weight.grad = torch.randn(1000)
    for step in (1, 2):
        for _ in range(500):
            run_backward(1)
        torch.optim.SGD([weight]).step()
        recorder.end_step(step, [torch.tensor(0.5)] * 300, lambda: [weight])
    outcomes = list(recorder.pop_outcomes())
    for outcome in outcomes:
        history.write("first", outcome)
    assert history.read("first", 0) == outcomes
    assert (len(outcomes[0].losses), sum(outcomes[0].losses)) == (MAX_LOSSES, 500)
    assert len(outcomes[0].gradients.values) == len(outcomes[0].weights.values) == SAMPLE_SIZE


@pytest.mark.parametrize(
    ("before", "inside", "after", "expected"), [(3, 0, 0, 0), (2, 1, 0, 0), (1, 0, 1, 1), (0, 4, 0, 3)]
)
def test_losses_after_the_first_update_are_counted(recorder, before, inside, after, expected):
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.ones(1))])
    list(map(run_backward, range(before)))
    optimizer.step(lambda: list(map(run_backward, range(inside))))
    list(map(run_backward, range(after)))
    optimizer.step()
    recorder.end_step(1, [])
    assert next(recorder.pop_outcomes()).num_later_losses == expected


def test_only_steps_after_a_snapshot_are_sampled(history):
    repeats = RepeatCheck(Mock(), history, None, "first", "job")
    list_weights = Mock(return_value=[])
    repeats.note_snapshot(10)
    for step in range(11, 100):
        repeats.end_step(step, [], list_weights)
    assert list_weights.call_count == SAMPLED_STEPS


def test_sample_ignores_memory_layout_and_frozen_weights():
    weights = [torch.randn(9, size) for size in range(1, 40)]
    frozen = torch.nn.Parameter(torch.ones(5), requires_grad=False)
    expected = take_sample(weights).read()
    assert len(set(expected.values)) == SAMPLE_SIZE
    assert take_sample([frozen, *(weight.T.contiguous().T for weight in reversed(weights))]).read() == expected


def test_freed_weight_is_not_sampled():
    weight = torch.ones(100)
    weight.untyped_storage().resize_(0)
    assert take_sample([weight]).read().values == ()


def test_inner_passes_and_other_threads_are_not_recorded(recorder):
    loss = 2 * checkpoint(torch.square, torch.tensor(3.0, requires_grad=True), use_reentrant=True)
    loss.backward()
    loss.data.zero_()
    with ThreadPoolExecutor() as pool:
        pool.submit(run_backward, 7).result()
    recorder.end_step(1, [])
    assert [(each.step, each.losses) for each in recorder.pop_outcomes()] == [(1, (18.0,))]


@pytest.mark.parametrize("precision", [Precision.FULL, Precision.REDUCED])
def test_precision_follows_autocast(recorder, precision):
    with torch.autocast("cpu", enabled=precision is Precision.REDUCED):
        output = torch.nn.Linear(2, 2)(torch.ones(2))
    output.float().sum().backward()
    recorder.end_step(1, [])
    assert next(recorder.pop_outcomes()).precision is precision
