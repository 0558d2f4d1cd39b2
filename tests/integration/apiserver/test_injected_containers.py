"""Tests the operator in a cluster that injects an init container into every pod, as a service mesh does."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from disttrain_operator.kube.kinds import PODS, Raw
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

KIND = {"metadata": {"name": "mesh"}}
RULE = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
ADD_CONTAINER = """Object{spec: Object.spec{initContainers: [Object.spec.initContainers{
  name: "mesh-init", image: "mesh:1", securityContext: Object.spec.initContainers.securityContext{
    allowPrivilegeEscalation: false}}]}}"""
DROP_CAPABILITIES = """[JSONPatch{op: "add", value: {"drop": ["ALL"]}, path: "/spec/initContainers/"
  + string(object.spec.initContainers.map(c, c.name).indexOf("mesh-init")) + "/securityContext/capabilities"}]"""
"""A separate mutation, because an apply configuration cannot set an atomic list."""
PROBE_POD = {
    "apiVersion": "v1",
    "kind": "Pod",
    "metadata": {"name": "trial", "namespace": "team"},
    "spec": {
        "securityContext": {"runAsNonRoot": True, "seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [
            {
                "name": "trial",
                "image": "x",
                "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            }
        ],
    },
}
POLICY: dict[str, Any] = KIND | {
    "kind": "MutatingAdmissionPolicy",
    "spec": {
        "reinvocationPolicy": "Never",
        "matchConstraints": {"resourceRules": [RULE]},
        "mutations": [
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": ADD_CONTAINER}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": DROP_CAPABILITIES}},
        ],
    },
}
BINDING = KIND | {"kind": "MutatingAdmissionPolicyBinding", "spec": {"policyName": "mesh"}}


@pytest.fixture
def mesh(server: ApiServer) -> Iterator[None]:
    stable = "mutatingadmissionpolicies" in server.kubectl("get", "--raw", "/apis/admissionregistration.k8s.io/v1")
    version = {"apiVersion": f"admissionregistration.k8s.io/{'v1' if stable else 'v1beta1'}"}
    server.apply(POLICY | version, BINDING | version)
    while "mesh-init" not in server.kubectl(
        "create", "--dry-run=server", "-o=yaml", "-f=-", text=json.dumps(PROBE_POD)
    ):
        time.sleep(0.2)  # A new policy takes effect after a delay.
    yield
    server.kubectl("delete", "mutatingadmissionpolicy,mutatingadmissionpolicybinding", "mesh")


async def test_failed_init_container_is_reported_and_charged(harness: OperatorHarness, mesh: None) -> None:
    harness.start_operator()
    await harness.submit("mnist")
    pod = await harness.driver.start_pod("mnist-0")
    assert {c["name"] for c in pod["spec"]["initContainers"]} == {"install-disttrain", "mesh-init"}
    await fail_init_container(harness, pod)
    last = await harness.driver.until(lambda: get_last_failure(harness))
    assert "pod mnist-0: init container mesh-init failed before training started: exit code 1" in last["cause"]
    assert (await harness.driver.job("mnist"))["status"]["attempts"] == 1
    await harness.driver.until(lambda: is_recreated(harness, pod))
    await harness.form_group("mnist", await harness.start_agents("mnist"), incarnation=2)


async def fail_init_container(harness: OperatorHarness, pod: Raw) -> None:
    """Set the status that the kubelet reports when an init container fails."""
    terminated = {"terminated": {"exitCode": 1, "reason": "Error"}}
    waiting = {"waiting": {"reason": "PodInitializing"}}
    common = {"ready": False, "restartCount": 0, "image": "x", "imageID": "x"}
    pod["status"] |= {
        "phase": "Failed",
        "initContainerStatuses": [common | {"name": "mesh-init", "state": terminated}],
        "containerStatuses": [common | {"name": "trainer", "state": waiting}],
    }
    await harness.driver.api.replace(PODS, pod, "status")


async def get_last_failure(harness: OperatorHarness) -> Raw | None:
    return (await harness.driver.job("mnist")).get("status", {}).get("recovery", {}).get("last")


async def is_recreated(harness: OperatorHarness, old: Raw) -> bool:
    return (await harness.driver.api.get(PODS, "team", "mnist-0"))["metadata"]["uid"] != old["metadata"]["uid"]
