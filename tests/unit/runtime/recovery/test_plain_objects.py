"""A plain Python object is restored whichever package defines it, and a service or a large dataset is not copied."""

import configparser
import ctypes
import gc
import json
import socket
import threading
import uuid
import weakref
from contextlib import closing
from functools import partial

import numpy as np
import optuna
import pytest
import torch
from scipy.sparse import lil_matrix
from torch import distributions, nn
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    DistributedSampler,
    Subset,
    SubsetRandomSampler,
    TensorDataset,
    WeightedRandomSampler,
)

from disttrain_runtime.rank.checks import Deviation
from disttrain_runtime.recovery.tracking import adapters, tables
from disttrain_runtime.recovery.tracking.encoding import Encoded
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from support.harness.tracked_state import Process, restart

pytestmark = pytest.mark.torch


def create_pool():
    return TensorDataset(torch.arange(4000.0))


def create_parser():
    parser = configparser.ConfigParser()
    parser["train"] = {"phase": "a"}
    return parser


def create_study():
    return optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0, n_startup_trials=1))


def run_trial(study):
    trial = study.ask()
    study.tell(trial, trial.suggest_float("rate", 0, 1))
    return [each.value for each in study.trials]


def create_random_study():
    run_trial(study := optuna.create_study(sampler=optuna.samplers.RandomSampler(0)))
    return study


def create_weak_table():
    return [key := nn.ReLU(), weakref.WeakKeyDictionary(), key]


def count(owner):
    owner.calls = getattr(owner, "calls", 0) + 1
    return owner.calls


def count_by_key(value):
    value[1][value[0]] = value[1].get(value[0], 0) + 1
    return value[1][value[0]]


def add_to_matrix(matrix):
    matrix[0, 1] += 1
    return matrix.toarray().tolist()


def replace_item(array):
    array[0, 1] = {"before": array[0, 1]}
    return array.tolist()


class History(list):
    pass


class Point(ctypes.Structure):
    _fields_ = (("calls", ctypes.c_int), ("place", ctypes.c_double * 2))


CHANGED = {
    "study": (create_study, run_trial),
    "sparse matrix": (lambda: lil_matrix((2, 2)), add_to_matrix),
    "array of objects": (lambda: np.empty((2, 2), object), replace_item),
    "parser": (create_parser, lambda p: p.set("train", "phase", p["train"]["phase"] + "b") or p["train"]["phase"]),
    "weak keys": (create_weak_table, count_by_key),
    "function": (lambda: lambda: None, count),
    "tensor": (lambda: torch.zeros(2), count),
    "parameter": (lambda: nn.Parameter(torch.zeros(2)), count),
    "subclass of list": (History, count),
    "thread-local": (threading.local, count),
    "structure": (Point, count),
    "distribution": (lambda: distributions.Beta(1.0, 2.0), lambda beta: beta._dirichlet.concentration.add_(1).tolist()),
}


@pytest.mark.parametrize("kind", CHANGED)
def test_changed_object_continues(kind):
    create, advance = CHANGED[kind]
    old, new, losses = restart(create, lambda owner: advance(owner.value))
    assert (advance(new.value), losses) == (advance(old.value), {})


def create_squashed():
    squashed = distributions.TransformedDistribution(distributions.Normal(1.0, 2.0), [distributions.TanhTransform()])
    assert squashed.transforms[0].inv  # The two refer to each other, one of them weakly.
    return squashed


def evaluate(distribution):
    return distribution.log_prob(torch.full((2,), 0.5)).tolist()


CREATED = {
    "Beta": (lambda: distributions.Beta(torch.rand(2), 2.0), evaluate),
    "Independent": (lambda: distributions.Independent(distributions.Normal(torch.rand(2), 1.0), 1), evaluate),
    "transformed": (create_squashed, evaluate),
    "sparse tensor": (lambda: torch.rand(3, 3).tril().to_sparse(), lambda graph: (graph @ torch.ones(3, 1)).tolist()),
    "result of topk": (lambda: torch.rand(4).topk(2), lambda top: top.indices.tolist()),
    "study": (create_random_study, run_trial),
    "dead reference": (lambda: Subset(range(9), [weakref.ref(set())]), lambda subset: subset.indices[0]()),
    "UUID": (uuid.uuid4, str),
    "array of objects": (lambda: np.array([[1], [2, 3]], object), np.ndarray.tolist),
    "sampler": (lambda: DistributedSampler(range(9), 2, 1, seed=5), list),
}


@pytest.mark.parametrize("kind", CREATED)
def test_new_object_is_copied(kind):
    create, read = CREATED[kind]
    old, new, losses = restart(lambda: None, lambda owner: setattr(owner, "value", create()))
    assert (read(new.value), losses) == (read(old.value), {})


def test_new_object_without_a_copy_that_the_script_keeps_changing_is_lost():
    process = Process(lambda: None)
    process.owner.value = create_parser()
    process.owner.value.numbers = (number for number in range(9))
    for step in (1, 2):
        process.owner.value.add_section(str(step))
        named = process.state.find_problems(step)
    lost = {"the changes to owner.value": Deviation.INCOMPLETE}
    assert (named, Process(lambda: None).load(process.save())) == (lost, lost)


def test_new_subset_refers_to_the_pool_that_only_its_predecessor_held():
    old, new = (Process(lambda: Subset(ConcatDataset([create_pool()]), [0])) for _ in range(2))
    pool = new.owner.value.dataset.datasets[0]
    old.owner.value = Subset(old.owner.value.dataset.datasets[0], [3, 5])
    export = old.save()
    assert new.load(export) == {} and not any(entry.tensors for entry in export.entries.values())
    assert new.owner.value.dataset is pool and new.owner.value.indices == [3, 5]
    assert new.state.tracker.loaded_data == {"owner=value"}


def test_large_new_dataset_is_not_copied(monkeypatch):
    monkeypatch.setattr(tables, "MAX_DATA_BYTES", 1000)
    process = Process(lambda: None)
    for dataset in (create_pool(), Subset(range(4), [0]), create_pool()):
        process.owner.value = dataset
        assert ("owner=value" in process.save().entries) == isinstance(dataset, Subset)


def test_sampler_of_a_new_loader_stays_that_of_the_loader():
    """The script goes on calling `set_epoch`, which must reach the loader."""
    old, new = Process(lambda: None), Process(lambda: None)
    old.owner.value = old.owner.argument = DistributedSampler(range(9), 1, 0)
    old.owner.value.set_epoch(3)
    old.owner.value.cache = torch.zeros(2)
    loader = DataLoader(range(9), sampler=DistributedSampler(range(9), 1, 0))
    new.owner.value = new.owner.argument = loader.sampler
    assert new.load(old.save()) == {}
    assert new.owner.value is new.owner.argument is loader.sampler and not new.state.tracker.loaded_data


def test_sampler_of_another_number_of_ranks_is_not_restored():
    old, new = Process(lambda: DistributedSampler(range(9), 2, 0)), Process(lambda: DistributedSampler(range(9), 3, 2))
    old.owner.value = DistributedSampler(range(9), 2, 0)
    new.load(old.save())
    assert (new.owner.value.num_replicas, new.owner.value.rank) == (3, 2)


def create_share(rank, size, epoch=0):
    return Subset(range(24), list(range(epoch, 24))[rank::size])


@pytest.mark.parametrize("has_preview", [False, True])
@pytest.mark.parametrize("wrap", [lambda share: share, lambda share: {"train": share}], ids=["variable", "dict"])
@pytest.mark.parametrize("is_built_again", [False, True])
def test_resize_keeps_the_share_that_the_new_rank_has_built(is_built_again, wrap, has_preview):
    old = Process(lambda: None if is_built_again else wrap(create_share(0, 2)))
    new = Process(lambda: None if is_built_again else wrap(create_share(2, 3)))
    old.owner.value = wrap(create_share(0, 2, epoch=1))
    if has_preview:
        new.state.preview(old.save(), None, is_resized=True)
    if is_built_again:
        new.owner.value = wrap(create_share(2, 3, epoch=1))
    losses = new.load(old.save(), is_resized=True)
    share = new.owner.value if isinstance(new.owner.value, Subset) else new.owner.value["train"]
    assert share.indices == create_share(2, 3, epoch=int(is_built_again)).indices
    assert list(losses.values()) == [Deviation.CHOSEN] and "owner.value" in next(iter(losses))


@pytest.mark.parametrize(("is_resized", "first"), [(True, [0, 1]), (False, [2, 3])])
def test_subset_that_is_no_share_is_restored(is_resized, first):
    """The first one may be a random split, which differs for another reason than a resize."""
    old, new = Process(lambda: Subset(range(9), [0, 1])), Process(lambda: Subset(range(9), first))
    for indices, load in (([0, 1, 5], partial(new.state.preview, counters=None)), ([0, 1, 5, 7], new.load)):
        old.owner.value = Subset(range(9), indices)
        assert not load(old.save(), is_resized=is_resized) and new.owner.value.indices == indices


def test_stored_weak_reference_cannot_call_a_function_of_the_script():
    calls = []
    process = Process(lambda: lambda _: calls.append(1))
    reference = ["weak", ["new", "container", "builtins:set", None, []], ["path", "owner.value"]]
    export = process.save()
    export.entries["owner=reference"] = Encoded(json.dumps(reference))
    assert (list(process.load(export)), calls) == (["owner.reference"], [])


def test_gradients_that_a_library_keeps_in_a_parameter_are_not_copied():
    process = Process(lambda: nn.Parameter(torch.zeros(2)))
    process.owner.value.grad_sample = torch.zeros(8, 2)
    assert not any(entry.tensors for entry in process.save().entries.values())


def test_study_in_a_shared_storage_is_left_alone(tmp_path):
    def create():
        storage = optuna.storages.JournalStorage(optuna.storages.journal.JournalFileBackend(str(tmp_path / "log")))
        return optuna.create_study(storage=storage, study_name="shared", load_if_exists=True)

    process = Process(create)
    run_trial(process.owner.value)
    assert not any("value" in key for key in process.save().entries)


def test_object_that_connects_during_training_is_left_alone():
    def connect(owner):
        with closing(socket.socket()) as owner.value.socket:
            owner.value.set("train", "phase", "connected")

    assert restart(create_parser, connect)[1].value["train"]["phase"] == "a"


@pytest.mark.parametrize("num_items", [0, 1])
def test_iterator_in_a_plain_object_is_named_only_if_it_advances(num_items):
    def create():
        parser = create_parser()
        parser.numbers = (number for number in range(9))
        next(parser.numbers)
        return parser

    process = Process(create)
    process.state.find_problems(1)
    for _ in range(num_items):
        next(process.owner.value.numbers)
    named = process.state.find_problems(2)
    assert ("the changes to owner.value.numbers" in named) == bool(named) == bool(num_items)


def test_registered_plain_object_is_restored(monkeypatch):
    def create():
        adapters.register_state(study=(study := create_study()))
        return study

    monkeypatch.setattr(adapters, "_registered", {})
    old, new, losses = restart(create, lambda owner: run_trial(owner.value))
    assert (run_trial(new.value), losses) == (run_trial(old.value), {})


def test_plain_objects_do_not_change_the_paths_in_stored_states():
    parser, registered = create_parser(), {}
    parser.table = registered
    graph = ObjectGraph({}, {})
    graph.add({"all": [parser]})
    graph.add({"registered": registered})
    graph.add_plain()
    assert graph.paths[id(registered)] == "registered" and graph.paths[id(parser._sections)] == "all[0]._sections"


def test_tables_of_the_set_up_are_freed_with_the_call():
    reference = weakref.ref(Process(lambda: None).state.tracker.graph.tables)
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize(
    ("create", "is_share"),
    [
        (lambda rank: WeightedRandomSampler([1.0 + rank, 0.5, 2.0, 1.0], 2), False),
        (lambda rank: WeightedRandomSampler([float(index % 2 == rank) for index in range(4)], 2), True),
        (lambda rank: SubsetRandomSampler(range(rank, 4, 2)), True),
        (lambda rank: DistributedSampler(range(4), 1, 0, seed=rank), False),
        (lambda rank: DistributedSampler(range(4), 2, rank), True),
    ],
    ids=["weights", "mask", "indices", "seed", "rank"],
)
def test_samplers_of_the_old_ranks_differ_only_if_they_are_shares(create, is_share):
    def digest(rank):
        old, new = Process(lambda: None), Process(lambda: None)
        old.owner.value = create(rank)
        assert new.load(old.save(), is_resized=True) == {}
        _loader = DataLoader(range(4), sampler=new.owner.value)
        return new.state.tracker.shares.digest_copies()

    assert digest(0) and (digest(0) != digest(1)) == is_share
