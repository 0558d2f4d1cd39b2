"""The arguments of `protect`, its use outside a job, and the position of its loader."""

from __future__ import annotations

import gc
import itertools
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from disttrain_runtime import protect
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.errors import PositionError, UsageError
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects
from disttrain_runtime.training_calls.protect.loader import EpochPosition, TrainingLoader
from disttrain_runtime.training_calls.protect.usage import UsageCheck

pytestmark = pytest.mark.torch


def create_loader() -> DataLoader:
    return DataLoader(TensorDataset(torch.arange(8)), shuffle=True, generator=torch.Generator().manual_seed(0))


class NeedsLogger:
    def state_dict(self) -> dict:
        return {}

    def load_state_dict(self, state: dict, logger: object) -> None:
        pass


@pytest.mark.parametrize(
    ("objects", "message"),
    [
        ({"step": 3}, "cannot restore step in place"),
        ({"batches": iter([1])}, "Pass the loader itself"),
        ({"data": TensorDataset(torch.ones(1))}, "Pass the DataLoader instead"),
        ({"train": create_loader(), "test": create_loader()}, r"several loaders \(train, test\)"),
        ({"state": NeedsLogger()}, r"cannot call state.load_state_dict\(state\)"),
    ],
)
def test_bad_argument_is_refused(objects: dict, message: str) -> None:
    with pytest.raises(UsageError, match=message):
        protect(model=nn.Linear(1, 1), **objects)


def test_call_without_model_is_refused() -> None:
    with pytest.raises(UsageError, match="no module with trainable parameters"):
        protect(loader=create_loader())


def test_outside_a_job_it_only_counts() -> None:
    loader, state = create_loader(), torch.get_rng_state()
    model = nn.Linear(1, 1)
    torch.set_rng_state(state)
    with protect(model=model, loader=loader) as session:
        assert type(iter(loader)).__module__ == "torch.utils.data.dataloader"
        session.end_step()
        session.end_step(torch.ones(1))
    assert (session.step, session.epoch, session.batch, session.is_finished) == (2, 0, 0, False)
    assert torch.equal(torch.get_rng_state(), state)


def test_epoch_needs_a_loader() -> None:
    with protect(model=nn.Linear(1, 1), loader=[1, 2]) as session, pytest.raises(UsageError, match="needs a loader"):
        _ = session.epoch


def test_session_is_used_only_inside_its_block() -> None:
    session = protect(model=nn.Linear(1, 1))
    with pytest.raises(UsageError, match="session.step was used before its block"):
        _ = session.step
    with session:
        with pytest.raises(UsageError, match="entered twice"), protect(model=nn.Linear(1, 1)):
            pass
        with pytest.raises(UsageError, match=r"a tensor of shape \[2\]"):
            session.end_step(torch.ones(2))
        errors = []
        thread = threading.Thread(target=lambda: errors.append(pytest.raises(UsageError, session.end_step)))
        thread.start()
        thread.join()
        assert "another thread" in str(errors[0].value)
    with pytest.raises(UsageError, match="after its block"):
        session.end_step()


class Listener:
    """Captures the position at each first request after a step, as the call does."""

    def __init__(self, followed: TrainingLoader) -> None:
        self.followed = followed
        self.positions: dict[int, EpochPosition] = {}
        self.step = self.num_seeks = 0

    def end_step(self) -> None:
        self.followed.end_step()
        self.step += 1

    def begin_load(self, *, has_steps: bool, is_at_end: bool) -> None:
        if has_steps:
            self.positions.setdefault(self.step, self.followed.capture())

    def end_pass(self) -> None:
        pass

    def signal_progress(self) -> None:
        pass

    def restore_around(self, seek: Callable[[], Iterator[Any]]) -> Iterator[Any]:
        self.num_seeks += 1
        return seek()


@contextmanager
def follow(loader: Any, position: EpochPosition | None = None) -> Iterator[Listener]:
    checks = RecoveryChecks(Reporter(None, time.monotonic), require_exact=False)
    listener = Listener(TrainingLoader(loader, checks, SoloGroup(0, 1, torch.device("cpu"))))
    if position is not None:
        listener.followed.restore(position)
    with listener.followed.follow(listener):
        yield listener


def train(listener: Listener, batches: Any) -> list[int]:
    seen = []
    for (batch,) in batches:
        seen.append(int(batch))
        listener.end_step()
    return seen


def record_epochs(create: Callable[[], Any] = create_loader) -> tuple[list[int], dict[int, EpochPosition]]:
    loader = create()
    with follow(loader) as listener:
        return [item for _ in range(3) for item in train(listener, loader)], listener.positions


class Shuffler:
    """A library's loader that is not torch's."""

    def __init__(self) -> None:
        self.generator = torch.Generator().manual_seed(0)

    def __iter__(self) -> Iterator[tuple[torch.Tensor]]:
        yield from zip(torch.randperm(8, generator=self.generator))


@pytest.mark.parametrize("create", [create_loader, Shuffler])
@pytest.mark.parametrize("step", [9, 11, 16])
def test_resumed_pass_yields_the_remaining_batches(create: Callable[[], Any], step: int) -> None:
    seen, positions = record_epochs(create)
    assert seen == [int(batch) for loader in [create()] for _ in range(3) for (batch,) in loader]
    assert (positions[step].epoch, positions[step].batches) == (1, step - 8)
    loader = create()
    with follow(loader, positions[step]) as listener:
        assert train(listener, loader) + train(listener, loader) == seen[step:]
        assert listener.followed.capture().epoch == 3


@pytest.mark.parametrize("done", [1, 2, 7])
def test_trainer_may_skip_the_done_batches_itself(done: int) -> None:
    seen, positions = record_epochs()
    loader = create_loader()
    with follow(loader, positions[8 + done]) as listener:
        assert train(listener, itertools.islice(loader, done, None)) + train(listener, loader) == seen[8 + done :]


def test_trainer_that_skips_too_few_batches_fails() -> None:
    loader = create_loader()
    with follow(loader, record_epochs()[1][13]) as listener, pytest.raises(PositionError, match="not all batches"):
        train(listener, itertools.islice(loader, 2, None))


def test_look_at_a_batch_does_not_use_up_the_position() -> None:
    seen, positions = record_epochs()
    loader = create_loader()
    with follow(loader, positions[11]) as listener:
        next(iter(loader))
        assert train(listener, loader) == seen[11:16]
        assert listener.num_seeks == 2


def test_pass_without_steps_is_no_epoch() -> None:
    loader = create_loader()
    with follow(loader) as listener:
        train(listener, loader)
        list(loader)
        train(listener, itertools.islice(loader, 3))
    assert [(each.epoch, each.batches) for each in listener.positions.values()][-3:] == [(0, 8), (1, 1), (1, 2)]


def test_evaluation_after_an_empty_rest_is_no_early_pass() -> None:
    loader = create_loader()
    with follow(loader, record_epochs()[1][16]) as listener:
        assert train(listener, loader) == []
        list(loader)
        train(listener, loader)
        assert not listener.followed.has_early_pass


def test_dropped_iterator_is_freed() -> None:
    loader = create_loader()
    gc.disable()
    try:
        with follow(loader) as listener:
            batches = iter(loader)
            train(listener, itertools.islice(batches, 2))
            real = weakref.ref(vars(batches)["_iterator"])
            del batches
            assert real() is None
            assert (listener.followed.capture().epoch, listener.followed.capture().batches) == (1, 0)
    finally:
        gc.enable()


def test_step_that_trains_another_model_is_refused() -> None:
    check = UsageCheck(LoopObjects({}, models={"model": nn.Linear(1, 1)}), {}, None, pytest.fail)
    check.add_backward(nn.Linear(1, 1)(torch.ones(1)))
    with pytest.raises(UsageError, match="trained none of the modules"):
        check.end_step()


def test_step_without_the_loader_is_refused() -> None:
    with follow(create_loader()) as listener, pytest.raises(UsageError, match="taken no batch"):
        listener.end_step()
        UsageCheck(LoopObjects({}), {}, listener.followed, pytest.fail).end_step()


@pytest.mark.parametrize("ahead", [0, 1])
def test_reading_ahead_is_reported(ahead: int) -> None:
    loader, problems = create_loader(), []
    with follow(loader) as listener:
        check = UsageCheck(LoopObjects({}), {}, listener.followed, lambda lost, *_: problems.append(lost))
        batches = iter(loader)
        for count in (2 + ahead, 2, 2):
            list(itertools.islice(batches, count))
            listener.end_step()
            check.end_step()
    assert problems == ["the batches that the loop reads ahead"] * ahead


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda loader: next(iter(loader)) and iter(loader), []),
        (lambda loader: list(loader) and iter(loader), ["the result of a pass over the loader before the first step"]),
        (lambda loader: zip(loader, loader, strict=True), ["the position of a second iterator over the loader"]),
    ],
    ids=["peek", "early-pass", "two-passes"],
)
def test_further_passes_are_reported(read: Callable[[Any], Any], expected: list[str], is_resumed: bool) -> None:
    loader, problems = create_loader(), []
    with follow(loader, record_epochs()[1][13] if is_resumed else None) as listener:
        batches = read(loader)
        next(batches)
        listener.end_step()
        UsageCheck(LoopObjects({}), {}, listener.followed, lambda lost, *_: problems.append(lost)).end_step()
    assert problems == expected


@pytest.mark.parametrize("is_passed", [True, False])
def test_scheduler_that_was_left_out_is_reported(is_passed: bool) -> None:
    optimizer, callbacks, problems = torch.optim.SGD(nn.Linear(1, 1).parameters()), [SimpleNamespace()], []
    arguments = {"optimizer": optimizer} | ({"callbacks": callbacks} if is_passed else {})
    check = UsageCheck(LoopObjects({}, [optimizer]), arguments, None, lambda lost, *_: problems.append(lost))
    callbacks[0].scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
    check.end_step()
    assert problems == ([] if is_passed else ["the state of a StepLR that protect() has not got"])
