"""The commands of docs/quickstart.md take a Trainer script through a killed pod to a model on the reader's disk."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from dev.access import environment
from dev.cluster import addresses
from dev.cluster.paths import current_paths
from support.documentation import Quickstart, read_dashboard
from support.harness.cluster import Cluster
from support.harness.local_run import build_environment
from support.harness.s3_server import BUCKET, S3Server

pytestmark = [pytest.mark.cluster, pytest.mark.more, pytest.mark.timeout(1500)]


@pytest.fixture
def quickstart(cluster: Cluster, tmp_path: Path) -> Quickstart:
    """A reader whose current context selects the test's namespace."""
    config = json.loads(cluster.kubectl("config", "view", "--minify", "--flatten", "--output=json").stdout)
    config["contexts"][0]["context"]["namespace"] = cluster.namespace
    (tmp_path / "kubeconfig").write_text(json.dumps(config))
    variables = {"KUBECONFIG": str(tmp_path / "kubeconfig"), "PATH": environment()["PATH"], "BUCKET": BUCKET}
    return Quickstart(tmp_path, build_environment(variables))


def download_model(quickstart: Quickstart) -> bytes:
    """Download the model and return its weights. It is removed again, so that the next run does not upload it."""
    quickstart.run("download")
    assert (quickstart.directory / "model" / "config.json").is_file()
    weights = (quickstart.directory / "model" / "model.safetensors").read_bytes()
    shutil.rmtree(quickstart.directory / "model")
    return weights


def test_quickstart_on_cluster(cluster: Cluster, quickstart: Quickstart) -> None:
    with quickstart.start("run") as run:
        run.wait_for_output("job quickstart created")
        quickstart.run("kill")
        output = run.wait()
    assert "PodLost" in output and "FromMemory" in output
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


def test_quickstart_with_bucket(
    cluster: Cluster, quickstart: Quickstart, tmp_path_factory: pytest.TempPathFactory
) -> None:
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
