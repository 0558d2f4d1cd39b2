"""Every strategy trains a Task on two GPUs, and resumes it from a checkpoint."""

from __future__ import annotations

import math
import shutil
from pathlib import Path

import pytest

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.strategy import strategy_from_json
from support.gpu.jobs import DEVICE_TYPE, parse_evaluations
from support.harness.gloo_ranks import Ranks

pytestmark = pytest.mark.torch

CLIP = {"max_grad_norm": 1.0}
NOISE = {"noise_multiplier": 0.5, **CLIP}
PLANS = {"fsdp": {"shard": "full"}, "tensor": {"tensor": 2}, "pipeline": {"stages": 2}}
METHODS = {
    "parameterServer": {"synchronization": {"method": "parameterServer"}},
    **{
        method: {"synchronization": {"method": method, "every_steps": 2}}
        for method in ("modelAveraging", "diLoCo", "roundRobin")
    },
    **{
        method: {"synchronization": {"method": method, "every_steps": 2, "global_sync_every_steps": 8}}
        for method in ("asyncRing", "gossip")
    },
}
STRATEGIES = {
    "fsdp": {"parallelism": PLANS["fsdp"], **CLIP},
    "tensor-fp16": {"parallelism": PLANS["tensor"], "precision": "fp16", **CLIP},
    "pipeline-fp16": {"parallelism": PLANS["pipeline"], "precision": "fp16", **CLIP},
    "bf16": {"precision": "bf16", "compression": {"method": "bf16"}},
    "powerSGD": {"compression": {"method": "powerSGD"}},
    **{name: METHODS[name] for name in ("modelAveraging", "asyncRing")},
    **{
        f"{name}-topK": METHODS[name] | {"compression": {"method": "topK"}}
        for name in ("diLoCo", "roundRobin", "gossip")
    },
    "parameterServer-topK": METHODS["parameterServer"] | CLIP | {"compression": {"method": "topK"}},
    "parameterServer-stale": {"synchronization": {"method": "parameterServer", "max_staleness": 1}},
    "private-sample": {"privacy": NOISE},
    "private-worker": METHODS["modelAveraging"] | {"privacy": NOISE | {"unit": "worker"}},
}
STEPS = 20
SAVED_STEP = 16
"""The first step at which a parameter server can save."""
TIMING_DEPENDENT = ("asyncRing", "roundRobin", "gossip", "parameterServer-stale")


def train(folder: Path, name: str, device: str, first_step: int = 0) -> float:
    """Train to the end, and return the evaluation loss."""
    config = RunConfig(
        entrypoint="support.gpu.programs.task:build",
        args=("--dropout=0", "--print_weights=false"),
        strategy=strategy_from_json(STRATEGIES[name]),
        checkpoint=CheckpointConfig(every_steps=SAVED_STEP, asynchronous=False),
    )
    env = {"TEST_STEPS": str(STEPS)}
    if device == "cpu":
        env["CUDA_VISIBLE_DEVICES"] = ""
    logs = folder / f"logs-{device}-{first_step}"
    with Ranks(logs, config, 2, job_dir=folder / device, incarnation=2 if first_step else 1, env=env) as ranks:
        assert ranks.wait_for_exit() == [0, 0], ranks.output(0) + ranks.output(1)
    assert ranks.reports.restores[0].step == first_step
    assert first_step or f" on {device}" in ranks.output()
    (evaluation,) = parse_evaluations(ranks.output())
    return float(evaluation.split()[-1])


@pytest.mark.parametrize("name", STRATEGIES)
def test_strategy_trains_and_resumes(call_on_gpus, tmp_path, name):
    loss = call_on_gpus(train, tmp_path, name, DEVICE_TYPE)
    shutil.rmtree(tmp_path / DEVICE_TYPE / f"checkpoints/step-{STEPS:08d}")
    resumed = call_on_gpus(train, tmp_path, name, DEVICE_TYPE, SAVED_STEP)

    if name.startswith("private"):  # The noise is secret and differs between jobs.
        assert math.isfinite(loss + resumed)
    elif name.startswith(TIMING_DEPENDENT):
        assert [loss, resumed] == pytest.approx([train(tmp_path, name, "cpu")] * 2, rel=0.25)
    else:
        assert resumed == loss
        assert loss == pytest.approx(train(tmp_path, name, "cpu"), rel=1e-2 if "16" in name else 1e-4)
