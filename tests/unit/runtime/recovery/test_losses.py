"""State is restored whatever its size, and a loss is incomplete only if training depends on it."""

from __future__ import annotations

import functools
import io
import itertools
import logging
import re
import threading
import tracemalloc
from dataclasses import dataclass, replace
from fractions import Fraction
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import LambdaLR
from tqdm import tqdm

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.carriers import tensors
from disttrain_runtime.recovery.tracking import graph, items, other_optimizers, watchers
from disttrain_runtime.recovery.tracking.carried import Export
from disttrain_runtime.serialization.packed import PackedState
from support.harness.tracked_state import Process, restart

pytestmark = pytest.mark.torch


def open_log():
    return io.TextIOWrapper(io.BytesIO())


@dataclass
class Record:
    misses: int = 0


@dataclass(slots=True)
class SlottedRecord:
    misses: int = 0


def add_miss(record):
    record.misses += 1


def count_miss(record):
    record["misses"] += 1


ITEMS = {
    "dicts": (lambda: {"misses": 0, "text": "a"}, count_miss),
    "new keys": (dict, lambda item: item.update(seen=None)),
    "objects": (Record, add_miss),
    "slots": (SlottedRecord, add_miss),
    "lists": (list, lambda item: item.append(1.5)),
    "tokens": (lambda: list(range(40)), lambda item: item.__setitem__(7, item[7] + 1)),
    "sets": (set, lambda item: item.add(len(item))),
    "nested": (lambda: (1, {"a": [[{"misses": 0}]]}), lambda item: count_miss(item[1]["a"][0][0])),
    "tensors": (lambda: {"mean": torch.zeros(2)}, lambda item: item["mean"].add_(1)),
    "data of tensors": (lambda: {"mean": torch.zeros(2)}, lambda item: item["mean"].data.add_(1)),
    "arrays": (lambda: np.zeros(2), lambda item: item.__iadd__(1)),
}


@pytest.mark.parametrize("container", [list, tuple, lambda values: dict(enumerate(values))])
@pytest.mark.parametrize("kind", ITEMS)
def test_change_inside_a_large_container_is_restored(kind, container, monkeypatch):
    monkeypatch.setattr(graph, "_MAX_TENSOR_ITEMS", 256)
    create, change = ITEMS[kind]
    old, new, losses = restart(lambda: container(create() for _ in range(700)), lambda o: change(o.value[600]))
    assert (repr(new.value), losses) == (repr(old.value), {})
    assert repr(new.value[600]) != repr(create())


def test_items_keep_their_identity_and_their_data_is_not_saved():
    def create():
        return [{"misses": 0, "image": torch.zeros(8)} for _ in range(1000)]

    old, new = Process(create), Process(create)
    assert not any("value" in key for key in old.save().entries)
    count_miss(old.owner.value[3])
    record, image = new.owner.value[3], new.owner.value[3]["image"]
    export = old.save()
    assert new.load(export) == {} and not any(entry.tensors for entry in export.entries.values())
    assert new.owner.value[3] is record and record["image"] is image and record["misses"] == 1
    count_miss(record)
    third = Process(create)
    assert third.load(new.save()) == {} and third.owner.value[3]["misses"] == 2


class Rule:
    @functools.cached_property
    def pattern(self):
        return re.compile("a")

    @functools.cached_property
    def hits(self):
        return []


def test_caches_of_items_are_no_loss():
    import networkx

    def use_graph(owner):
        owner.value[2].nodes[0]["visits"] = len(owner.value[2].edges) + owner.value[2].degree[1]

    _, new, losses = restart(lambda: [networkx.path_graph(3) for _ in range(300)], use_graph)
    assert (new.value[2].nodes[0], losses) == ({"visits": 4}, {})
    _, new, losses = restart(
        lambda: [Rule() for _ in range(300)], lambda o: o.value[2].hits.append(o.value[2].pattern.pattern)
    )
    assert (new.value[2].hits, losses) == (["a", "a"], {})


def test_tensors_that_were_not_read_are_unchecked(monkeypatch):
    monkeypatch.setattr(items, "_MAX_READ_TENSORS", 10)
    process = Process(lambda: [(torch.zeros(1), 0) for _ in range(300)])
    assert [len(process.save().unchecked) for _ in range(4)] == [0, 0, 1, 0]


def test_objects_of_libraries_beyond_the_limit_are_restored(monkeypatch):
    from sklearn.preprocessing import LabelEncoder

    monkeypatch.setattr(graph, "_MAX_FOREIGN_OBJECTS", 2)
    _, new, losses = restart(lambda: [LabelEncoder() for _ in range(5)], lambda o: o.value[4].fit([3, 4]))
    assert (new.value[4].classes_.tolist(), losses) == ([3, 4], {})


@pytest.mark.parametrize(
    "create",
    [lambda: np.zeros((99, 9)), lambda: np.zeros((99, 9), order="F"), lambda: torch.zeros(99, 9)],
    ids=["array", "columns first", "tensor"],
)
def test_large_array_is_restored(create, monkeypatch):
    def advance(owner):
        np.asarray(owner.value)[50, 1] += 1

    monkeypatch.setattr(tensors, "LARGE_BYTES", 100)
    _, new, losses = restart(create, advance)
    assert (float(new.value[50, 1]), losses) == (2, {})


def test_large_view_is_compared_without_a_copy(monkeypatch):
    monkeypatch.setattr(watchers, "_CHUNK_BYTES", 100_000)
    table = np.zeros((10_000, 100))
    watcher = watchers.ConstantWatcher({"view": table[:, :-1]}, large={"view"})
    assert watcher.checksums == watchers.ConstantWatcher({"view": table[:, :-1]}).checksums
    table[-1, 3] = 1
    tracemalloc.start()
    try:
        assert watcher.find_changed(is_full=True, is_deep=True) == ["view"]
        assert tracemalloc.get_traced_memory()[1] < table.nbytes / 10
    finally:
        tracemalloc.stop()


def test_overlapping_windows_are_read_once():
    def create():
        return torch.arange(2e6).unfold(0, 1_000_000, 1)  # A copy would need 4 TB.

    assert restart(create, lambda _: None)[2] == {}


def test_large_mapped_data_is_not_read(tmp_path, monkeypatch):
    monkeypatch.setattr(tensors, "LARGE_BYTES", 100)
    np.zeros(999, "float32").tofile(path := str(tmp_path / "data"))
    process = Process(lambda: [np.asarray(np.memmap(path, "float32")), torch.from_file(path, size=999)])
    process.owner.value[0][1] = 1
    export = process.save()
    assert not any("value" in key for key in export.entries)
    assert export.unchecked == ["the writes to owner.value[1] through .data or NumPy"]


def test_idle_optimizer_that_only_the_old_process_has_is_no_loss():
    leftover = torch.optim.SGD([nn.Parameter(torch.zeros(1))])
    export = Process(list, finds_optimizers=True).save()
    assert "the other optimizers" in export.entries
    del leftover
    with patch.object(other_optimizers, "find_instances", lambda _: []):
        assert Process(list, finds_optimizers=True).load(export) == {}


class Journal:
    def __init__(self, output):
        self.output, self.rows = output, 0

    def add(self):
        self.rows += 1
        print(f"row {self.rows}", file=open_log())


class Stopper(Journal):
    def is_done(self):
        return self.rows > 9


class Closing(Journal):
    def __del__(self):
        self.output.close()


def use_journal(cls, create_output):
    def advance(owner):
        owner.value = owner.value or cls(create_output())
        owner.value.add()

    return advance


OUTPUTS = {"file": open_log, "bar": lambda: tqdm(disable=True), "thread": threading.Thread}


@pytest.mark.parametrize("kind", OUTPUTS)
def test_object_is_loaded_around_the_output_of_the_new_process(kind):
    output = OUTPUTS[kind]()
    _, new, losses = restart(
        lambda: None, use_journal(Stopper, OUTPUTS[kind]), lambda o: setattr(o, "value", Stopper(output))
    )
    assert (vars(new.value)["rows"], losses) == (2, {}) and new.value.output is output


@pytest.mark.parametrize("create", [threading.Lock, threading.RLock, logging.getLogger, lambda: Fraction(1, 3)])
def test_lock_and_logger_are_created_again(create):
    old, new, losses = restart(lambda: None, use_journal(Stopper, create))
    assert (vars(new.value)["rows"], type(new.value.output), losses) == (2, type(old.value.output), {})


@pytest.mark.parametrize(
    ("cls", "kinds"), [(Journal, [Deviation.REPORTING]), (Closing, []), (Stopper, [Deviation.INCOMPLETE])]
)
def test_object_without_its_output_is_needed_only_if_it_has_results(cls, kinds):
    _, new, losses = restart(lambda: None, use_journal(cls, open_log))
    assert (new.value, list(losses.values())) == (None, kinds)


def test_dict_is_restored_without_a_file_that_training_has_added():
    _, new, losses = restart(lambda: {"best": 9}, lambda o: o.value.update(best=1, log=open_log()))
    assert (new.value, losses) == ({"best": 1}, {})


class Loop:
    def __init__(self):
        self.step, self.is_warm, self.is_open, self.has_baseline = 0, False, False, False

    def show_progress(self):
        self.bar = tqdm(disable=True)
        self.step += 1
        if self.step > 1:
            self.is_warm = True

    def write_log(self):
        if not self.is_open:
            self._open()
        self.step += 1

    def _open(self):
        self.log = open_log()
        self.is_open = True

    def measure(self):
        if self.has_baseline:
            return
        self.table = open_log()
        self.baseline = 0.5
        self.has_baseline = True


@pytest.mark.parametrize(
    ("method", "restored", "kinds"),
    [
        (Loop.show_progress, {"step": 2, "is_warm": True}, []),
        (Loop.write_log, {"step": 2, "is_open": False}, [Deviation.REPORTING]),
        (Loop.measure, {"has_baseline": False}, [Deviation.INCOMPLETE]),
    ],
)
def test_new_output_costs_only_the_flag_that_guards_it(method, restored, kinds):
    _, new, losses = restart(Loop, lambda owner: method(owner.value))
    assert vars(new.value).items() >= restored.items() and list(losses.values()) == kinds


@pytest.mark.parametrize("create", [lambda: itertools.count(5, 3), lambda: iter([*range(9)]), lambda: iter(range(9))])
def test_simple_iterator_is_restored(create):
    old, new, losses = restart(create, lambda owner: next(owner.value))
    assert (next(new.value), losses) == (next(old.value), {})


def test_exhausted_generator_stays_exhausted():
    _, new, losses = restart(lambda: (rate for rate in [0.1]), lambda owner: next(owner.value, None))
    assert (list(new.value), losses) == ([], {})


def test_generator_is_lost_only_once_it_has_started():
    assert restart(lambda: (n for n in range(9)), lambda _: None)[2] == {}
    assert restart(lambda: (n for n in range(9)), lambda owner: next(owner.value))[2] == {
        "the position of the iterator owner.value": Deviation.INCOMPLETE
    }


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning", "ignore::ResourceWarning")
def test_position_of_a_file_is_restored_or_named(tmp_path):
    (path := tmp_path / "rows").write_text("a\nb\nc\nd\n")
    for mode in ("r", "rb"):
        old, new, losses = restart(lambda mode=mode: path.open(mode), lambda owner: owner.value.readline())
        assert (new.value.readline(), losses) == (old.value.readline(), {})
    assert restart(path.open, lambda owner: next(owner.value))[2] == {
        "the position of owner.value": Deviation.INCOMPLETE
    }


def test_strides_of_a_weight_are_restored():
    old, new = nn.Linear(3, 2), nn.Linear(3, 2)
    first, second = (Process(list, models={"model": model}) for model in (old, new))
    old.weight.data = old.weight.data.t().contiguous().t()
    new.load_state_dict(old.state_dict())
    assert second.load(first.save()) == {}
    assert new.weight.stride() == (1, 2) and torch.equal(new.weight, old.weight)


def test_conjugate_view_is_not_its_base():
    base = torch.tensor([1j])
    file = StateFile()
    file.write(PackedState({"model": {"base": base, "inverse": base.conj()}}))
    assert {name: value.tolist() for name, value in file.read()["model"].items()} == {"base": [1j], "inverse": [-1j]}


def test_scheduler_is_lost_if_it_is_replaced_with_another_function():
    def build(rate):
        return LambdaLR(optimizer, lambda step: rate**step)

    optimizer = torch.optim.SGD([nn.Parameter(torch.ones(1))])
    client = SimpleNamespace(scheduler=build(0.9))
    process = Process(list, get_schedulers=lambda: [client.scheduler])
    client.scheduler = build(0.9)
    assert process.state.find_problems(1) == {}
    client.scheduler = build(0.5)
    lost = {"the replacement of the learning rate scheduler": Deviation.INCOMPLETE}
    assert process.state.find_problems(2) == process.save().losses == lost


def test_incomplete_state_stays_a_problem_after_its_restore():
    lost = {"a hook": Deviation.INCOMPLETE, "a seed": Deviation.RANDOM}
    process = Process(list)
    assert process.load(process.save().add_losses(lost)) == process.save().losses == lost
    assert process.state.find_problems(1) == {"a hook": Deviation.INCOMPLETE}


def test_record_without_kinds_gets_them_from_its_descriptions():
    lost = {
        "the hooks of model.weight": Deviation.INCOMPLETE,
        "self.batches (a generator cannot be copied)": Deviation.INCOMPLETE,
        "self.log (a TextIOWrapper cannot be copied)": Deviation.REPORTING,
        "the generator lib.rng, whose owner training has created": Deviation.RANDOM,
    }
    process = Process(list)
    stored = replace(process.save(), not_restored=list(lost)).state_dict()
    del stored["kinds"]
    assert process.load(Export.from_state_dict(stored)) == lost
