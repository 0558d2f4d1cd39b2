"""The generators in a library's global variables continue in a new process, unless they may draw IDs."""

from __future__ import annotations

import gc
import importlib
import sys
import tempfile

import pytest
import torch

from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.tracking.carried import CarriedState
from disttrain_runtime.recovery.tracking.library_generators import find_generators
from disttrain_runtime.recovery.tracking.roots import StateRoots

pytestmark = pytest.mark.torch
CPU = torch.device("cpu")
HEADER = """
import random, numpy, torch

class Tracker:
    def __init__(self):
        self.states = {"dropout": torch.Generator().manual_seed(1).get_state()}

    def random(self):
        generator = torch.Generator().set_state(self.states["dropout"])
        number = torch.rand((), generator=generator).item()
        self.states = {"dropout": generator.get_state()}
        return number
"""
LAZY = "G = None\ndef draw():\n    global G\n    G = G or {}\n    return G.random()"
RESTORED = {
    "torch": "G = torch.Generator(); draw = lambda: torch.rand((), generator=G).item()",
    "NumPy without a seed": "G = numpy.random.default_rng(); draw = G.random",
    "NumPy in a dict": "G = {'noise': [numpy.random.RandomState(1)]}; draw = G['noise'][0].rand",
    "Python": "G = random.Random(1); draw = G.random",
    "class attribute": "Tracker.shared = random.Random(1); draw = Tracker.shared.random",
    "state tensor": "G = Tracker(); draw = G.random",
    "created in training": LAZY.format("numpy.random.default_rng(1)"),
}
LEFT_ALONE = {
    "Python without a seed": "G = random.Random(); draw = G.random",
    "NumPy for IDs": "_id_source = numpy.random.default_rng(); draw = _id_source.random",
}


@pytest.fixture
def without_library_search() -> None:
    """Keep the search, which the fixture of the other unit tests removes."""


class Process:
    """Imports the library anew, and loads an export."""

    def __init__(self, export=None, *, is_imported=True):
        sys.modules.pop("noise_library", None)
        if is_imported:
            importlib.import_module("noise_library")
        self.state = CarriedState(CPU)
        self.state.track(StateRoots(models={}))
        if export is not None:
            checks = RecoveryChecks(self, require_exact=False)
            self.state.load(export, checks)
            checks.set_restored_step(1)
            checks.publish(SoloGroup(0, 1, CPU))

    def report_recovery(self, report):
        self.not_restored = report.not_restored


def draw():
    return importlib.import_module("noise_library").draw()


@pytest.fixture
def train(tmp_path, monkeypatch):
    """Return a function that installs and uses a library, and returns an export and the number that follows it."""

    def run(source, **options):
        (tmp_path / "site-packages").mkdir()
        (tmp_path / "site-packages/noise_library.py").write_text(HEADER + source)
        monkeypatch.syspath_prepend(tmp_path / "site-packages")
        process = Process(**options)
        draw()
        return process.state.export(), draw()

    yield run
    sys.modules.pop("noise_library", None)


@pytest.mark.parametrize("kind", RESTORED | LEFT_ALONE)
def test_generator_continues_unless_it_may_draw_ids(train, kind):
    export, expected = train((RESTORED | LEFT_ALONE)[kind])
    assert Process(Process(export).state.export()).not_restored == ()
    assert (draw() == expected) == (kind in RESTORED)


def test_generator_of_a_later_import_continues(train):
    export, expected = train(RESTORED["state tensor"], is_imported=False)
    Process(export, is_imported=False)
    assert draw() == expected


def test_generator_in_a_new_object_is_named(train):
    export, _ = train(LAZY.format("Tracker()"))
    (description,) = Process(export).not_restored
    assert "noise_library.G.states.dropout" in description


def test_added_rank_keeps_its_generator(train, monkeypatch):
    export, expected = train(RESTORED["torch"])
    monkeypatch.setenv("RANK", "2")
    Process(export)
    assert draw() != expected


def test_temporary_names_do_not_repeat(train):
    export, _ = train("import tempfile; G = tempfile._get_candidate_names(); draw = tempfile.mktemp")
    names = {tempfile.mktemp() for _ in range(3)}
    Process(export)
    assert names.isdisjoint(draw() for _ in range(3))


def test_search_leaves_no_ids_to_the_garbage_collector():
    """A script may have turned it off."""
    marker = -123456789
    gc.disable()
    try:
        find_generators([marker])
        assert sum(type(each) is set and marker in each for each in gc.get_objects()) == 0
    finally:
        gc.enable()
