"""Tests jobs in images that contain nothing of disttrain. The Dockerfile's `stock` targets describe the images."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from dev.access import environment, image
from disttrain.sdk.log_lines import find_errors, parse
from support.harness.cluster import CODE_VOLUME, SLOW_HANG_DETECTION, Cluster, Job, job, python, run_torchrun

pytestmark = pytest.mark.cluster

SUPPORT = Path(__file__).parents[1] / "support"
VOLUME = {"volume": {"size": "256Mi"}}
OUT = ["--output-dir", "$(DISTTRAIN_JOB_DIR)/out"]
OLDEST = pytest.param("stock-oldest", marks=pytest.mark.release)
NEWEST = pytest.param("stock-newest", marks=pytest.mark.release)
WHEEL = """
import sys, zipfile
name, version = sys.argv[1:]
info = f"{name}-{version}.dist-info"
with zipfile.ZipFile(f"/tmp/{name}-{version}-py3-none-any.whl", "w") as wheel:
    wheel.writestr(f"{name}.py", f"def main(): print('{name} has version {version}')")
    wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\\nName: {name}\\nVersion: {version}\\n")
    wheel.writestr(f"{info}/WHEEL", "Wheel-Version: 1.0\\nRoot-Is-Purelib: true\\nTag: py3-none-any\\n")
    wheel.writestr(f"{info}/entry_points.txt", f"[console_scripts]\\n{name}-tool = {name}:main\\n")
    wheel.writestr(f"{info}/RECORD", "")
"""
"""Builds a package with a module and a console script, because the cluster cannot reach a package index."""
TASK = """
import torch
from disttrain_runtime import Task

def build(steps: int = 10) -> Task:
    inputs = torch.randn(256, 8)
    return Task(
        model=torch.nn.Linear(8, 2),
        train_data=torch.utils.data.TensorDataset(inputs, (inputs[:, 0] > 0).long()),
        loss=torch.nn.functional.cross_entropy,
        optimizer=lambda parameters: torch.optim.AdamW(parameters),
        batch_size=16,
        steps=steps,
    )
"""


def find_image(target: str) -> str:
    return image(target, environment())


def submit(cluster: Cluster, name: str, target: str, **spec: Any) -> Job:
    """Apply a job that has the test scripts in /code."""
    files = {path.name: path.read_text() for path in (SUPPORT / "scripts").glob("*.py")}
    files |= {"make_wheel.py": WHEEL, "small_task.py": TASK}
    if cluster.kubectl("get", "configmap", "code", check=False).returncode:
        code = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files}
        # `kubectl apply` would copy the scripts into an annotation, which holds only 256 KiB.
        cluster.kubectl("create", "-f", "-", text=json.dumps(code))
    cluster.apply(job(name, image=find_image(target), **CODE_VOLUME, **spec))
    return cluster.job(name)


def wait_for_single_failure(train: Job, reason: str) -> str:
    failed = train.wait("Failed")
    assert failed["reason"] == reason and train.status["incarnation"] == 1, failed
    assert not train.status["recovery"].get("nodeFailures")
    return failed["message"]


def read_digests(train: Job) -> set[str]:
    train.wait("Succeeded")
    return {digest for worker in (0, 1) for digest in re.findall(r"digest=(\w+)", train.wait_logs(worker, "digest="))}


def test_image_without_torch_or_python(cluster: Cluster) -> None:
    cluster.apply(job("none", image="local.invalid/disttrain/tiny:dev", command=["sh", "-c", "true"]))
    hello = submit(cluster, "hello", "operator", command=python("print('hello')"))
    task = submit(cluster, "task", "operator", entrypoint="small_task:build")
    script = submit(cluster, "script", "operator", command=["python", "/code/ddp_loop.py"], workers=2)
    hello.wait("Succeeded")
    assert "spec.entrypoint needs torch" in wait_for_single_failure(task, "UnusableImage")
    assert "the image lacks torch" in wait_for_single_failure(script, "UnusableImage")
    log = cluster.kubectl("logs", "task-0", "--timestamps").stdout
    (block,) = find_errors(parse("task-0", line) for line in log.encode().splitlines())
    assert "needs torch" in block.lines[0]
    assert "there is no python or python3" in wait_for_single_failure(cluster.job("none"), "UnusableImage")


@pytest.mark.parametrize("target", ["operator", OLDEST, NEWEST])
def test_pip_install_at_start_as_any_user(cluster: Cluster, target: str) -> None:
    """The operator's image has a virtual environment without pip. Every image has typing_extensions."""
    line = (
        "python /code/make_wheel.py extra 1 && pip install --no-index /tmp/extra-1-*.whl && extra-tool && "
        "python /code/make_wheel.py typing_extensions 99 && python -m pip install --no-index /tmp/typing*.whl && "
        "python -c 'import getpass, typing_extensions as t; t.main(); print(\"user\", getpass.getuser())' && "
        "touch ~/file"
    )
    template = {"securityContext": {"runAsUser": 54321}}
    install = submit(cluster, "install", target, command=["bash", "-c", line], template={"spec": template})
    install.wait("Succeeded")
    install.wait_logs(0, "extra has version 1", "typing_extensions has version 99", "user trainer")


SAVE = python("import os, torch; torch.save(torch.ones(1), 'model.pt'); print('saved', os.path.abspath('model.pt'))")


@pytest.mark.parametrize("target", ["trainer", OLDEST])
def test_save_to_read_only_working_directory_fails_once(cluster: Cluster, target: str) -> None:
    saves = submit(cluster, "saves", target, command=SAVE, checkpoint=VOLUME)
    message = wait_for_single_failure(saves, "PathNotWritable")
    assert "is read-only" in message and "$DISTTRAIN_JOB_DIR" in message


def test_working_directory(cluster: Cluster) -> None:
    kept = submit(cluster, "kept", "stock", command=SAVE)
    moved = submit(cluster, "moved", "stock", command=SAVE, checkpoint=VOLUME, workingDir="$(DISTTRAIN_JOB_DIR)/a")
    wrong = submit(cluster, "wrong", "stock", command=SAVE, workingDir="/nowhere")
    for train, path in ((kept, "/app/model.pt"), (moved, "/checkpoints/moved/a/model.pt")):
        train.wait("Succeeded")
        train.wait_logs(0, f"saved {path}")
    assert "spec.workingDir" in wait_for_single_failure(wrong, "EntrypointError")


@pytest.mark.release
@pytest.mark.parametrize("script", ["ddp_loop.py", "hf_trainer.py"])
def test_oldest_versions_are_observed_and_restarted(cluster: Cluster, script: str) -> None:
    command = ["python", "/code/with_fault.py", "kill", "1", "25", f"/code/{script}", "--resume", *OUT]
    train = submit(
        cluster,
        "old",
        "stock-oldest",
        command=command,
        workers=2,
        checkpoint=VOLUME,
        recovery={"snapshotEverySteps": 1},
    )
    digests = read_digests(train)
    status = train.status
    assert status["recovery"]["count"] == 1 and status["progress"]["step"] == 40
    last = status["recovery"]["last"]
    assert script == "ddp_loop.py" or (last["method"], last["restoredStep"]) == ("Memory", 24)
    assert digests == {
        run_torchrun(cluster, find_image("stock-oldest"), f"/code/{script}", path="/opt/conda/envs/train/bin/")
    }


@pytest.mark.release
def test_old_torch_refuses_task(cluster: Cluster) -> None:
    task = submit(cluster, "task", "stock-oldest", entrypoint="small_task:build")
    assert "needs torch 2.14 or newer, but the image has torch 2.8" in wait_for_single_failure(task, "UnusableImage")


@pytest.mark.release
def test_task_recovers_from_memory(cluster: Cluster) -> None:
    task = submit(
        cluster,
        "task",
        "stock-newest",
        entrypoint="small_task:build",
        args=["--steps=3000"],
        workingDir="/code",
        workers=2,
        checkpoint=VOLUME | {"everySteps": 100},
        recovery=SLOW_HANG_DETECTION,
    )
    task.kill_rank(1, worker=1)
    task.wait("Succeeded")
    status = task.status
    assert (status["recovery"]["last"]["source"], status["checkpoint"]["lastCommitted"]["step"]) == ("memory", 3000)
