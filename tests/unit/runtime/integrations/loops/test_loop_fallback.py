"""Tests which edits keep a loop's position, and where training continues without one."""

import ast
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from disttrain_contract import env
from disttrain_runtime.instrumentation.files.recorder import SaveRecorder
from disttrain_runtime.integrations.loops import fallback
from disttrain_runtime.integrations.loops.call import LoopCall
from disttrain_runtime.integrations.loops.fallback import EpochRestart, advance_counters, plan_restart, skip_items
from disttrain_runtime.integrations.loops.position import CursorPosition, LoaderPosition, LoopPosition, OpenLoopPosition
from disttrain_runtime.integrations.loops.source.rewrite import rewrite_loops
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.client import FromScript

pytestmark = pytest.mark.torch
SOURCE = "for epoch in range(3):\n    for batch in loader:\n        optimizer.step()\n"


@pytest.mark.parametrize(
    ("edited", "is_kept"),
    [
        ("import os\n" + SOURCE.replace("3", "4"), True),
        (SOURCE + "    for batch in validation:\n        model(batch)", True),
        (SOURCE.replace("for batch in", "while"), False),
        (SOURCE * 2, False),
    ],
)
def test_keys_follow_the_structure(edited, is_kept):
    old, new = (rewrite_loops(ast.parse(text), "train.py").keys() for text in (SOURCE, edited))
    assert len(old & new) == (2 if is_kept else 0)


def at(count, number=None, length=None):
    loaders = [LoaderPosition(lengths=[], length=length, record=b"", start=0)] if length else []
    return CursorPosition(count=count, number=number, loaders=loaders)


@pytest.mark.parametrize(
    ("cursors", "expected"),
    [
        ([at(2, 1), at(3, length=10)], EpochRestart(depth=1)),
        ([at(2, 1), at(10, length=10)], EpochRestart(depth=1, is_complete=True)),
        ([at(2, 1), at(10, length=10), at(1, 0)], EpochRestart(depth=1)),
        ([at(7, 6)], EpochRestart(count=7, number=7)),
        ([at(7, length=10)], EpochRestart(offset=7)),
        ([None], EpochRestart()),
    ],
)
def test_data_starts_again(cursors, expected):
    entry = SimpleNamespace(loop="", source="")
    position = LoopPosition(entry=entry, loops=[OpenLoopPosition(name="", line=1, cursor=each) for each in cursors])
    assert plan_restart(position, entry) == expected


def test_counters_continue():
    assert next(advance_counters(enumerate("ab", 1), 7)) == (8, "a")
    assert list(advance_counters(zip(range(8), "ab", strict=False), 7)) == [(7, "a")]
    assert [skip_items(iter(range(5, end)), 7, 7) for end in (7, 9)] == [[], [7]]


@pytest.mark.parametrize(("name", "is_resume"), [("scores.json", False), ("last.pt", True)])
def test_own_resume_needs_weights(tmp_path, monkeypatch, name, is_resume):
    recorder = SaveRecorder()
    recorder.earlier_steps, recorder.on_read = {str(tmp_path / name): 10}, str
    recorder.record_read(str(tmp_path / name))
    monkeypatch.setattr(fallback, "RECORDER", recorder)
    monkeypatch.setattr(fallback, "count_updates", int)
    assert fallback.has_own_resume(SimpleNamespace(is_later_call=False, has_optimizer_state=False), 0) is is_resume


@pytest.mark.parametrize(
    ("incarnation", "own_step", "expected"),
    [(1, 5, ["add_unchecked"]), (2, 5, ["add_not_restored"]), (2, 0, [])],
    ids=["first start", "restart", "no own resume"],
)
def test_own_resume_without_position_is_not_exact(monkeypatch, incarnation, own_step, expected):
    monkeypatch.setenv(env.INCARNATION, str(incarnation))
    checks = Mock(RecoveryChecks)
    call = SimpleNamespace(_session=SimpleNamespace(read_position=lambda: None, checks=checks))
    LoopCall._begin_resume(call, FromScript(step=own_step), own_step)
    description = "whatever the script's own resume leaves out (its checkpoint was the newest)"
    assert [call[:2] for call in checks.method_calls] == [(name, (description,)) for name in expected]


def test_opacus_gets_new_noise(monkeypatch):
    monkeypatch.setitem(sys.modules, "opacus", SimpleNamespace())
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        fallback.renew_privacy_noise()
        assert torch.initial_seed() != 0
