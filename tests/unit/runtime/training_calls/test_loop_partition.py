"""Which ranks a loop needs, and what the export of a pipeline has if each rank holds the whole model."""

from __future__ import annotations

import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper, offload_wrapper
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel

from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.loop_shards import SHARD_INDEX, SHARD_WEIGHTS, ShardIndex
from disttrain_runtime.recovery.state.dtensors import get_local_tensor
from disttrain_runtime.training_calls.loop_common.partition import describe_shard, list_named_weights
from disttrain_runtime.training_calls.loop_common.roots import LoopObjects, find_objects
from support.job_files import write_checkpoint

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("has_head", [False, True], ids=["stateless-optimizer", "head-outside-stages"])
def test_export_has_each_layer_once(tmp_path: Path, has_head: bool) -> None:
    files, expected = {}, {}
    for rank in range(2):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2), nn.Linear(2, 2))
        model.extend([nn.BatchNorm1d(2)] if has_head else [])
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9 * has_head)
        used = model[2:] if rank else model[:2]
        used(torch.randn(4, 2)).exp().sum().backward()
        optimizer.step()
        stage = SimpleNamespace(stage_index=rank, submod=model[rank + 1 : rank + 2])
        objects = LoopObjects({}, [optimizer], {"model": model}, stages=[stage])
        files[SHARD_INDEX.format(rank)] = describe_shard(objects)
        files[SHARD_WEIGHTS.format(rank)] = save(list_named_weights(objects.models, is_sharded=True))
        expected |= used.state_dict()
    write_checkpoint(tmp_path / "job", 1, files, "Loop")
    export_model(FolderSource(tmp_path / "job"), tmp_path / "model")
    torch.testing.assert_close(load_file(tmp_path / "model/model.safetensors"), expected, rtol=0, atol=0)


def compile_module(module: nn.Module):
    return torch.compile(module, backend="eager")


def shard(module: nn.Module):
    return fully_shard(module, mesh=torch.distributed.init_device_mesh("cpu", (1,)))


def build_model() -> nn.Sequential:
    block = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    block.add_module("module", nn.Linear(2, 2))
    return nn.Sequential(block, nn.Linear(2, 2).requires_grad_(False), nn.Linear(2, 2), AveragedModel(nn.Linear(2, 2)))


def find_loop_objects(model, optimizer, other=None) -> LoopObjects:
    for objects in [find_objects(sys._getframe())]:
        assert model is not other and objects.optimizers == [optimizer]
    return objects


@pytest.fixture
def process_group():
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.mark.usefixtures("process_group")
@pytest.mark.parametrize(
    ("inner", "outer"),
    [
        ([checkpoint_wrapper], [shard]),
        ([checkpoint_wrapper, compile_module, shard], [shard]),
        ([compile_module, offload_wrapper], [DistributedDataParallel, compile_module]),
        ([compile_module, DistributedDataParallel], []),
        ([], [compile_module, checkpoint_wrapper, nn.DataParallel]),
    ],
)
def test_export_loads_without_wrappers(tmp_path: Path, inner, outer) -> None:
    model = build_model()
    average, expected = AveragedModel(model), model.state_dict()
    for wrap in inner:
        model[0] = wrap(model[0])
    for wrap in outer:
        model = wrap(model)
    objects = find_loop_objects(model, torch.optim.SGD(p for p in model.parameters() if p.requires_grad), average)
    weights = list_named_weights(objects.models, is_sharded=objects.is_sharded)
    data = save({name: get_local_tensor(tensor) for name, tensor in weights.items()})
    shards = {SHARD_INDEX.format(0): describe_shard(objects), SHARD_WEIGHTS.format(0): data}
    write_checkpoint(tmp_path / "job", 1, shards if objects.is_sharded else {"model.safetensors": data}, "Loop")
    export_model(FolderSource(tmp_path / "job"), tmp_path / "model")
    torch.testing.assert_close(load_file(tmp_path / "model/model.safetensors"), expected, rtol=0, atol=0)


@pytest.mark.usefixtures("process_group")
def test_several_models_are_named_after_their_variables() -> None:
    first, second = (compile_module(DistributedDataParallel(nn.Linear(2, 2, bias=False))) for _ in range(2))
    objects = find_loop_objects(first, torch.optim.SGD([*first.parameters(), *second.parameters()]), second)
    assert list_named_weights(objects.models, is_sharded=False).keys() == {"model.weight", "other.weight"}


@pytest.mark.parametrize("keeps_original", [True, False])
@pytest.mark.skipif(not hasattr(torch.jit, "trace"), reason="torch 2.16 cannot trace")
def test_traced_model_is_exported_once(keeps_original: bool) -> None:
    model = nn.Sequential(nn.Linear(2, 2))
    traced = torch.jit.trace(model, torch.ones(1, 2))
    objects = find_loop_objects(traced, torch.optim.SGD(model.parameters()), model if keeps_original else None)
    assert list_named_weights(objects.models, is_sharded=False).keys() == model.state_dict().keys()


def test_model_with_master_weights_is_exported() -> None:
    model = nn.Linear(2, 2)
    model.weight.main_param = model.weight.detach().double()
    objects = find_loop_objects(model, torch.optim.SGD([model.weight.main_param, model.bias.detach()[1:]]))
    assert [tensor.name for tensor in ShardIndex.decode(describe_shard(objects)).tensors] == ["weight", "bias"]


def test_two_pipelines_are_not_exported() -> None:
    models = {"student": nn.Linear(2, 2), "teacher": nn.Linear(2, 2)}
    stages = [SimpleNamespace(stage_index=0, submod=model) for model in models.values()]
    index = ShardIndex.decode(describe_shard(LoopObjects({}, models=models, stages=stages)))
    assert "several pipelines" in index.obstacle


def test_ddp_on_subgroup_does_not_need_all_ranks() -> None:
    model = nn.Linear(2, 2)
    wrapper = Mock(nn.parallel.DistributedDataParallel, parameters=model.parameters, process_group=Mock(size=lambda: 2))
    objects = LoopObjects({}, [torch.optim.SGD(model.parameters())], {"model": model}, wrappers={"ddp": wrapper})
    assert objects.needs_all_ranks(2)
    assert not objects.needs_all_ranks(3)


@pytest.mark.usefixtures("process_group")
def test_loop_is_collective_if_ddp_wraps_all_that_it_trains() -> None:
    student, teacher = nn.Linear(2, 2), nn.Linear(2, 2)
    optimizer = torch.optim.SGD(student.parameters())
    models = {"student": student, "teacher": teacher}
    objects = LoopObjects({}, [optimizer], models, wrappers={"student": DistributedDataParallel(student)})
    assert objects.is_collective
    optimizer.add_param_group({"params": teacher.parameters()})
    assert not objects.is_collective
