"""Tests that a script's own resume is undone, and that what remains of it is named."""

import sys
import time
import zlib
from types import SimpleNamespace

import pytest
import torch

from disttrain_contract import env
from disttrain_runtime.integrations.loops.initial_values import record_values, restore_values
from disttrain_runtime.training_calls.loop_common.roots import find_objects

pytestmark = pytest.mark.torch


def enter_loop(first, state, record=None):
    frame = sys._getframe()
    objects = find_objects(frame)
    result = restore_values(frame, objects, record) if record else record_values(frame, objects)
    return result, first, state


def test_plain_values_are_put_back():
    initial = SimpleNamespace(best=float("inf"), average=None, losses=[], seen=set(), counts={"a": 0})
    record = enter_loop(0, initial)[0]
    resumed = SimpleNamespace(
        best=0.25, average=torch.ones(1), losses=[0.5] * 999, seen={1}, counts={"a": 1, "b": 2}, patience=3
    )
    list_remaining, first, state = enter_loop(2, resumed, record)
    assert (first, state, list_remaining()) == (0, initial, [])


def test_values_of_the_process_stay():
    record = enter_loop(0, {"server_port": 1, "began": 5.0, "log": None, "folder": "/tmp/a"})[0]
    own = {"server_port": 2, "began": time.monotonic() // 1 - 0.123456, "log": sys.__stderr__, "folder": "/tmp/b"}
    list_remaining, _, state = enter_loop(0, dict(own), record)
    assert (state, list_remaining()) == (own, [])


def test_text_is_named_unless_it_is_loaded():
    record = enter_loop(0, {"phase": "warm-up"})[0]
    assert b"warm-up" not in zlib.decompress(record)
    list_remaining, _, state = enter_loop(0, {"phase": "decay"}, record)
    assert list_remaining() == ["enter_loop.state.phase"]
    state["phase"] = "stable"
    assert list_remaining() == []


def test_text_is_compared_only_with_the_secret_of_its_job(monkeypatch):
    records = []
    for secret in ("first", "second"):
        monkeypatch.setenv(env.JOB_SECRET, secret)
        records.append(enter_loop(0, {"phase": "warm-up"})[0])
    assert records[0] != records[1]
    assert [len(enter_loop(0, {"phase": "decay"}, record)[0]()) for record in records] == [0, 1]
