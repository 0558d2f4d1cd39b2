"""Tests that corrected code continues in the same pods, as docs/update.md describes it."""

from __future__ import annotations

import re
from typing import Any

import pytest

from support.harness.cluster import Cluster, Job, Wire, demo_image, job, run_torchrun
from support.harness.local_run import SCRIPTS
from support.harness.project import Project

pytestmark = pytest.mark.cluster

TYPO = (SCRIPTS / "late_typo.py").read_text()
FIXED = TYPO.replace("param_gruops", "param_groups")
OTHER_MODEL = FIXED.replace("WIDTH = 8", "WIDTH = 9")


def make_code(script: str) -> Wire:
    return {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": {"train.py": script}}


def make_job(**spec: Any) -> Wire:
    return job(
        "typo", image=demo_image(), workers=2, command=["python", "train.py", "loop"],
        source={"configMap": {"name": "code"}}, checkpoint={"volume": {"size": "64Mi"}},
        recovery={"holdSeconds": 900, "resumeLoops": True, "snapshotEverySteps": 5},
        resources={"requests": {"cpu": "500m"}}, **spec,
    )  # fmt: skip


def wait_for_hold(train: Job, revision: int) -> str:
    def check() -> str | None:
        status = train.status
        assert status.get("state") not in ("Failed", "Succeeded"), status
        is_held = status.get("state") == "WaitingForFix" and status["revision"]["number"] == revision
        return status["hold"]["message"] if is_held else None

    return train.cluster.until(f"revision {revision} waits for a fix", check)


def assert_undisturbed(train: Job) -> None:
    train.wait("Succeeded")
    digests = {re.findall(r"digest=(\w+)", train.wait_logs(worker, "digest="))[-1] for worker in (0, 1)}
    assert digests == {run_torchrun(train.cluster, demo_image(), "/code/train.py", "loop")}
    assert not train.status.get("problems") and not train.condition("Degraded")


def test_late_typo_is_corrected_with_kubectl(cluster: Cluster) -> None:
    cluster.apply(make_code(TYPO), make_job())
    train = cluster.job("typo")
    cluster.until("the pods exist", lambda: len(train.uids()) == 2)
    pods = train.uids()
    assert "param_gruops" in wait_for_hold(train, 0)
    # The pods still see the old ConfigMap when the job changes.
    cluster.apply(make_code(OTHER_MODEL), make_job(revision="2"))
    assert "cannot continue from the job's state" in wait_for_hold(train, 1)
    cluster.apply(make_code(FIXED))
    assert_undisturbed(train)
    assert train.uids() == pods
    last = train.status["recovery"]["last"]
    assert (last["source"], last["restoredStep"]) == ("memory", 20)


def test_cli_updates_the_files_and_the_command(project: Project) -> None:
    cluster, script = project.cluster, project.directory / "train.py"
    script.write_text(TYPO)
    options = ["--name=typo", f"--image={demo_image()}", "--workers=2", "--resume-loops", "--snapshot-every-steps=5"]
    project.run("run", "--detach", "--hold=15m", *options, "--", "torchrun", "train.py", "loop")
    train = cluster.job("typo")
    wait_for_hold(train, 0)
    pods = train.uids()
    assert "disttrain run --update typo" in project.run("describe", "typo")
    assert "already has these files" in project.run("run", "--update=typo", code=2)
    script.write_text(FIXED)
    output = project.run("run", "--update=typo", "--", "bash", "-c", "torchrun train.py loop")
    assert "a change of the files and the command" in output
    cluster.apply(make_code(FIXED))
    assert_undisturbed(train)
    assert train.uids() == pods
