"""Tests that changed samples of a dataset are noticed, and that shuffles and caches are not."""

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from disttrain_runtime.recovery.data import members
from disttrain_runtime.recovery.data.members import DatasetMembers

pytestmark = pytest.mark.torch


class Labeled(Dataset):
    def __init__(self):
        self.tensor, self.array, self.numbers, self.later = torch.zeros(4), np.zeros(4), [0] * 4, None
        self.order = torch.arange(4)

    def __len__(self):
        return 4

    def __getitem__(self, index):
        sample = {}
        sample["label"] = self.tensor[self.order[index]]
        return sample


class Cached(Labeled):
    def __getitem__(self, index):
        return self.load(index)

    def load(self, index):
        self.array[index] = 1


@pytest.fixture(autouse=True)
def take_this_module_for_a_script(monkeypatch):
    monkeypatch.setattr(members, "is_script_module", lambda name: name == __name__)


def find_lost(build, change):
    dataset = build()
    old, new = (DatasetMembers({"loader": DataLoader(Subset(each, range(4)))}) for each in (dataset, build()))
    change(dataset)
    return [name.rpartition(".")[2] for name in new.select_different(old.digest_changed())]


@pytest.mark.parametrize(
    ("change", "lost"),
    [
        (lambda data: data.tensor.add_(1), ["tensor"]),
        (lambda data: data.array.fill(1), ["array"]),
        (lambda data: data.numbers.append(1), ["numbers"]),
        (lambda data: setattr(data, "later", torch.ones(4)), ["later"]),
        (lambda data: setattr(data, "order", data.order.flip(0)), []),
        (lambda data: data[0], []),
    ],
)
def test_change_is_noticed(change, lost):
    assert find_lost(Labeled, change) == lost


def test_labels_of_a_tensor_dataset_are_noticed():
    assert find_lost(lambda: TensorDataset(torch.zeros(4)), lambda data: data.tensors[0].add_(1)) == ["tensors[0]"]


def test_cache_and_random_set_up_are_no_loss():
    assert find_lost(Cached, lambda data: data[1]) == []
    assert find_lost(lambda: TensorDataset(torch.randn(4)), lambda data: data[1]) == []
