"""What the strategies' benchmark measures is our own loop: it has to fit it."""

from __future__ import annotations

from functools import partial

import pytest

pytest.importorskip("torch")

import torch
from benchmarks.strategies import loop

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


def test_a_benchmark_hears_of_every_step_before_it_is_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "make_deterministic", lambda: None)  # other tests run in this process, too
    heard: list[int] = []
    training = loop.Loop(partial(build_deterministic_task, steps=3), StrategyConfig(), buddy_every=0)
    with single_rank_group():
        training.group = Group(0, 1, torch.device("cpu"))
        training.run(heard.append)
    assert heard == [0, 1, 2]
