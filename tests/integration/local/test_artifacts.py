"""Tests whole jobs with `spec.inputs` and `spec.outputs`."""

from __future__ import annotations

import pytest
from safetensors.numpy import load

from support.fakes.bucket import Fault
from support.fakes.hub import FakeHub
from support.harness.local_run import LocalRun, find_condition
from support.scenarios.service_faults import use_fake_bucket

pytestmark = pytest.mark.torch

COPY = 'mkdir -p "$DISTTRAIN_JOB_DIR/out"; cp /inputs/base/config.json "$DISTTRAIN_JOB_DIR/out/$RANK.json"'
TASK = """
import torch
from disttrain_runtime.task import Task

def build():
    data = torch.utils.data.TensorDataset(torch.ones(8, 2), torch.ones(8, 1))
    optimizer = lambda parameters: torch.optim.SGD(parameters, lr=0.1)
    return Task(
        model=torch.nn.Linear(2, 1), train_data=data, loss=torch.nn.functional.mse_loss, optimizer=optimizer,
        batch_size=2, steps=3,
    )
"""
STORAGE = {"volume": {}, "bucket": {"volume": None, "remote": "s3://bucket/runs"}}


@pytest.mark.parametrize("storage", STORAGE)
def test_files_of_all_workers_are_published(tmp_path, storage):
    inputs = [{"name": "base", "storageUri": "hf://team/model", "secretRef": {"name": "not-in-the-file"}}]
    outputs = [{"name": "copies", "path": "out", "storageUri": "s3://bucket/result"}]
    with FakeHub() as hub, use_fake_bucket(tmp_path / "cloud") as bucket:
        commit = hub.commit("team/model", {"config.json": b"{}"})
        spec = {"inputs": inputs, "outputs": outputs, "checkpoint": STORAGE[storage], "instrumentation": "None"}
        variables = hub.env | {"HF_HOME": str(tmp_path / "hf")}
        with LocalRun(tmp_path, ["sh", "-c", COPY], snapshot_steps=None, env=variables, workers=2, **spec) as run:
            status = run.wait()["status"]
    assert (status["state"], status["inputs"][0]["commit"]) == ("Succeeded", commit)
    assert status["outputs"] == [{"name": "copies", "storageUri": "s3://bucket/result", "stored": True}]
    stored = {key: data for key, data in bucket.objects.items() if key.startswith("result/")}
    assert stored == {"result/0.json": b"{}", "result/1.json": b"{}"}


def test_failed_export_of_a_task_is_repeated_without_training(tmp_path):
    (tmp_path / "task.py").write_text(TASK)
    spec = {"entrypoint": "task:build", "outputs": [{"name": "m", "exportModel": True, "storageUri": "s3://bucket/m"}]}
    with use_fake_bucket(tmp_path / "cloud") as bucket:
        bucket.faults.append(Fault("AccessDenied", "PUT /bucket/m/model.safetensors"))
        with LocalRun(tmp_path, snapshot_steps=None, checkpoint=STORAGE["bucket"], **spec) as run:
            failed = find_condition(run.wait(), "Failed")
        assert failed["reason"] == "OutputError" and "denies access" in failed["message"]
        with LocalRun(
            tmp_path, snapshot_steps=None, checkpoint=STORAGE["bucket"] | {"resume": "Always"}, **spec
        ) as run:
            assert find_condition(run.wait(), "Succeeded")["reason"] == "NothingToTrain"
    assert {name: array.shape for name, array in load(bucket.objects["m/model.safetensors"]).items()} == {
        "weight": (1, 2),
        "bias": (1,),
    }
