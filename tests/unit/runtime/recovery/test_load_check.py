"""Tests of which differences after a load stop training, and which are only reported."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

import torch
from disttrain_runtime.recovery.load_check import LoadCheck
from torch import nn

pytestmark = pytest.mark.torch


def load(target, state) -> LoadCheck:
    check = LoadCheck()
    with check.compare("x", target, state):
        target.load_state_dict(state)
    return check


def test_hook_that_changes_the_given_state_is_a_mismatch():
    module = nn.BatchNorm1d(2)
    module.register_load_state_dict_pre_hook(lambda _, state, *rest: state["running_var"].zero_())
    assert load(module, nn.BatchNorm1d(2).state_dict()).weights == ["x.running_var"]


def test_cast_of_optimizer_state_is_only_reported():
    optimizer = torch.optim.SGD(nn.Linear(2, 2).bfloat16().parameters(), momentum=0.9)
    check = load(optimizer, {**optimizer.state_dict(), "state": {0: {"momentum_buffer": torch.rand(2, 2)}}})
    assert (check.optimizer_state, check.not_restored) == ([], ["the dtype of x.state.0.momentum_buffer"])


def test_changed_hyperparameter_is_only_reported():
    optimizer = torch.optim.SGD(nn.Linear(2, 2).parameters(), lr=1)
    optimizer.register_load_state_dict_post_hook(lambda _: optimizer.param_groups[0].update(lr=2))
    check = load(optimizer, optimizer.state_dict())
    assert (check.optimizer_state, check.not_restored) == ([], ["x.param_groups.0.lr"])
