"""The tracker does no work in Python for each module of a large model, and still notices every change."""

from __future__ import annotations

import sys

import pytest
import torch
from torch import nn

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.snapshot.tracker import StateRoots, StateTracker

pytestmark = pytest.mark.torch
LARGE = 600


def start(size, **options):
    """Return frozen layers and their tracker, after so many steps that the next five have no full check."""
    model = nn.ModuleList(nn.Linear(2, 2, bias=False) for _ in range(size)).requires_grad_(False)
    model.append(nn.Linear(2, 2))
    tracker = StateTracker(StateRoots(models={"model": model}, **options), torch.device("cpu"))
    for _ in range(9):
        step(tracker)
    return model, tracker


def step(tracker, update=lambda: None):
    tracker.start_step_check()()
    tracker.encode(at_sync_point=False, abridge=True)
    update()
    tracker.capture()


def count_lines(size):
    """Return the number of Python calls and lines in a step. Each turn of a loop is a line."""
    _, tracker = start(size)
    events = []

    def trace(*_):
        events.append(None)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        step(tracker)
    finally:
        sys.settrace(previous)
    return len(events)


def test_python_work_does_not_grow_with_modules():
    assert count_lines(3000) < count_lines(30) + 100


def rename(layer):
    layer.width = vars(layer).pop("in_features")


CHANGES = {
    "attribute": lambda layer: setattr(layer, "in_features", 3),
    "equal value": lambda layer: setattr(layer, "in_features", 2.0),
    "new attribute": lambda layer: setattr(layer, "scale", 3),
    "deleted attribute": lambda layer: delattr(layer, "in_features"),
    "renamed attribute": rename,
    "new buffer": lambda layer: layer.register_buffer("scale", torch.ones(())),
    "new parameter": lambda layer: layer.register_parameter("scale", nn.Parameter(torch.ones(()))),
    "replaced parameter": lambda layer: setattr(layer, "weight", nn.Parameter(layer.weight.clone())),
    "new child": lambda layer: layer.add_module("child", nn.ReLU()),
}


def describe(layer):
    return repr(sorted(vars(layer).items()))


@pytest.mark.parametrize("change", CHANGES)
def test_first_change_is_undone(change):
    model, tracker = start(3)
    before = describe(model[1])
    CHANGES[change](model[1])
    tracker.restore()
    assert describe(model[1]) == before


@pytest.mark.parametrize("change", CHANGES)
def test_large_model_refuses_rollback_only_until_next_step(change):
    model, tracker = start(LARGE)
    step(tracker, lambda: CHANGES[change](model[1]))
    with pytest.raises(RecoveryError, match=r"model\.1\."):
        tracker.restore()
    tracker.capture()
    assert tracker.find_lost()
    step(tracker)
    assert not tracker.find_lost()


def test_large_model_has_entry_before_update():
    model, tracker = start(LARGE)
    model[1].in_features = 3
    tracker.start_step_check()()
    assert "model.1=in_features" in tracker.keys


def test_modes_of_large_model_are_restored():
    model, tracker = start(LARGE)
    step(tracker, model[1].eval)
    model.train().requires_grad_(True)
    tracker.restore()
    assert (model[0].training, model[1].training, model[1].weight.requires_grad) == (True, False, False)


@pytest.mark.parametrize("is_hidden", [False, True])
def test_write_to_frozen_weight_is_lost(is_hidden):
    model, tracker = start(3)
    (model[1].weight.data if is_hidden else model[1].weight).add_(1)
    assert tracker.find_lost() == ["model.1.weight"]


@pytest.mark.parametrize("has_modes", [False, True])
def test_unfrozen_weight_is_not_lost(has_modes):
    model, tracker = start(3, has_modes=has_modes)
    model[1].requires_grad_(True)
    step(tracker, lambda: model[1].weight.data.add_(1))  # A fused optimizer advances no version counter.
    assert not tracker.find_lost()


@pytest.mark.parametrize(("is_hidden", "steps"), [(False, 1), (True, 10)])
def test_frozen_weight_that_follows_updates_is_not_lost(is_hidden, steps):
    model, tracker = start(3)
    for _ in range(steps):
        step(tracker, lambda: (model[1].weight.data if is_hidden else model[1].weight).add_(1))
    assert not tracker.find_lost()
