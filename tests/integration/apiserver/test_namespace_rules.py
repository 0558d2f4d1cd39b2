"""Tests that workers and the CLI's pods pass a namespace's admission rules, and that `doctor` reports the rest."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from disttrain.sdk import Client
from disttrain.sdk.doctor.checks import Finding, run_checks
from disttrain.sdk.doctor.state import StateReader
from disttrain.sdk.errors import BadInput
from disttrain.sdk.helper_pods import add_job_labels
from disttrain.sdk.run.options import JobOptions
from disttrain.sdk.run.starter import RunStarter
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness
from support.snapshots import NOW

pytestmark = pytest.mark.server

ADMISSION = "admissionregistration.k8s.io/v1"
QUOTA = {"requests.cpu": "8", "limits.cpu": "8", "requests.memory": "16Gi", "limits.memory": "16Gi"}


class Rules:
    """Adds rules to the namespace `team`."""

    def __init__(self, server: ApiServer) -> None:
        self.server = server
        self.client = Client(kubeconfig=server.kubeconfig("admin"), namespace="team")
        self.created: list[tuple[str, ...]] = []

    def add(self, version: str, kind: str, metadata: dict[str, Any] | None = None, **fields: Any) -> None:
        metadata = {"name": "rule", "namespace": "team"} | (metadata or {})
        self.server.apply({"apiVersion": version, "kind": kind, "metadata": metadata, **fields})
        self.created.append((kind, metadata["name"], "-n", metadata["namespace"]))

    def add_quota(self, hard: dict[str, str], used: dict[str, str] | None = None) -> None:
        """Add a quota with the status that the controller manager would give it."""
        self.add("v1", "ResourceQuota", spec={"hard": hard})
        patch = json.dumps({"status": {"hard": hard, "used": dict.fromkeys(hard, "0") | (used or {})}})
        self.server.kubectl("patch", "quota/rule", "-n=team", "--subresource=status", "--type=merge", "-p", patch)

    def publish(self, **settings: str) -> None:
        self.add("v1", "ConfigMap", {"name": "disttrain-client"}, data={"image": "operator:1", **settings})

    def require(self, expression: str, message: str) -> Finding:
        """Add an admission policy that refuses default pods, and return the finding of `doctor`."""
        pods = {"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}
        spec = {
            "matchConstraints": {"resourceRules": [pods]},
            "validations": [{"expression": expression, "message": message}],
        }
        self.add(ADMISSION, "ValidatingAdmissionPolicy", spec=spec)
        self.add(
            ADMISSION, "ValidatingAdmissionPolicyBinding", spec={"policyName": "rule", "validationActions": ["Deny"]}
        )
        self.wait_for_pods("error")
        return self.check("pods")

    def check(self, name: str) -> Finding:
        return next(
            f for f in run_checks(StateReader(self.client._cluster.transport, "team").read(), NOW) if f.check == name
        )

    def wait_for_pods(self, status: str) -> None:
        while self.check("pods").status != status:  # Policies take effect with a delay.
            time.sleep(0.5)

    def open_volumes(self, spec: Any) -> None:
        for writable in (True, False):
            self.client._cluster.open_volume("rule", spec, writable=writable).close()


@pytest.fixture
def rules(server: ApiServer) -> Iterator[Rules]:
    instance = Rules(server)
    instance.publish()
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "volume"}
    instance.add("v1", "PersistentVolumeClaim", spec=claim)
    yield instance
    for entry in instance.created:
        server.kubectl("delete", *entry, "--ignore-not-found")
    instance.publish()
    instance.wait_for_pods("ok")
    server.kubectl("delete", *instance.created[-1])


async def create_worker(harness: OperatorHarness, job: str) -> Any:
    await harness.submit(job, workers=1)
    return (await harness.driver.until(lambda: harness.driver.pods(job)))[0]


async def test_limit_range(harness: OperatorHarness, rules: Rules) -> None:
    harness.start_operator()
    requests = {"cpu": "100m", "memory": "512Mi"}
    rules.add("v1", "LimitRange", spec={"limits": [{"type": "Container", "min": requests}]})
    assert (await create_worker(harness, "limited"))["spec"]["containers"][0]["resources"]["requests"] == requests
    rules.open_volumes({})
    assert rules.check("pods").status == "ok"


@pytest.mark.parametrize(
    ("hard", "limit_range", "cpus", "expected"),
    [
        (QUOTA, None, "0.2", "0.2"),
        (QUOTA, None, None, "(--cpus)"),
        ({"requests.cpu": "8", "limits.ephemeral-storage": "1Gi"}, None, "1", None),
        (QUOTA, {"type": "Container", "default": {"cpu": "500m"}}, "1", "1"),
        (QUOTA, {"type": "Container", "default": {"cpu": "16"}}, "1", "1"),
        (QUOTA, None, "9", "lower spec.resources (--cpus)"),
        ({"limits.cpu": "500m", "limits.memory": "2Gi"}, None, "0.5", "0.5"),
        (None, {"type": "Container", "max": {"cpu": "500m"}}, "1", "set --cpus"),
        (None, {"type": "Container", "maxLimitRequestRatio": {"cpu": "2"}}, "1", "1"),
        (None, {"type": "Pod", "max": {"cpu": "2"}}, "1", "1"),
    ],
)
def test_run_sets_required_limits_or_refuses(
    rules: Rules, hard: dict[str, str] | None, limit_range: Any, cpus: str | None, expected: str | None
) -> None:
    if hard is not None:
        rules.add_quota(hard)
    if limit_range is not None:
        rules.add("v1", "LimitRange", spec={"limits": [limit_range]})
    options = JobOptions(command=("true",), image="a", directory=None, claim="rule", cpus=cpus, memory="1Gi")
    starter = RunStarter(rules.client._cluster, options, lambda _: None)
    if expected is not None and "--cpus" in expected:
        with pytest.raises(BadInput, match="pods cannot be created") as refusal:
            starter.start()
        assert expected in refusal.value.hint
    else:
        assert starter.start(dry_run=True)[0].spec["resources"]["limits"].get("cpu") == expected
        rules.open_volumes({})


def test_run_leaves_a_full_quota_to_the_operator(rules: Rules) -> None:
    rules.add_quota(QUOTA, used={"limits.cpu": "8"})
    options = JobOptions(command=("true",), image="a", directory=None, claim="rule", cpus="1", memory="1Gi")
    job, _ = RunStarter(rules.client._cluster, options, lambda _: None).start(dry_run=True)
    assert job.spec["resources"]["limits"]["cpu"] == "1"


async def test_invalid_image_name(harness: OperatorHarness, rules: Rules) -> None:
    image = "Registry.example.com/Team/Train:{{tag}}"
    with pytest.raises(BadInput, match="invalid image name"):
        RunStarter(rules.client._cluster, JobOptions(command=("true",), image=image, directory=None), print).start()
    harness.start_operator()
    await harness.submit("unfilled", image=image)
    assert image in (await harness.condition("unfilled", "Failed", "True"))["message"]


async def test_assigned_user_ids(harness: OperatorHarness, rules: Rules, monkeypatch: pytest.MonkeyPatch) -> None:
    finding = rules.require(
        "!has(object.spec.securityContext.runAsUser) && !has(object.spec.securityContext.fsGroup) && "
        "object.spec.?initContainers.orValue([]).all(c, !has(c.securityContext.runAsUser))",
        "runAsUser must be in the namespace's range",
    )
    assert "workers, uploads, downloads" in finding.message and "assignedUserIds" in finding.fix
    rules.publish(assignedUserIds="true")
    monkeypatch.setenv("DISTTRAIN_ASSIGNED_USER_IDS", "true")
    harness.start_operator()
    assert (await create_worker(harness, "assigned"))["status"]["qosClass"] == "Burstable"
    rules.open_volumes({})
    assert rules.check("pods").status == "ok"


def test_policy_requires_the_settings_of_workers(rules: Rules) -> None:
    rules.require(
        "'team' in object.metadata.labels && has(object.spec.nodeSelector) && "
        "object.spec.tolerations.all(t, has(t.key)) && "
        "'ephemeral-storage' in object.spec.containers[0].resources.limits",
        "not a pod of a team",
    )
    spec = {"nodeSelector": {"pool": "a"}, "resources": {"limits": {"ephemeral-storage": "1Gi"}}}
    rules.open_volumes(add_job_labels(spec, {"labels": {"team": "a"}}))


def test_doctor_checks_dns(rules: Rules) -> None:
    metadata = {"namespace": "kube-system", "labels": {"kubernetes.io/service-name": "kube-dns"}}
    for is_ready, status in ((False, "error"), (True, "ok")):
        endpoints = [{"addresses": ["192.0.2.1"], "conditions": {"ready": is_ready}}]
        rules.add("discovery.k8s.io/v1", "EndpointSlice", metadata, addressType="IPv4", endpoints=endpoints)
        assert rules.check("dns").status == status
    for protocol, status in (("TCP", "warning"), ("UDP", "ok")):
        egress = [{"ports": [{"port": 53, "protocol": protocol}]}]
        rules.add("networking.k8s.io/v1", "NetworkPolicy", spec={"podSelector": {}, "egress": egress})
        assert rules.check("dns").status == status
