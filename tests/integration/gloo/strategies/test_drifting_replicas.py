"""The state of methods whose replicas differ at sync points, across restarts and evaluations."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.task.data import Batch, training_batches
from disttrain_runtime.task.sampler import SampleOrder
from disttrain_runtime.task.strategies import Strategy, make_strategy
from support.tasks.local_sgd import build

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")
CASES = {
    "fragments": Synchronization(method="diLoCo", fragments=2, every_steps=4),
    "own turn": Synchronization(method="roundRobin", every_steps=2),
    "peer's turn": Synchronization(method="roundRobin", every_steps=2),
}


@pytest.fixture(autouse=True)
def group() -> Iterator[None]:
    with single_rank_group():
        yield


def load_batches(steps: int) -> list[Batch]:
    task = build()
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    return list(training_batches(task, order, (order.batch_slice(s, 0, 1) for s in range(steps)), CPU))


def start(case: str, steps: int = 22) -> Strategy:
    torch.manual_seed(0)
    strategy = make_strategy(StrategyConfig(synchronization=CASES[case]), build(steps), CPU)
    if case == "peer's turn":  # In a group of one, every turn would be this rank's.
        sync: Any = strategy.sync
        sync.get_sender = lambda finished: 1
        sync._broadcast_update = lambda sender: [torch.full_like(param, 0.25) for param in sync.params]
    strategy.join(Group(0, 1, CPU))
    strategy.broadcast_initial_state()
    return strategy


def train(strategy: Strategy, batches: list[Batch]) -> Strategy:
    for batch in batches:
        strategy.step(batch)
    return strategy


def copy_tensors(strategy: Strategy) -> list[Tensor]:
    """Return the local parameters, the global parameters and the moments."""
    moments = [tensor for state in strategy.optimizer.state.values() for tensor in state.values()]
    return [t.detach().clone() for t in (*strategy.model.parameters(), *strategy.replicated_tensors(), *moments)]


def copy_unsynced(strategy: Strategy) -> Any:
    return deepcopy(vars(strategy.sync)["unsynced"])


def are_equal(first: list[Tensor], second: list[Tensor]) -> bool:
    return all(torch.equal(a, b) for a, b in zip(first, second, strict=True))


@pytest.mark.parametrize("case", CASES)
def test_restart_from_any_sync_point_is_exact(case: str) -> None:
    """With fragments, the last step exchanges every one a second time. An evaluation must not affect the state."""
    batches = load_batches(12)
    expected = train(start(case, 12), batches)
    for step in filter(expected.is_sync_step, range(1, 12)):
        old, new = train(start(case, 12), batches[:step]), start(case, 12)
        old.evaluation_model()
        new.load_state_dict(old.state_dict(), old.rank_local_state())
        train(new, batches[step:])
        assert are_equal(copy_tensors(expected), copy_tensors(new)), step
        assert copy_unsynced(new) == copy_unsynced(expected)


@pytest.mark.parametrize("case", CASES)
def test_new_rank_starts_from_global_parameters(case: str) -> None:
    old, new = train(start(case), load_batches(4)), start(case)
    new.load_state_dict(old.state_dict(), old.rank_local_state(), is_added=True)
    assert are_equal(list(old.replicated_tensors()), list(new.model.parameters()))
    torch.testing.assert_close(new.optimizer.state_dict()["state"], old.optimizer.state_dict()["state"])
    assert new.learning_rate == old.learning_rate != 0.01


@pytest.mark.parametrize("case", ["fragments", "peer's turn"])
def test_evaluation_uses_global_parameters_and_keeps_local_ones(case: str) -> None:
    batches = load_batches(8)
    strategy = train(start(case), batches[:4])
    assert not are_equal(list(strategy.model.parameters()), list(strategy.replicated_tensors()))
    assert are_equal(list(strategy.evaluation_model().parameters()), list(strategy.replicated_tensors()))
    assert are_equal(copy_tensors(train(strategy, batches[4:])), copy_tensors(train(start(case), batches)))
