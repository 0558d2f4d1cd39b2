"""Tests of the dashboard with a fake API server, on which the program that reads volumes is real."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path, PurePosixPath

import pytest

from disttrain.dashboard.cluster import ClusterSource
from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.volume.manifest import CONTAINER
from disttrain_contract.messages import Progress
from disttrain_runtime.agent.reporting.history import HistoryWriter
from support.api_objects import condition, job, pod
from support.fakes.api import JOBS, FakeApi
from support.fakes.volume_pods import VolumePods
from tests.support.harness.dashboard import open_page, serve_dashboard

RUNNING = {"state": "Running", "incarnation": 1, "conditions": [condition("Running", "True")]}


@pytest.fixture
def pods(tmp_path: Path) -> Iterator[VolumePods]:
    """A cluster with the job `mnist`, which has not started. No pod of the dashboard may remain."""
    api = FakeApi()
    pods = VolumePods(api, tmp_path / "claims")
    api.put(JOBS, job(workers=1, checkpoint={"volume": {"size": "1Gi"}}))
    api.put("pods", pod("mnist", 0))
    api.print("mnist-0", "[rank 0] 10%\r100%", "[agent] started")
    api.kubeconfig(tmp_path / "kubeconfig")
    yield pods
    api.stop()
    assert not pods.list_remaining()


def report_step(pods: VolumePods, step: int) -> None:
    directory, uid = (
        pods.add_claim("mnist-checkpoints") / "mnist",
        pods.api.objects[JOBS, "ml", "mnist"]["metadata"]["uid"],
    )
    writer = HistoryWriter(PurePosixPath(directory), uid)
    writer.record(Progress(step=step, loss=1 / step), 1)
    writer.drain(10)
    pods.api.status("mnist", **RUNNING, progress={"step": step, "loss": 1 / step})


def test_one_pod_serves_all_requests(pods: VolumePods, tmp_path: Path) -> None:
    client = ClusterClient(kubeconfig=tmp_path / "kubeconfig", namespace="other")
    with closing(ClusterSource(client, all_namespaces=True)) as source:
        (entry,) = source.list_jobs()
        assert source.read_history(entry.id) == {"calls": []}
        assert source.read_log(entry.id, None, "")["text"] == "[rank 0] 100%\n[agent] started"
        assert not pods.created

        for step in (1, 2, 3):
            report_step(pods, step)
            assert source.read_history(entry.id)["calls"][0]["series"]["loss"][0] == (1, 2, 3)[:step]
        assert source.read_log(entry.id, 1, "")["names"] == []
        logs = tmp_path / "claims/mnist-checkpoints/mnist/logs/start-0001"
        logs.mkdir()
        (logs / "rank-0.log").write_text("2030-01-01T00:00:00.000000001Z stored\n")
        assert source.read_log(entry.id, 1, "") == {"names": ["rank-0.log"], "name": "rank-0.log", "text": "stored"}
        assert len(pods.created) == 1


@pytest.mark.parametrize("job_id", ["other/mnist", "ml/../../secrets", "ml/mnist/status", ""])
def test_requests_stay_in_the_namespace(pods: VolumePods, tmp_path: Path, job_id: str) -> None:
    client = ClusterClient(kubeconfig=tmp_path / "kubeconfig")
    with closing(ClusterSource(client, all_namespaces=False)) as source, pytest.raises(errors.NotFound):
        source.get_job(job_id)
    assert not pods.api.requests


@pytest.mark.more
def test_page_falls_back_to_the_status_without_the_volume(pods: VolumePods, tmp_path: Path) -> None:
    from playwright.sync_api import expect

    pods.status = {
        "phase": "Pending",
        "containerStatuses": [{"name": CONTAINER, "state": {"waiting": {"reason": "ImagePullBackOff"}}}],
    }
    with serve_dashboard(tmp_path, "mnist", "--kubeconfig", "kubeconfig") as url, open_page(url) as page:
        expect(page.locator("tr", has_text="mnist-0")).to_contain_text("node-1")
        expect(page.locator(".log")).to_contain_text("[agent] started")
        for step in (1, 2):
            report_step(pods, step)
            expect(page.locator(".main .plot")).to_have_attribute(
                "aria-label", f"{step} points from step 1 to step {step}"
            )
        expect(page.locator(".notice.warning")).to_contain_text("ImagePullBackOff")
        pods.api.remove(JOBS, "mnist")
        expect(page.locator(".notice.error")).to_contain_text("not found")
