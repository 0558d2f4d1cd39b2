"""A new loader goes to a recorded batch without loading the earlier ones, with real workers."""

from __future__ import annotations

import itertools
import logging
import multiprocessing
import random
from functools import partial
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info
from torchdata.stateful_dataloader import StatefulDataLoader

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data import recorder, states
from disttrain_runtime.recovery.data.passes import IdleWorkers, has_unknown_workers
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource
from disttrain_runtime.recovery.state.rank_state import capture_rng, restore_rng

pytestmark = pytest.mark.torch

SIZE = 40
EPOCHS = 3
LOADS = multiprocessing.Value("i", 0)
PERSISTENT = {"num_workers": 2, "persistent_workers": True}


def augment(index):
    with LOADS.get_lock():
        LOADS.value += 1
    return torch.tensor([index, random.random(), np.random.rand(), torch.rand(())])


class Images(Dataset):
    def __init__(self):
        self.epoch = 0
        self.is_seeded = False
        self.generator = None

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        if not self.is_seeded:
            self.generator, self.is_seeded = np.random.default_rng(get_worker_info().seed), True
        return augment(index + self.epoch + self.generator.random())


class Hidden(Images):
    def __init__(self):
        self.counter = itertools.count()

    def __getitem__(self, index):
        return augment(next(self.counter))


class Unseeded(Images):
    def __getitem__(self, index):
        return augment(random.SystemRandom().random())


def list_shard():
    worker = get_worker_info()
    return [range(12), range(12, SIZE)][worker.id] if worker else range(SIZE)


class Stream(IterableDataset):
    def __init__(self):
        self.passes = 0

    def __iter__(self):
        self.passes += 1
        return (augment(index * self.passes) for index in list_shard())


class Rows(IterableDataset):
    def __init__(self):
        self.rest, self.passes = [], 0

    def __iter__(self):
        self.rest = self.rest or list(list_shard())
        while self.rest:
            yield augment(self.rest.pop() + self.passes)
        self.passes += 1

    def state_dict(self):
        return {"rest": np.array(self.rest), "passes": self.passes}

    def load_state_dict(self, state):
        self.rest, self.passes = state["rest"].tolist(), state["passes"]


class Offset(IterableDataset):
    """Would start every later pass at the loaded position."""

    def __init__(self):
        self.start = self.position = 0

    def __iter__(self):
        self.position = self.start
        for index in list_shard()[self.start :]:
            self.position += 1
            yield augment(index)

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.start = self.position = state["position"]


class Incomplete(Offset):
    def state_dict(self):
        return {"position": self.position // 2}


class Deferred(Offset):
    """Reports a loaded position only after its next sample."""

    def load_state_dict(self, state):
        self.start = state["position"]


class Limited(Offset):
    """Its state lacks the count of `islice`."""

    def read(self, start):
        for position in itertools.count(start):
            self.position = position + 1
            yield augment(position)

    def __iter__(self):
        samples = itertools.islice(self.read(self.start), len(list_shard()))
        self.position, self.start = self.start, 0
        return samples


class Broken(Offset):
    def load_state_dict(self, state):
        raise NotImplementedError


class Run:
    """Goes through the epochs with a new loader, from the start or from a position of another run."""

    def __init__(self, create_loader, position=None, *, limit=SIZE):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        loader = create_loader()
        self.checks = Mock(RecoveryChecks, has_restored=False)
        self.batches, self.positions = [], []
        data = DataRecorder(self.checks)
        for epoch in range(position[0] if position else 0, EPOCHS):
            loader.dataset.epoch = epoch
            if position and epoch == position[0]:
                LOADS.value = 0
                data.load(position[1])
                source = EpochSource(partial(iter, loader))
                batches = data.resume(SoloGroup(0, 1, torch.device("cpu")), loader, source).iterator
                data.finish_resume()
                restore_rng(position[2])
                self.loads = LOADS.value
            else:
                data.start_epoch(loader)
                batches = iter(loader)
            while data.batches < limit:
                data.begin_load()
                data.end_load(batch := next(batches))
                self.batches.append(batch.tolist())
                torch.rand(())
                self.positions.append((epoch, data.capture(), capture_rng()))
            assert limit < SIZE or next(batches, None) is None


def resume_repeatedly(create_loader, steps, **options):
    run, done, loads = Run(create_loader, **options), 0, []
    expected = run.batches
    for step in steps:
        run, done = Run(create_loader, run.positions[step - done - 1], **options), step
        assert run.batches == expected[step:], step
        assert [call[0] for call in run.checks.method_calls] == ["add_passed"]
        loads.append(run.loads)
    return loads


@pytest.fixture(autouse=True)
def _take_every_state(monkeypatch):
    monkeypatch.setattr(states, "_SECONDS_PER_BATCH", 60)


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
@pytest.mark.parametrize(
    ("dataset", "options"),
    [
        (Images, {"num_workers": 2, "shuffle": True}),
        (Images, PERSISTENT | {"shuffle": True}),
        (Rows, {}),
        (Rows, PERSISTENT),
        (Offset, {}),
        (Offset, {"num_workers": 2}),
    ],
)
def test_earlier_batches_are_not_loaded(kind, dataset, options):
    steps = [19, 40, 41, 60, 61, 75]  # A stream's first worker has ended in the last of these.

    assert max(resume_repeatedly(lambda: kind(dataset(), **options), steps)) <= 10


def test_second_recovery_before_all_workers_have_yielded():
    resume_repeatedly(lambda: StatefulDataLoader(Deferred(), num_workers=2), [10, 11])


def test_workers_that_have_loaded_ahead_start_the_next_epoch():
    resume_repeatedly(lambda: DataLoader(Images(), **PERSISTENT), [9, 10, 15], limit=9)


@pytest.mark.parametrize(
    ("dataset", "options"),
    [
        (Stream, PERSISTENT),
        (Hidden, {"num_workers": 2, "multiprocessing_context": "fork"}),
        (Incomplete, {}),
        (Broken, {"num_workers": 2}),
    ],
)
def test_data_without_a_usable_state_is_read_again(dataset, options, monkeypatch, caplog):
    monkeypatch.setattr(recorder, "_LOG_SECONDS", 0)
    caplog.set_level(logging.INFO, recorder.logger.name)

    resume_repeatedly(lambda: DataLoader(dataset(), **options), [60, 61])

    assert "batch 3 of 21" in caplog.text


@pytest.mark.parametrize(("kind", "workers"), [(DataLoader, 2), (StatefulDataLoader, 0), (StatefulDataLoader, 2)])
def test_limited_stream_ends_as_before(kind, workers):
    resume_repeatedly(lambda: kind(Limited(), num_workers=workers), [5, 20, 61])


def test_unseeded_data_is_not_read_again():
    create_loader = partial(DataLoader, Unseeded())

    run = Run(create_loader, Run(create_loader).positions[30])

    assert run.loads <= 10
    run.checks.add_not_restored.assert_called_once()


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_slow_state_is_taken_less_often(kind, monkeypatch):
    monkeypatch.setattr(states, "time", Mock(thread_time=itertools.count(step=180).__next__))

    assert max(resume_repeatedly(lambda: kind(Offset(), num_workers=2), [20, 21, 78])) < 20


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_recording_does_not_change_the_batches(method):
    torch.manual_seed(0)
    loader, expected = DataLoader(Images(), shuffle=True, **PERSISTENT), []
    for _ in range(EPOCHS):
        for batch in loader:
            expected.append(batch.tolist())
            torch.rand(())

    run = Run(lambda: DataLoader(Images(), shuffle=True, multiprocessing_context=method, **PERSISTENT))

    assert run.batches == expected


@pytest.mark.parametrize("count", [SIZE, 9])
def test_evaluation_workers_are_restored_or_reported(count):
    def evaluate(loader):
        DataRecorder(Mock(RecoveryChecks)).start_epoch(loader)
        return [batch.tolist() for batch in itertools.islice(loader, count)]

    old, new = (DataLoader(Images(), **PERSISTENT) for _ in range(2))
    evaluate(old)
    IdleWorkers(new).restore(IdleWorkers(old).capture())
    rng = capture_rng()

    assert has_unknown_workers(new) == (count < SIZE) == (evaluate(new) != evaluate(old))
    assert capture_rng() == rng
