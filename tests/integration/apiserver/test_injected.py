"""A cluster that puts an init container of its own into every pod, as a service mesh does."""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from typing import Any

import pytest

from disttrain_operator.kube.kinds import PODS, Raw
from support.harness.apiserver import ApiServer
from support.harness.operator_stage import Stage

pytestmark = [pytest.mark.server, pytest.mark.timeout(300)]

KIND = {"metadata": {"name": "mesh"}}
RULE = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
ADDS = """Object{spec: Object.spec{initContainers: [Object.spec.initContainers{
  name: "mesh-init", image: "mesh:1", securityContext: Object.spec.initContainers.securityContext{
    allowPrivilegeEscalation: false}}]}}"""
DROPS = (
    """[JSONPatch{op: "add", path: "/spec/initContainers/0/securityContext/capabilities", value: {"drop": ["ALL"]}}]"""
)
"""A separate mutation, because an apply configuration cannot set an atomic list."""
TRIAL = {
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
            {"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": ADDS}},
            {"patchType": "JSONPatch", "jsonPatch": {"expression": DROPS}},
        ],
    },
}
BINDING = KIND | {"kind": "MutatingAdmissionPolicyBinding", "spec": {"policyName": "mesh"}}


@pytest.fixture
def mesh(server: ApiServer) -> Iterator[None]:
    stable = "mutatingadmissionpolicies" in server.kubectl("get", "--raw", "/apis/admissionregistration.k8s.io/v1")
    version = {"apiVersion": f"admissionregistration.k8s.io/{'v1' if stable else 'v1beta1'}"}
    server.apply(POLICY | version, BINDING | version)
    while "mesh-init" not in server.kubectl("create", "--dry-run=server", "-o=yaml", "-f=-", text=json.dumps(TRIAL)):
        time.sleep(0.2)  # a new policy holds from some moment on
    yield
    server.kubectl("delete", "mutatingadmissionpolicy,mutatingadmissionpolicybinding", "mesh")


async def test_an_init_container_that_the_cluster_injects_and_that_fails_is_named_and_charged(
    stage: Stage, mesh: None
) -> None:
    stage.operator()
    await stage.submit("mnist")
    pod = await stage.player.kubelet_starts("mnist-0")
    assert [c["name"] for c in pod["spec"]["initContainers"]] == ["mesh-init"]
    await init_fails(stage, pod)
    last = await stage.player.until(lambda: last_failure(stage))
    assert (
        "pod mnist-0: its init container mesh-init failed, so training never began there: exit code 1" in last["cause"]
    )
    assert (await stage.player.job("mnist"))["status"]["attempts"] == 1
    await stage.player.until(lambda: made_again(stage, pod))
    await stage.formed("mnist", await stage.agents_of("mnist"), incarnation=2)


async def init_fails(stage: Stage, pod: Raw) -> None:
    """As the kubelet tells it: the trainer never began."""
    over = {"terminated": {"exitCode": 1, "reason": "Error"}}
    waits = {"waiting": {"reason": "PodInitializing"}}
    common = {"ready": False, "restartCount": 0, "image": "x", "imageID": "x"}
    pod["status"] |= {
        "phase": "Failed",
        "initContainerStatuses": [common | {"name": "mesh-init", "state": over}],
        "containerStatuses": [common | {"name": "trainer", "state": waits}],
    }
    await stage.player.api.replace(PODS, pod, "status")


async def last_failure(stage: Stage) -> Raw | None:
    return (await stage.player.job("mnist")).get("status", {}).get("recovery", {}).get("last")


async def made_again(stage: Stage, old: Raw) -> bool:
    return (await stage.player.api.get(PODS, "team", "mnist-0"))["metadata"]["uid"] != old["metadata"]["uid"]
