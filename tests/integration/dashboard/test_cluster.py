"""Tests of the dashboard with a fake API server, on which the program that reads volumes is real."""

from __future__ import annotations

import json
import uuid
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path, PurePosixPath

import pytest

from disttrain.dashboard.cluster import ClusterSource
from disttrain.dashboard.logs import LogQuery
from disttrain.sdk import errors
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.volume.manifest import CONTAINER
from disttrain_contract.messages import Progress
from disttrain_runtime.agent.reporting.history import HistoryWriter
from disttrain_runtime.checkpoint.remote.store import connect
from disttrain_runtime.optional.bucket.job_files import PodFiles
from disttrain_runtime.run_record import RunRecord
from support.api_objects import condition, job, pod
from support.fakes.api import JOBS, ErrorResponse, FakeApi
from support.fakes.pod_exec import ExecScript
from support.fakes.volume_pods import VolumePods
from support.harness.dashboard import open_page, serve_dashboard
from support.harness.s3_server import BUCKET, S3Server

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
        assert source.read_log(entry.id, LogQuery(source="pods"))["text"] == "[rank 0] 100%\n[agent] started"
        assert not pods.created

        for step in (1, 2, 3):
            report_step(pods, step)
            assert source.read_history(entry.id)["calls"][0]["series"]["loss"][0] == (1, 2, 3)[:step]
        assert source.read_log(entry.id, LogQuery(source="1"))["names"] == []
        logs = tmp_path / "claims/mnist-checkpoints/mnist/logs/start-0001"
        logs.mkdir()
        (logs / "rank-0.log").write_text("2030-01-01T00:00:00.000000001Z stored\n")
        stored = source.read_log(entry.id, LogQuery(source="1"))
        assert stored == {"names": ["rank-0.log"], "name": "rank-0.log", "text": "stored", "isCut": False}
        assert source.read_log(entry.id, LogQuery(source="earlier"))["names"] == []
        (logs / "rank-0.log").write_text("2029-01-01T00:00:00.000000001Z old\n")
        assert source.read_log(entry.id, LogQuery(source="earlier"))["text"] == "2029-01-01T00:00:00Z old"
        assert len(pods.created) == 1


@pytest.mark.parametrize("job_id", ["other/mnist", "ml/../../secrets", "ml/mnist/status", ""])
def test_requests_stay_in_the_namespace(pods: VolumePods, tmp_path: Path, job_id: str) -> None:
    client = ClusterClient(kubeconfig=tmp_path / "kubeconfig")
    with closing(ClusterSource(client, all_namespaces=False)) as source, pytest.raises(errors.NotFound):
        source.get_job(job_id)
    assert not pods.api.requests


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
        expect(page.locator(".heading .pill")).to_have_text("Deleted")
        expect(page.locator(".notice", has_text="This job was deleted")).to_have_count(1)
        expect(page.locator("main")).not_to_contain_text("not found")
        page.reload()
        expect(page.locator(".notice")).to_contain_text("This job was deleted")


def test_pod_log_can_be_searched_beyond_its_end(pods: VolumePods, tmp_path: Path) -> None:
    pods.api.print("mnist-0", *(f"[rank 0] line {number}" for number in range(1200)))
    with closing(ClusterSource(ClusterClient(kubeconfig=tmp_path / "kubeconfig"), all_namespaces=False)) as source:
        end = source.read_log("ml/mnist", LogQuery(source="pods"))
        assert end["isCut"] and end["text"].startswith("[rank 0] line 200\n")
        assert source.read_log("ml/mnist", LogQuery(source="pods", search="STARTED"))["text"] == "[agent] started"


def test_page_works_for_a_viewer_and_through_an_outage(
    pods: VolumePods, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from playwright.sync_api import expect

    is_down = False

    def refuse(method: str, path: str) -> ErrorResponse | None:
        if is_down:
            return ErrorResponse(method, path, 503, "the API server is away")
        if method != "GET" or path.endswith("/exec"):
            return ErrorResponse(method, path, 403, {"kind": "Status", "code": 403, "message": "pods is forbidden"})
        return None

    monkeypatch.setattr(pods.api, "fault_for", refuse)
    report_step(pods, 1)
    with serve_dashboard(tmp_path, "mnist", "--kubeconfig", "kubeconfig") as url, open_page(url) as page:
        expect(page.locator(".notice.warning")).to_contain_text("only the points that this page has seen")
        expect(page.locator(".log")).to_contain_text("[agent] started")
        is_down = True
        expect(page.locator(".notice.error")).to_be_visible()
        is_down = False
        report_step(pods, 2)
        expect(page.locator(".main .plot")).to_have_attribute("aria-label", "2 points from step 1 to step 2")
        expect(page.locator(".notice.error")).to_have_count(0)
    assert not pods.created


def test_page_shows_the_use_of_gpus(pods: VolumePods, tmp_path: Path) -> None:
    from playwright.sync_api import expect

    gpus = [{"utilization_percent": 97, "used_bytes": 2**35, "total_bytes": 80 * 2**30}, {}]
    usage = json.dumps({"cpu_cores": 1.5, "memory_bytes": 2**30, "gpus": gpus})
    pods.api.execs.run = None
    pods.api.execs.answer = lambda pod, command: ExecScript(out=usage + "\n")
    with serve_dashboard(tmp_path, "mnist", "--kubeconfig", "kubeconfig") as url, open_page(url) as page:
        worker = page.locator("tr", has_text="mnist-0")
        expect(worker).to_contain_text("GPU 0: 97%, memory 32.00 of 80 GiB")
        expect(worker).to_contain_text("GPU 1: not reported by the driver")


def test_page_reads_a_bucket(pods: VolumePods, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from playwright.sync_api import expect

    directory, url = tmp_path / "pod/mnist", f"s3://{BUCKET}/{uuid.uuid4().hex}"
    directory.mkdir(parents=True)
    (tmp_path / "s3").mkdir()
    with S3Server(tmp_path / "s3") as server:
        for name, value in server.env.items():
            monkeypatch.setenv(name, value)
        env = [{"name": name, "value": value} for name, value in server.env.items()]
        uid = pods.api.put(JOBS, job(workers=1, checkpoint={"remote": url}, env=env))["metadata"]["uid"]
        run = RunRecord(job_uid=uid, entrypoint="train.py")
        files = PodFiles(lambda: connect(f"{url}/ml/mnist"), directory, uid)
        files.begin(1, 0, 1, run, "Always")
        files.write_base(run, "Always")
        files.enter()
        history = HistoryWriter(PurePosixPath(directory), uid)
        for step in (1, 2, 3):
            history.record(Progress(step=step, loss=1 / step), 1)
        history.drain(10)
        (directory / "logs/start-0001").mkdir()
        (directory / "logs/start-0001/rank-0.log").write_text("2030-01-01T00:00:01.000000000Z in the bucket\n")
        files.upload(is_final=True)
        pods.api.remove("pods", "mnist-0")
        pods.api.status("mnist", state="Succeeded", incarnation=1, conditions=[condition("Succeeded", "True")])
        with serve_dashboard(tmp_path, "mnist", "--kubeconfig", "kubeconfig") as link, open_page(link) as page:
            expect(page.locator(".main .plot")).to_have_attribute("aria-label", "3 points from step 1 to step 3")
            expect(page.locator(".log")).to_have_text("in the bucket")
