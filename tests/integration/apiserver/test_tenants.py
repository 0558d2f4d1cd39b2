"""Tests the chart's admission policies and the NetworkPolicy of a job on a real API server."""

from __future__ import annotations

import copy
import json
import time
from collections.abc import Iterator
from typing import Any

import pytest
import yaml

from disttrain.sdk.connection import connect
from disttrain.sdk.errors import Refused
from disttrain.sdk.transport import Request
from disttrain_operator.kube.kinds import NETWORK_POLICIES
from disttrain_operator.manifests import claim, pod, service
from support.harness.apiserver import OPERATOR, ApiServer
from support.harness.operator_harness import OperatorHarness
from support.helm import CHART, Helm
from support.raw_objects import make_parsed_job

pytestmark = pytest.mark.server

Raw = dict[str, Any]
PERMISSIONS = {
    "tenant-rdma": {"hostNetwork": True, "root": True, "hostPaths": ["/dev/infiniband"], "capabilities": ["IPC_LOCK"]},
    "tenant-trusted": {"privileged": True},
}
NAMESPACES = ("tenant-plain", *PERMISSIONS)
"""None has a Pod Security label, so only the chart's policies can refuse a pod."""
JOB = make_parsed_job(checkpoint={"volume": {"size": "1Gi"}})
WORKER = pod.build_pod(JOB, 0, 1, pod.AgentEndpoint(url="wss://operator"))
COLLECTIONS = {
    "Pod": "/api/v1/namespaces/{}/pods",
    "Service": "/api/v1/namespaces/{}/services",
    "PersistentVolumeClaim": "/api/v1/namespaces/{}/persistentvolumeclaims",
    "NetworkPolicy": "/apis/networking.k8s.io/v1/namespaces/{}/networkpolicies",
    "PodDisruptionBudget": "/apis/policy/v1/namespaces/{}/poddisruptionbudgets",
}


class Account:
    """Sends dry runs as one user, and returns the server's refusal or an empty string."""

    def __init__(self, server: ApiServer, user: str) -> None:
        self._transport = connect(server.kubeconfig(user))[0]

    def create(self, obj: Raw, namespace: str = "tenant-plain") -> str:
        return self.send("POST", COLLECTIONS[obj["kind"]].format(namespace), change_metadata(obj, namespace=namespace))

    def send(self, method: str, path: str, body: Raw | None = None, **options: Any) -> str:
        try:
            self._transport.send(Request(method=method, path=path, body=body, query={"dryRun": "All"}, **options))
        except Refused as refusal:
            return str(refusal)
        return ""


def change_metadata(obj: Raw, **fields: Any) -> Raw:
    return obj | {"metadata": obj["metadata"] | fields}


def change_spec(obj: Raw = WORKER, **fields: Any) -> Raw:
    return obj | {"spec": obj["spec"] | fields}


def add_container(field: str = "containers", name: str = "extra", **context: Any) -> Raw:
    return change_spec(**{field: [*WORKER["spec"][field], {"name": name, "image": "x", "securityContext": context}]})


def add_host_path(path: str) -> Raw:
    return change_spec(volumes=[*WORKER["spec"]["volumes"], {"name": "host", "hostPath": {"path": path}}])


@pytest.fixture(scope="module")
def operator(server: ApiServer) -> Iterator[Account]:
    """The operator's user, under the chart's policies."""
    values = {"podPermissions": PERMISSIONS, "admissionPolicy.injectedContainers": ["mesh-init"]}
    options = [f"--set-json={name}={json.dumps(value)}" for name, value in values.items()]
    helm = Helm(server.kubeconfig("admin"), "disttrain-system")
    text = helm("template", "disttrain", str(CHART), "--show-only=templates/admissionpolicy.yaml", *options)
    text = text.replace("system:serviceaccount:disttrain-system:disttrain", OPERATOR)
    namespaces = [{"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}} for name in NAMESPACES]
    accounts = [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "namespace": name}}
        for name in (*NAMESPACES, "kube-system")
    ]
    server.apply(*namespaces, *accounts, *yaml.safe_load_all(text))
    # The policies treat a patch like an update, and it needs no resourceVersion.
    server.kubectl("create", "role", "patch", "-n", "tenant-plain", "--verb=patch", "--resource=disttrainjobs,pods")
    server.kubectl("create", "rolebinding", "patch", "-n", "tenant-plain", "--role=patch", f"--user={OPERATOR}")
    account, probes = Account(server, OPERATOR), (change_metadata(WORKER, labels={}), change_spec(hostPID=True))

    def wait_until_enforced(is_enforced: bool) -> None:
        while any(bool(account.create(probe)) != is_enforced for probe in probes):
            time.sleep(0.1)

    wait_until_enforced(True)
    yield account
    server.kubectl("delete", "-f", "-", text=text)
    wait_until_enforced(False)


def test_pods_get_only_what_their_namespace_allows(operator: Account, server: ApiServer) -> None:
    everywhere, rdma, trusted = set(NAMESPACES), set(PERMISSIONS), {"tenant-trusted"}
    context, host_port, image_user = WORKER["spec"]["securityContext"], copy.deepcopy(WORKER), add_container()
    host_port["spec"]["containers"][0]["ports"] = [{"containerPort": 80, "hostPort": 80}]
    apparmor = {"container.apparmor.security.beta.kubernetes.io/trainer": "unconfined"}
    cases = {
        "worker": (WORKER, everywhere),
        "sidecar": (add_container(), everywhere),
        "low port": (add_container(capabilities={"add": ["NET_BIND_SERVICE"]}), everywhere),
        "injected": (add_container(name="mesh-init", runAsUser=0, capabilities={"add": ["NET_ADMIN"]}), everywhere),
        "host network": (change_spec(hostNetwork=True), rdma),
        "host port": (host_port, rdma),
        "device": (add_host_path("/dev/infiniband/uverbs0"), rdma),
        "capability": (add_container(capabilities={"add": ["CAP_IPC_LOCK"]}), rdma),
        "root": (add_container("initContainers", runAsUser=0), rdma),
        "user of the image": (change_spec(image_user, securityContext={}), rdma),
        "escalation": (add_container(allowPrivilegeEscalation=True), rdma),
        "similar path": (add_host_path("/dev/infiniband2"), trusted),
        "root path": (add_host_path("/"), trusted),
        "other capability": (add_container("initContainers", capabilities={"add": ["SYS_ADMIN"]}), trusted),
        "privileged": (add_container("initContainers", privileged=True), trusted),
        "injected and privileged": (add_container(name="mesh-init", privileged=True), trusted),
        "host PID": (change_spec(hostPID=True), trusted),
        "host IPC": (change_spec(hostIPC=True), trusted),
        "seccomp": (add_container(seccompProfile={"type": "Unconfined"}), trusted),
        "AppArmor": (change_metadata(WORKER, annotations=apparmor), trusted),
        "SELinux": (add_container(seLinuxOptions={"type": "spc_t"}), trusted),
        "sysctl": (change_spec(securityContext=context | {"sysctls": [{"name": "kernel.sem", "value": "1"}]}), trusted),
    }
    for name, (manifest, allowed) in cases.items():
        for namespace in NAMESPACES:
            refusal = operator.create(manifest, namespace)
            assert not refusal if namespace in allowed else "podPermissions" in refusal, (name, namespace, refusal)
    assert not Account(server, "admin").create(change_spec(hostPID=True)), "other users are not affected"


def test_operator_writes_only_objects_of_jobs(operator: Account, server: ApiServer) -> None:
    headless, volume = service.build_service(JOB), claim.build_claim(JOB, JOB.spec.claim)
    pods = {"matchLabels": {"disttrain.dev/job": JOB.name}}
    policy = headless | {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "spec": {"podSelector": pods}}
    budget = headless | {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "spec": {"selector": pods}}
    for obj in (WORKER, headless, volume, policy, budget):
        assert not operator.create(obj)
        assert "deniedNamespaces" in operator.create(obj, "kube-system")
    for obj in (
        *(change_metadata(obj, ownerReferences=[]) for obj in (WORKER, headless, policy, budget)),
        change_metadata(WORKER, labels={}),
        change_metadata(WORKER, name="coredns"),
        change_metadata(volume, name="data"),
        change_spec(volume, volumeName="of-another-team"),
    ):
        assert "belong to a DistTrainJob" in operator.create(obj), obj
    for obj in (
        change_spec(headless, selector={"app": "database"}),
        change_spec(headless, clusterIP="", ports=[{"port": 443}], externalIPs=["192.0.2.1"]),
        change_spec(policy, podSelector={}),
        change_spec(policy, policyTypes=["Egress"], egress=[{}]),
        change_spec(budget, selector={}),
    ):
        assert "only the pods of their job" in operator.create(obj), obj

    worker = change_metadata(WORKER, namespace="tenant-plain", name="mnist-1")
    server.apply(worker, change_metadata(worker, name="database", labels={}, ownerReferences=[]))
    path, merge = COLLECTIONS["Pod"].format("tenant-plain"), {"content_type": "application/strategic-merge-patch+json"}
    deadline, image = (
        {"spec": s} for s in ({"activeDeadlineSeconds": 1}, {"containers": [{"name": "trainer", "image": "x"}]})
    )
    assert not operator.send("DELETE", f"{path}/mnist-1")
    assert not operator.send("PATCH", f"{path}/mnist-1", deadline, **merge)
    assert "may not change the containers" in operator.send("PATCH", f"{path}/mnist-1", image, **merge)
    for name, value, is_allowed in (
        ("disttrain.dev/rank-zero", None, True),
        ("disttrain.dev/rank-zero", "false", True),
        ("disttrain.dev/worker-index", None, False),
        ("app", "database", False),
    ):
        refusal = operator.send("PATCH", f"{path}/mnist-1", {"metadata": {"labels": {name: value}}}, **merge)
        assert not refusal if is_allowed else "labels of a pod" in refusal, (name, refusal)
    assert "belong to a DistTrainJob" in operator.send("DELETE", f"{path}/database")
    assert "belong to a DistTrainJob" in operator.send("PATCH", f"{path}/database", deadline, **merge)

    job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "spec": {"image": "x", "command": ["x"]}}
    server.apply(job | {"metadata": {"name": "edited", "namespace": "tenant-plain"}})
    path = "/apis/disttrain.dev/v1alpha1/namespaces/tenant-plain/disttrainjobs/edited"
    merge = {"content_type": "application/merge-patch+json"}
    assert not operator.send("PATCH", path, {"metadata": {"labels": {"queue": "a"}}}, **merge)
    assert "spec of a job" in operator.send("PATCH", path, {"spec": {"suspend": True}}, **merge)
    server.kubectl("delete", "dtj,pods", "--all", "-n", "tenant-plain")


async def test_job_runs_under_the_policies_and_is_isolated(operator: Account, harness: OperatorHarness) -> None:
    process = harness.start_operator()
    first = await harness.run_job("first", checkpoint={"volume": {"size": "1Gi"}})
    second = await harness.run_job("second")
    policy = await harness.driver.until(lambda: harness.driver.api.get(NETWORK_POLICIES, "team", "first"))
    pods = {"matchLabels": {"disttrain.dev/job": "first"}}
    assert policy["spec"] == {
        "podSelector": pods,
        "policyTypes": ["Ingress"],
        "ingress": [{"from": [{"podSelector": pods}]}],
    }

    (secret,), (other,) = ({agent.assignment.membership.secret for agent in agents} for agents in (first, second))
    assert secret and secret != other
    objects = harness.server.kubectl("get", "dtj,pods,events", "-n", "team", "-o", "json")
    assert secret not in objects + process.log.read_text()
    assert "ValidatingAdmissionPolicy" not in objects + process.log.read_text()


def test_operator_changes_only_the_size_of_a_claim(operator: Account, server: ApiServer) -> None:
    name = "growing"
    storage_class = {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name}}
    metadata = {"name": name, "namespace": "tenant-plain", "labels": {"disttrain.dev/job": name}}
    spec = {"accessModes": ["ReadWriteOnce"], "storageClassName": name, "resources": {"requests": {"storage": "1Gi"}}}
    server.apply(
        storage_class | {"provisioner": "example.com/disk", "allowVolumeExpansion": True},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": spec},
    )
    bind = ("--subresource=status", "-p", '{"status": {"phase": "Bound"}}', "-o", "json")
    claim = json.loads(server.kubectl("patch", "pvc", name, "-n", "tenant-plain", *bind))
    path = f"{COLLECTIONS['PersistentVolumeClaim'].format('tenant-plain')}/{name}"
    assert operator.send("PUT", path, change_spec(claim, resources={"requests": {"storage": "100Gi"}})) == ""
    for changed in (
        change_spec(claim, resources={"requests": {"storage": "101Gi"}}),
        change_spec(claim, volumeName="other"),
        change_metadata(claim, labels={}),
    ):
        assert "only the size of a claim" in operator.send("PUT", path, changed)
    labeled = change_metadata(claim, labels=claim["metadata"]["labels"] | {"disttrain.dev/delete-with-job": "true"})
    assert "only the size of a claim" in operator.send("PUT", path, labeled)
    assert "may delete only a claim" in operator.send("DELETE", path)
    server.kubectl("delete", "storageclass", name)


async def test_claim_is_deleted_and_label_is_restored(operator: Account, harness: OperatorHarness) -> None:
    def kubectl(*words: str) -> str:
        return harness.server.kubectl(*words, "-n", "team")

    harness.start_operator()
    checkpoint = {"volume": {"size": "1Gi", "whenDeleted": "Delete"}}
    for name in ("alone", "shared"):
        await harness.submit(name, checkpoint=checkpoint)
        await harness.driver.until(lambda name=name: f"{name}-1" in kubectl("get", "pods"))
    await harness.submit("user", checkpoint={"volume": {"claimName": "shared-checkpoints"}}, suspend=True)

    scale = json.loads(kubectl("get", "dtj/alone", "--subresource=scale", "-o", "json"))
    assert scale["status"]["selector"] == "disttrain.dev/job=alone"
    kubectl("label", "pod/alone-0", "disttrain.dev/rank-zero-")
    selector = "disttrain.dev/job=alone,disttrain.dev/rank-zero=true"
    await harness.driver.until(lambda: kubectl("get", "pods", "-l", selector, "-o", "name").split() == ["pod/alone-0"])

    kubectl("delete", "dtj", "alone", "shared", "--timeout=60s")
    claims = json.loads(kubectl("get", "pvc", "-o", "json"))["items"]
    kept = [each["metadata"]["name"] for each in claims if "deletionTimestamp" not in each["metadata"]]
    assert kept == ["shared-checkpoints"] and "job user uses it" in kubectl("get", "events")
    for each in claims:  # No controller removes the finalizer that protects a claim.
        kubectl("patch", "pvc", each["metadata"]["name"], "-p", '{"metadata": {"finalizers": null}}', "--type=merge")
