"""A shuffled Hugging Face stream keeps its epoch while a recovery tries the ways to reach its position."""

import itertools
import os
import subprocess
import sys
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from dev.overlays import ensure_overlay
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data import states
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource

pytestmark = [pytest.mark.torch, pytest.mark.more]

BATCHES = 16
PERSISTENT = {"num_workers": 2, "persistent_workers": True, "multiprocessing_context": "fork"}


class Wrapper(IterableDataset):
    def __init__(self, stream):
        self.stream = stream

    def __iter__(self):
        yield from self.stream

    def state_dict(self):
        return self.stream.state_dict()

    def load_state_dict(self, state):
        self.stream.load_state_dict(state)


def run(create_loader, position=None):
    """Return each batch with the position after it, from the start or from a position of another run."""
    from datasets import Dataset

    stream = Dataset.from_dict({"ids": range(4 * BATCHES)}).to_iterable_dataset(8).shuffle(seed=1, buffer_size=12)
    loader, checks, steps = create_loader(stream), Mock(RecoveryChecks, has_restored=False), []
    data = DataRecorder(checks)
    for epoch in range(position[0] if position else 0, 3):
        stream.set_epoch(epoch)
        if position and epoch == position[0]:
            data.load(position[1])
            batches = data.resume(SoloGroup(0, 1, torch.device("cpu")), loader, EpochSource(partial(iter, loader)))
            batches = batches.iterator
            data.finish_resume()
        else:
            data.start_epoch(loader)
            batches = iter(loader)
        data.begin_load()
        for batch in batches:
            data.end_load(batch)
            steps.append((batch["ids"].tolist(), (epoch, data.capture())))
            data.begin_load()
    checks.add_not_restored.assert_not_called()
    return steps


def check_later_epoch(kind, wrap, options):
    def create_loader(stream):
        return kind(wrap(stream), batch_size=4, **options)

    steps = run(create_loader)
    for done in (BATCHES + 1, BATCHES + 2, BATCHES + 6):
        resumed = run(create_loader, steps[done - 1][1])
        assert [ids for ids, _ in resumed] == [ids for ids, _ in steps[done:]], (kind, wrap, options, done)


def test_later_epoch_has_its_own_order():
    """The overlay's libraries must not stay imported in the process that runs the other tests."""
    path = os.pathsep.join([str(ensure_overlay("libraries")), *sys.path])
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": path}, check=True)


if __name__ == "__main__":
    states._SECONDS_PER_BATCH = 60
    for case in itertools.product((DataLoader, StatefulDataLoader), (lambda stream: stream, Wrapper), ({}, PERSISTENT)):
        check_later_epoch(*case)
