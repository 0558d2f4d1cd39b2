"""The tracker notices every change of a module, and does not keep what the script has replaced."""

from __future__ import annotations

import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from disttrain_runtime.recovery.data.passes import find_generators
from disttrain_runtime.recovery.tracking import adapters
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.tracker import StateTracker

pytestmark = pytest.mark.torch


def start():
    model = nn.ModuleList(nn.Linear(2, 2, bias=False) for _ in range(3)).requires_grad_(False)
    return model, StateTracker(StateRoots(models={"model": model}), torch.device("cpu"))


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
def test_load_undoes_earlier_change(change):
    model, tracker = start()
    before = describe(model[1])
    CHANGES[change](model[1])
    tracker.load({}, {})
    assert describe(model[1]) == before


@pytest.mark.parametrize("change", CHANGES)
def test_change_reaches_another_process(change):
    (model, tracker), (other, other_tracker) = start(), start()
    other.load_state_dict(model.state_dict())
    CHANGES[change](model[1].eval().requires_grad_(change == "attribute"))
    tracker.begin_review(1)
    assert other_tracker.load(tracker.encode()[0], {}) == {}
    assert describe(other[1]) == describe(model[1])


def test_variables_of_a_class_without_instances_are_restored():
    def start_with_class():
        class Settings:
            scale = 1
            records = ({"misses": 0},)

        return Settings, StateTracker(StateRoots(models={}, objects={"all": [Settings]}), torch.device("cpu"))

    (old, tracker), (new, other_tracker) = start_with_class(), start_with_class()
    old.scale, old.records[0]["misses"] = 4, 2
    tracker.begin_review(1)
    assert other_tracker.load(tracker.encode()[0], {}) == {}
    assert (new.scale, new.records) == (4, ({"misses": 2},))


@pytest.mark.parametrize("wrap", [lambda function: function, staticmethod])
def test_closure_in_a_class_without_instances_is_restored(wrap):
    def make_meter(total=0):
        def add(amount):
            nonlocal total
            total += amount
            return total

        return add

    def start_with_class():
        class Settings:
            pass

        Settings.meter = wrap(make_meter())
        return Settings, StateTracker(StateRoots(models={}, objects={"all": [Settings]}), torch.device("cpu"))

    (old, tracker), (new, other_tracker) = start_with_class(), start_with_class()
    old.meter(5)
    tracker.begin_review(1)
    assert other_tracker.load(tracker.encode()[0], {}) == {}
    assert new.meter(0) == 5


def track_class(*objects):
    return StateTracker(StateRoots(models={}, objects={"all": list(objects)}), torch.device("cpu"))


def copy_state(tracker, other_tracker):
    tracker.begin_review(1)
    entries, lost = tracker.encode()
    assert not lost and not other_tracker.load(entries, {})


def test_closure_from_a_factory_of_its_class_is_restored():
    def start_with_class():
        class Settings:
            @staticmethod
            def make_meter(total=0):
                def add(amount):
                    nonlocal total
                    total += amount
                    return total

                return add

        Settings.meter = Settings.make_meter()
        return Settings, track_class(Settings)

    (old, tracker), (new, other_tracker) = start_with_class(), start_with_class()
    old.meter(5)
    copy_state(tracker, other_tracker)
    assert new.meter(0) == 5


def count_calls(function, calls=0):
    def call():
        nonlocal calls
        calls += 1
        return function(calls)

    return call


def test_closures_around_functions_of_a_class_are_restored():
    def start_with_class():
        class Settings:
            ramp = count_calls(lambda calls: calls / 10)

            @staticmethod
            @count_calls
            def weight(calls):
                return 2 * calls

        return Settings, track_class(Settings)

    (old, tracker), (new, other_tracker) = start_with_class(), start_with_class()
    old.ramp(), old.weight()
    copy_state(tracker, other_tracker)
    assert (new.ramp(), new.weight()) == (0.2, 4)


def test_state_without_the_variables_of_a_class_still_loads(monkeypatch):
    """States of 0.6.0 have other paths for the objects that such a class holds, and a mode for each other module."""

    def start_with_class(*, is_reachable):
        class Settings:
            loss = nn.MSELoss()
            counts = {"steps": 0}
            scale = nn.Parameter(torch.ones(()))
            generator = torch.Generator()

        monkeypatch.setattr(adapters, "_registered", {})
        adapters.register_state(counts=Settings.counts, teacher=(teacher := nn.Dropout()))
        optimizer = torch.optim.SGD([Settings.scale])
        loader = torch.utils.data.DataLoader(range(4), generator=Settings.generator)
        roots = StateRoots(
            models={},
            objects={"loader": loader, "all": [Settings] if is_reachable else []},
            get_optimizers=lambda: [optimizer],
            track_loaders=find_generators,
        )
        return Settings, teacher, StateTracker(roots, torch.device("cpu"))

    old, teacher, tracker = start_with_class(is_reachable=False)
    old.counts["steps"] = 3
    old.scale.data.fill_(2)
    old.generator.manual_seed(5)
    teacher.eval()
    tracker.begin_review(1)
    entries, _ = tracker.encode()
    new, teacher, tracker = start_with_class(is_reachable=True)
    assert tracker.load(entries, {}) == {}
    assert (new.counts, new.scale.item(), new.generator.initial_seed()) == ({"steps": 3}, 2, 5)
    assert (teacher.training, new.loss.training) == (False, True)


def double(value):
    return 2 * value


def triple(value):
    return 3 * value


def test_replaced_static_method_stays_static():
    def start_with_class():
        class Settings:
            scale = staticmethod(double)

        return Settings, track_class(Settings, triple)

    (old, tracker), (new, other_tracker) = start_with_class(), start_with_class()
    old.scale = staticmethod(triple)
    copy_state(tracker, other_tracker)
    assert new().scale(2) == 6


def test_cache_of_a_decorated_method_of_a_dataset_is_not_state():
    def memoize(method):
        cache = {}
        return lambda self, index: cache.setdefault(index, method(self, index))

    class Samples(torch.utils.data.Dataset):
        @memoize
        def load(self, index):
            return torch.ones(1000)

    tracker = track_class(Samples)
    size = len(tracker.encode()[0])
    Samples().load(0)
    tracker.begin_review(1)
    assert len(tracker.encode()[0]) == size


def test_replaced_value_is_freed_before_the_next_review():
    model, tracker = start()
    model[1].cache = torch.ones(3)
    reference = weakref.ref(model[1].cache)
    tracker.begin_review(1)
    model[1].cache = None
    assert reference() is None


@pytest.mark.parametrize("is_prepared", [False, True])
def test_reference_to_wrapper_is_restored_unless_it_was_prepared(is_prepared):
    """A library that finds the reference would not prepare the wrapper of the new process."""

    def start_wrapped():
        model, loss = nn.Linear(2, 2), SimpleNamespace(model=None)
        model.loss, wrapper = loss, nn.Sequential(model)
        roots = StateRoots(models={"model": model}, excluded={"wrapper": wrapper})
        return loss, wrapper, StateTracker(roots, torch.device("cpu"))

    (loss, wrapper, tracker), (other_loss, other_wrapper, other_tracker) = start_wrapped(), start_wrapped()
    loss.model = wrapper
    if is_prepared:
        wrapper.max_length = 8
    tracker.begin_review(1)
    assert other_tracker.load(tracker.encode()[0], {}) == {}
    assert other_loss.model is (None if is_prepared else other_wrapper)
