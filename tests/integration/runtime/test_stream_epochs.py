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
from disttrain_runtime.task.loop.stream_reader import StreamSource

pytestmark = [pytest.mark.torch, pytest.mark.more]

BATCHES = 16
PERSISTENT = {"num_workers": 2, "persistent_workers": True, "multiprocessing_context": "fork"}


def open_stream(start=0, count=4 * BATCHES):
    from datasets import Dataset

    return Dataset.from_dict({"ids": range(start, start + count)}).to_iterable_dataset(8)


def open_shuffled():
    return open_stream().shuffle(seed=1, buffer_size=12)


class Chain(IterableDataset):
    """While it reads the first stream, the second still reports the end of the previous epoch."""

    def __init__(self):
        self.streams = [open_stream(start, 2 * BATCHES) for start in (0, 100)]

    def __iter__(self):
        for stream in self.streams:
            yield from stream

    def set_epoch(self, epoch):
        for stream in self.streams:
            stream.set_epoch(epoch)

    def state_dict(self):
        return {"streams": [stream.state_dict() for stream in self.streams]}

    def load_state_dict(self, state):
        for stream, part in zip(self.streams, state["streams"], strict=True):
            stream.load_state_dict(part)


class Counting(Chain):
    """Advances the epoch itself, so only the state holds it."""

    def __init__(self):
        self.streams = [open_shuffled()]

    def __iter__(self):
        super().set_epoch(self.streams[0].epoch + 1)
        yield from super().__iter__()

    def set_epoch(self, epoch):
        pass


def run(create_loader, position=None):
    """Return each batch with the position after it, from the start or from a position of another run."""
    loader, checks, steps = create_loader(), Mock(RecoveryChecks, has_restored=False), []
    data = DataRecorder(checks)
    for epoch in range(position[0] if position else 0, 3):
        loader.dataset.set_epoch(epoch)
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


def check_later_epoch(kind, open_dataset, options):
    def create_loader():
        return kind(open_dataset(), batch_size=4, **options)

    steps = run(create_loader)
    for done in (BATCHES + 1, BATCHES + 2, BATCHES + 6):
        resumed = run(create_loader, steps[done - 1][1])
        assert [ids for ids, _ in resumed] == [ids for ids, _ in steps[done:]], (kind, open_dataset, options, done)


def check_task():
    reader = StreamSource(Chain(), 0).open(0, 1, epoch=1)
    reader.read(8)
    resumed = StreamSource(Chain(), 0).open(0, 1, 1, 1, reader.encode_state())
    assert resumed.read(999) == reader.read(999)


def test_later_epoch_has_its_own_order():
    """The overlay's libraries must not stay imported in the process that runs the other tests."""
    path = os.pathsep.join([str(ensure_overlay("libraries")), *sys.path])
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": path}, check=True)


if __name__ == "__main__":
    states._SECONDS_PER_BATCH = 60
    for case in itertools.product((DataLoader, StatefulDataLoader), (open_shuffled, Chain), ({}, PERSISTENT)):
        check_later_epoch(*case)
    check_later_epoch(DataLoader, Counting, {})
    check_later_epoch(StatefulDataLoader, Counting, {})
    check_task()
