"""The hooks of a synchronizer may write to the parameters in place."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partialmethod
from unittest.mock import patch

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.task.strategies.sync.model_averaging import ModelAveraging
from support.harness.gloo_group import run_on_ranks
from support.scenarios.meshes import MeshCase, start_case
from support.scenarios.strategies import JoinGroup

pytestmark = pytest.mark.torch

HOOKS = {"before_forward", "before_optimizer_step", "exchange", "merge_replicas", "commit", "reset"}


def train_with_writing_hooks(join_group: JoinGroup) -> set[str]:
    """Replace each hook with an in-place write, and take a step. Return the hooks that ran."""
    called = set[str]()

    def write(sync: ModelAveraging, *_: object, name: str, **__: object) -> None:
        sync.params[0].mul_(1.0)
        called.add(name)

    with ExitStack() as stack:
        for name in HOOKS:
            stack.enter_context(patch.object(ModelAveraging, name, partialmethod(write, name=name)))
        config = StrategyConfig(synchronization=Synchronization(method="modelAveraging", every_steps=1))
        trainer = start_case(join_group, MeshCase(1, config)).train(range(1))
        trainer.done()
    assert torch.is_grad_enabled()
    return called


def test_hooks_may_write_to_unsharded_parameters() -> None:
    """These are leaf tensors that require gradients, unlike the slices of a sharded parameter."""
    assert run_on_ranks(1, train_with_writing_hooks) == [HOOKS]
