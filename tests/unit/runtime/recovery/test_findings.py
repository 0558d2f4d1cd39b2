"""Tests which states are findings, with one rank whose peers are faked, and what protects the intact state."""

import math
from unittest.mock import MagicMock

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.checkpoint.memory_file import Label
from disttrain_runtime.config import JobIdentity
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.instrumentation.observer import ScriptObserver
from disttrain_runtime.recovery.checks import review as check
from disttrain_runtime.recovery.client import FromSnapshot, PlainResume
from disttrain_runtime.recovery.damage.loss_scale import LossScale, ScaleTrend
from disttrain_runtime.recovery.damage.suspects import Vote
from disttrain_runtime.recovery.restore.find import StateFinder
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.sync.comparison import Comparison
from disttrain_runtime.recovery.tracking.records import CheckedState

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")


class Rank:
    def __init__(self, monkeypatch):
        self.weight, self.step, self.differing, self.skips_reduction = torch.ones(2), 0, (), False
        monkeypatch.setattr(
            check, "start_comparison", lambda _, numbers, *__: lambda: Comparison(numbers, frozenset(self.differing))
        )
        monkeypatch.setattr(check, "has_skipped_reduction", lambda _: self.skips_reduction)
        self.client = MagicMock(list_weights=lambda: [self.weight], list_wrappers=lambda: [torch.nn.Identity()])
        self.handler, other = MagicMock(), MagicMock(is_task=False, is_sharded=False, non_finite_step=0)
        state = CheckedState(CPU, "", other)
        self.reviewer = check.Reviewer(other, SoloGroup(0, 1, CPU), other, state, other, other, self.handler, other)
        self.divergence = self.reviewer.detector.describe_divergence = MagicMock(return_value=None)

    def train(self, change, *differing, evaluates=False, is_final=False):
        self.reviewer.begin_step(self.client)
        self.weight += change
        self.step, self.differing = self.step + 1, differing
        self.reviewer.end_step(self.client, self.step)
        self.skips_reduction |= evaluates
        self.reviewer.check_state(self.client, self.step, is_final=is_final)


@pytest.fixture
def rank(monkeypatch):
    return Rank(monkeypatch)


def test_infinity_in_first_step_and_later_nan_are_findings(rank):
    rank.train(math.inf)
    rank.train(math.nan)
    assert [call.args[0].may_be_harmless for call in rank.handler.handle.call_args_list] == [True, False]


@pytest.mark.parametrize("change", [0, 1])
def test_agreement_counts_only_after_a_change(rank, change):
    rank.train(change)
    rank.train(1, "weights")
    assert rank.divergence.called == bool(change)


@pytest.mark.parametrize(
    ("parts", "skips_reduction", "is_final", "is_excused"),
    [
        (["weights"], False, False, False),
        (["weights"], False, True, True),
        (["weights", "optimizer state"], False, True, False),
        (["weights", "optimizer state"], True, True, True),
    ],
)
def test_excused_minority(rank, parts, skips_reduction, is_final, is_excused):
    rank.train(1)
    rank.skips_reduction = skips_reduction
    rank.train(1, *parts, evaluates=True, is_final=is_final)
    assert (Vote.MAJORITY in rank.divergence.call_args.kwargs["excused"]) == is_excused


@pytest.mark.parametrize(
    ("factors", "collapses"),
    [([math.nan] * 32, True), ([math.inf] * 31 + [1], False), ([math.nan, 1] * 50, False)],
    ids=["fault", "search", "bad batches"],
)
def test_loss_scale(factors, collapses):
    weight, scaler, scale, trends = torch.ones((), requires_grad=True), torch.GradScaler("cpu"), LossScale(), []
    optimizer = torch.optim.SGD([weight])
    with scale.watch():
        for step, factor in enumerate(factors):
            optimizer.zero_grad()
            scaler.scale(weight * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            trends.append(scale.read_trend(step))
    assert (ScaleTrend.COLLAPSED in trends) == bool(trends[-1]) == collapses


def test_snapshot_precedes_damaged_save_after_resize():
    runtime, snapshots = MagicMock(), MagicMock(latest=Label(step=20, world_size=2))
    runtime.config.identity = JobIdentity(damaged_step=28)
    call = MagicMock(plain_resume=PlainResume.SCRIPT)
    finder = StateFinder(runtime, SoloGroup(0, 1, CPU), call, MagicMock(), snapshots, MagicMock())
    assert finder.find(MagicMock(), None, MagicMock(), 25, 0) == FromSnapshot(step=20, world_size=2)


@pytest.mark.parametrize("has_rule", [False, True])
def test_rule_checks_own_saves_in_a_session(has_rule):
    observer = MagicMock(_monitor=MagicMock(is_fatal=has_rule))
    ScriptObserver.check_before_save(observer)
    assert observer._check_weights.called == has_rule


@pytest.mark.parametrize("has_other_call", [False, True])
def test_repeated_call_does_not_finish_training(has_other_call):
    session = MagicMock(_snapshots=MagicMock(has_other_call=has_other_call))
    TrainingSession._release(session)
    assert session._heartbeat.mark_finished_training.called != has_other_call
