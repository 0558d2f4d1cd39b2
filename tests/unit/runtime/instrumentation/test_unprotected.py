"""Tests when training outside a session is reported, and by which process."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest
import torch
from torch.utils.checkpoint import checkpoint

from disttrain_contract import env
from disttrain_contract.features import Feature
from disttrain_contract.rank_protocol import decode_rank_message
from disttrain_runtime.instrumentation import unprotected
from disttrain_runtime.instrumentation.unprotected import MAX_WARM_UP_PASSES, TrainingDetector, WarmUp
from disttrain_runtime.rank import connection
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.torch_compat.autograd import watch_engine

pytestmark = pytest.mark.torch
TOO_MANY = MAX_WARM_UP_PASSES + 1


class Rank:
    """A connected process whose backward passes go to a detector."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.connection = connection.TaskConnection(MagicMock())
        self.model = torch.nn.Linear(2, 2)
        detector = TrainingDetector(connection.report_unprotected, lambda: 0.0)
        monkeypatch.setattr(connection, "_connection", self.connection)
        monkeypatch.setattr(connection, "_is_unprotected", False)
        monkeypatch.setattr(unprotected, "_detector", detector)
        self.patch = watch_engine(guarded(Feature.UNPROTECTED_WARNING)(detector.add_pass), when_imported)

    def train(self, passes: int) -> None:
        for _ in range(passes):
            self.model(torch.ones(2)).sum().backward()

    @property
    def reports(self) -> list[bool]:
        return [call.args[0].is_unprotected for call in self.connection.reporter.report_instrumentation.call_args_list]


@pytest.fixture
def rank(monkeypatch: pytest.MonkeyPatch) -> Iterator[Rank]:
    rank = Rank(monkeypatch)
    with rank.patch:
        yield rank


def test_training_is_reported_once_after_a_warm_up(rank: Rank) -> None:
    rank.train(MAX_WARM_UP_PASSES)
    assert rank.reports == []
    rank.train(1)
    assert rank.reports == [True]
    rank.train(TOO_MANY)
    assert rank.reports == [True]


@pytest.mark.parametrize(("times", "results"), [([500, 540], [False, True]), ([500, 510, 520], [False] * 3)])
def test_slow_steps_are_no_warm_up(times: list[float], results: list[bool]) -> None:
    assert list(map(WarmUp().add, times)) == results


def test_session_withdraws_the_report_and_restarts_the_count(rank: Rank) -> None:
    rank.train(TOO_MANY)
    rank.connection.take_over(connection.SCRIPT)
    rank.train(TOO_MANY)
    rank.connection.release()
    rank.train(MAX_WARM_UP_PASSES)
    assert rank.reports == [True, False, False]
    rank.train(1)
    assert rank.reports[3:] == [True]


def test_thread_beside_a_session_is_reported(rank: Rank) -> None:
    rank.connection.take_over(connection.SCRIPT)
    with ThreadPoolExecutor() as pool:
        pool.submit(rank.train, TOO_MANY).result()
    assert rank.reports == [False, True]


@pytest.mark.parametrize(("target", "reports"), [("weight", [True]), ("plain tensors", [True]), ("input", [])])
def test_grad_counts_unless_it_is_for_one_input(rank: Rank, target: str, reports: list[bool]) -> None:
    first, second = (torch.ones(2, requires_grad=True) for _ in range(2))
    inputs = {"weight": [rank.model.weight], "plain tensors": [first, second], "input": [first]}[target]
    for _ in range(TOO_MANY):
        torch.autograd.grad(rank.model(first * second).sum(), inputs)
    assert rank.reports == reports


def test_nested_passes_do_not_count(rank: Rank) -> None:
    value = torch.ones(2, requires_grad=True)
    for _ in range(TOO_MANY):
        value = checkpoint(rank.model, value, use_reentrant=True)
    value.sum().backward()
    assert rank.reports == []


def test_compiler_makes_no_passes_that_count(rank: Rank) -> None:
    model = rank.model
    step = torch.compile(lambda value: model(value).sum().backward(), backend="aot_eager")
    for _ in range(MAX_WARM_UP_PASSES):
        step(torch.ones(2))
    assert rank.reports == []
    step(torch.ones(2))
    assert rank.reports == [True]


def test_ignored_block_does_not_count(rank: Rank) -> None:
    with unprotected.ignore_training():
        rank.train(TOO_MANY)
    rank.train(MAX_WARM_UP_PASSES)
    assert rank.reports == []


def test_gradients_of_lightning_test_do_not_count(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> None:
    from disttrain_runtime.integrations import lightning

    class Trainer:
        state = SimpleNamespace(fn="test")

        def _run(self, model: Rank, ckpt_path: None = None) -> None:
            model.train(TOO_MANY)

    # These would change the whole process.
    monkeypatch.setattr(lightning.script_group, "install", lambda: None)
    monkeypatch.setattr(lightning, "make_saves_atomic", lambda _: None)
    monkeypatch.setattr(lightning, "_attached", set())
    lightning._attach(SimpleNamespace(__name__="toy_lightning", Trainer=Trainer))
    Trainer()._run(rank)
    assert rank.reports == []


def test_steps_without_gradients_count() -> None:
    report = MagicMock()
    detector = TrainingDetector(report, lambda: 0.0)
    for _ in range(MAX_WARM_UP_PASSES):
        detector.add_pass(())
        detector.add_step()
    assert not report.called
    detector.add_step()
    assert report.call_count == 1


@pytest.mark.parametrize(("has_rank", "reports"), [(False, [True]), (True, [])])
def test_helper_neither_reports_nor_becomes_the_rank(tmp_path, has_rank: bool, reports: list[bool]) -> None:
    heartbeat, pipe = tmp_path / "heartbeat", tmp_path / "pipe"
    pipe.touch()
    variables = {**os.environ, env.HEARTBEAT_FILE: str(heartbeat), env.REPORT_PIPE: str(pipe)}
    program = "from disttrain_runtime.rank.connection import *; report_unprotected(); assert not get_connection()"
    with heartbeat.open("w") as file:
        if has_rank:
            fcntl.lockf(file, fcntl.LOCK_EX)
        subprocess.run([sys.executable, "-c", program], env=variables, check=True)
    assert [decode_rank_message(line)[1].is_unprotected for line in pipe.read_bytes().splitlines()] == reports
