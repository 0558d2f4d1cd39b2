"""A new model gets the buffers that training has created or changed, unless the script has been edited."""

from __future__ import annotations

import copy
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from torch import nn

from disttrain_runtime.errors import RecoveryError, StateMismatchError
from disttrain_runtime.recovery.state.rank_state import export_shard, export_weights, load_shard, load_weights
from disttrain_runtime.recovery.tracking.records import CheckedState, add_checksums
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.task.strategies.train_state import TrainState
from disttrain_runtime.training_calls.loop_common.client import LoopClient

pytestmark = pytest.mark.torch

CHANGES = {
    "resized": lambda layer: layer.scale.resize_(5).fill_(2),
    "replaced": lambda layer: setattr(layer, "scale", torch.rand(5)),
    "converted": lambda layer: setattr(layer, "scale", layer.scale.double()),
    "cleared": lambda layer: setattr(layer, "scale", None),
    "filled": lambda layer: setattr(layer, "unset", torch.rand(5)),
    "created": lambda layer: layer.register_buffer("late", torch.rand(5)),
    "non-persistent": lambda layer: layer.register_buffer("late", torch.rand(5), persistent=False),
    "new module": lambda layer: layer.add_module("norm", nn.BatchNorm1d(2, affine=False)),
}


def make_loop(model):
    client = SimpleNamespace(_objects=Mock(models={"model": nn.DataParallel(model)}, is_sharded=False), _list_zero=dict)
    client._list_local_weights = partial(LoopClient._list_local_weights, client)
    return client._list_local_weights, partial(LoopClient.load_state_dict, client)


def make_task(model):
    state = Mock(shard=Mock(model=model, is_sharded=False), schedule=None)
    return lambda: {"model": model.state_dict()}, partial(TrainState.load_state_dict, state)


CLIENTS = {
    "loop": make_loop,
    "task": make_task,
    "replica": lambda model: (partial(export_weights, model), partial(load_weights, model)),
    "shard": lambda model: (partial(export_shard, model), partial(load_shard, model)),
}


class Rank:
    def __init__(self, client="loop", size=1, job="first", is_sharded=False, **options):
        self.layer = nn.Linear(**{"in_features": 2, "out_features": 2, **options})
        self.layer.register_buffer("scale", torch.ones(size))
        self.layer.register_buffer("unset", None)
        model = nn.Sequential(self.layer)
        self.optimizer = torch.optim.SGD(model.parameters())
        self.export, self.load = CLIENTS[client](model)
        self.checks = Mock()
        self.state = CheckedState(torch.device("cpu"), job, self.checks, is_sharded)
        self.state.track(StateRoots(models={"model": model}, get_optimizers=lambda: [self.optimizer]), 1)

    def restore(self, other):
        packed = other.state.start_packing()
        saved = copy.deepcopy(add_checksums(packed.state, packed.start_checksums()()))
        self.load(copy.deepcopy(other.export()))
        self.state.load(saved, is_resized=False, can_refuse=True)


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("change", CHANGES)
def test_changed_buffer_survives_two_recoveries(client, change):
    first, second, third = Rank(client), Rank(client), Rank(client, job="second")
    CHANGES[change](first.layer)
    assert first.state.find_problems(1) == []
    second.restore(first)
    third.restore(second)
    third.checks.add_not_restored.assert_not_called()
    torch.testing.assert_close(third.layer.state_dict(), first.layer.state_dict())
    torch.testing.assert_close(dict(third.layer.named_buffers()), dict(first.layer.named_buffers()))


@pytest.mark.parametrize(("size", "job"), [(1, "first"), (5, "second")])
def test_edited_buffer_is_refused(size, job):
    first = Rank()
    first.layer.scale.resize_(size).fill_(2)
    with pytest.raises(StateMismatchError, match=r"model.0.scale as float32\[3\], but .* as float32\[1\]"):
        Rank(size=3, job=job).restore(first)


@pytest.mark.parametrize("client", ["loop", "replica", "shard"])
@pytest.mark.parametrize("options", [{"in_features": 3}, {"bias": False}])
def test_other_parameters_are_refused(client, options):
    with pytest.raises(RecoveryError):
        Rank(client, **options).restore(Rank(client))


def test_added_parameter_is_refused():
    first = Rank()
    first.layer.gain = nn.Parameter(torch.ones(1))
    first.optimizer.add_param_group({"params": [first.layer.gain]})
    with pytest.raises(RecoveryError):
        Rank().restore(first)


def test_sharded_framework_reports_resized_buffer():
    rank = Rank(is_sharded=True)
    CHANGES["converted"](rank.layer)  # Mixed precision does this.
    assert rank.state.find_problems(1) == []
    CHANGES["resized"](rank.layer)
    assert "resized (model.0.scale)" in rank.state.find_problems(2)[0][0]


@pytest.mark.parametrize("change", CHANGES)
def test_checkpoint_of_differing_replicas_loads(change, tmp_path):
    first, second = Rank(), Rank()
    CHANGES[change](first.layer)
    first.state.are_replicas_equal = False
    group = Mock(rank=0, broadcast=lambda value: value, all_reduce_max=lambda values: values)
    for name, file in first.state.prepare_save(group)().items():
        (tmp_path / name).write_bytes(b"".join(map(bytes, file.read())))
    second.load(first.export())
    second.state.confirm_checkpoint(tmp_path, 0, is_resized=False)
    torch.testing.assert_close(second.layer.state_dict(), first.layer.state_dict())


def test_trainer_loads_resized_buffer(tmp_path):
    weights = pytest.importorskip("disttrain_runtime.integrations.transformers.weights")
    saved, layer = Rank(size=5).layer.state_dict(), Rank().layer
    with weights.convert_loaded_weights(layer, tmp_path, fits_buffers=True):
        layer.load_state_dict(saved, False)
    torch.testing.assert_close(layer.state_dict(), saved)


def test_lightning_loads_changed_buffers():
    resumer = pytest.importorskip("disttrain_runtime.integrations.lightning.resumer")
    layer = Rank().layer
    checkpoint = {"state_dict": Rank(size=5).layer.state_dict() | {"late": torch.ones(1)}}
    resumer._load_fitted(layer, lambda c, **k: layer.load_state_dict(**c, **k), checkpoint, strict=True)
    assert layer.scale.shape == (5,)
