"""Tests which loop makes the steps, and which iterators the status names because a seek would be slow."""

import itertools

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from disttrain_runtime.integrations.loops import cursor
from disttrain_runtime.integrations.loops.cursor import Cursor, LoaderPass
from disttrain_runtime.integrations.loops.nest import LoopNest
from disttrain_runtime.integrations.loops.seek_time import MAX_SEEK_SECONDS, describe_slow_seeks
from disttrain_runtime.integrations.loops.source.marks import Loop

pytestmark = pytest.mark.torch
OPTIMIZER = torch.optim.SGD([torch.ones(1)])
BATCHES = list(torch.ones(3, 2))


def enter_loops(*iterables):
    """Return a nest whose loops have each taken one item."""
    loops = [Loop(str(depth), depth, "", (), True) for depth in range(len(iterables))]
    nest = LoopNest(loops[0])
    for loop in loops[1:]:
        nest.push(loop, 0)
    for each, iterable in zip(nest.loops, iterables, strict=True):
        each.cursor = Cursor(f"loop {each.loop.key}", iter(iterable))
        next(each.cursor)
    return nest


@pytest.mark.parametrize("backward_passes", [None, 1], ids=["closure", "backward"])
@pytest.mark.parametrize(
    ("iterables", "depth"),
    [
        ([range(3), BATCHES, [OPTIMIZER]], 1),
        ([BATCHES, {"model": OPTIMIZER}.items()], 0),
        ([range(3), [(BATCHES[0], OPTIMIZER)]], 1),
        ([[OPTIMIZER], BATCHES], 1),
        ([[OPTIMIZER]], 0),
    ],
)
def test_loop_over_optimizers_is_not_the_step_loop(iterables, depth, backward_passes):
    nest = enter_loops(*iterables)
    nest.choose_step_loop(backward_passes, is_first_update=True)
    assert nest.step_loop is nest.loops[depth]


def draw_patches():
    while True:
        yield torch.rand(2)


def repeat_loader(loader):
    while True:
        yield from LoaderPass(loader)


class Stream(IterableDataset):
    def __iter__(self):
        return draw_patches()


class ResumableStream(Stream):
    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


class Patches:
    def __iter__(self):
        return self

    def __next__(self):
        return torch.rand(2)


@pytest.fixture(autouse=True)
def _train(monkeypatch):
    monkeypatch.setattr(cursor, "is_training", True)
    monkeypatch.setattr(cursor, "_is_main_thread", lambda: True)


def find_notes(*iterables, named=()):
    nest = enter_loops(*iterables)
    nest.set_step_loop(nest.depth)
    return "; ".join(describe_slow_seeks(nest, named))


@pytest.mark.parametrize(
    ("create", "note"),
    [
        (draw_patches, "computes all earlier items of"),
        (lambda: zip(itertools.count(), draw_patches()), "computes all earlier items of"),
        (lambda: repeat_loader(DataLoader(Stream())), "reads the stream of"),
        (lambda: repeat_loader(DataLoader(ResumableStream())), ""),
        (lambda: repeat_loader(DataLoader(BATCHES)), ""),
        (lambda: iter(BATCHES), ""),
        (lambda: (step for step in range(9)), ""),
    ],
)
def test_slow_seek_is_named_at_once(create, note):
    next(named := Cursor("batches", create()))
    for found, name in [(find_notes(create()), "loop 0"), (find_notes(range(9), named=[named]), "batches")]:
        assert f"{note} {name} again" in found if note else not found


def test_iterator_that_needs_no_seek_is_not_named():
    next(tracked := Cursor("tracked", Patches()))
    assert not find_notes(range(9), named=[tracked, Cursor("unused", draw_patches())])


@pytest.mark.parametrize("slow", ["dataset", "generator"])
def test_inner_loop_is_named_if_its_own_code_is_slow(slow, monkeypatch):
    now = [0.0]
    monkeypatch.setattr(cursor.time, "perf_counter", lambda: now[0])

    def pass_on(place, batch):
        now[0] += (MAX_SEEK_SECONDS + 1) * (place == slow)
        return batch

    loader = DataLoader(BATCHES, collate_fn=lambda rows: pass_on("dataset", rows[0]))
    found = find_notes(range(3), (pass_on("generator", batch) for batch in repeat_loader(loader)))
    assert ("all earlier items of loop 1" in found) == (slow == "generator")
