"""Recording leaves unusual loaders as they are, and a recovery reports what it cannot restore in them."""

from __future__ import annotations

import random
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torch.utils.data.dataloader import _MultiProcessingDataLoaderIter
from torchdata.stateful_dataloader import StatefulDataLoader

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.integrations.loops.cursor import LoaderPass
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data import attributes
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource

pytestmark = pytest.mark.torch


class Noisy(Dataset):
    def __len__(self):
        return 6

    def __getitem__(self, index):
        return index, random.random()


class Nested(IterableDataset):
    def __init__(self):
        self.loader = StatefulDataLoader(Noisy(), num_workers=1)

    def __iter__(self):
        yield from self.loader

    def state_dict(self):
        return self.loader.state_dict()

    def load_state_dict(self, state):
        self.loader.load_state_dict(state)


def read_private_method(iterate):
    return iterate(DataLoader(Noisy(), num_workers=1))._next_data()


def read_iterator_subclass(iterate):
    class Values(_MultiProcessingDataLoaderIter):
        def _next_data(self):
            return super()._next_data()[1]

    class Loader(DataLoader):
        def _get_iterator(self):
            return Values(self)

    return list(iterate(Loader(Noisy(), num_workers=1)))


def read_nested_loader(iterate):
    return list(iterate(DataLoader(Nested())))


def read_replaced_workers(iterate):
    loader = DataLoader(Noisy(), num_workers=1, persistent_workers=True)
    list(iterate(loader))
    iterate(loader)
    loader._iterator = None
    return list(iterate(loader))


@pytest.mark.parametrize(
    "read", [read_private_method, read_iterator_subclass, read_nested_loader, read_replaced_workers]
)
def test_batches_are_unchanged(read):
    torch.manual_seed(0)
    expected = read(iter)
    torch.manual_seed(0)

    assert read(LoaderPass) == expected


@pytest.mark.parametrize("kind", [DataLoader, StatefulDataLoader])
def test_collective_state_is_not_taken(kind):
    dist = Mock()

    class Gathering(IterableDataset):
        load_state_dict = Mock()

        def __iter__(self):
            return iter(range(6))

        def state_dict(self):
            return self.collect()

        def collect(self):
            dist.all_gather_object()
            return {}

    list(LoaderPass(kind(Gathering())))

    dist.all_gather_object.assert_not_called()


def test_state_that_holds_the_samples_is_taken_once():
    class Store(Noisy):
        state_dict = Mock(return_value={"samples": torch.zeros(100_000)})
        load_state_dict = Mock()

    list(LoaderPass(DataLoader(Store())))

    Store.state_dict.assert_called_once()


def test_unreadable_generator_does_not_end_the_pass(monkeypatch):
    monkeypatch.setattr(attributes, "encode_generator", Mock(side_effect=RuntimeError))

    assert len(list(LoaderPass(DataLoader(Noisy(), generator=torch.Generator())))) == 6


def read_pass(loader):
    list(batches := LoaderPass(loader))
    return batches


def test_unordered_loader_is_reported():
    loader = DataLoader([0] * 6, num_workers=2, in_order=False)
    recorder = DataRecorder(checks := Mock(RecoveryChecks))
    recorder.load(read_pass(loader).recorder.capture())

    recorder.resume(SoloGroup(0, 1, torch.device("cpu")), loader, EpochSource(loader.__iter__))

    assert "in_order=False" in checks.add_unchecked.call_args.args[0]


@pytest.mark.parametrize("workers", [0, 1])
def test_other_augmentation_of_running_workers_is_reported(workers):
    loader = DataLoader(Noisy(), num_workers=workers)
    old, new = read_pass(loader), read_pass(loader)
    recorder = DataRecorder(checks := Mock(RecoveryChecks))
    recorder.load(old.recorder.capture())

    recorder.resume_in_place(loader, new, new.recorder)

    assert checks.add_not_restored.call_count == workers
