"""A Hugging Face stream keeps its epoch and its samples in a recovery, also as one of several in a dataset."""

import itertools
import json
import os
import subprocess
import sys
from functools import partial
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset, default_collate
from torchdata.stateful_dataloader import StatefulDataLoader

from dev.overlays import ensure_overlay
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data import states
from disttrain_runtime.recovery.data.recorder import DataRecorder, EpochSource
from disttrain_runtime.task.loop.stream_reader import StreamSource

pytestmark = pytest.mark.torch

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


class PlainChain(Chain):
    """Without epochs, nothing tells the end of the previous pass from a position in this one."""

    def set_epoch(self, epoch):
        pass


class CountedChain(PlainChain):
    """The script has read it to its end before the first epoch."""

    def __init__(self):
        super().__init__()
        self.length = sum(1 for _ in self)


class LazyChain(PlainChain):
    """Creates the iterators of all streams at once, although it starts the second one much later."""

    def __iter__(self):
        return itertools.chain(*map(iter, self.streams))


class JsonChain(PlainChain):
    """Its state does not show that it holds the states of its streams."""

    def state_dict(self):
        return {"text": json.dumps(super().state_dict())}

    def load_state_dict(self, state):
        super().load_state_dict(json.loads(state["text"]))


class Cycle(PlainChain):
    """Reads its streams twice in each pass."""

    def __init__(self):
        self.streams = [open_stream(start, BATCHES) for start in (0, 100)]
        self.rounds = 0

    def __iter__(self):
        while self.rounds < 2:
            yield from super().__iter__()
            self.rounds += 1
        self.rounds = 0

    def state_dict(self):
        return super().state_dict() | {"rounds": self.rounds}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.rounds = state["rounds"]


class TakenCycle(Cycle):
    """Its streams end in the middle of a shard."""

    def __init__(self):
        self.streams = [open_stream(start, 100).take(BATCHES) for start in (0, 100)]
        self.rounds = 0


class Endless(PlainChain):
    """Keeps its iterators from one pass to the next, so the second stream must keep its position while it waits."""

    def __init__(self):
        self.streams = [open_stream(start, 8 * BATCHES) for start in (0, 1000)]
        self.iterators = None
        self.count = 0

    def __iter__(self):
        self.iterators = self.iterators or list(map(iter, self.streams))
        while self.count < 4 * BATCHES:
            self.count += 1
            yield next(self.iterators[self.count > 2 * BATCHES])
        self.count = 0

    def state_dict(self):
        return super().state_dict() | {"count": self.count}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.iterators, self.count = None, state["count"]


class EndlessMap(Endless):
    """Keeps iterators that are no generators."""

    def __iter__(self):
        self.iterators = self.iterators or [map(dict, stream) for stream in self.streams]
        yield from super().__iter__()


class Mixture(PlainChain):
    """Repeats a small stream, reads another now and then, and applies a loaded state only when it starts."""

    def __init__(self):
        self.streams = [open_stream(0, 10), open_stream(100)]
        self.count, self.loaded = 0, None

    def __iter__(self):
        if self.loaded:
            super().load_state_dict(self.loaded)
            self.count, self.loaded = self.loaded["count"], None
        iterators = [itertools.chain.from_iterable(itertools.repeat(stream)) for stream in self.streams]
        while self.count < 4 * BATCHES:
            self.count += 1
            yield next(iterators[self.count % 13 == 1])
        self.count = 0

    def state_dict(self):
        return self.loaded or super().state_dict() | {"count": self.count}

    def load_state_dict(self, state):
        self.loaded = state


class WithUnusedStream(PlainChain):
    def __init__(self):
        super().__init__()
        self.unused = open_stream(200)
        next(iter(self.unused))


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


def check_later_epoch(kind, open_dataset, options, counts=(1, 2, 6)):
    def create_loader():
        return kind(open_dataset(), batch_size=4, **options)

    steps = run(create_loader)
    for done in (BATCHES + count for count in counts):
        resumed = run(create_loader, steps[done - 1][1])
        assert [ids for ids, _ in resumed] == [ids for ids, _ in steps[done:]], (kind, open_dataset, options, done)
    again = run(create_loader, resumed[0][1])
    assert [ids for ids, _ in again] == [ids for ids, _ in resumed[1:]], (kind, open_dataset, options, "second")


def check_state_is_used(kind, open_dataset):
    """The data is read again only while a stream waits with the end of an earlier pass."""

    def create_loader():
        return kind(open_dataset(), batch_size=4, collate_fn=collate)

    collate = Mock(wraps=default_collate)
    steps = run(create_loader)
    for done in (7, BATCHES + 14):
        collate.reset_mock()
        remaining = len(run(create_loader, steps[done - 1][1]))
        assert collate.call_count - remaining <= 3, (kind, open_dataset, done)


def check_task(kind):
    source = StreamSource(kind(), 0)
    source.open(0, 1, epoch=0).read(999)
    reader = source.open(0, 1, epoch=1)
    reader.read(8)
    state = reader.encode_state()
    resumed = StreamSource(kind(), 0).open(0, 1, 1, int(bool(state)), state)
    if not state:
        resumed.read(8)
    assert resumed.read(999) == reader.read(999)


def test_later_epoch_has_its_own_order():
    """The overlay's libraries must not stay imported in the process that runs the other tests."""
    path = os.pathsep.join([str(ensure_overlay("libraries")), *sys.path])
    subprocess.run([sys.executable, __file__], env=os.environ | {"PYTHONPATH": path}, check=True)


if __name__ == "__main__":
    states._SECONDS_PER_BATCH = 60
    loaders = (DataLoader, StatefulDataLoader)
    for case in itertools.product(loaders, (open_shuffled, Chain, PlainChain), ({}, PERSISTENT)):
        check_later_epoch(*case)
    for case in itertools.product(loaders, (Counting, CountedChain, LazyChain, JsonChain), ({},)):
        check_later_epoch(*case)
    for kind in loaders:
        check_later_epoch(kind, Cycle, {}, counts=(6, 11))
        check_later_epoch(kind, TakenCycle, {}, counts=(11,))
        check_later_epoch(kind, Cycle, PERSISTENT, counts=(11,))
        check_later_epoch(kind, Endless, {}, counts=(13, 6))
        check_later_epoch(kind, EndlessMap, {}, counts=(13, 6))
        check_later_epoch(kind, Mixture, {}, counts=(6, 7, 9))
    for case in itertools.product(loaders, (PlainChain, Mixture, WithUnusedStream)):
        check_state_is_used(*case)
    check_task(Chain)
    check_task(PlainChain)
