"""Tests pod templates with a real kubelet: sidecars and host networking."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cli import run_cli
from support.harness.cluster import Cluster, job, python, trainer_image
from support.helm import CHART, Helm

pytestmark = pytest.mark.cluster

PROXY = ["sh", "-c", "trap exit TERM; echo proxy; while sleep 1; do :; done"]


def call(cluster: Cluster, capfd: pytest.CaptureFixture[str], *args: str) -> str:
    return run_cli([*args, "--kubeconfig", str(cluster.kubeconfig), "-n", cluster.namespace], capfd).out


@pytest.fixture
def injected_proxy(cluster: Cluster) -> Iterator[None]:
    """Put a container that never exits before the trainer of each pod in the namespace, as a service mesh does."""
    group = "admissionregistration.k8s.io"
    if "mutatingadmissionpolicies" not in cluster.kubectl("get", "--raw", f"/apis/{group}/v1").stdout:
        pytest.skip("the cluster does not serve MutatingAdmissionPolicy")
    common = {"apiVersion": f"{group}/v1", "metadata": {"name": cluster.namespace}}
    container = (
        f'Object.spec.containers{{name: "proxy", image: "{trainer_image()}", imagePullPolicy: "IfNotPresent", '
        f"command: {json.dumps(PROXY)}}}"
    )
    expression = f'[JSONPatch{{op: "add", path: "/spec/containers/0", value: {container}}}]'
    policy = {
        "reinvocationPolicy": "Never",
        "matchConstraints": {
            "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": cluster.namespace}},
            "resourceRules": [
                {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
            ],
        },
        "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": expression}}],
    }
    cluster.kubectl(
        "label", "namespace", cluster.namespace, "pod-security.kubernetes.io/enforce=baseline", "--overwrite"
    )
    cluster.apply(
        common | {"kind": "MutatingAdmissionPolicy", "spec": policy},
        common | {"kind": "MutatingAdmissionPolicyBinding", "spec": {"policyName": cluster.namespace}},
    )
    try:
        trial = ("run", "trial", "--image=x", "--dry-run=server", "-o=json")
        cluster.until("the policy applies", lambda: '"proxy"' in cluster.kubectl(*trial, check=False).stdout)
        yield
    finally:
        cluster.kubectl("delete", "mutatingadmissionpolicy,mutatingadmissionpolicybinding", cluster.namespace)


@pytest.mark.more
@pytest.mark.parametrize("origin", ["template", pytest.param("injected", marks=pytest.mark.release)])
def test_sidecar_is_stopped_and_logs_remain(
    cluster: Cluster, capfd: pytest.CaptureFixture[str], request: pytest.FixtureRequest, origin: str
) -> None:
    containers = [{"name": "proxy", "image": trainer_image(), "imagePullPolicy": "IfNotPresent", "command": PROXY}]
    if origin == "injected":
        request.getfixturevalue("injected_proxy")
        containers = []
    template = {"spec": {"containers": containers}}
    cluster.apply(job("meshed", command=["sh", "-c", "echo accuracy 0.98"], workers=2, template=template))
    meshed = cluster.job("meshed")
    meshed.wait("Succeeded")
    cluster.until("the pods end", lambda: [p["status"]["phase"] for p in meshed.pods().values()] == ["Failed"] * 2)
    assert meshed.status["state"] == "Succeeded"
    meshed.wait_logs(0, "accuracy 0.98")
    assert "accuracy 0.98" in call(cluster, capfd, "logs", "meshed")


ALL_REDUCE = """
import os, time, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor([int(os.environ["VALUE"])])
dist.all_reduce(total)
print("port", os.environ["MASTER_PORT"], "sum", total.item())
time.sleep(600)
"""


@pytest.mark.more
@pytest.mark.disruptive
@pytest.mark.timeout(600)
def test_jobs_with_host_networking_share_a_node(cluster: Cluster, system: Cluster, kubeconfig: Path) -> None:
    helm, namespace = Helm(kubeconfig, system.namespace), cluster.namespace
    cluster.kubectl("label", "namespace", namespace, "pod-security.kubernetes.io/enforce=privileged", "--overwrite")
    permission = f"podPermissions.{namespace}.hostNetwork=true"
    helm("upgrade", "disttrain", str(CHART), "--reuse-values", "--set", permission, "--wait", "--timeout", "120s")
    try:
        together = {"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"group": "host"}}}
        affinity = {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [together]}}
        template = {"metadata": {"labels": {"group": "host"}}, "spec": {"hostNetwork": True, "affinity": affinity}}
        for value in (1, 5):
            variables = [{"name": "VALUE", "value": str(value)}]
            cluster.apply(job(f"host{value}", command=python(ALL_REDUCE), workers=2, env=variables, template=template))
        for value in (1, 5):
            cluster.job(f"host{value}").wait("Running")
        logs = [cluster.job(f"host{value}").wait_logs(0, f"sum {2 * value}") for value in (1, 5)]
        assert len({re.findall(r"port (\d+) sum", log)[-1] for log in logs}) == 2
    finally:
        cluster.kubectl("delete", "dtj", "--all")
        helm("rollback", "disttrain", "--wait", "--timeout", "120s")
