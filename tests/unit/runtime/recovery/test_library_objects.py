"""The objects of any library are restored if they hold training state, and left alone if they serve the process."""

from __future__ import annotations

import copy
import ctypes
import io
import itertools
import logging
import socket
import sys
import threading
import types
from contextlib import closing

import numpy as np
import pytest
import torch
from scipy.spatial import cKDTree
from torch import nn

from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.tracker import StateTracker
from disttrain_runtime.torch_compat.optimizers import record_step

pytestmark = pytest.mark.torch


@pytest.fixture(autouse=True)
def library(monkeypatch):
    """Provide the module of the classes below, as if they were installed."""
    module = types.ModuleType("some_library")
    module.__file__ = "/site-packages/some_library.py"
    for cls in (Thing, MetricsLogger, Stream):
        cls.__module__ = module.__name__
        setattr(module, cls.__name__, cls)
    monkeypatch.setitem(sys.modules, module.__name__, module)


class Thing:
    def __init__(self, **parts):
        vars(self).update(parts, count=0)

    def advance(self):
        self.count += 1
        self._is_started = True


class MetricsLogger(Thing, logging.Handler):
    pass


class Stream(Thing):
    def __init__(self):
        super().__init__(numbers=map(int, itertools.count()), taken=[])

    def advance(self):
        super().advance()
        self.taken.append(next(self.numbers))

    def state_dict(self):
        return {"taken": self.taken}

    def load_state_dict(self, state):
        while len(self.taken) < len(state["taken"]):
            self.taken.append(next(self.numbers))


def track(value, **options):
    return StateTracker(StateRoots(models={}, objects={"all": [value]}, **options), torch.device("cpu"))


def export(tracker):
    tracker.find_changes(is_full=True)
    entries, failures = tracker.encode()
    return copy.deepcopy(entries), list(failures | tracker.list_untracked())


def restart(create, advance=lambda value: value.advance()):
    """Advance an object twice. Return its successor in a new process, and what was reported."""
    tracker = track(old := create())
    for _ in range(2):
        advance(old)
    entries, problems = export(tracker)
    return (new := create()), [*problems, *track(new).load(entries, {})]


def create_socket():
    with closing(socket.socket()) as created:
        return created


SERVICES = {
    "thread": lambda: Thing(worker=Thing(thread=threading.Thread())),
    "socket": lambda: Thing(pool=[Thing(socket=create_socket(), last=np.zeros(1))]),
    "logger": MetricsLogger,
}


@pytest.mark.parametrize("kind", SERVICES)
def test_service_is_neither_restored_nor_named(kind):
    new, problems = restart(SERVICES[kind])
    assert (new.count, problems) == (0, [])


def test_object_is_restored_around_its_lock():
    new, problems = restart(lambda: Thing(lock=threading.Lock()))
    assert (new.count, problems) == (2, [])


def test_object_with_a_lock_and_a_new_handle_is_left_alone():
    def connect(value):
        vars(value).update(handle=ctypes.c_void_p(64), state="connected")

    assert not hasattr(restart(lambda: Thing(lock=threading.Lock()), connect)[0], "state")


def test_client_that_connects_late_is_left_alone():
    new, problems = restart(Thing, lambda value: vars(value).update(socket=create_socket(), count=1))
    assert (new.count, problems) == (0, [])


def test_cache_is_left_alone():
    new, problems = restart(lambda: Thing(_cache={}), lambda value: value._cache.update(a=iter([])) or value.advance())
    assert (new.count, new._cache, problems) == (2, {}, [])


def test_simulator_behind_a_wrapper_with_a_file_is_restored():
    def create():
        return Thing(file=io.StringIO(), inner=Thing(position=np.zeros(2), log=logging.getLogger()))

    new, problems = restart(create, lambda value: value.inner.advance())
    assert (new.inner.count, new.inner._is_started, problems) == (2, True, [])


def test_unreadable_part_is_named_only_if_its_owner_changes():
    def create():
        return Thing(position=np.zeros(2), memory=(ctypes.c_char * 1)())

    assert restart(create)[1] == ["all[0] (a c_char_Array_1 cannot be copied)"]
    assert restart(create, lambda _: None)[1] == []


def test_native_object_is_copied_if_new():
    new, problems = restart(Thing, lambda value: setattr(value, "tree", cKDTree([[1.0], [2.0]])))
    assert (new.tree.query([2.0])[1], problems) == (1, [])
    assert restart(lambda: Thing(tree=cKDTree([[1.0]])))[1] == []


def test_state_dict_is_loaded_and_attributes_complete_it():
    new, problems = restart(Stream)
    new.advance()
    assert (new.taken, new.count, problems) == ([0, 1, 2], 3, [])


def test_state_dict_that_is_copied_can_be_loaded_twice(monkeypatch):
    """A loop with epochs loads its state twice."""

    def create():
        stream = Stream()
        stream.scale = torch.ones(2)
        return stream

    monkeypatch.setattr(Stream, "state_dict", lambda self: {"count": self.count, "scale": self.scale})
    monkeypatch.setattr(Stream, "load_state_dict", lambda self, state: vars(self).update(copy.deepcopy(state)))
    tracker = track(old := create())
    old.advance()
    entries, _ = export(tracker)
    tracker = track(new := create())
    assert [tracker.load(entries, {}) for _ in range(2)] == [{}, {}]
    assert (new.count, new.scale.tolist()) == (1, [1.0, 1.0])


def test_flag_is_restored_if_state_dict_covers_new_iterator():
    def advance(stream):
        stream.numbers = (number for number in itertools.count(stream.count))
        stream.advance()

    new, problems = restart(Stream, advance)
    assert (new.taken, new._is_started, problems) == ([0, 1], True, [])


def test_global_numpy_generator_is_left_to_the_client():
    tracker = track(np.random.random.__self__)
    np.random.random()
    entries, _ = export(tracker)
    drawn = np.random.random()
    assert tracker.load(entries, {}) == {}
    assert np.random.random() != drawn


def test_state_behind_a_failing_state_dict_is_named(monkeypatch):
    monkeypatch.setattr(Stream, "state_dict", lambda _: 1 / 0)
    assert restart(Stream)[1] == ["the position of the iterator all[0].numbers"]


def test_unreachable_optimizer_created_in_training_is_named():
    tracker = track(weight := nn.Parameter(torch.ones(1)), finds_optimizers=True)
    optimizer = torch.optim.Adagrad([weight])
    for expected in ([], ["the Adagrad of all[0] (training has created it where it cannot be found)"]):
        record_step(optimizer)
        assert export(tracker)[1] == expected


def test_second_optimizer_of_the_same_weights_is_named():
    main = torch.optim.SGD([weight := nn.Parameter(torch.ones(1))])
    tracker = track(weight, finds_optimizers=True, get_optimizers=lambda: [main])
    hidden = torch.optim.Adagrad([weight])
    for expected in (0, 1):
        record_step(hidden)
        assert len(export(tracker)[1]) == expected


def test_file_descriptor_is_not_restored():
    new, _ = restart(lambda: Thing(_fd=None), lambda value: vars(value).update(_fd=7, is_open=True, count=2))
    assert vars(new) == {"_fd": None, "count": 2}


@pytest.mark.parametrize("remaining", [0, 1])
def test_new_iterator_is_named_only_if_it_has_items(remaining):
    assert len(restart(Thing, lambda value: setattr(value, "_actions", iter(np.zeros(remaining))))[1]) == remaining
