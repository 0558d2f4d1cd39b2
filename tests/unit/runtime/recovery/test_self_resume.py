"""A cursor goes to its position in an iterator that the program has already resumed by itself, or refuses to."""

from __future__ import annotations

import itertools
import time
from unittest.mock import Mock

import pytest
import torch
from torch.utils.data import DataLoader, Sampler
from torchdata.stateful_dataloader import StatefulDataLoader

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.integrations.loops import cursor
from disttrain_runtime.integrations.loops.cursor import Cursor
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.reporting import Reporter

pytestmark = pytest.mark.torch
DATA = torch.arange(20.0)


@pytest.fixture(autouse=True)
def _install(monkeypatch):
    for cls in (DataLoader, StatefulDataLoader):
        monkeypatch.setattr(cls, "__iter__", cls.__iter__)
    monkeypatch.setattr(DataLoader, "__init_subclass__", None, raising=False)
    cursor.install()


def take(items, count):
    return [float(item) for item in itertools.islice(items, count)]


def capture_after(iterator, count):
    items = Cursor("batches", iterator)
    take(items, count)
    return items.capture()


def seek(items, position):
    checks = Mock(RecoveryChecks, has_restored=False)
    items.seek(position, checks, lambda: None, must_match=True)
    assert not checks.add_not_restored.called and not checks.add_unchecked.called
    return items


def resume_stateful(start):
    earlier, loader = StatefulDataLoader(DATA), StatefulDataLoader(DATA)
    take(earlier, start)
    if start:
        loader.load_state_dict(earlier.state_dict())
    return loader


def cycle(loader):
    while True:
        yield from loader


class Endless(Sampler):
    def __init__(self):
        self.indices = (index % len(DATA) for index in itertools.count())

    def __iter__(self):
        yield from self.indices


class Epochs:
    def __init__(self, current):
        self.current = current
        self.limit = 3

    def __iter__(self):
        return self

    def __next__(self):
        if self.current == self.limit:
            raise StopIteration
        self.current += 1
        return self.current


@pytest.mark.parametrize(("first", "count", "second"), [(0, 9, 6), (0, 9, 9), (0, 29, 18), (3, 6, 6)])
def test_stateful_loader_does_not_skip_twice(first, count, second):
    position = capture_after(cycle(resume_stateful(first)), count)
    loader = resume_stateful(second)

    items = seek(Cursor("batches", cycle(loader)), position)

    assert take(items, 2) == [9, 10]
    saved_later = StatefulDataLoader(DATA)
    saved_later.load_state_dict(loader.state_dict())
    assert take(saved_later, 1) == [11]


@pytest.mark.parametrize("count", [1, 9, 20, 49])
def test_loader_that_is_its_own_iterator_keeps_its_pass(count):
    class Repeating(DataLoader):
        def __next__(self):
            while self._iterator is None or (batch := next(self._iterator, None)) is None:
                self._iterator = super().__iter__()
            return batch

    position = capture_after(Repeating(DATA), count)

    items = seek(Cursor("batches", Repeating(DATA)), position)

    assert take(items, 25) == [index % len(DATA) for index in range(count, count + 25)]


@pytest.mark.parametrize("count", [4, 20, 29])
def test_subclass_that_prepares_its_iterator_is_resumed(count):
    class Table(DataLoader):
        def __iter__(self):
            vars(self)["dataset"] = range(len(DATA))
            batches = super().__iter__()
            vars(self)["dataset"] = DATA
            return batches

    old, new = (Table(DATA, collate_fn=lambda rows: DATA[range(len(DATA))[rows[0]]]) for _ in range(2))

    items = seek(Cursor("batches", cycle(new)), capture_after(cycle(old), count))

    assert take(items, 2) == [count % 20, (count + 1) % 20]
    assert new.dataset is DATA


def test_subclass_whose_iterator_is_a_generator_is_resumed():
    class Doubling(DataLoader):
        def __iter__(self):
            for batch in super().__iter__():
                yield 2 * batch

        def _get_iterator(self):  # With both methods, it is recorded instead of its base class, as in litdata.
            return super()._get_iterator()

    items = seek(Cursor("batches", cycle(Doubling(DATA))), capture_after(cycle(Doubling(DATA)), 4))

    assert take(items, 2) == [8, 10]


def test_loop_over_optimizers_does_not_compare_their_state():
    optimizer = torch.optim.Adam([parameter := torch.ones(1, requires_grad=True)])
    old = Cursor("optimizers", iter([optimizer, None]))
    parameter.sum().backward()
    optimizer.step()
    next(old)

    items = seek(Cursor("optimizers", iter([torch.optim.Adam([torch.zeros(1)]), None])), old.capture())

    assert list(items) == [None]


def test_program_reads_the_count_of_a_resumed_iterator():
    position = capture_after(iter(DataLoader(DATA)), 9)

    items = seek(Cursor("batches", iter(DataLoader(DATA))), position)

    assert items.iterator._num_yielded == 9


@pytest.mark.parametrize("skipped", [0, 3, 8, 9])
def test_sampler_that_cannot_rewind_is_continued(skipped):
    position = capture_after(iter(DataLoader(DATA, sampler=Endless())), 9)
    items = Cursor("batches", iter(DataLoader(DATA, sampler=Endless())))
    take(items, skipped)

    assert take(seek(items, position), 2) == [9, 10]


@pytest.mark.parametrize("resumed_at", [0, 2, 3])
def test_counter_returns_to_its_epoch(resumed_at):
    position = capture_after(Epochs(0), 2)
    epochs = Epochs(resumed_at)

    items = seek(Cursor("epochs", epochs), position)

    assert epochs.current == 2
    assert list(items) == [3]


@pytest.mark.parametrize(
    "start_at",
    [
        lambda start: iter(DATA[start:]),
        lambda start: iter(DataLoader(DATA.roll(-start))),
        lambda start: itertools.islice(DataLoader(DATA), start, None),
    ],
    ids=["iterator", "loader", "slice"],
)
def test_other_batch_is_refused(start_at):
    position = capture_after(start_at(0), 9)

    with pytest.raises(RecoveryError, match="cannot return to its position.*without a seed.*own resume"):
        seek(Cursor("batches", start_at(6)), position)


@pytest.mark.parametrize(
    ("start_at", "count", "following"),
    [
        (lambda start: iter(range(start, 40, 8)), 1, [8, 16, 24, 32]),
        (lambda start: iter(range(start, 40, 8)), 2, [16, 24, 32]),
        (lambda _: iter([3, 7, 1, 7, 0]), 4, [0]),
        (lambda _: iter([5, 2, 9]), 2, [9]),
    ],
)
@pytest.mark.parametrize("resumed_at", [0, 16])
def test_numbers_keep_their_order(start_at, count, following, resumed_at):
    position = capture_after(start_at(0), count)

    assert list(seek(Cursor("offsets", start_at(resumed_at)), position)) == following


def test_items_that_cannot_be_put_back_are_noticed():
    assert not seek(Cursor("epochs", iter(range(3, 4))), capture_after(iter(range(4)), 2)).starts_late
    assert seek(Cursor("epochs", iter(range(4, 4))), capture_after(iter(range(4)), 2)).starts_late
    batches = Cursor("batches", iter(DataLoader(DATA[12:])))
    checks = RecoveryChecks(Reporter(None, time.monotonic), require_exact=False)
    batches.seek(capture_after(iter(DataLoader(DATA)), 9), checks, lambda: None, must_match=True)
    assert batches.starts_late


class NoisyStream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (value + torch.rand(()) for value in DATA)


def dispatch(loader):
    """Join three batches, read one group ahead and pad the last group with the first, as Accelerate does for ranks."""
    batches = iter(loader)
    groups = (torch.cat([batch, *itertools.islice(batches, 2)]) for batch in batches)
    first = None
    for group, _ in itertools.pairwise(itertools.chain(groups, [None])):
        first = group.clone() if first is None else first
        yield torch.cat([group, first])[:3].square().sum()


@pytest.mark.parametrize("dataset", [DATA, NoisyStream()], ids=["indices", "stream"])
@pytest.mark.parametrize("count", range(1, 8))
def test_iterator_that_joins_batches_continues(dataset, count):
    torch.manual_seed(0)
    original = Cursor("batches", dispatch(DataLoader(dataset)))
    take(original, count)
    position, rng = original.capture(), torch.get_rng_state()
    expected = take(original, 20)

    resumed = seek(Cursor("batches", dispatch(DataLoader(dataset))), position)
    torch.set_rng_state(rng)
    assert take(resumed, 20) == expected


@pytest.mark.parametrize("count", [4, 9, 29])
def test_iterator_that_keeps_batches_is_refused(count):
    position = capture_after(itertools.cycle(DataLoader(DATA)), count)

    with pytest.raises(RecoveryError, match="keeps batches"):
        take(seek(Cursor("batches", itertools.cycle(DataLoader(DATA))), position), 20)


@pytest.mark.parametrize(("is_training", "num_records"), [(False, 0), (True, 16)], ids=["set-up", "step"])
def test_many_small_items_are_only_counted(monkeypatch, is_training, num_records):
    records = []
    monkeypatch.setattr(cursor, "capture_rng", lambda: records.append(1) or b"")
    for name, value in {"named": {}, "step_counts": {}, "is_training": is_training}.items():
        monkeypatch.setattr(cursor, name, value)
    words = map(str, range(1001))
    assert [cursor.advance_named(next, "words", words) for _ in range(1000)] == list(map(str, range(1000)))
    position = cursor.named["words"].capture()
    assert (position.count, len(records)) == (1000, num_records)
    assert [cursor.advance_named(next, "words", words, "end") for _ in range(2)] == ["1000", "end"]
    if is_training:
        assert next(seek(Cursor("words", map(str, range(1001))), position)) == "1000"


class Shifted(torch.utils.data.Dataset):
    shift = 0

    def __len__(self):
        return 4

    def __getitem__(self, index):
        return index + self.shift


@pytest.mark.parametrize("is_complete", [False, True])
def test_loop_that_starts_again_keeps_what_training_has_assigned(monkeypatch, is_complete):
    monkeypatch.setattr(training_start, "has_stepped", True)
    original = Cursor("batches", cycle(DataLoader(dataset := Shifted())))
    take(original, 4)
    dataset.shift = 10
    take(original, 2)
    checks = Mock(RecoveryChecks)
    monkeypatch.setitem(cursor.inherited, "batches", [(original.capture().loaders[0].record, checks)])
    loader = DataLoader(Shifted(), num_workers=1, multiprocessing_context="fork")

    if is_complete:
        cursor.inherit_now("batches", loader)
        assert loader.dataset.shift == 10

    assert take(Cursor("batches", iter(loader)), 4) == [10, 11, 12, 13]
    checks.add_not_restored.assert_not_called()
