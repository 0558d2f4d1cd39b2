"""Tests which changes of a job's code a real API server accepts, and that they leave its Workload alone."""

from __future__ import annotations

import json
from typing import Any

import pytest

from disttrain_contract import labels
from disttrain_operator.manifests import workload
from disttrain_operator.manifests.pod import AgentEndpoint, build_template
from disttrain_operator.parsing.observe import parse_job
from support.harness.apiserver import ApiServer

pytestmark = pytest.mark.server

SPEC = {
    "image": "trainer:1",
    "command": ["python", "train.py"],
    "source": {"archive": {"sha256": "a" * 64}},
    "checkpoint": {"volume": {"size": "1Gi"}},
}
EDITS = {"source": {"archive": {"sha256": "b" * 64}}, "command": ["python", "b.py"], "args": ["-v"], "revision": "2"}
STARTED = {"incarnation": 1, "revision": {"digest": "a", "programDigest": "b"}}


def create(server: ApiServer, name: str, status: dict[str, Any], **spec: Any) -> None:
    # No operator of another test may take the job over.
    spec = {key: value for key, value in (SPEC | spec | {"managedBy": "example.com/test"}).items() if value}
    job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": name}, "spec": spec}
    server.kubectl("create", "-n=team", "-f", "-", text=json.dumps(job))
    patch = json.dumps({"status": status})
    server.kubectl("patch", "dtj", name, "-n=team", "--subresource=status", "--type=merge", "-p", patch)


def patch(server: ApiServer, name: str, **spec: Any) -> str:
    body = json.dumps({"spec": spec})
    return server.kubectl("patch", "dtj", name, "-n=team", "--type=merge", "-p", body, check=False)


def test_update_leaves_the_workload_unchanged(server: ApiServer) -> None:
    def describe() -> tuple[Any, Any, Any]:
        job = parse_job(json.loads(server.kubectl("get", "dtj", "updated", "-n=team", "-o=json")))
        request, template = workload.build_request(job, "queue"), build_template(job, AgentEndpoint(url=""))
        return (
            (job.code.digest, job.code.program_digest),
            job.code.pod_digest,
            workload.build_workload(job, request, template, {}),
        )

    create(server, "updated", STARTED)
    versions = [describe()]
    for name, value in EDITS.items():
        assert "patched" in patch(server, "updated", **{name: value})
        versions.append(describe())
    assert "patched" in patch(server, "updated", pip={"packages": ["tabulate"]})
    versions.append(describe())
    assert len({digest for digest, *_ in versions}) == 6
    assert all(version[1:] == versions[0][1:] for version in versions)
    assert "cannot be added or removed" in patch(server, "updated", source=None)
    assert "only while the job is suspended" in patch(server, "updated", image="trainer:2")


PRIVATE = {"command": None, "entrypoint": "a:b", "strategy": {"privacy": {"noiseMultiplier": 1, "maxGradNorm": 1}}}


@pytest.mark.parametrize(
    ("name", "status", "spec", "problem"),
    [
        ("bucket", STARTED, {"checkpoint": {"remote": "file:///bucket"}}, "without spec.checkpoint.volume"),
        ("private", STARTED, PRIVATE, "with strategy.privacy"),
        ("finished", STARTED | {"completionTime": "2030-01-01T00:00:00Z"}, {}, "after the job has finished"),
        ("uploading", STARTED | {"outputs": [{"name": "a", "storageUri": "s3://a/b"}]}, {}, "are uploaded"),
        ("older", {"incarnation": 1}, {}, "until the operator has set status.revision"),
        ("previous", {"incarnation": 1, "revision": {"digest": "a"}}, {}, "Upgrade the operator"),
    ],
)
def test_job_that_cannot_continue_refuses_an_update(
    server: ApiServer, name: str, status: dict[str, Any], spec: dict[str, Any], problem: str
) -> None:
    create(server, f"not-updated-{name}", status, **spec)
    assert problem in patch(server, f"not-updated-{name}", args=["-v"])
    assert problem in patch(server, f"not-updated-{name}", pip={"packages": ["tabulate"]})
    assert "patched" in patch(server, f"not-updated-{name}", suspend=True)
