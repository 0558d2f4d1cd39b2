"""The fingerprint that tells the folds of a script apart."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Dataset, DistributedSampler, Subset, SubsetRandomSampler, TensorDataset

from dev.overlays import ensure_overlay
from disttrain_runtime.integrations.lightning.support import identify_call
from disttrain_runtime.recovery.state.rank_state import capture_rng
from disttrain_runtime.training_calls.data_fingerprint import fingerprint_data

pytestmark = pytest.mark.torch

CLOCK = itertools.count(1_798_300_800)


class Holder(Dataset):
    def __init__(self, contents=None):
        self.contents, self.created, self.owner, self.handle = contents, next(CLOCK), self, object()

    def __len__(self):
        return 1000

    def __getitem__(self, index):
        pytest.fail("a sample was loaded")


def leave_out(fold):
    return [index for index in range(1000) if index != 501 + fold]


def make_frame(fold):
    import pandas

    return Holder(pandas.DataFrame({"text": list("abcdef"), "label": range(6)})[fold::2])


def make_table(fold):
    import datasets
    import pyarrow

    table = pyarrow.table({"label": list(range(1000))})
    return datasets.Dataset(table, fingerprint=str(next(CLOCK))).select(leave_out(fold))


FOLDS = {
    "subset": lambda fold: Subset(Holder(), leave_out(fold)),
    "array of indices": lambda fold: Subset(Holder(), np.array(leave_out(fold))),
    "sampler": lambda fold: DataLoader(Holder(), sampler=SubsetRandomSampler(leave_out(fold))),
    "list": lambda fold: [{"inputs": torch.tensor([index])} for index in range(fold, 600, 2)],
    "large tensor": lambda fold: TensorDataset(torch.arange(400_000).view(-1, 4)[fold::2]),
    "large bytes": lambda fold: TensorDataset(torch.full((100_000,), fold, dtype=torch.uint8)),
    "large array": lambda fold: Holder(np.arange(400_000).reshape(-1, 4)[fold::2]),
    "array of texts": lambda fold: Holder(np.array([f"text {fold}"], dtype=object)),
    "file names": lambda fold: Holder([(f"{fold:08d}.jpg", 0)]),
    "path": lambda fold: Holder(Path(f"/data/{next(CLOCK)}/fold{fold}.csv")),
}


@pytest.mark.parametrize("make", FOLDS.values(), ids=FOLDS)
def test_fingerprint_depends_only_on_the_fold(make):
    sources = [make(0), make(0), make(1)]
    rng = capture_rng()
    first, again, second = map(fingerprint_data, sources)
    assert first == again != second
    assert capture_rng() == rng


@pytest.mark.slow
def test_fingerprints_of_tables():
    """The overlay's libraries must not stay imported in the process that runs the other tests."""
    path = os.pathsep.join([str(ensure_overlay("libraries")), *sys.path])
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": path}, check=True)


def test_number_of_ranks_does_not_count():
    loaders = [DataLoader(Holder(), sampler=DistributedSampler(Holder(), size, 0)) for size in (2, 3)]
    assert fingerprint_data(loaders[0]) == fingerprint_data(loaders[1])


def test_unreadable_and_huge_objects_do_not_hide_the_indices():
    huge = [[[float(index)] * 300 for index in range(300)] for _ in range(3)]
    contents = [iter(()), {1}, torch.empty(3, device="meta"), torch.eye(2).to_sparse(), huge]
    assert len({fingerprint_data(Subset(Holder(contents), [fold])) for fold in range(2)}) == 2


@pytest.mark.slow
@pytest.mark.parametrize("source", ["loader", "datamodule", "model"])
def test_lightning_call_has_the_fingerprint_of_its_fold(source):
    import lightning

    class Data(lightning.LightningDataModule):
        def __init__(self, path):
            super().__init__()
            self.save_hyperparameters()

    def identify(fold):
        trainer, model = lightning.Trainer(logger=False, accelerator="cpu"), lightning.LightningModule()
        model.indices = leave_out(fold if source == "model" else 0)
        loader = DataLoader(Subset(Holder(), leave_out(fold))) if source == "loader" else None
        datamodule = Data(f"/data/fold{fold}") if source == "datamodule" else None
        trainer._data_connector.attach_data(model, train_dataloaders=loader, datamodule=datamodule)
        return identify_call(trainer, model)

    assert identify(0) == identify(0) != identify(1)


if __name__ == "__main__":
    test_fingerprint_depends_only_on_the_fold(make_frame)
    test_fingerprint_depends_only_on_the_fold(make_table)
