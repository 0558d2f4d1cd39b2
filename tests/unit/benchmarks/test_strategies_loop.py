"""The benchmark's wrapper still fits the runtime's training loop."""

from __future__ import annotations

from functools import partial

import pytest

pytest.importorskip("torch")

import torch

from benchmarks.strategies import loop
from disttrain_contract.env import SHARD_FILES
from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


def test_callback_runs_before_every_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "make_deterministic", lambda: None)  # It would affect other tests in this process.
    monkeypatch.setenv(SHARD_FILES, "")  # The loop sets it.
    steps: list[int] = []
    training = loop.InstrumentedLoop(partial(build_deterministic_task, steps=3), StrategyConfig())
    with single_rank_group():
        training.group = Group(0, 1, torch.device("cpu"))
        training.run(steps.append)
    assert steps == [0, 1, 2]
    assert training.trainer._runtime.shard_files, "the cost of recovery is measured too"
