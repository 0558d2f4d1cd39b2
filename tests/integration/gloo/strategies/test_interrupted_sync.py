"""The group breaks while one rank has the new common model already and another has not: what the latter makes of it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import astuple

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.strategy import StrategyConfig, Synchronization
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.strategies.sync import diloco as di_lo_co
from disttrain_runtime.strategies.sync.diloco import DiLoCo
from disttrain_runtime.strategies.sync.global_params import CommonModel
from disttrain_runtime.strategies.sync.round_robin import RoundRobin
from disttrain_runtime.trainer.data import Batch, training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.tasks.local_sgd import build

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")


class SomebodyElsesTurn(RoundRobin):
    """In a group of one every turn is one's own."""

    def turn(self, finished: int) -> int:
        return 1

    def _tell(self) -> list[torch.Tensor]:
        return [torch.full_like(p, 0.25) for p in self.live]


KINDS = {
    "a fragment": (DiLoCo, {"fragments": 2, "every_steps": 4}),
    "own turn": (RoundRobin, {"every_steps": 2}),
    "another's turn": (SomebodyElsesTurn, {"every_steps": 2}),
}


@pytest.fixture(autouse=True)
def group() -> Iterator[None]:
    with single_rank_group():
        yield


def batches(steps: int) -> list[Batch]:
    task = build()
    order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
    return list(training_batches(task, order, (order.batch_slice(s, 0, 1) for s in range(steps)), CPU))


def made(kind: str, steps: int = 22) -> CommonModel:
    technique, chosen = KINDS[kind]
    torch.manual_seed(0)
    found = technique(build(steps), StrategyConfig(synchronization=Synchronization(**chosen)), CPU)
    found.join(Group(0, 1, CPU))
    found.broadcast_initial_state()
    return found


def values(strategy: CommonModel) -> list[torch.Tensor]:
    moments = [t for s in strategy.optimizer.state.values() for t in s.values()]
    return [*strategy.live, *strategy.common, *moments]


def broken(*_: object, **__: object) -> None:
    raise ConnectionError


@pytest.mark.parametrize("kind", KINDS)
def test_it_comes_to_the_same_as_if_it_had_seen_the_end_of_the_exchange(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Step 3 is the last before a meeting: both make it, one of them does not hear what came of the exchange."""
    ahead, behind = made(kind), made(kind)
    *before, last = batches(4)
    for batch in before:
        ahead.step(batch)
        behind.step(batch)
    ahead.step(last)
    monkeypatch.setattr(di_lo_co, "weighted_sum", broken)
    monkeypatch.setattr(behind, "_tell", broken, raising=False)
    with pytest.raises(ConnectionError):
        behind.step(last)
    assert not all(torch.equal(a, b) for a, b in zip(ahead.live, behind.live, strict=True))
    behind.load_state_dict(ahead.state_dict())
    for a, b in zip(values(ahead), values(behind), strict=True):
        torch.testing.assert_close(a, b, rtol=1e-6, atol=1e-6)
    assert ahead.untold == behind.untold


@pytest.mark.parametrize("kind", KINDS)
def test_undone_it_is_as_at_the_last_meeting(kind: str) -> None:
    strategy = made(kind)
    for batch in batches(4):
        strategy.step(batch)
    met, untold = [v.detach().clone() for v in values(strategy)], [astuple(s) for s in strategy.untold]
    strategy.step(batches(5)[-1])
    assert not all(torch.equal(a, b) for a, b in zip(met, values(strategy), strict=True))
    strategy.rollback()
    assert all(torch.equal(a, b) for a, b in zip(met, values(strategy), strict=True))
    assert [astuple(s) for s in strategy.untold] == untold


@pytest.mark.parametrize("kind", KINDS)
def test_an_exchange_of_which_nothing_came_may_break_off_again(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Between GPUs that shows when the new common model is made already."""
    strategy = made(kind)
    *before, last = batches(4)
    since = max(step for step in range(4) if not step or strategy.is_sync_step(step))
    for batch in before[:since]:
        strategy.step(batch)
    met = [v.detach().clone() for v in values(strategy)]
    whole = strategy.come_together
    monkeypatch.setattr(strategy, "come_together", lambda: broken(whole()) if strategy.finished == 4 else whole())
    for _ in range(2):
        for batch in before[since:]:
            strategy.step(batch)
        with pytest.raises(ConnectionError):
            strategy.step(last)
        strategy.join(Group(0, 1, CPU))
        strategy.rollback()
        assert all(torch.equal(a, b) for a, b in zip(met, values(strategy), strict=True))


@pytest.mark.parametrize("aborted_step", range(12))
def test_fragments_go_back_to_their_last_meeting_from_wherever_they_are(
    aborted_step: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Behind the exchange of this step. In the last one fragments have a second turn."""
    quiet, strategy, steps = made("a fragment", 12), made("a fragment", 12), batches(12)
    for batch in steps:
        quiet.step(batch)
    for batch in steps[:aborted_step]:
        strategy.step(batch)
    with monkeypatch.context() as patch, suppress(ConnectionError):
        whole = strategy.come_together
        patch.setattr(strategy, "come_together", lambda: broken(whole()))
        strategy.step(steps[aborted_step])
    strategy.join(Group(0, 1, CPU))
    strategy.rollback()
    for batch in steps[strategy.finished :]:
        strategy.step(batch)
    assert all(torch.equal(a, b) for a, b in zip(values(quiet), values(strategy), strict=True))


@pytest.mark.parametrize("kind", KINDS)
def test_a_new_rank_begins_at_the_common_model(kind: str) -> None:
    old, new = made(kind), made(kind)
    for batch in batches(4):
        old.step(batch)
    new.load_state_dict(old.state_dict())
    assert all(torch.equal(a, b) for a, b in zip(old.common, new.live, strict=True))
    assert not new.optimizer.state
    assert new.optimizer.param_groups[0]["lr"] == old.optimizer.param_groups[0]["lr"] != 0.01
