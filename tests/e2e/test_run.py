"""Tests `disttrain run` under a namespace's restrictions, and `disttrain verify`, on the cluster."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from support.harness.cluster import Cluster
from support.harness.local_run import SCRIPTS
from support.harness.project import Project

pytestmark = pytest.mark.cluster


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


def test_verify_reports_identical_steps_and_removes_its_job(project: Project) -> None:
    cluster = project.cluster
    (project.directory / "train.py").write_text((SCRIPTS / "ddp_loop.py").read_text())
    line = ["--timeout=600", "--resume-loops", "--", "python", "train.py"]
    with project.start("verify", *line) as process:
        assert process.wait(800) == 0, project.output
    rows = re.findall(r"^(\S+) +\d+ +(\w+) .* Identical", project.output, re.MULTILINE)
    methods = {"kill-rank": "Memory", "kill-rank-0": "Memory", "kill-all": "Checkpoint"}
    assert dict(rows) == methods, project.output
    (log,) = project.directory.glob("disttrain-runs/verify-*/faults/output.log")
    assert re.search(r"restored from step [1-9]\d*, \S+ verified", log.read_text())
    cluster.until(
        "the jobs and claims are gone",
        lambda: "verify-" not in cluster.kubectl("get", "disttrainjobs,pvc", "-o", "name").stdout,
        120,
    )
