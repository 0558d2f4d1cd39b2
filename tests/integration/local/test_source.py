"""Tests `spec.source` and `spec.pip` with real agents and ranks, through `disttrain run --local`."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from disttrain_contract import labels
from disttrain_runtime.checkpoint.fence import file_lock
from support.harness.local_run import SCRIPTS, LocalRun, find_condition
from support.sources import GitRepository, build_archive, build_wheel, store_archive, write_files

TRAIN = """
import pathlib, subprocess, time
import extra, helper
print("started with", extra.VERSION, helper.NAME, subprocess.check_output(["extra-version"], text=True))
if not pathlib.Path("saved.txt").exists():
    pathlib.Path("saved.txt").write_text("saved")
    print("waiting to be killed")
    time.sleep(600)
"""
TASK = """
import torch
from disttrain_runtime.task import Task

def build() -> Task:
    data = torch.utils.data.TensorDataset(torch.ones(16, 2), torch.ones(16, 1))
    return Task(
        model=torch.nn.Linear(2, 1),
        train_data=data,
        loss=torch.nn.functional.mse_loss,
        optimizer=lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        batch_size=4,
        epochs=1,
    )
"""


def upload(folder: Path, files: dict[str, Any]) -> dict[str, Any]:
    return {"archive": {"sha256": store_archive(folder / "job", build_archive(files))}}


@pytest.mark.more
@pytest.mark.torch
def test_replacement_pod_has_same_code_and_packages(tmp_path: Path) -> None:
    repository, wheels = GitRepository(tmp_path / "repository"), tmp_path / "wheels"
    commit = repository.commit({"train.py": TRAIN, "helper.py": "NAME = 'first'", "requirements.txt": "torch\nextra"})
    write_files(wheels, build_wheel("extra", "1", "torch"))
    source, pip = {"git": {"repository": repository.path.as_uri()}}, {"requirementsFile": "requirements.txt"}
    variables = {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheels)}
    with LocalRun(tmp_path, ["python", "train.py"], source=source, pip=pip, env=variables, snapshot_steps=1) as run:
        run.wait_for_log("waiting to be killed")
        repository.commit({"helper.py": "NAME = 'second'"})
        write_files(wheels, build_wheel("extra", "2"))
        run.kill_worker(0)
        status = run.wait()["status"]
    assert (status["state"], status["incarnation"], status["source"]["commit"]) == ("Succeeded", 2, commit)
    assert run.log.count("started with 1 first script of extra 1") == 2
    assert (
        run.log.count("imported the program's libraries") == 2
        and run.log.count("Successfully installed extra-1\n") == 1
    )
    assert (run.job_dir / "work/saved.txt").exists() and not (tmp_path / "saved.txt").exists()


@pytest.mark.more
def test_config_map_with_shell_script(tmp_path: Path) -> None:
    """The test holds the lock at first, as a pod with a long installation would."""
    script = (
        "#!/bin/sh\nexport PYTHONPATH=$PWD\npython -c 'import extra; extra.main()' && extra-version\ntouch done-$RANK\n"
    )
    write_files(tmp_path, build_wheel("extra", "1"))
    spec = {
        "image": "local", "command": ["./run.sh"], "workers": 2, "checkpoint": {"volume": {"size": "1Gi"}},
        "source": {"configMap": {"name": "code"}}, "pip": {"packages": [str(next(tmp_path.glob("*.whl")))]},
    }  # fmt: skip
    objects = [
        {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": {"run.sh": script}},
        {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "job"}, "spec": spec},
    ]
    (tmp_path / "job.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    (lock := tmp_path / "job/.preparation/lock").parent.mkdir(parents=True)
    with file_lock(lock), LocalRun(tmp_path, cli=["-f", "job.yaml"], snapshot_steps=None) as stopped:
        stopped.wait_until(lambda: stopped.status.get("state") == "Preparing")
        stopped.terminate()
        assert stopped.wait()["status"]["state"] == "Suspended"
    with LocalRun(tmp_path, cli=["-f", "job.yaml"], snapshot_steps=None) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    assert run.log.count("script of extra 1") == 4 and run.log.count("Successfully installed") == 1
    assert sorted(path.name for path in (run.job_dir / "work").iterdir()) == ["done-0", "done-1", "run.sh"]
    assert not [event for event in run.events if event["type"] == "Warning"]


@pytest.mark.more
def test_unknown_package_fails_once(tmp_path: Path) -> None:
    with LocalRun(tmp_path, ["true"], workers=2, pip={"packages": ["--no-index", "typo"]}, snapshot_steps=1) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert failed["reason"] == "PackageError" and "No matching distribution found for typo" in failed["message"]
    assert job["status"]["incarnation"] == 1


@pytest.mark.more
@pytest.mark.torch
def test_edited_task_does_not_resume(tmp_path: Path) -> None:
    def run_task(text: str, **checkpoint: str) -> dict[str, Any]:
        source = upload(tmp_path, {"project/task.py": text})
        with LocalRun(
            tmp_path,
            entrypoint="project.task:build",
            source=source,
            workingDir="out",
            checkpoint=checkpoint,
            snapshot_steps=1,
        ) as run:
            return run.wait()

    assert find_condition(run_task(TASK), "Succeeded")["reason"] == "WorkersFinished"
    edited = TASK.replace("lr=0.1", "lr=0.2")
    failed = find_condition(run_task(edited), "Failed")
    assert failed["reason"] == "RunChanged" and "the source was sha256:" in failed["message"]
    assert find_condition(run_task(edited, resume="Never"), "Succeeded")["reason"] == "WorkersFinished"


@pytest.mark.more
@pytest.mark.torch
@pytest.mark.parametrize("script", ["hf_trainer.py", "lightning_fit.py"])
def test_edited_framework_script_does_not_resume(tmp_path: Path, script: str) -> None:
    """The script's own output is deleted, so that only the run record can tell the difference."""
    text, command = (SCRIPTS / script).read_text(), ["python", "train.py", "--output-dir", "out"]
    with LocalRun(
        tmp_path, command, source=upload(tmp_path, {"train.py": text}), checkpoint={"everySteps": 10}, snapshot_steps=1
    ) as run:
        assert run.wait()["status"]["state"] == "Succeeded"
    shutil.rmtree(run.job_dir / "work/out", ignore_errors=True)
    with LocalRun(
        tmp_path, command, source=upload(tmp_path, {"train.py": f"{text}# Edited\n"}), snapshot_steps=1
    ) as run:
        failed = find_condition(run.wait(), "Failed")
    assert failed["reason"] == "RunChanged" and "the checkpoints in" in failed["message"]
    assert "the source was sha256:" in failed["message"]
