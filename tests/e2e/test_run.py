"""Tests `disttrain run` under a namespace's restrictions, and `disttrain verify`, on the cluster."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from dev.access import environment, image
from support.harness.cluster import Cluster
from support.harness.local_run import SCRIPTS
from support.harness.project import Project

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]


@pytest.mark.more
def test_one_node_with_the_editor_role(cluster: Cluster, tmp_path: Path) -> None:
    """The role may read neither Secrets nor StorageClasses."""
    cluster.kubectl("create", "serviceaccount", "user")
    account = f"--serviceaccount={cluster.namespace}:user"
    cluster.kubectl("create", "rolebinding", "user", "--clusterrole=disttrain-editor", account)
    cluster.kubectl("create", "secret", "generic", "tokens", "--from-literal=TOKEN=word")
    config = yaml.safe_load(cluster.kubectl("config", "view", "--raw", "--minify", "--flatten").stdout)
    config["users"][0]["user"] = {"token": cluster.kubectl("create", "token", "user").stdout.strip()}
    (tmp_path / "kubeconfig").write_text(yaml.safe_dump(config))
    project = Project(replace(cluster, kubeconfig=tmp_path / "kubeconfig"), tmp_path)
    (project.directory / "train.py").write_text("import os; print('token', os.environ['TOKEN'])")

    options = ["--name=first", "--workers=2", "--secret=tokens", "--access-mode=ReadWriteOnce"]
    output = project.run("run", *options, "--", "python", "train.py")
    assert "the job stays on one node" in output and output.count("token word") == 2, output
    assert len({pod["spec"]["nodeName"] for pod in cluster.pods("first").values()}) == 1


@pytest.mark.more
@pytest.mark.timeout(1500)
def test_verify_reports_identical_steps_and_removes_its_job(project: Project) -> None:
    cluster = project.cluster
    (project.directory / "train.py").write_text((SCRIPTS / "hf_trainer.py").read_text())
    line = ["--timeout=600", "--image", image("stock", environment()), "--", "python", "train.py"]
    with project.start("verify", *line) as process:
        assert process.wait(1400) == 0, project.output
    rows = re.findall(r"^(\S+) +\d+ +(\w+) .* Identical", project.output, re.MULTILINE)
    methods = {"kill-rank": "Memory", "kill-rank-0": "Memory", "kill-all": "Checkpoint"}
    assert dict(rows) == methods, project.output
    (log,) = project.directory.glob("disttrain-runs/verify-*/faults/output.log")
    assert "restored from step 10" in log.read_text()
    cluster.until(
        "the jobs and claims are gone",
        lambda: "verify-" not in cluster.kubectl("get", "disttrainjobs,pvc", "-o", "name").stdout,
        120,
    )


@pytest.mark.more
def test_too_little_memory_is_fixed_under_limit_range(project: Project) -> None:
    cluster = project.cluster
    limits = [{"type": "Container", "min": {"cpu": "100m", "memory": "128Mi"}}]
    cluster.apply({"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "team"}, "spec": {"limits": limits}})
    (project.directory / "train.py").write_text("open('model.txt', 'w').write(str(len(b'x' * 400_000_000)))")
    output = project.run("run", "--name=first", "--memory=300Mi", "--", "python", "train.py", code=1)
    assert "run --memory" in output and "NodeAvoided" not in output
    status = cluster.job("first").status
    assert cluster.job("first").condition("Failed")["reason"] == "ProgramError"
    # Another node takes an attempt of its own, unless there is none or a new pod has already gone there.
    responses = [each["response"] for each in status["recovery"]["history"]]
    assert status["attempts"] == (4 if responses == ["RestartRanks", "ReplacePods", "LeaveNode"] else 3)
    project.run("run", "--name=first", "--memory=1536Mi", "--", "python", "train.py")
    project.run("cp", "first:model.txt", "model.txt")
    assert (project.directory / "model.txt").read_text() == "400000000"
