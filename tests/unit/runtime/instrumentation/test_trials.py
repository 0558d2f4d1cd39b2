"""What the observer reports about the end of a script: its trials, its GPUs and whether its result is stored."""

from unittest.mock import MagicMock

import pytest
import torch

from disttrain_contract import env
from disttrain_contract.messages import RESULT_NOT_STORED, CheckpointProblem, Finding, Trials
from disttrain_runtime.agent.reporting.reports import RankReports
from disttrain_runtime.instrumentation import atomic_save, gpus, observer

pytestmark = pytest.mark.torch


class Script:
    """Calls the observer as the optimizer's hooks do, and collects its messages as the agent does."""

    def __init__(self):
        self.connection = MagicMock(is_taken_over=True)
        self.connection.reporter.checkpoint_problem = None
        self.connection.heartbeat.step = 1
        monitor = observer.WeightMonitor(self.connection, is_fatal=False)
        self.observer = observer.ScriptObserver(self.connection, monitor, MagicMock())
        self.optimizers = []

    def train(self, *factors, models=()):
        """Train one model for each factor of the loss, in alternation."""
        models = models or [torch.nn.Linear(2, 2) for _ in factors]
        optimizers = [torch.optim.SGD(model.parameters(), 0.1) for model in models]
        self.optimizers += optimizers
        for _ in range(2):
            for model, optimizer, factor in zip(models, optimizers, factors, strict=True):
                optimizer.zero_grad()
                (factor * model(torch.ones(2))).sum().backward()
                self.observer.begin_update(optimizer)
                optimizer.step()
                self.observer.end_update(optimizer)
            self.connection.on_review(True)
        return models

    def finish(self):
        self.observer.finish()
        reports = RankReports()
        for call in self.connection.reporter.report_observation.call_args_list:
            reports = reports.with_message(0, call.args[0])
        return reports


@pytest.fixture
def script(monkeypatch):
    monkeypatch.setattr(observer, "activity", MagicMock())
    monkeypatch.setattr(observer, "RECORDER", MagicMock(is_saving=False))
    monkeypatch.delattr("sys.last_value", raising=False)
    return Script()


NAN = float("nan")


@pytest.mark.parametrize(
    ("trials", "has_finite_trial"),
    [([(1,), (NAN,)], True), ([(NAN,), (1,)], True), ([(NAN,), (NAN,)], False), ([(NAN,)], False), ([(1, NAN)], False)],
)
def test_sweep_needs_a_finite_trial(script, trials, has_finite_trial):
    for factors in trials:
        script.train(*factors)
    reports = script.finish()
    assert not reports.finding.may_be_harmless and reports.has_finite_trial == has_finite_trial


@pytest.mark.parametrize(("first", "is_reset", "has_finite_trial"), [(1, False, False), (1, True, True)])
def test_later_stage_is_no_trial(script, first, is_reset, has_finite_trial):
    (model,) = script.train(first)
    script.observer.discard(script.optimizers[0])
    if is_reset:
        model.reset_parameters()
    script.train(NAN, models=[model])
    assert script.finish().has_finite_trial == has_finite_trial


@pytest.mark.parametrize(("other", "has_finite_trial"), [("train.py", True), ("pretrain.py", False)])
def test_processes_of_one_script_are_a_sweep(other, has_finite_trial):
    reports = RankReports().with_message(0, Trials(script=other, pid=1, count=1, has_finite=True))
    assert reports.with_message(0, Trials(script="train.py", pid=2, count=1)).has_finite_trial == has_finite_trial


def test_nan_replaces_a_harmless_finding(script):
    (model,) = script.train(1)
    for value in (float("-inf"), NAN):
        model.bias.data[0] = value
        script.connection.on_review(True)
    calls = script.connection.reporter.report_observation.call_args_list
    assert [call.args[0].may_be_harmless for call in calls if isinstance(call.args[0], Finding)] == [True, False]
    assert not script.finish().finding.may_be_harmless


@pytest.mark.parametrize(("name", "is_lost"), [("metrics.json", True), ("model.onnx", False)])
def test_result_is_lost_unless_the_script_has_saved_it(script, tmp_path, monkeypatch, name, is_lost):
    monkeypatch.setenv(env.JOB_DIR, str(tmp_path))
    script.train(1)
    script.connection.reporter.checkpoint_problem = CheckpointProblem(step=2, reason="DiskFull", message="it is full")
    (tmp_path / name).write_text("contents")
    problem = script.finish().checkpoint_problem
    assert (problem is not None and problem.reason == RESULT_NOT_STORED) == is_lost


@pytest.mark.parametrize("writer", ["_SAVE", "_SERIALIZE"])
@pytest.mark.parametrize(("folder", "is_result"), [("out", True), ("checkpoints/call-0001/.writing-2", False)])
def test_part_of_a_failed_checkpoint_is_no_result(tmp_path, monkeypatch, writer, folder, is_result):
    monkeypatch.setattr(observer, "note_save", note_save := MagicMock())
    monkeypatch.setattr(atomic_save, "when_imported", lambda _, attach: attach(None))
    for name in ("_SAVE", "_SERIALIZE"):
        monkeypatch.setattr(atomic_save, name, MagicMock())
    atomic_save.install()
    wrapper = getattr(atomic_save, writer).install.call_args.args[0]
    (tmp_path / folder).mkdir(parents=True)
    wrapper(torch.save, {"weight": torch.ones(2)}, str(tmp_path / folder / "model.bin"))
    assert (tmp_path / folder / "model.bin").exists() and note_save.called == is_result


@pytest.mark.parametrize(("count", "is_available", "exits"), [(2, False, True), (2, True, False), (0, False, False)])
def test_script_that_cannot_see_its_gpus_fails(monkeypatch, count, is_available, exits):
    monkeypatch.setattr("disttrain_runtime.distributed.rendezvous.count_visible_gpus", lambda _: count)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: is_available)
    monkeypatch.setattr(gpus, "exit_rank", exit_rank := MagicMock())
    gpus.exit_without_gpu()
    assert ("can use none of them" in str(exit_rank.call_args)) == exits
