"""Tests `spec.source` and `spec.pip` with real agents and ranks, through `disttrain run --local`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from disttrain_contract import labels
from disttrain_runtime.checkpoint.locks import file_lock
from support.harness.local_run import LocalRun, find_condition
from support.sources import GitRepository, build_wheel, write_files

TRAIN = """
import pathlib, subprocess, time
import extra, helper
print("started with", extra.VERSION, helper.NAME, subprocess.check_output(["extra-version"], text=True))
if not pathlib.Path("saved.txt").exists():
    pathlib.Path("saved.txt").write_text("saved")
    print("waiting to be killed")
    time.sleep(600)
"""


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


def test_unknown_package_fails_once(tmp_path: Path) -> None:
    with LocalRun(tmp_path, ["true"], workers=2, pip={"packages": ["--no-index", "typo"]}, snapshot_steps=1) as run:
        job = run.wait()
    failed = find_condition(job, "Failed")
    assert failed["reason"] == "PackageError" and "No matching distribution found for typo" in failed["message"]
    assert job["status"]["incarnation"] == 1
