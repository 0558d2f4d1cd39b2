"""Tests `Client.train` up to the call of `Client.run`, and the methods that have Kubeflow's names."""

from __future__ import annotations

import io
import threading
import traceback
from pathlib import Path
from typing import Any

import pytest

from disttrain.sdk import BadInput, Client, Job, JobFailed, JobOptions, StartedRun, TimedOut
from disttrain.sdk.function import SCRIPT_NAME
from disttrain.sdk.run.draft import build_manifest_offline
from disttrain.sdk.training import StatusWaiter
from disttrain_contract import env
from support.api_objects import condition, job, pod
from support.fakes.api import JOBS, FakeApi, until

OPEN_FILE = io.StringIO()


def fine_tune(rate: float = 0.1) -> None:
    print(rate)


def uses_open_file() -> None:
    OPEN_FILE.write("step")


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> list[tuple[JobOptions, dict[str, Any]]]:
    """Replace the upload, and record the options and the validated spec of each run."""
    recorded = []

    def run(self: Client, options: JobOptions, **_: object) -> StartedRun:
        manifest = build_manifest_offline(options, self.namespace, lambda text: None)
        recorded.append((options, manifest["spec"]))
        return StartedRun(Job(manifest), manifest)

    monkeypatch.setattr(Client, "run", run)
    return recorded


def test_client_connects_by_itself(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KUBECONFIG", str(config))
    assert (Client().namespace, Client(context="other").namespace, Client().list_jobs()) == ("ml", "elsewhere", [])


def test_kubeflow_arguments_give_same_job(client: Client, runs: list[tuple[JobOptions, dict[str, Any]]]) -> None:
    common: dict[str, Any] = {"func_args": {"rate": 0.5}, "image": "trainer", "pip_index_urls": ["https://a.example"]}
    name = client.train(fine_tune, workers=2, packages=["peft"], gpus=1, cpus=2, **common)
    client.train(
        fine_tune, num_nodes=2, packages_to_install=["peft"], resources_per_node={"gpu": 1, "cpu": 2}, **common
    )
    (options, spec), (_, other) = runs
    assert name.startswith("fine-tune-") and spec == other
    assert options.directory is None and list(options.extra_files) == [SCRIPT_NAME]
    assert (spec["workers"], spec["command"], spec["pip"]) == (2, ["python", SCRIPT_NAME], {"packages": ["peft"]})
    assert spec["resources"] == {"requests": {"cpu": "2"}, "limits": {"nvidia.com/gpu": "1"}}
    assert spec["env"] == [{"name": "PIP_INDEX_URL", "value": "https://a.example"}]


def test_variables_are_merged(client: Client, runs: list[tuple[JobOptions, dict[str, Any]]]) -> None:
    client.train(fine_tune, env={"B": "2"}, options=JobOptions(image="trainer", env=("A=1", "B=1")))
    assert runs[0][1]["env"] == [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]


def test_arguments_change_source_digest(client: Client, runs: list[tuple[JobOptions, dict[str, Any]]]) -> None:
    for rate in (0.1, 0.2):
        client.train(fine_tune, func_args={"rate": rate}, options=JobOptions(image="trainer", storage_size="1Gi"))
    (options, first), (_, second) = runs
    assert first["source"] != second["source"]
    assert options.directory is None and first["checkpoint"]["volume"]["size"] == "1Gi"


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"func": uses_open_file}, "uses_open_file uses 'OPEN_FILE'"),
        ({"packages": "peft"}, r"write packages=\['peft'\]"),
        ({"workers": 1, "num_nodes": 2}, "pass only one"),
        ({"resources_per_node": {"tpu": 1}}, "only cpu, memory and gpu"),
        ({"gpus": 0.5}, "whole number"),
    ],
)
def test_refusal_sends_no_request(api: FakeApi, client: Client, arguments: dict[str, Any], expected: str) -> None:
    with pytest.raises(BadInput) as refusal:
        client.train(**{"func": fine_tune, **arguments})
    assert refusal.match(expected) and api.requests == []
    assert refusal.value.hint in "".join(traceback.format_exception_only(refusal.value))


def test_rank_cannot_submit(api: FakeApi, client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(env.INCARNATION, "1")
    with pytest.raises(BadInput, match="inside a running job"):
        client.train(fine_tune)
    assert api.requests == []


def test_wait_logs_advice_until_success(api: FakeApi, client: Client, caplog: pytest.LogCaptureFixture) -> None:
    api.put(JOBS, job())
    blocked = condition("WorkersReady", "False", "Unschedulable", "0/1 nodes are available: 1 Insufficient memory.")
    api.status("mnist", state="Unschedulable", conditions=[blocked])

    def finish() -> None:
        until(lambda: caplog.records)
        api.status("mnist", state="Succeeded", conditions=[condition("Succeeded", "True")])

    threading.Thread(target=finish, daemon=True).start()
    assert client.wait_for_job_status("mnist", timeout=30).succeeded
    assert caplog.text.count("job mnist is Unschedulable: no node has enough free memory") == 1
    assert client.wait_for_job_status("mnist", {"Running"}).succeeded


def test_wait_logs_cause_without_advice(caplog: pytest.LogCaptureFixture) -> None:
    waiter = StatusWaiter("Succeeded")
    for reason, message in (
        ("Preparing", "pod mnist-0: installing packages"),
        ("CreateContainerConfigError", 'secret "hf" not found'),
    ):
        status = {"state": reason, "conditions": [condition("WorkersReady", "False", reason, message)]}
        assert not waiter.is_reached(Job(job() | {"status": status}))
    assert caplog.messages == ['job mnist is CreateContainerConfigError: secret "hf" not found']


def test_wait_raises_failure(api: FakeApi, client: Client) -> None:
    api.put(JOBS, job())
    with pytest.raises(TimedOut):
        client.wait_for_job_status("mnist", timeout=0)
    with pytest.raises(BadInput, match="use one of"):
        client.wait_for_job_status("mnist", "Done")
    failed = condition("Failed", "True", "CodeError", "ValueError: bad batch")
    api.status("mnist", conditions=[failed], recovery={"last": {"class": "CodeError", "traceback": "in train"}})
    with pytest.raises(JobFailed, match=r"\(CodeError\): ValueError: bad batch\nin train"):
        client.wait_for_job_status("mnist")
    assert client.wait_for_job_status("mnist", {"Complete", "Failed"}).failed


def test_logs_of_one_worker(api: FakeApi, client: Client) -> None:
    api.put(JOBS, job(workers=2, processesPerWorker=2))
    for worker in range(2):
        api.put("pods", pod("mnist", worker))
        api.print(f"mnist-{worker}", "[agent] started", *(f"[rank {r}] from {r}" for r in (2 * worker, 2 * worker + 1)))
    assert list(client.get_job_logs("mnist")) == ["from 0", "from 1"]
    assert list(client.get_job_logs("mnist", step="node-1")) == ["from 2", "from 3"]
    assert len(list(client.get_job_logs("mnist", step=None))) == 6
