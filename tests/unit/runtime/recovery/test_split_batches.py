"""A pass continues exactly if its sampler splits random batches into parts."""

from __future__ import annotations

from itertools import islice
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, Dataset

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource, Match
from support.cases import slow

pytest.importorskip("opacus")

from opacus.data_loader import DPDataLoader
from opacus.utils.batch_memory_manager import wrap_data_loader

pytestmark = pytest.mark.torch


class AugmentedRows(Dataset):
    def __len__(self):
        return 40

    def __getitem__(self, index):
        return (index + torch.rand(()) / 2,)


def make_loader(case):
    generator = torch.Generator().manual_seed(1) if case == "own generator" else None
    loader = DataLoader(AugmentedRows(), 8, shuffle=True, generator=generator, num_workers=int(case == "workers"))
    loader = loader if case == "fixed sizes" else DPDataLoader.from_data_loader(loader)
    optimizer = torch.optim.SGD([torch.ones(1)])
    optimizer.signal_skip_step = lambda do_skip: None
    return wrap_data_loader(
        data_loader=loader, max_batch_size=64 if case == "whole batches" else 3, optimizer=optimizer
    )


def train(recorder, batches):
    """Yield the values of each batch and of the noise, and the state after that step."""
    while True:
        recorder.begin_load()
        if (batch := next(batches, None)) is None:
            return
        recorder.end_load(batch)
        yield (batch[0].tolist(), torch.rand(1).item()), (recorder.capture(), torch.get_rng_state())


def resume(case, state):
    record, rng = state
    loader, recorder = make_loader(case), DataRecorder(Mock())
    recorder.load(record)
    resumed = recorder.resume(SoloGroup(0, 1, torch.device("cpu")), loader, EpochSource(loader.__iter__))
    assert resumed.match is Match.EQUAL
    recorder.finish_resume()
    torch.set_rng_state(rng)
    return list(train(recorder, resumed.iterator))


@pytest.mark.parametrize(
    "case", ["global generator", "own generator", "whole batches", "fixed sizes", *slow("workers")]
)
def test_pass_continues_after_each_batch(case):
    torch.manual_seed(0)
    loader, recorder = make_loader(case), DataRecorder(Mock())
    recorder.start_epoch(loader)
    expected, states = zip(*train(recorder, iter(loader)), strict=True)
    for count, state in enumerate(states, 1):
        steps = resume(case, state)
        assert tuple(values for values, _ in steps) == expected[count:], count
        for _, later_state in islice(steps, 1):
            assert tuple(values for values, _ in resume(case, later_state)) == expected[count + 1 :], count
