"""Each cell of the table in docs/training/parallelism.md: a hub model under one strategy, with a killed rank."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.strategy import Privacy
from disttrain_runtime.task import Task
from disttrain_runtime.task.rng import RngStream, reseed
from disttrain_runtime.task.strategies.privacy.keys import derive_noise_key, derive_secret
from disttrain_runtime.task.strategies.privacy.ledger import LedgerState
from disttrain_runtime.task.strategies.privacy.noise import add_noise
from disttrain_runtime.task.strategies.privacy.padding import list_padding_rows
from disttrain_runtime.task.strategies.privacy.sampling import sample_poisson
from support.harness.local_run import ONE_POD, ROOT, LocalRun, build_environment
from support.scenarios.privacy import NONCE, compute_opacus_epsilon, load_model
from support.scenarios.reference import Weights, copy_weights, find_differences, sum_clipped_gradients, train_reference

pytestmark = [pytest.mark.torch, pytest.mark.release]

PRIVACY = Privacy(noise_multiplier=0.3, max_grad_norm=1.0, delta=1e-3)
STRATEGIES = {
    "all-reduce": {},
    "full shard": {"parallelism": {"shard": "full"}},
    "tensor 2": {"parallelism": {"tensor": 2}},
    "pipeline 2": {"parallelism": {"pipeline": {"stages": 2, "microbatches": 2}}},
    "DP-SGD": {"privacy": {"noiseMultiplier": PRIVACY.noise_multiplier, "maxGradNorm": 1.0, "delta": PRIVACY.delta}},
}
REFUSALS = {("ResNet", "tensor 2"): "Use parallelism.shard: full", ("ResNet", "DP-SGD"): "group normalization"}
PRELOAD = """
import gc, sys

if any("agent.forkserver" in word for word in sys.orig_argv):
    gc.disable()
    import peft, transformers.modeling_layers
"""
"""Each rank of a task would import these libraries, which takes most of the time of a cell."""
TASK = """
import os, pathlib
from support.tasks import pretrained

def build(row: str, folder: str):
    pathlib.Path(folder).with_name("secret").write_text(os.environ["DISTTRAIN_JOB_SECRET"])
    return pretrained.build(row, folder)
"""
"""The reference of DP-SGD needs the job's secret, which is in none of its files."""


def read_cells() -> list[tuple[str, str, str]]:
    """Return the model, the strategy and the documented result of each cell."""
    page = (ROOT / "docs/training/parallelism.md").read_text()
    lines = page.partition("## Tested models")[2].partition("\n## ")[0].splitlines()
    header, *rows = (line.strip("| ").split(" | ") for line in lines if line.startswith("| "))
    results = {model: dict(zip(header, row, strict=True)) for row in rows for model in row[0].split(", ")}
    return [(model, column, results[model][column]) for model in results for column in STRATEGIES]


def train_private_reference(task: Task, ledger: LedgerState, secret: bytes, *, has_samples: bool) -> Weights:
    """Train by the formula of DP-SGD with the job's samples and noise, or with only its noise."""
    (span,), task = ledger.spans, replace(task, model=deepcopy(task.model))
    parameters = [parameter for parameter in task.model.train().parameters() if parameter.requires_grad]
    optimizer = task.optimizer(parameters)
    example = sum_clipped_gradients(task, range(2), PRIVACY.max_grad_norm)
    idle_rows = [(i, row) for i, row in list_padding_rows(task.model, parameters) if not example[i][row].any()]
    for step in range(task.total_steps):
        indices = sample_poisson(secret, span, step, len(task.train_data)) if has_samples else []
        sums = sum_clipped_gradients(task, indices, PRIVACY.max_grad_norm)
        std, key = PRIVACY.noise_multiplier * PRIVACY.max_grad_norm, derive_noise_key(secret, span, step)
        noisy = add_noise(sums, std, key)
        for position, row in idle_rows:
            noisy[position][row] = 0
        for parameter, total in zip(parameters, noisy, strict=True):
            parameter.grad = total / task.batch_size
        optimizer.step()
    return copy_weights(task)


@pytest.mark.parametrize(("row", "column", "result"), read_cells())
def test_cell(tmp_path: Path, row: str, column: str, result: str) -> None:
    from support.tasks import pretrained

    pretrained.save_model(row, folder := tmp_path / "model")
    spec = {"entrypoint": "hub_task:build", "args": [f"--row={row}", f"--folder={folder}"]}
    (tmp_path / "hub_task.py").write_text(TASK)
    (tmp_path / "sitecustomize.py").write_text(PRELOAD)
    env = {"PYTHONPATH": f"{tmp_path}:{build_environment()['PYTHONPATH']}"}
    if column == "DP-SGD":  # The job destroys its nonce when it finishes, so the reference needs a known one.
        (tmp_path / "job").mkdir()
        (tmp_path / "job" / "privacy.json").write_bytes(LedgerState(NONCE).encode())
    with LocalRun(tmp_path, snapshot_steps=3, env=env, strategy=STRATEGIES[column], **spec, **ONE_POD) as run:
        status = run.wait()["status"]
    if result == "refused":
        assert REFUSALS[row, column] in run.condition("Failed")["message"]
        assert status["incarnation"] == 1 and not status.get("progress", {}).get("step")
        return
    assert (result, run.exit_code, status["incarnation"]) == ("matches", 0, 2)
    assert (status["recovery"]["last"]["source"], status["recovery"]["last"]["restoredStep"]) == ("memory", 3)

    reseed(0, RngStream.BUILD, 0, 0)
    task = pretrained.build(row, str(folder))
    if column == "DP-SGD":
        ledger = LedgerState.decode((run.job_dir / "privacy.json").read_bytes())
        secret = derive_secret((tmp_path / "secret").read_text(), NONCE)
        # The noise moves the weights much further than the gradients, so it must not count for the tolerance.
        reference = [train_private_reference(task, ledger, secret, has_samples=each) for each in (False, True)]
        epsilon = compute_opacus_epsilon(PRIVACY, task.batch_size / len(task.train_data), task.total_steps)
        assert float(status["progress"]["metrics"]["epsilon"]) == pytest.approx(epsilon, rel=1e-3)
    elif row == "ResNet":  # Batch normalization depends on how a batch is split.
        reference = train_reference(task, **{"microbatches" if column == "pipeline 2" else "replicas": 2})
    else:
        reference = train_reference(task)
    assert not find_differences(load_model(tmp_path, task.total_steps), *reference)
