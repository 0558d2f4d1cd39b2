"""Which ranks a loop needs, and what the export of a pipeline has if each rank holds the whole model."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file, save
from torch import nn

from disttrain.sdk.export import FolderSource, export_model
from disttrain_contract.loop_shards import SHARD_INDEX, SHARD_WEIGHTS, ShardIndex
from disttrain_runtime.integrations.loops.partition import describe_shard, list_named_weights
from disttrain_runtime.integrations.loops.roots import LoopObjects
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
