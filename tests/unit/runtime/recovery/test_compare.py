"""Whatever training changes is restored or named, and an object that may differ is never named.

A new finding becomes a row of `KINDS` or of `HEALTHY`.
"""

import array
import collections
import configparser
import contextvars
import csv
import ctypes
import decimal
import functools
import hashlib
import io
import itertools
import logging
import mmap
import os
import queue
import random
import re
import socket
import sqlite3
import struct
import sys
import tempfile
import threading
import time
import types
import weakref
import zipfile
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
import torch
from torch.distributions import Beta, Independent, Normal
from torch.utils.data import DataLoader, Dataset, Subset, TensorDataset

from disttrain_contract import env
from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.state.exempt import is_exempt
from disttrain_runtime.recovery.tracking import adapters, tables
from disttrain_runtime.recovery.tracking.carried import Export
from support.harness.tracked_state import Process

pytestmark = pytest.mark.torch


def load(path):
    module, _, name = path.rpartition(".")
    return getattr(__import__(module, fromlist=[name]), name)


class Counter(ctypes.Structure):
    _fields_ = (("count", ctypes.c_double),)


class Native(ctypes.Structure):
    """No carrier can have a structure with an address."""

    _fields_ = (("count", ctypes.c_double), ("address", ctypes.c_void_p))


Word = ctypes.c_char * 1


class Slots:
    __slots__ = ("count",)


def create_function():
    def function():
        pass

    return function


def create_tokenizer():
    model = load("tokenizers.models.WordLevel")({"a": 0, "[PAD]": 1}, unk_token="a")
    tokenizer = load("tokenizers.Tokenizer")(model)
    return load("transformers.PreTrainedTokenizerFast")(tokenizer_object=tokenizer, pad_token="[PAD]")


def create_study():
    return load("optuna.create_study")(study_name="study", sampler=load("optuna.samplers.RandomSampler")(seed=0))


def assign(build):
    """Return a row for a variable that gets a new object in each step."""
    return lambda: build(1.0), lambda owner, n: setattr(owner, "value", build(n + 1.0))


def change(create, act):
    """Return a row for an object that each step changes in place."""
    return create, lambda owner, n: act(owner.value, n)


def count(value, n):
    value.count = n


def read_count(value):
    return getattr(value, "count", None)


def put(value, n):
    value[0] = n


KINDS = {
    "Normal": (*assign(lambda x: Normal(x, 1.0)), lambda v: v.mean.item()),
    "Beta": (*assign(lambda x: Beta(x, 1.0)), lambda v: v.mean.item()),
    "Independent": (*assign(lambda x: Independent(Normal(torch.tensor([x]), 1.0), 1)), lambda v: v.mean.item()),
    "regular expression": (*assign(lambda x: re.compile(str(x))), lambda v: v.pattern),
    "function": (*assign(lambda x: lambda: x), lambda v: v()),
    "partial": (*assign(lambda x: functools.partial(max, x)), lambda v: v(0)),
    "study": (*change(create_study, lambda v, n: v.tell(v.ask(), n)), lambda v: len(v.trials)),
    "tokenizer": (*change(create_tokenizer, lambda v, n: v.add_tokens([f"new{n}"])), len),
    "DynamicCache": (
        *change(lambda: load("transformers.DynamicCache")(), lambda v, _: v.update(*torch.ones(2, 1, 1, 1, 1), 0)),
        lambda v: v.get_seq_length(),
    ),
    "warper": (
        *change(lambda: load("transformers.TemperatureLogitsWarper")(0.5), lambda v, n: setattr(v, "temperature", n)),
        lambda v: v.temperature,
    ),
    "lil_matrix": (*change(lambda: load("scipy.sparse.lil_matrix")((2, 2)), put), lambda v: v[0, 0]),
    "tree": (
        *change(
            lambda: load("scipy.spatial.cKDTree")([[0.0]]),
            lambda v, n: v.__setstate__(type(v)([[float(n)]]).__getstate__()),
        ),
        lambda v: v.data.tolist(),
    ),
    "array of objects": (*change(lambda: np.array([None]), put), list),
    "record array": (*change(lambda: np.zeros(1, np.dtype("i1,(2,)f4", align=True)), put), repr),
    "image": (
        *change(lambda: load("PIL.Image.new")("L", (1, 1)), lambda v, n: v.putpixel((0, 0), n)),
        lambda v: v.tobytes(),
    ),
    "attribute of a function": (*change(create_function, count), read_count),
    "attribute of a tensor": (*change(lambda: torch.ones(1), count), read_count),
    "attribute of a dict": (*change(collections.OrderedDict, count), read_count),
    "slot": (*change(Slots, count), read_count),
    "threading.local": (*change(threading.local, count), read_count),
    "structure": (*change(Counter, count), read_count),
    "structure with an address": (*change(Native, count), read_count),
    "structure in a long list": (
        *change(lambda: [Native() for _ in range(300)], lambda v, n: count(v[0], n)),
        lambda v: v[0].count,
    ),
    "WeakKeyDictionary": (*change(weakref.WeakKeyDictionary, lambda v, n: v.update({Slots: n})), dict),
    "Event": (*change(threading.Event, lambda v, n: n > 2 and v.set()), lambda v: v.is_set()),
    "SimpleQueue": (*change(queue.SimpleQueue, lambda v, n: v.put(n)), lambda v: v.qsize()),
    "Queue": (*change(queue.Queue, lambda v, n: v.put(n)), lambda v: list(v.queue)),
    "ConfigParser": (*change(configparser.ConfigParser, lambda v, n: v.add_section(str(n))), lambda v: [*v._proxies]),
    "mmap": (*change(lambda: mmap.mmap(-1, 1), put), lambda v: v[0]),
    "bytearray": (*change(lambda: bytearray(1), put), list),
    "array": (*change(lambda: array.array("i", [0]), put), list),
    "memoryview": (*change(lambda: memoryview(bytearray(1)), put), list),
    "new image": (*assign(lambda x: load("PIL.Image.new")("L", (300, 300), int(x))), lambda v: v.tobytes()),
    "hash": (*change(hashlib.sha256, lambda v, n: v.update(bytes(n))), lambda v: v.hexdigest()),
    "ContextVar": (*change(lambda: contextvars.ContextVar("rate"), lambda v, n: v.set(n)), lambda v: v.get(None)),
    "count": (*change(itertools.count, lambda v, _: next(v)), repr),
    "generator": (*change(lambda: (n for n in range(9)), lambda v, _: next(v)), next),
    "StringIO": (*change(io.StringIO, lambda v, n: v.write(str(n))), lambda v: v.getvalue()),
    "Random": (*change(lambda: random.Random(0), lambda v, _: v.random()), lambda v: v.getstate()),
}

NOT_CARRIED = {
    "regular expression", "partial", "attribute of a dict", "structure with an address",
    "structure in a long list", "WeakKeyDictionary", "SimpleQueue", "ConfigParser", "hash", "generator",
}  # fmt: skip


def train(create, advance, steps=3):
    """Return a process after some steps, and what its last review has named."""
    process, named = Process(create), {}
    for step in range(1, steps + 1):
        advance(process.owner, step)
        named = process.state.find_problems(step)
    return process, named


def recover(create, old, first_step=lambda _: None):
    """Return a new process after its first step, its losses, and what it could not check."""
    new, checks = Process(create), Mock()
    new.state.load(old.save(), checks)
    first_step(new.owner)
    new.state.compare(checks, has_stepped=True)
    losses = {call.args[0]: call.kwargs["kind"] for call in checks.add_not_restored.call_args_list}
    return new, losses, [call.args[0] for call in checks.add_unchecked.call_args_list]


@pytest.mark.parametrize("kind", KINDS)
def test_change_is_restored_or_named(kind):
    create, advance, observe = KINDS[kind]
    old, named = train(create, advance)
    new, losses, doubts = recover(create, old)
    expected = observe(old.owner.value)
    assert expected != observe(create())
    if kind in NOT_CARRIED:
        assert named
        assert losses or doubts
        return
    assert (observe(new.owner.value), named, losses, doubts) == (expected, {}, {}, [])
    for process in (old, new):
        advance(process.owner, 4)
    assert new.state.find_problems(4) | new.state.find_problems(5) == {}
    last, *problems = recover(create, new)
    assert (observe(last.owner.value), *problems) == (observe(old.owner.value), {}, [])


def create_logger():
    logger = logging.Logger("training")
    logger.addHandler(load("logging.handlers.MemoryHandler")(100))
    return logger


def create_library_object(**attributes):
    value = type("Thing", (), {"__module__": "numpy.unknown"})()
    vars(value).update(attributes)
    return value


def create_client():
    """Return an object of an unknown library that counts its requests in memory of its own."""
    with socket.socket() as connection:
        return create_library_object(requests=Native(), connection=connection)


def run_in_pool(pool, n):
    pool.submit(abs, n).result()
    if n == 3:
        pool.shutdown()


def enter_twice(context, n):
    with torch.autocast("cpu", enabled=n == 2), context:
        pass


def create_with_process_values():
    function = create_function()
    function.values = id(function), time.monotonic_ns(), torch.rand(1), Native(random.random())
    return function


class cached_property:
    def __get__(self, owner, cls):
        return vars(owner).setdefault("layout", load("PIL.Image.new")("L", (1, 1)).im)


class File:
    """Stands for a file of a library such as h5py."""

    __module__ = "numpy.unknown"
    layout = cached_property()
    close = __exit__ = print


def open_file(**attributes):
    vars(file := File()).update(attributes, descriptor=File().layout)
    return file


def create_pipeline():
    pipeline = object.__new__(load("transformers.TextClassificationPipeline"))
    vars(pipeline).update(model=torch.nn.Identity(), tokenize=os.getenv)
    return pipeline


HEALTHY = {
    "logger": (create_logger, lambda v, n: v.warning("step %d", n)),
    "progress bar": (lambda: load("tqdm.tqdm")(total=9, file=io.StringIO()), lambda v, _: v.update()),
    "console": (lambda: load("rich.console.Console")(file=io.StringIO()), lambda v, n: v.print(n)),
    "figure": (lambda: load("matplotlib.figure.Figure")(), lambda v, n: v.text(0, 0, str(n))),
    "csv writer": (lambda: csv.writer(io.StringIO()), lambda v, n: v.writerow([n])),
    "profiler": (torch.profiler.profile, lambda v, _: v.step()),
    "lock": (threading.RLock, lambda v, _: v.acquire()),
    "semaphore": (threading.Semaphore, lambda v, _: v.release()),
    "thread pool": (lambda: ThreadPoolExecutor(1), run_in_pool),
    "process": (lambda: load("psutil.Process")(), lambda v, _: v.cpu_percent()),
    "database": (lambda: sqlite3.connect(":memory:"), lambda v, _: v.execute("select 1").fetchall()),
    "client": (create_client, lambda v, n: count(v.requests, n)),
    "pending work": (lambda: create_library_object(pending=[]), lambda v, _: v.pending.append(Future())),
    "session": (lambda: load("requests.Session")(), lambda v, n: v.cookies.set("step", str(n))),
    "cached function": (lambda: functools.cache(abs), lambda v, n: v(n)),
    "regular expression": (lambda: re.compile("a"), lambda v, _: v.match("a")),
    "tokenizer that pads": (create_tokenizer, lambda v, n: v(["a"], padding="max_length", max_length=n)),
    "distribution that is sampled": (lambda: Beta(1.0, 2.0), lambda v, _: v.log_prob(v.sample())),
    "path": (lambda: [Path("out", str(n)) for n in range(4)], lambda v, n: (str(v[n]), hash(v[n]))),
    "environment": (lambda: os.environ, lambda v, n: v.update(TEST_STEP=str(n)) if n < 3 else v.pop("TEST_STEP")),
    "autocast": (lambda: torch.autocast("cpu"), enter_twice),
    "last error": (types.SimpleNamespace, lambda v, n: setattr(v, "error", ValueError(n))),
    "last match": (
        types.SimpleNamespace,
        lambda v, n: vars(v).update(match=re.match("a*", "a" * n), keys={n: n}.keys()),
    ),
    "dispatch": (lambda: functools.singledispatch(abs), lambda v, n: v([1, 1.0, True][n - 1])),
    "decimal context": (decimal.Context, lambda v, n: v.divide(1, n)),
    "neighbors": (lambda: load("sklearn.neighbors.KDTree")([[0.0]]), lambda v, n: v.query([[1.0]] * n)),
    "system entropy": (random.SystemRandom, lambda v, _: v.random()),
    "cached property": (File, lambda v, _: v.layout),
    "global generator": (lambda: [random.random, np.random.rand], lambda v, _: [draw() for draw in v]),
    "values of the process": (create_with_process_values, lambda v, _: v()),
    "constant types": (lambda: [torch.float32, torch.finfo(), np.dtype("f4"), torch.ops.aten.add], lambda *_: None),
}


@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("kind", HEALTHY)
def test_healthy_object_is_not_named(kind):
    create, advance = change(*HEALTHY[kind])
    old, named = train(create, advance)
    assert (named, *recover(create, old)[1:]) == ({}, {}, [])


NAMED = {"the changes to owner.value": Deviation.UNCERTAIN}
DOUBTS = ["the changes to owner.value, which may have been lost"]


def test_change_inside_a_library_is_named_from_the_second_review_and_leaves_the_state_complete():
    create, advance = change(lambda: create_library_object(memory=Native()), lambda v, n: count(v.memory, n))
    name = "the changes to owner.value.memory"
    assert [train(create, advance, steps)[1] for steps in (1, 3)] == [{}, {name: Deviation.UNCERTAIN}]
    assert recover(create, train(create, advance)[0])[1:] == ({}, [f"{name}, which may have been lost"])


@pytest.mark.parametrize("create", [hashlib.sha256, lambda: None], ids=["set-up", "training"])
def test_object_that_the_script_keeps_changing_makes_the_state_incomplete(create):
    def advance(owner, step):
        owner.value = owner.value or hashlib.sha256()
        owner.value.update(bytes(step))

    old, named = train(create, advance)
    lost = {"the changes to owner.value": Deviation.INCOMPLETE}
    assert (named, *recover(create, old)[1:]) == (lost, lost, [])


@pytest.mark.parametrize(
    ("create", "act", "is_complete"),
    [
        (lambda: zipfile.ZipFile(io.BytesIO(), "w"), lambda v, n: v.writestr(str(n), ""), True),
        (create_pipeline, count, True),
        (open_file, count, True),
        (lambda: open_file(position=np.zeros(1)), count, False),
    ],
    ids=["archive", "pipeline", "file", "simulator"],
)
def test_tool_that_is_opened_on_first_use_is_only_named(create, act, is_complete):
    def advance(owner, step):
        owner.value = owner.value or create()
        act(owner.value, step)

    old, named = train(lambda: None, advance)
    _, losses, doubts = recover(lambda: None, old)
    assert list(named.values()) == [Deviation.UNCERTAIN if is_complete else Deviation.INCOMPLETE]
    assert (losses or doubts) and (Deviation.INCOMPLETE not in losses.values()) == is_complete


@pytest.mark.parametrize(
    ("create", "act"),
    [
        (lambda: [bits := np.random.PCG64(0), np.random.Generator(bits)], lambda v, _: v[1].random()),
        (lambda: np.random.SeedSequence(0), lambda v, _: v.spawn(1)),
    ],
    ids=["bit generator", "seed sequence"],
)
def test_source_of_random_numbers_leaves_the_state_complete(create, act):
    old, named = train(*change(create, act))
    assert Deviation.INCOMPLETE not in [*named.values(), *recover(create, old)[1].values()]


def test_object_that_each_step_replaces_leaves_the_state_complete():
    create, advance = assign(lambda x: hashlib.sha256(bytes(int(x))))
    old, named = train(create, advance)
    assert (named, *recover(create, old)[1:]) == (NAMED, {}, DOUBTS)


@pytest.mark.parametrize("folder", ["/dev/shm", None])
@pytest.mark.parametrize("wrap", [lambda memory: memory, memoryview])
def test_mapped_file_is_left_alone(folder, wrap):
    with tempfile.TemporaryFile(dir=folder) as file:
        file.truncate(1)
        create, advance = change(lambda: wrap(mmap.mmap(file.fileno(), 1)), put)
        old, named = train(create, advance)
        saved = old.save()
        put(old.owner.value, 9)
        new, *problems = recover(create, Mock(save=lambda: saved))
    assert (new.owner.value[0], named, *problems) == (9, {}, {}, [])


@pytest.mark.parametrize(
    "create", [lambda: create_library_object(v=mmap.mmap(-1, 1)), lambda: types.SimpleNamespace(v=Word())]
)
def test_buffer_of_a_library_or_of_characters_is_not_stored(create):
    old, named = train(*change(create, lambda value, n: put(value.v, n)))
    assert named and not old.save().bodies


def test_body_that_the_new_object_refuses_makes_the_state_incomplete():
    old, _ = train(*change(lambda: mmap.mmap(-1, 1), put))
    assert list(recover(lambda: mmap.mmap(-1, 2), old)[1].values()) == [Deviation.INCOMPLETE]


@pytest.mark.parametrize("is_built_again", [False, True])
def test_large_new_dataset_is_named_unless_it_is_built_again(monkeypatch, is_built_again):
    def advance(owner, step):
        owner.value = TensorDataset(torch.full((100**step,), step))

    monkeypatch.setattr(tables, "MAX_DATA_BYTES", 1000)
    old, named = train(lambda: None, advance, 2)
    _, *problems = recover(lambda: None, old, lambda owner: is_built_again and advance(owner, 2))
    assert (named, *problems) == ({}, {}, [] if is_built_again else DOUBTS)


def test_change_that_the_framework_restores_is_no_doubt():
    old, _ = train(*change(Native, count))
    assert recover(lambda: Native(3), old)[1:] == ({}, [])


@pytest.mark.parametrize(("again", "doubts"), [(7, []), (8, DOUBTS), (0, DOUBTS)])
def test_preparation_may_be_made_again_in_the_first_step(again, doubts):
    old, named = train(*change(Native, lambda value, _: count(value, 7)))
    assert (named, *recover(Native, old, lambda owner: count(owner.value, again))[1:]) == ({}, {}, doubts)


@pytest.mark.parametrize(("first_step", "expected"), [(3, {}), (2, NAMED)])
def test_late_first_value_is_not_named_until_it_changes(first_step, expected):
    def advance(owner, step):
        if step >= first_step:
            owner.value = struct.Struct("i" * step)

    old, named = train(lambda: None, advance)
    assert (named, *recover(lambda: None, old)[1:]) == (expected, {}, DOUBTS)


@pytest.mark.parametrize(("secret", "value", "num_doubts"), [("same", "c", 0), ("same", "x", 1), ("other", "c", 1)])
def test_later_job_cannot_compare_strings(monkeypatch, secret, value, num_doubts):
    def create(initial=None):
        (variable := contextvars.ContextVar("word")).set(initial)
        return create_library_object(variable=variable)

    monkeypatch.setenv(env.JOB_SECRET, "same")
    saved = train(*change(create, lambda v, n: v.variable.set("abc"[n - 1])))[0].save()
    monkeypatch.setenv(env.JOB_SECRET, secret)
    _, losses, doubts = recover(lambda: create(value), Mock(save=lambda: saved))
    assert (losses, len(doubts)) == ({}, num_doubts)


def test_replaced_object_no_longer_matters():
    def advance(owner, step):
        if step < 3:
            count(owner.value, step)
        else:
            owner.value = None

    old, named = train(Native, advance)
    assert (named, *recover(Native, old)[1:]) == ({}, {}, [])


def test_ignored_object_is_not_compared(monkeypatch):
    monkeypatch.setattr(adapters, "_ignored", [value := Native()])
    assert train(*change(lambda: value, count))[1] == {}


def test_module_of_the_script_is_not_taken_for_a_library(monkeypatch, tmp_path):
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "evaluate", types.SimpleNamespace(__file__=str(tmp_path / "evaluate.py")))
    assert not is_exempt(type("Average", (), {"__module__": "evaluate"}))
    assert is_exempt(type("Table", (), {"__module__": "datasets"}))


def test_unreadable_object_is_reported_as_unchecked():
    def create():
        return load("PIL.Image.new")("L", (1, 1)).im

    _, losses, doubts = recover(create, train(*change(create, lambda *_: None))[0])
    assert (losses, doubts) == ({}, ["owner.value (its type ImagingCore cannot be read)"])


def test_state_without_digests_is_checked_as_before():
    stored = train(*change(Native, count))[0].save().state_dict()
    assert stored.pop("digests")
    assert recover(Native, Mock(save=lambda: Export.from_state_dict(stored)))[1:] == ({}, [])


def test_string_cannot_be_guessed_without_the_secret_of_the_job(monkeypatch):
    def save(word, secret):
        monkeypatch.setenv(env.JOB_SECRET, secret)
        holder = create_library_object(variable=contextvars.ContextVar("password"))
        old, _ = train(*change(lambda: holder, lambda v, n: v.variable.set(f"{word}{n}")))
        (digest,) = old.save().digests.values()
        return set(digest.split())

    stored = save("hunter", "the job's")
    assert stored & save("hunter", "a guess") == stored & save("wrong", "a guess")
    assert stored == save("hunter", "the job's") != save("wrong", "the job's")


def test_credential_in_a_context_variable_is_encrypted():
    create, advance = change(lambda: contextvars.ContextVar("password"), lambda v, n: v.set(f"hunter-{n}-x9"))
    old, _ = train(create, advance)
    assert old.save().bodies and "hunter" not in repr(old.save())
    assert recover(create, old)[0].owner.value.get() == "hunter-3-x9"


def test_replaced_tensor_is_freed():
    process = Process(lambda: types.SimpleNamespace(average=torch.ones(1)))
    initial = weakref.ref(process.owner.value.average)
    process.owner.value.average = torch.zeros(1)
    process.state.find_problems(1)
    assert initial() is None


class Labeled(Dataset):
    def __init__(self):
        self.tensor, self.array, self.numbers, self.later = torch.zeros(4), np.zeros(4), [0] * 4, None
        self.order, self.records = torch.arange(4), [{"label": 0} for _ in range(1000)]

    def __len__(self):
        return 4

    def __getitem__(self, index):
        sample = {}
        sample["label"] = self.tensor[self.order[index]]
        return sample


class Cached(Labeled):
    def __getitem__(self, index):
        return self.load(index)

    def load(self, index):
        self.array[index] = 1


def relabel(data):
    data.records[900]["label"] = 1


@pytest.mark.parametrize(
    ("build", "act", "lost", "num_doubts"),
    [
        (Labeled, lambda data: data.tensor.add_(1), ["tensor"], 0),
        (Labeled, lambda data: data.array.fill(1), ["array"], 0),
        (Labeled, lambda data: data.numbers.append(1), ["numbers"], 0),
        (Labeled, lambda data: setattr(data, "later", torch.ones(4)), ["later"], 0),
        (Labeled, lambda data: setattr(data, "order", data.order.flip(0)), [], 0),
        (Labeled, lambda data: data[0], [], 0),
        (Labeled, relabel, [], 1),
        (Cached, lambda data: data[1], [], 0),
        (lambda: TensorDataset(torch.zeros(4)), lambda data: data.tensors[0].add_(1), ["tensors[0]"], 0),
        (lambda: TensorDataset(torch.randn(4)), lambda data: data[1], [], 0),
    ],
)
def test_samples_that_training_writes_are_compared(build, act, lost, num_doubts):
    def create():
        return DataLoader(Subset(build(), range(4)))

    old, named = train(*change(create, lambda loader, _: act(loader.dataset.dataset)))
    _, losses, doubts = recover(create, old)
    assert (named, [name.rpartition(".")[2] for name in losses], len(doubts)) == ({}, lost, num_doubts)


def test_samples_may_be_computed_again_until_the_first_step_ends():
    old, _ = train(*change(Labeled, lambda data, _: data.tensor.fill_(1)))
    assert recover(Labeled, old, lambda owner: owner.value.tensor.fill_(1))[1:] == ({}, [])
