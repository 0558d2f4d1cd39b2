"""The partitioning of parameters over servers, and one server's update."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.task.strategies.sync.parameter_server.server import Server, partition_parameters
from support.scenarios.strategies import build_deterministic_task

pytestmark = pytest.mark.torch


def test_partitions_are_balanced_and_not_empty() -> None:
    sizes = [100, 10, 60, 50, 1]
    partitions = partition_parameters(sizes, 2)
    assert sorted(i for partition in partitions for i in partition) == [0, 1, 2, 3, 4]
    assert [sum(sizes[i] for i in partition) for partition in partitions] == [111, 110]
    assert len(partition_parameters([5, 5], 7)) == 2


def test_server_updates_only_its_partition() -> None:
    """The optimizer still sees all parameters, because it may treat them by shape or position."""
    shapes: list[tuple[int, ...]] = []
    task = build_deterministic_task()

    def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
        parameters = list(parameters)
        shapes.extend(tuple(p.shape) for p in parameters)
        return task.optimizer(parameters)

    first, *others = task.model.parameters()
    server = Server(replace(task, optimizer=make_optimizer), task.model, [first], None)
    assert shapes == [tuple(p.shape) for p in (first, *others)]
    for value in (1.0, 3.0):
        server.add_gradient(torch.full((first.numel(),), value))
    updated = torch.empty(first.numel())
    server.update(2, lambda value: value, updated)
    torch.testing.assert_close(updated, first.detach().reshape(-1) - 0.05 * 2.0)
    assert list(server.get_optimizer_state()["state"]) == [0]
