"""Tests jobs that have a bucket and no volume. Only a Secret has the credentials of the S3 server."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from dev.cluster import addresses
from dev.cluster.paths import current_paths
from support.harness.cluster import Cluster
from support.harness.project import Project
from support.harness.s3_server import BUCKET, S3Server
from support.job_files import read_files

pytestmark = pytest.mark.cluster

STORAGE = (f"--storage=s3://{BUCKET}/runs", "--secret=bucket")
SCRIPT = """
import os, pathlib
rank = os.environ["RANK"]
os.makedirs("out", exist_ok=True)
pathlib.Path("out", rank).write_text(pathlib.Path("data.txt").read_text() + rank)
print("saved by rank", rank)
"""


@pytest.fixture
def server(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    if cluster.kubeconfig != current_paths().kubeconfig:
        pytest.skip("only the pods of the local cluster can reach a server on this machine")
    with S3Server(tmp_path_factory.mktemp("s3"), addresses.HOST) as running:
        cluster.apply(running.build_secret("bucket"))
        yield running


@pytest.mark.usefixtures("server")
def test_outputs_and_logs_outlive_the_pods(project: Project) -> None:
    (project.directory / "train.py").write_text(SCRIPT)
    (project.directory / "data.txt").write_text("rank ")
    project.run("run", "--name=first", "--workers=2", *STORAGE, "--", "python", "train.py")
    assert not project.cluster.list("pvc")
    project.cluster.kubectl("delete", "pods", "--all")

    project.run("cp", "first:out", "result")
    assert read_files(project.directory / "result") == {"0": b"rank 0", "1": b"rank 1"}
    log = project.run("logs", "first")
    assert "saved by rank 0" in log and "saved by rank 1" in log, log
