"""A loader that is no `DataLoader` gets to its position by its `state_dict`."""

import itertools
import sys
from unittest.mock import Mock

import pytest
from torch.distributed.checkpoint.stateful import Stateful
from torch.utils.data import DataLoader

from disttrain_runtime.integrations.loops import cursor
from disttrain_runtime.integrations.loops.position import SourcePositions
from disttrain_runtime.integrations.loops.sources import BatchSources
from disttrain_runtime.integrations.loops.streams import capture_stream, load_stream
from disttrain_runtime.rank.checks import Check, RecoveryChecks
from disttrain_runtime.recovery.tracking.adapters import has_own_state_dict

pytestmark = pytest.mark.torch


class Stream(Stateful):
    def __init__(self, start=0):
        self.load_state_dict({"next": start})

    def __iter__(self):
        return self.iterator

    def read(self, index):
        self.next = index + 1
        return f"batch {index}"

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]
        self.iterator = map(self.read, itertools.count(self.next))


class Rewinding(Stream):
    def __iter__(self):
        self.load_state_dict({"next": 0})
        return self.iterator


def with_next(stream):
    """Turn the end of the data into an error."""
    batches = iter(stream)
    while True:
        try:
            batch = next(batches)
        except StopIteration as error:
            raise EOFError from error
        yield batch


def with_for(stream):
    for batch in stream:
        print("loaded")
        yield batch


def twice(stream):
    for batch in stream:
        yield batch
        yield batch


def limited(stream, remaining=9):
    for batch in stream:
        if (remaining := remaining - 1) < 0:
            return
        yield batch


def delayed(stream, last=None):
    for batch in stream:
        batch, last = last, batch
        yield batch


@pytest.mark.parametrize("resumed_at", [0, 3, 8])
@pytest.mark.parametrize("generator", [with_next, with_for])
def test_stream_continues_without_reading(generator, resumed_at, monkeypatch):
    monkeypatch.setattr(cursor, "named", {})
    sources, frames = BatchSources({}), [sys._getframe()]
    batches = generator(Stream())
    for _ in range(5):
        next(cursor.rename(batches, "batches"))
    sources.locate(frames, [])
    position = sources.capture()
    batches = generator(Stream(resumed_at))
    checks, read_again = Mock(RecoveryChecks), Mock()

    sources.seek(frames, position, checks, read_again, Mock())

    assert next(batches) == "batch 5"
    assert cursor.named["batches"].count == 5
    read_again.assert_not_called()
    checks.add_passed.assert_called_once_with(Check.DATA_POSITION)


@pytest.mark.parametrize(
    ("generator", "stream"), [(twice, Stream), (limited, Stream), (delayed, Stream), (with_for, Rewinding)]
)
def test_state_is_unused_if_it_is_not_the_whole_position(generator, stream):
    assert not capture_stream(generator(stream()))


def test_started_generator_is_read_again():
    batches = with_next(Stream())
    next(batches)
    assert not load_stream("batches", batches, capture_stream(batches), Mock(RecoveryChecks))


def test_stateful_protocol_does_not_hide_the_state_dict():
    assert has_own_state_dict(Stream)


def test_saved_name_cannot_run_code():
    owner, name = Mock(batches=None), "owner.run().batches"
    owner.run.return_value = owner
    target = SourcePositions(iterators={name: Mock(count=0, num_loaders=0)}, passes={name: "loader"})
    BatchSources({"loader": DataLoader([0])}).seek([sys._getframe()], target, Mock(), Mock(), Mock())
    owner.run.assert_not_called()
