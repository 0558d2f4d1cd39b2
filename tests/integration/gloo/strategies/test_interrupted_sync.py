"""Rollback and catch-up of methods whose replicas differ at sync points, when an exchange is interrupted."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from copy import deepcopy
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.strategies import Strategy, make_strategy
from disttrain_runtime.strategies.sync.synchronizer import StepInfo
from disttrain_runtime.task.data import Batch, training_batches
from disttrain_runtime.task.sampler import SampleOrder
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


@contextmanager
def failing_after_exchange(strategy: Strategy, finished: int) -> Iterator[None]:
    """Fail once the exchange after this many steps has changed the state, as an aborted GPU collective does."""
    synchronize = strategy.sync.synchronize

    def fail(step: StepInfo) -> None:
        synchronize(step)
        if step.finished == finished:
            raise ConnectionError

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(strategy.sync, "synchronize", fail)
        yield


@pytest.mark.parametrize("case", CASES)
def test_catch_up_equals_finished_exchange(case: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise ConnectionError

    batches = load_batches(4)
    ahead, behind = train(start(case), batches), train(start(case), batches[:-1])
    monkeypatch.setattr(behind.sync, "_average_deltas" if case == "fragments" else "_broadcast_update", fail)
    with pytest.raises(ConnectionError):
        behind.step(batches[-1])
    assert not are_equal(list(ahead.model.parameters()), list(behind.model.parameters()))
    behind.load_state_dict(ahead.state_dict())
    torch.testing.assert_close(copy_tensors(behind), copy_tensors(ahead), rtol=1e-6, atol=1e-6)
    assert copy_unsynced(behind) == copy_unsynced(ahead)


@pytest.mark.parametrize("case", CASES)
def test_rollback_restores_last_sync_point(case: str) -> None:
    batches = load_batches(5)
    strategy = train(start(case), batches[:-1])
    tensors, unsynced = copy_tensors(strategy), copy_unsynced(strategy)
    strategy.step(batches[-1])
    assert not are_equal(tensors, copy_tensors(strategy))
    strategy.rollback()
    assert are_equal(tensors, copy_tensors(strategy))
    assert copy_unsynced(strategy) == unsynced


@pytest.mark.matrix
@pytest.mark.parametrize("case", CASES)
def test_same_exchange_can_fail_twice(case: str) -> None:
    strategy, batches = start(case), load_batches(4)
    last_sync = max(step for step in range(4) if not step or strategy.is_sync_step(step))
    tensors = copy_tensors(train(strategy, batches[:last_sync]))
    for _ in range(2):
        with failing_after_exchange(strategy, 4), pytest.raises(ConnectionError):
            train(strategy, batches[last_sync:])
        strategy.join(Group(0, 1, CPU))
        strategy.rollback()
        assert are_equal(tensors, copy_tensors(strategy))


@pytest.mark.matrix
@pytest.mark.parametrize("failed_step", range(12))
def test_fragments_roll_back_from_any_step(failed_step: int) -> None:
    """The last step exchanges every fragment a second time."""
    batches, strategy = load_batches(12), start("fragments", 12)
    with failing_after_exchange(strategy, failed_step + 1), suppress(ConnectionError):
        train(strategy, batches[: failed_step + 1])
    strategy.join(Group(0, 1, CPU))
    strategy.rollback()
    train(strategy, batches[strategy.state_dict()["steps"] :])
    assert are_equal(copy_tensors(train(start("fragments", 12), batches)), copy_tensors(strategy))


@pytest.mark.parametrize("case", CASES)
def test_new_rank_starts_from_global_parameters(case: str) -> None:
    old, new = train(start(case), load_batches(4)), start(case)
    new.load_state_dict(old.state_dict())
    assert are_equal(list(old.replicated_tensors()), list(new.model.parameters()))
    assert not new.optimizer.state
    assert new.learning_rate == old.learning_rate != 0.01


@pytest.mark.parametrize("case", ["fragments", "peer's turn"])
def test_evaluation_uses_global_parameters_and_keeps_local_ones(case: str) -> None:
    batches = load_batches(8)
    strategy = train(start(case), batches[:4])
    assert not are_equal(list(strategy.model.parameters()), list(strategy.replicated_tensors()))
    assert are_equal(list(strategy.evaluation_model().parameters()), list(strategy.replicated_tensors()))
    assert are_equal(copy_tensors(train(strategy, batches[4:])), copy_tensors(train(start(case), batches)))
