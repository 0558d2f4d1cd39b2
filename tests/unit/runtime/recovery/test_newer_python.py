"""The tracker restores the state of scripts that use the features of Python 3.14 and 3.15."""

import importlib
import inspect
import os
import random
import sys
from types import MappingProxyType, SimpleNamespace

import numpy as np
import pytest
import torch

from disttrain_runtime.recovery.state.rank_state import USED_IMPORTS, capture_rng, restore_rng
from disttrain_runtime.recovery.tracking import import_seeds
from disttrain_runtime.recovery.tracking.encoding import Encoded
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.tracker import StateTracker
from disttrain_runtime.training_calls.loop_common.roots import search_objects

pytestmark = pytest.mark.torch


def track(*objects):
    return StateTracker(StateRoots(models={}, objects={"all": list(objects)}), torch.device("cpu"))


def encode(tracker):
    tracker.begin_review(1)
    entries, lost = tracker.encode()
    assert not lost
    return entries


def make_annotated():
    class Meter:
        scale: float = 1.0

    return Meter()


def test_dict_of_an_annotated_class_is_no_entry():
    """Refilling that dict would bypass the interpreter's cache of the attributes of classes."""
    old, new = make_annotated(), make_annotated()
    tracker, other_tracker = track(old), track(new)
    type(old).scale = 2.0
    entries = encode(tracker)
    assert not [key for key in entries if "__classdict__" in key]
    stored_by_0_6_0 = {f"{type(old).__qualname__}.__annotate_func__.__classdict__": Encoded("null")}
    assert other_tracker.load(entries | stored_by_0_6_0, {}) == {}
    assert new.scale == 2.0


CONSTRUCTOR = """
sizes, count = [], 0
class Batch:
    size: int = 1
    def __init__(self):
        global count
        count += 1
        sizes.append(count)
batches = [Batch()]
def step():
    batches.append(Batch())
"""


def test_globals_of_an_annotated_constructor_load_as_0_6_0_has_stored_them(start):
    stored = {
        "lazy_script.count:variables=count": Encoded("2"),
        "lazy_script.sizes": Encoded('["new", "container", "builtins:list", null, [1, 2]]'),
    }
    _, tracker = start(CONSTRUCTOR)
    assert tracker.load(stored, {}) == {}
    script = sys.modules["lazy_script"]
    assert (script.count, script.sizes) == (2, [1, 2])


def test_annotated_constructor_names_and_orders_objects_as_in_0_6_0(start):
    """The training modes are stored by position."""
    start(CONSTRUCTOR)
    script = sys.modules["lazy_script"]
    script.sizes, dropout = torch.nn.Identity(), torch.nn.Dropout()
    roots = StateRoots(models={}, objects={"batch": script.batches[0], "callback": [script.sizes, dropout]})
    objects = StateTracker(roots, torch.device("cpu")).graph.objects
    modules = [path for path, value in objects.items() if isinstance(value, torch.nn.Module)]
    assert modules == ["lazy_script.sizes", "callback[1]"]


@pytest.mark.parametrize("size", [1, 1000])
@pytest.mark.parametrize("freeze", [frozendict, MappingProxyType])
def test_items_of_a_frozen_mapping_are_restored(freeze, size):
    old, new = (freeze({f"loss {index}": [0] for index in range(size)}) for _ in range(2))
    tracker, other_tracker = track(old), track(new)
    old["loss 0"].append(1)
    tracker.find_changes(is_full=True, is_deep=True)
    assert other_tracker.load(encode(tracker), {}) == {}
    assert new["loss 0"] == [0, 1]


def test_replaced_frozendict_is_restored():
    old, new = (SimpleNamespace(state=frozendict(step=0)) for _ in range(2))
    tracker, other_tracker = track(old), track(new)
    old.state |= {"step": 3, "average": torch.ones(())}
    assert other_tracker.load(encode(tracker), {}) == {}
    assert type(new.state) is frozendict and new.state == {"step": 3, "average": 1}


def test_frozendict_of_the_set_up_keeps_its_identity():
    old, new = (SimpleNamespace(table=frozendict({index: [] for index in range(300)})) for _ in range(2))
    tracker, other_tracker = track(old), track(new)
    old.current = old.table
    assert other_tracker.load(encode(tracker), {}) == {}
    assert new.current is new.table


def test_subclass_of_frozendict_keeps_its_attributes():
    class Table(frozendict):
        pass

    old, new = Table(), Table()
    tracker, other_tracker = track(old), track(new)
    old.count = 5
    assert other_tracker.load(encode(tracker), {}) == {}
    assert new.count == 5


@pytest.mark.parametrize("freeze", [frozendict, MappingProxyType])
def test_frozen_mapping_changes_no_path_of_earlier_releases(freeze):
    history = []
    tracker = track(SimpleNamespace(near=freeze({"history": history}), far=[[history]]))
    history.append(1)
    assert "all[0].far[0][0]" in encode(tracker)


def test_number_behind_a_proxy_is_restored():
    old, new = {"step": 0}, {"step": 0}
    tracker, other_tracker = track(MappingProxyType(old)), track(MappingProxyType(new))
    old["step"] = 3
    assert other_tracker.load(encode(tracker), {}) == {}
    assert new == {"step": 3}


@pytest.mark.parametrize("wrap", [dict, frozendict, MappingProxyType])
def test_proxy_that_a_step_creates_is_restored(wrap):
    old, new = (SimpleNamespace(weights=MappingProxyType({"kl": 0.0})) for _ in range(2))
    tracker, other_tracker = track(old), track(new)
    old.weights = MappingProxyType(wrap({"kl": 0.5}))
    assert other_tracker.load(encode(tracker), {}) == {}
    assert type(new.weights) is MappingProxyType and dict(new.weights) == {"kl": 0.5}


def test_new_proxy_still_shows_its_mapping():
    old, new = (SimpleNamespace(table={}) for _ in range(2))
    tracker, other_tracker = track(old), track(new)
    old.view = MappingProxyType(old.table)
    assert other_tracker.load(encode(tracker), {}) == {}
    new.table["step"] = 3
    assert new.view == {"step": 3}


def test_new_proxy_in_a_cycle_is_restored():
    old, new = SimpleNamespace(), SimpleNamespace()
    tracker, other_tracker = track(old), track(new)
    child = SimpleNamespace()
    old.children = child.siblings = MappingProxyType({"first": child})
    assert other_tracker.load(encode(tracker), {}) == {}
    assert new.children["first"].siblings["first"] is new.children["first"]


def test_new_proxy_of_resources_is_not_stored():
    holder = SimpleNamespace()
    tracker = track(holder)
    holder.variables = MappingProxyType(os.environ)
    holder.parameters = inspect.signature(encode).parameters
    assert list(encode(tracker)) == ["training modes"]


def test_mapping_behind_a_proxy_is_not_read():
    class Closed:
        def __getitem__(self, key):
            raise AssertionError("it was read")

    assert list(encode(track(MappingProxyType(Closed())))) == ["training modes"]


def test_loop_finds_an_optimizer_in_a_frozendict():
    model = torch.nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters())
    found = search_objects({}, {"parts": frozendict(model=model, optimizer=optimizer)})
    assert found.optimizers == [optimizer] and found.models == {"parts.model": model}


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that imports a script and its module `tally` anew, as a new process would."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "tally.py").write_text("seen = []\ndef add():\n    seen.append(1)\n")

    def forget():
        import_seeds._effects.clear()
        USED_IMPORTS.clear()
        for name in ("tally", "lazy_script", "noisy", "counts", "counts.tally"):
            sys.modules.pop(name, None)

    def start(source, *, is_tracked=True):
        forget()
        (tmp_path / "lazy_script.py").write_text(source)
        step = importlib.import_module("lazy_script").step
        return step, track(step) if is_tracked else None

    yield start
    forget()


@pytest.mark.parametrize(
    ("statement", "use"),
    [
        ("import tally", "tally.seen.append(1)"),
        ("from tally import seen", "seen.append(1)"),
        ("from tally import add", "add()"),
    ],
)
def test_state_behind_a_lazy_import_is_restored(start, statement, use):
    source = f"lazy {statement}\nlazy import absent\ndef step(logs=False):\n    {use}\n    logs and absent.log()\n"
    step, tracker = start(source)
    step(), step()
    entries = encode(tracker)
    step, tracker = start(source)
    assert tracker.load(entries, {}) == {}
    step()
    assert sys.modules["tally"].seen == [1, 1, 1]


def test_unused_lazy_import_stays_lazy(start):
    start("lazy import tally\ndef step(options: tally.Options): pass\n")
    assert "tally" not in sys.modules


def test_state_in_a_lazy_submodule_is_tracked(start, tmp_path):
    (tmp_path / "counts").mkdir()
    (tmp_path / "counts/__init__.py").touch()
    (tmp_path / "tally.py").rename(tmp_path / "counts/tally.py")
    step, tracker = start("lazy import counts.tally\ndef step(): counts.tally.seen.append(1)\n")
    step()
    assert "counts.tally.seen" in encode(tracker)


SEEDS = "random.seed(1)\nnumpy.random.seed(2)\ntorch.manual_seed(3)\ntable = torch.rand(2)"


@pytest.mark.parametrize(
    ("body", "statement", "use"),
    [
        (SEEDS, "import noisy", "number >= 2 and noisy.table"),
        (SEEDS, "from noisy import table, other", "number == 9 and table, number >= 2 and other"),
        ("torch.manual_seed(0)", "from noisy import other", "number >= 2 and other"),
        ("table = torch.rand(2)", "import noisy", "noisy.table"),
    ],
    ids=["module", "two names", "same seed", "draws"],
)
def test_lazy_import_changes_the_generators_at_its_first_use(start, tmp_path, body, statement, use):
    (tmp_path / "noisy.py").write_text(f"import numpy, random, torch\nother = 1\n{body}\n")

    def begin(**options):
        random.seed(0), np.random.seed(0), torch.manual_seed(0)
        step, _ = start(f"lazy {statement}\ndef step(number):\n    return {use}\n", **options)
        return lambda number: (step(number), random.random(), np.random.rand(), torch.rand(1).item())[1:]

    expected = list(map(begin(is_tracked=False), range(5)))
    step, states = begin(), []
    for number in range(5):
        states.append(capture_rng())
        assert step(number) == expected[number]
    for restored in (1, 3):
        step = begin()
        restore_rng(states[restored])
        assert list(map(step, range(restored, 5))) == expected[restored:]


def test_lazy_import_that_the_script_never_reaches_has_no_effect(start, tmp_path):
    (tmp_path / "noisy.py").write_text("import sys, torch\ntorch.rand(1)\nsys.exit('no display')\n")
    before = torch.get_rng_state()
    start("lazy import noisy\ndef step(plots=False): plots and noisy.plot()\n")
    assert torch.equal(torch.get_rng_state(), before)
