"""The commands of the README and of docs/quickstart.md take a job through a deleted pod to its result.

The cluster already has the images and the chart. `test_helm_release.py` runs the pages' `helm install`.
"""

from __future__ import annotations

import json
import re
import shutil
from pathlib import Path

import pytest

from dev.access import environment
from dev.cluster import addresses
from dev.cluster.paths import current_paths
from support.documentation import QUICKSTART, README, Reader, read_dashboard
from support.harness.cluster import Cluster, trainer_image
from support.harness.local_run import build_environment
from support.harness.s3_server import BUCKET, S3Server

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(1500)]


def create_reader(page: Path, cluster: Cluster, tmp_path: Path) -> Reader:
    """Return a reader whose current context selects the test's namespace."""
    config = json.loads(cluster.kubectl("config", "view", "--minify", "--flatten", "--output=json").stdout)
    config["contexts"][0]["context"]["namespace"] = cluster.namespace
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    variables = {"KUBECONFIG": str(tmp_path / "kubeconfig"), "PATH": environment()["PATH"], "BUCKET": BUCKET}
    reader = Reader(page, tmp_path, build_environment(variables))
    manifest = reader.directory / "job.yaml"  # An external cluster has the image under another name.
    manifest.write_text(manifest.read_text().replace("local.invalid/disttrain/trainer:dev", trainer_image()))
    return reader


@pytest.fixture
def quickstart(cluster: Cluster, tmp_path: Path) -> Reader:
    return create_reader(QUICKSTART, cluster, tmp_path)


def test_readme_job_recovers(cluster: Cluster, tmp_path: Path) -> None:
    with create_reader(README, cluster, tmp_path).start("recover") as commands:
        output = commands.wait(timeout=1400)  # The page's own waits allow 25 minutes, and a busy machine needs over 10.
    assert re.search(r"^ddp +Succeeded ", output, re.MULTILINE), output
    recovery = cluster.job("ddp").status["recovery"]
    assert (recovery["count"], recovery["last"]["source"]) == (1, "memory")


def download_model(quickstart: Reader) -> bytes:
    """Download the model and return its weights. It is removed again, so that the next run does not upload it."""
    quickstart.run("download")
    assert (quickstart.directory / "model" / "config.json").is_file()
    weights = (quickstart.directory / "model" / "model.safetensors").read_bytes()
    shutil.rmtree(quickstart.directory / "model")
    return weights


def test_quickstart_on_cluster(cluster: Cluster, quickstart: Reader) -> None:
    quickstart.run("apply")
    quickstart.run("kill")
    with quickstart.start("status") as status:
        output = status.wait(timeout=960)
    assert re.search(r"^quickstart +Succeeded ", output, re.MULTILINE), output
    assert "PodLost" in output and "FromMemory" in output and "RecoveryExact" in output
    recovery = cluster.job("quickstart").status["recovery"]["last"]
    assert recovery["source"] == "memory" and recovery["restoredStep"] > 0

    with quickstart.start("dashboard") as dashboard:
        job, losses = read_dashboard(dashboard, "cluster")
    assert [failure["class"] for failure in job["failures"]] == ["PodLost"]
    assert losses[-1] < losses[0] / 2

    recovered = download_model(quickstart)
    quickstart.run("clean")
    assert cluster.list("dtj") == cluster.list("pvc") == []

    quickstart.run("run")
    assert download_model(quickstart) == recovered, "the weights differ from those of an undisturbed run"


def test_quickstart_with_bucket(cluster: Cluster, quickstart: Reader, tmp_path_factory: pytest.TempPathFactory) -> None:
    if cluster.kubeconfig != current_paths().kubeconfig:
        pytest.skip("only the pods of the local cluster can reach a server on this machine")
    with S3Server(tmp_path_factory.mktemp("s3"), addresses.HOST) as server:
        lines = (f"{name}={value}\n" for name, value in server.env.items())
        (quickstart.directory.parent / "bucket.env").write_text("".join(lines))
        with quickstart.start("bucket") as run:
            run.wait_for_output("job quickstart created")
            quickstart.run("kill")
            assert "FromMemory" in run.wait()
        assert cluster.list("pvc") == []
        download_model(quickstart)
