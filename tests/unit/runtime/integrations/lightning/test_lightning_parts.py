"""The parts of the Lightning integration that need no job."""

from __future__ import annotations

import importlib
import math
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.integrations.lightning import files, support
from disttrain_runtime.integrations.lightning.resume import convert_batch_index, pack_objects, unpack_objects
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.torch_compat.ddp import has_hook_state

pytestmark = pytest.mark.torch


def test_failed_save_keeps_the_previous_file(tmp_path):
    path = tmp_path / "last.ckpt"
    files.save_atomically({"global_step": 7}, path)
    with pytest.raises(Exception, match="pickle|local object"):
        files.save_atomically({"global_step": 8, "hook": lambda: None}, path)
    assert files.read_global_step(path) == 7
    assert list(tmp_path.iterdir()) == [path]


def test_save_without_permission_raises():
    with pytest.raises(OSError, match="last.ckpt"):
        files.save_atomically({}, Path("/sys/last.ckpt"))


@pytest.mark.parametrize(
    ("name", "size", "is_torn"),
    [("last.ckpt", 0, True), ("last.ckpt", 300, True), ("last.ckpt", None, False), ("pretrained.ckpt", 300, False)],
)
def test_recognizes_a_torn_last_checkpoint(tmp_path, name, size, is_torn):
    path = tmp_path / name
    torch.save({"weights": torch.ones(100)}, path)
    path.write_bytes(path.read_bytes()[:size])
    assert files.is_torn_last_checkpoint(path) == is_torn


def test_plain_tensors_are_packed_without_copies():
    weight = torch.ones(100_000)
    packed = pack_objects({"weights": [weight]}, {})
    assert packed["pickle"].nbytes < 1000
    assert unpack_objects(packed, {})["weights"][0] is weight


def test_packed_objects_pass_through_memory():
    model = nn.BatchNorm1d(3)
    tensors = {
        "transposed": torch.randn(2, 3).t(),
        "empty": torch.ones(0),
        "sparse": torch.eye(2).to_sparse(),
        "complex": torch.ones(2, dtype=torch.complex128),
        "parameter": model.weight,
        "leaf": torch.ones(1, requires_grad=True),
    }
    options = SimpleNamespace(path=Path("a"), sizes={(1, 2): {3}})
    packed = pack_objects({"tensors": tensors, "weights": model.state_dict(), "options": options}, {})
    file = StateFile()
    file.write(PackedState({"state": packed}))
    objects = unpack_objects(file.read()["state"], {})
    torch.testing.assert_close(objects["tensors"], tensors)
    assert type(objects["tensors"]["parameter"]) is nn.Parameter and objects["tensors"]["leaf"].requires_grad
    assert objects["weights"]._metadata == model.state_dict()._metadata
    assert objects["options"] == options


def test_weights_are_packed_by_name():
    model = nn.Linear(100, 100, bias=False)
    packed = pack_objects(model.state_dict(), {"weight": model.weight.data})
    assert packed["tensors"] == []
    saved = torch.ones(100, 100)
    assert unpack_objects(packed, {"weight": saved})["weight"] is saved
    assert unpack_objects(packed, {"weight": torch.ones(0)})["weight"].shape == (100, 100)


@pytest.mark.parametrize(
    ("index", "old_length", "new_length", "accumulate", "expected"),
    [(5, 12, 8, 1, 3), (11, 12, 8, 3, 7), (8, 12, 8, 4, 3), (0, 12, 8, 1, 0), (5, math.inf, math.inf, 1, 3)],
)
def test_converts_the_position_from_two_ranks_to_three(index, old_length, new_length, accumulate, expected):
    point = SimpleNamespace(world_size=2, shared=SimpleNamespace(batch_index=index, num_batches=old_length))
    assert convert_batch_index(point, 3, new_length, accumulate) == expected


@pytest.mark.parametrize("name", ["lightning.pytorch", "pytorch_lightning"])
def test_release_is_judged_by_its_methods(monkeypatch, name):
    package = importlib.import_module(name)
    trainer = package.Trainer(accelerator="cpu", logger=False)
    model = package.LightningModule()
    trainer.strategy.connect(model)
    monkeypatch.setattr(package, "__version__", "9.0.0")
    assert support.find_unsupported_feature(package, trainer, model) == ""

    monkeypatch.setattr(type(trainer.fit_loop.epoch_loop), "advance", lambda self, data_fetcher, batch: None)
    assert "other parameters for _TrainingEpochLoop.advance" in support.find_unsupported_feature(
        package, trainer, model
    )


@pytest.mark.parametrize(
    ("options", "limit"),
    [({}, None), ({"save_last": True}, None), ({"save_top_k": -1}, None), ({"save_top_k": 2, "monitor": "loss"}, 2)],
)
def test_only_a_chosen_retention_limit_applies(options, limit):
    callback = importlib.import_module("lightning.pytorch").callbacks.ModelCheckpoint(**options)
    assert files.count_kept_checkpoints([callback]) == limit


def create_trainer():
    package = importlib.import_module("lightning.pytorch")
    trainer = package.Trainer(accelerator="cpu", logger=False)
    model = package.LightningModule()
    model.layer = nn.Linear(1, 1)
    trainer.strategy.connect(model)
    return package, trainer, model


def test_pruning_and_dataloader_iter_are_only_observed():
    package, trainer, model = create_trainer()
    trainer.callbacks.append(package.callbacks.ModelPruning("l1_unstructured"))
    assert "ModelPruning" in support.find_unsupported_feature(package, trainer, model)
    model.training_step = lambda dataloader_iter: None
    assert "dataloader_iter" in support.find_unsupported_feature(package, trainer, model)


def test_communication_hook_with_state_is_found():
    from torch.distributed.algorithms.ddp_comm_hooks.powerSGD_hook import PowerSGDState, powerSGD_hook

    with single_rank_group():
        model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1))
        assert not has_hook_state(model)
        model.register_comm_hook(PowerSGDState(None), powerSGD_hook)
        assert has_hook_state(model)
