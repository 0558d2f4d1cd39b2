"""Tests for `Client`: submitting, reading and changing jobs."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
import yaml

from disttrain.sdk import (
    BadInput,
    Client,
    Conflict,
    Invalid,
    Job,
    NoCluster,
    NotAllowed,
    NotFound,
    TimedOut,
    Unreachable,
)
from disttrain_api import DistTrainJob
from support.api_objects import condition, job, pod
from support.apiserver_errors import status_body
from support.fakes.api import JOBS, ErrorResponse, FakeApi, until, when_watched


def test_submit_creates_job(api: FakeApi, client: Client) -> None:
    done = client.submit(job())
    assert (done.created, done.changed, done.job.name, done.job.namespace) == (True, True, "mnist", "ml")
    assert api.objects[JOBS, "ml", "mnist"]["spec"]["workers"] == 3


def test_submit_reports_all_unknown_fields(api: FakeApi, client: Client) -> None:
    with pytest.raises(Invalid) as refused:
        client.submit(job(wrkers=3, stanby=1))
    assert [(e.field, e.message) for e in refused.value.fields] == [
        ("spec.wrkers", "unknown field"),
        ("spec.stanby", "unknown field"),
    ]
    assert not api.objects
    assert all(query.get("dryRun") for method, _, query in api.requests if method == "POST")


def test_invalid_values_name_their_fields(client: Client) -> None:
    with pytest.raises(Invalid) as refused:
        client.submit(job(workers=0))
    assert [(e.field, e.message) for e in refused.value.fields] == [
        ("spec.workers", "0: should be greater than or equal to 1"),
        ("spec", "set exactly one of entrypoint (package.module:build) and command (a torchrun-style program)"),
    ]


def test_type_error_omits_skipped_rules_note(client: Client) -> None:
    with pytest.raises(Invalid) as refused:
        client.submit(job(workers="three"))
    assert [(e.field, e.message) for e in refused.value.fields] == [
        ("spec.workers", '"string": must be of type integer: "string"')
    ]


def test_resubmit_reports_whether_changed(client: Client) -> None:
    client.submit(job())
    again = client.submit(job())
    assert (again.created, again.changed) == (False, False)
    resumed = client.submit(job(suspend=True))
    assert (resumed.created, resumed.changed) == (False, True)


def test_dry_run_stores_nothing(api: FakeApi, client: Client) -> None:
    assert client.submit(job(), dry_run=True).created
    assert not api.objects
    client.submit(job())
    client.submit(job(suspend=True), dry_run=True)
    assert "suspend" not in api.objects[JOBS, "ml", "mnist"]["spec"]


def test_generate_name(client: Client) -> None:
    named = job() | {"metadata": {"generateName": "mnist-"}}
    assert client.submit(named).job.name == "mnist-x7k2p"


def test_submit_accepts_model(client: Client) -> None:
    assert client.submit(DistTrainJob.model_validate(job())).job.workers == 3


def test_conflict_suggests_force_conflicts(api: FakeApi, client: Client) -> None:
    client.submit(job())
    cause = {"reason": "FieldManagerConflict", "message": 'conflict with "kubectl"', "field": ".spec.suspend"}
    api.fail("PATCH", "mnist", 409, status_body(409, "Conflict", "Apply failed with 1 conflict", causes=[cause]))
    with pytest.raises(Conflict, match='spec.suspend: conflict with "kubectl"') as refused:
        client.submit(job(suspend=False))
    assert "--force-conflicts" in refused.value.hint


def test_conflict_with_own_suspend_is_forced(api: FakeApi, client: Client) -> None:
    client.submit(job())
    cause = {
        "reason": "FieldManagerConflict",
        "message": 'conflict with "disttrain" using disttrain.dev/v1alpha1',
        "field": ".spec.suspend",
    }
    api.fail("PATCH", "mnist", 409, status_body(409, "Conflict", "Apply failed with 1 conflict", causes=[cause]))
    assert client.submit(job(suspend=False)).changed
    assert [query.get("force") for method, _, query in api.requests if method == "PATCH"][-2:] == [None, "true"]


def test_submit_refuses_job_being_deleted(api: FakeApi, client: Client) -> None:
    raw = job()
    raw["metadata"]["deletionTimestamp"] = "2030-01-01T00:00:00Z"
    api.put(JOBS, raw)
    with pytest.raises(Conflict, match="is being deleted"):
        client.submit(job())


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"kind": "Job"}, "kind is 'Job', not DistTrainJob"),
        ({"apiVersion": "disttrain.dev/v9"}, "this client supports only disttrain.dev/v1alpha1"),
        ({"metadata": {}}, "metadata.name is missing"),
    ],
)
def test_invalid_manifest_is_not_sent(api: FakeApi, client: Client, change: dict[str, object], expected: str) -> None:
    with pytest.raises(BadInput, match=expected):
        client.submit(job() | change)
    assert not api.requests


def test_namespace_precedence(api: FakeApi, config: Path) -> None:
    assert Client(kubeconfig=config).namespace == "ml"
    assert Client(kubeconfig=config, context="other").namespace == "elsewhere"
    client = Client(kubeconfig=config, namespace="mine")
    assert client.submit(job()).job.namespace == "mine"
    manifest = job()
    manifest["metadata"]["namespace"] = "its-own"
    assert client.submit(manifest).job.namespace == "its-own"


def test_list_is_sorted(api: FakeApi, client: Client) -> None:
    for namespace, name in [("b", "x"), ("ml", "z"), ("ml", "a")]:
        raw = job(name)
        raw["metadata"]["namespace"] = namespace
        api.put(JOBS, raw)
    assert [j.name for j in client.list_jobs()] == ["a", "z"]
    assert [(j.namespace, j.name) for j in client.list_jobs(all_namespaces=True)] == [
        ("b", "x"),
        ("ml", "a"),
        ("ml", "z"),
    ]


def test_not_found_forbidden_and_not_installed_errors(api: FakeApi, client: Client) -> None:
    with pytest.raises(NotFound, match='"mnist" not found'):
        client.get_job("mnist")
    api.fail(
        "GET", "mnist", 403, status_body(403, "Forbidden", 'User "u" cannot get resource "disttrainjobs"', kind=JOBS)
    )
    with pytest.raises(NotAllowed, match="cannot get") as refused:
        client.get_job("mnist")
    assert "disttrain-viewer" in refused.value.hint
    api.fail("GET", "pods", 403, status_body(403, "Forbidden", "denied by a policy", kind="pods"))
    with pytest.raises(NotAllowed) as refused:
        client._cluster.workers(Job(job()))
    assert refused.value.permission is None and not refused.value.hint, "no role would help"
    api.installed = False
    with pytest.raises(NotFound, match="does not serve DistTrainJob") as missing:
        client.list_jobs()
    assert "helm install" in missing.value.hint


def test_unreachable_error_names_server(tmp_path: Path) -> None:
    api = FakeApi()
    client = Client(kubeconfig=api.kubeconfig(tmp_path / "config"))
    api.stop()
    with pytest.raises(Unreachable, match=f"{api.url} does not respond: .*refused"):
        client.list_jobs()


@pytest.mark.parametrize("text", ["", "not: [yaml", "clusters: []", "just words"])
def test_invalid_kubeconfig(tmp_path: Path, text: str) -> None:
    path = tmp_path / "config"
    path.write_text(text)
    with pytest.raises(NoCluster, match="no usable kubeconfig at"):
        Client(kubeconfig=path)


def test_missing_kubeconfig_and_unknown_context(tmp_path: Path, config: Path) -> None:
    with pytest.raises(NoCluster, match="/absent"):
        Client(kubeconfig=tmp_path / "absent")
    with pytest.raises(NoCluster, match="nonsense"):
        Client(kubeconfig=config, context="nonsense")


def test_token_is_sent(api: FakeApi, config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen: list[str | None] = []
    original = api._server.RequestHandlerClass.do_GET  # type: ignore[attr-defined]
    monkeypatch.setattr(
        api._server.RequestHandlerClass,
        "do_GET",
        lambda self: (seen.append(self.headers.get("Authorization")), original(self))[1],
    )
    Client(kubeconfig=config).list_jobs()
    assert seen == ["Bearer secret"]


def test_suspend_and_resume_patch_only_suspend(api: FakeApi, client: Client) -> None:
    client.submit(job())
    assert client.suspend("mnist").spec["suspend"] is True
    assert client.resume("mnist").spec == job()["spec"] | {"suspend": False}
    with pytest.raises(NotFound):
        client.suspend("nobody")


def test_delete_with_wait_uses_foreground(api: FakeApi, client: Client) -> None:
    client.submit(job())
    client.delete_job("mnist", wait=True, timeout=5)
    assert not api.objects
    assert [q["propagationPolicy"] for m, _, q in api.requests if m == "DELETE"] == ["Foreground"]


def test_wait_returns_matching_job(api: FakeApi, client: Client) -> None:
    client.submit(job())
    timer = threading.Timer(0.3, lambda: api.status("mnist", conditions=[condition("Succeeded", "True")]))
    timer.start()
    finished = client._cluster.wait_until("mnist", until=lambda j: j.finished, timeout=10)
    assert finished is not None and finished.succeeded


def test_wait_times_out(api: FakeApi, client: Client) -> None:
    client.submit(job())
    api.status("mnist", state="Running")
    with pytest.raises(TimedOut, match="'mnist' is still Running after 1 s; the job was not stopped"):
        client._cluster.wait_until("mnist", until=lambda j: j.finished, timeout=1)


def test_wait_returns_none_for_deleted_job(api: FakeApi, client: Client) -> None:
    client.submit(job())
    when_watched(api, lambda: api.remove(JOBS, "mnist"))
    assert client._cluster.wait_until("mnist", until=lambda j: j.finished, timeout=10) is None


def test_workers_are_sorted_and_summarized(api: FakeApi, client: Client) -> None:
    api.put("pods", pod("mnist", 10, phase="Failed"))
    api.put("pods", pod("mnist", 2))
    api.put("pods", pod("mnist", 0, phase="ImagePullBackOff"))
    api.put("pods", pod("other", 0))
    workers = client._cluster.workers(client.submit(job()).job)
    assert [(w.index, w.summary) for w in workers] == [(0, "ImagePullBackOff"), (2, "Running"), (10, "Error (1)")]


def test_claim_lookup(api: FakeApi, client: Client) -> None:
    api.put("persistentvolumeclaims", {"metadata": {"name": "mnist-checkpoints"}, "status": {"phase": "Bound"}})
    sized = client.submit(job(checkpoint={"volume": {"size": "1Gi"}})).job
    assert (client._cluster.claim(sized) or {})["status"]["phase"] == "Bound"
    assert client._cluster.claim(client.submit(job("b", checkpoint={"volume": {"claimName": "absent"}})).job) is None
    assert client._cluster.claim(client.submit(job("c")).job) is None


def test_unknown_status_fields_are_ignored(api: FakeApi, client: Client) -> None:
    client.submit(job())
    api.status("mnist", state="Running", progress={"step": 7, "novelty": 1}, unheardOf={"x": 1})
    assert client.get_job("mnist").status.progress.step == 7  # type: ignore[union-attr]


def test_public_names() -> None:
    import disttrain.sdk

    assert disttrain.sdk.__all__ == [
        "BadInput", "Bucket", "Busy", "CheckpointInfo", "Client", "Conflict", "DigestMismatch", "DisttrainError",
        "Downloaded", "Event", "EventOccurred", "Exported", "FieldError", "FileInfo", "Invalid", "Job", "JobDeleted",
        "JobFailed", "JobFiles", "JobOptions", "JobStacks", "JobUpdated", "LogLine", "NoCluster", "NoSuchFile",
        "NotAllowed", "NotFound", "PickleNotAllowed", "Refused", "StackGroup", "StartedRun", "Submitted", "Tick",
        "TimedOut", "Unreachable", "Update", "Uploaded", "VolumeError",
    ]  # fmt: skip
    assert until(lambda: all(hasattr(disttrain.sdk, name) for name in disttrain.sdk.__all__))


def test_kubeconfig_is_reloaded_after_401(api: FakeApi, client: Client) -> None:
    """A long-running client, such as the tuner, must pick up a new token as kubectl would."""
    api.faults = [ErrorResponse("GET", JOBS, 401, "Unauthorized")]
    assert list(client.list_jobs()) == []


def test_reload_keeps_cluster_after_context_switch(api: FakeApi, client: Client, config: Path) -> None:
    api.put(JOBS, job())
    assert client.namespace == "ml"
    settings = yaml.safe_load(config.read_text())
    settings["clusters"].append({"name": "second", "cluster": {"server": "http://127.0.0.1:9"}})
    settings["contexts"][1]["context"]["cluster"] = "second"
    config.write_text(yaml.safe_dump(settings | {"current-context": "other"}))
    api.faults = [ErrorResponse("GET", JOBS, 401, "Unauthorized")]
    assert [each.name for each in client.list_jobs()] == ["mnist"]


def test_401_is_reported_if_kubeconfig_is_gone(api: FakeApi, client: Client, config: Path) -> None:
    assert list(client.list_jobs()) == []
    config.unlink()
    api.faults = [ErrorResponse("GET", JOBS, 401, "Unauthorized")]
    with pytest.raises(NotAllowed):
        list(client.list_jobs())


def test_environment_proxy_skips_localhost(config: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("http_proxy", "http://me:secret@127.0.0.1:9")
    monkeypatch.delenv("no_proxy", raising=False)
    assert list(Client(kubeconfig=config).list_jobs()) == []
