"""Tests jobs that have a bucket and no volume. Only a Secret has the credentials of the S3 server."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dev.access import environment, image
from dev.cluster import addresses
from dev.cluster.paths import current_paths
from disttrain_contract import labels
from support.harness.cluster import Cluster, Job, Wire
from support.harness.local_run import SCRIPTS, parse_digests
from support.harness.project import Project
from support.harness.s3_server import BUCKET, S3Server
from support.job_files import read_files

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

STORAGE = (f"--storage=s3://{BUCKET}/runs", "--secret=bucket")
OUTAGE_SECONDS = 60
STEPS = 300
WEIGHTS = "out/final/model.safetensors"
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


def wait_for_recovery(train: Job, count: int) -> Wire:
    """Wait until the job trains again after more than `count` recoveries, and return the last one."""

    def check() -> Wire | None:
        recovery = train.status["recovery"]
        return recovery["last"] if recovery["count"] > count and "recoverSeconds" in recovery["last"] else None

    return train.cluster.until("the job has recovered", check)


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


@pytest.mark.more
@pytest.mark.disruptive
@pytest.mark.timeout(1500)
def test_trainer_survives_drain_loss_of_all_pods_and_outage(project: Project, server: S3Server, tmp_path: Path) -> None:
    cluster = project.cluster
    if len(cluster.list("node")) < 2:
        pytest.skip("two nodes are needed: make cluster-up NODES=2")
    for name in ("hf_trainer.py", "with_fault.py"):
        shutil.copy(SCRIPTS / name, project.directory)
    options = ["--workers=2", "--image", image("stock", environment())]
    script = ["hf_trainer.py", f"--steps={STEPS}"]
    slowed = ["--env=STEP_SECONDS=0.4", "--", "python", "with_fault.py", "none", "0", "0", *script]
    train = cluster.job("first")

    with project.start("run", "--name=first", *STORAGE, *options, *slowed) as process:
        project.wait_for(process, "job first created")
        train.wait_checkpoint(20)
        cluster.until("a copy in the bucket", lambda: train.status["checkpoint"].get("remoteCopy"))
        assert not cluster.list("pvc")

        # Worker 0 has the checkpoints and the script's outputs on its disk.
        node = train.pods()["first-0"]["spec"]["nodeName"]
        selector = f"{labels.JOB}=first,{labels.WORKER_INDEX}=0"
        try:
            cluster.kubectl("drain", node, "--delete-emptydir-data", f"--pod-selector={selector}", timeout=200)
            drain = wait_for_recovery(train, 0)
        finally:
            cluster.kubectl("uncordon", node)
        assert (drain["lostSteps"], train.status["attempts"]) == (0, 0)

        train.wait_checkpoint(drain["restoredStep"] + 20)
        count = train.status["recovery"]["count"]
        cluster.kubectl("delete", "pod", *train.pods(), "--force", "--grace-period=0")
        loss = wait_for_recovery(train, count)
        assert loss["source"] == "remote"
        assert drain["restoredStep"] < loss["restoredStep"] < STEPS
        assert len({pod["spec"]["nodeName"] for pod in train.pods().values()}) == 2

        before = train.status
        server.stop()
        time.sleep(OUTAGE_SECONDS)
        train.wait_warning("RemoteCopy")
        assert process.poll() is None, project.output
        server.start()
        assert process.wait(400) == 0, project.output
    assert (train.status["attempts"], train.status["incarnation"]) == (before["attempts"], before["incarnation"])
    cluster.kubectl("delete", "pods", "--all")

    project.run("cp", "first:.", str(tmp_path / "first"))
    project.run("export", "first", str(tmp_path / "exported"))
    assert "model.safetensors" in project.run("ls", "first:out/final")
    digests = parse_digests(project.run("logs", "first"))
    assert len(digests) == 2

    # The reference runs on a volume, so that it shares no fault of the bucket's code.
    assert parse_digests(project.run("run", "--name=undisturbed", *options, "--", "python", *script)) == digests
    project.run("cp", "undisturbed:.", str(tmp_path / "undisturbed"))
    expected = (tmp_path / "undisturbed" / WEIGHTS).read_bytes()
    assert (tmp_path / "first" / WEIGHTS).read_bytes() == expected
    assert (tmp_path / "exported/model.safetensors").read_bytes() == expected
