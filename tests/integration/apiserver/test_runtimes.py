"""Tests runtimes with a real API server and operator, and the examples for GPU platforms in server dry runs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from disttrain.sdk.check import with_defaults
from disttrain_contract import labels
from disttrain_operator.kube.kinds import PODS, Raw
from disttrain_operator.manifests import quantity, runtime
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.permissions import check_permissions
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe import parse_job
from support.cli import run_cli
from support.documentation import ROOT
from support.harness.apiserver import ApiServer
from support.harness.operator_harness import OperatorHarness
from support.runtimes import make_runtime

pytestmark = pytest.mark.server

REF = {"name": "gpu"}
GKE_PATHS = ["/home/kubernetes/bin", "/sys", "/proc/sys", "/dev/aperture_devices"]
PERMISSIONS = {
    "platforms/gke-tcpxo": {"root": True, "capabilities": ["NET_ADMIN"], "hostPaths": GKE_PATHS},
    "platforms/gke-rdma": {"privileged": True},
    "platforms/eks-efa": {"hostPaths": ["/dev/shm", "/mnt/k8s-disks"]},
    "runtimes/infiniband": {"root": True, "capabilities": ["IPC_LOCK"]},
}
"""What the examples' READMEs say that they need. The others must run in a `restricted` namespace."""
EXAMPLES = sorted(file for folder in ("platforms", "runtimes") for file in ROOT.glob(f"examples/{folder}/*.yaml"))


@pytest.fixture(autouse=True)
def delete_runtimes(server: ApiServer) -> Iterator[None]:
    yield
    server.kubectl("delete", "clustertrainruntimes,trainruntimes", "--all", "-A")


async def get_image(harness: OperatorHarness, pod: str) -> str:
    found = await harness.driver.until(lambda: harness.driver.api.get(PODS, "team", pod))
    return str(found["spec"]["containers"][0]["image"])


async def delete_pod(harness: OperatorHarness, name: str) -> None:
    pod = await harness.driver.api.get(PODS, "team", name)
    await harness.driver.api.delete(PODS, "team", name, pod["metadata"]["uid"], grace=0)


async def wait_for_message(harness: OperatorHarness, job: str, text: str) -> Raw:
    async def find_condition() -> Raw | None:
        conditions = (await harness.driver.job(job)).get("status", {}).get("conditions", ())
        return next((condition for condition in conditions if text in condition["message"]), None)

    return dict(await harness.driver.until(find_condition, 60))


async def test_editing_a_runtime_changes_only_new_jobs(harness: OperatorHarness) -> None:
    harness.server.apply(make_runtime())
    harness.start_operator()
    await harness.run_job("old", image=None, runtimeRef=REF)
    harness.server.apply(make_runtime(image="runtime:2"))
    await harness.submit("new", image=None, runtimeRef=REF)
    assert await get_image(harness, "new-0") == "runtime:2"

    await delete_pod(harness, "old-1")
    assert await get_image(harness, "old-1") == "runtime:1"
    assert (await harness.driver.job("old"))["status"]["runtime"]["generation"] == 1


async def test_job_waits_for_its_runtime_and_then_keeps_it(
    harness: OperatorHarness, capfd: pytest.CaptureFixture[str]
) -> None:
    def patch(**spec: Any) -> None:
        harness.server.kubectl("patch", "dtj", "mnist", "-n", "team", "--type=merge", "-p", json.dumps({"spec": spec}))

    harness.start_operator()
    await harness.submit("mnist", image="mine:1", runtimeRef=REF | {"kind": labels.RUNTIME})
    assert (await wait_for_message(harness, "mnist", "there is no TrainRuntime gpu"))["reason"] == "RuntimeNotFound"
    harness.server.apply(make_runtime(kind=labels.RUNTIME))
    assert (await wait_for_message(harness, "mnist", "does not allow a job to set image"))["reason"] == "InvalidSpec"
    assert not await harness.driver.pods("mnist")
    harness.server.apply(make_runtime("image", kind=labels.RUNTIME))
    assert await get_image(harness, "mnist-0") == "mine:1"

    connection = ["--kubeconfig", str(harness.server.kubeconfig("admin")), "-n", "team"]
    assert "TrainRuntime gpu, generation 2" in run_cli(["describe", "mnist", *connection], capfd).out
    assert "--runtime accepts gpu" in run_cli(["doctor", *connection], capfd).out

    harness.server.kubectl("delete", "trainruntime", "gpu", "-n", "team")
    harness.operators.pop().end(hard=False)
    harness.start_operator()
    patch(suspend=True)
    await harness.condition("mnist", "Suspended", "True")
    patch(image="mine:2", nodeSelector={"pool": "other"})
    patch(suspend=False)
    await wait_for_message(harness, "mnist", "does not allow a job to set nodeSelector.pool")
    assert not await harness.driver.pods("mnist")
    patch(suspend=True)
    patch(nodeSelector=None)
    patch(suspend=False)
    assert await get_image(harness, "mnist-0") == "mine:2"
    assert (await harness.driver.api.get(PODS, "team", "mnist-0"))["spec"]["nodeSelector"] == {"pool": "gpu"}


def test_unknown_override_is_refused(server: ApiServer) -> None:
    with pytest.raises(AssertionError, match=r"allowedOverrides\[1\].*must be image"):
        server.apply(make_runtime("env.A", "spec.image"))


def assert_kept(requested: Any, actual: Any, path: str = "") -> None:
    """Assert that a pod from the API server has every requested value."""
    if isinstance(requested, dict):
        for name, value in requested.items():
            assert_kept(value, actual[name], f"{path}.{name}")
    elif isinstance(requested, list):
        for index, item in enumerate(requested):
            name = item.get("name") if isinstance(item, dict) else None
            assert_kept(item, next(a for a in actual if a["name"] == name) if name else actual[index], path)
    elif ".resources." in path and ".claims" not in path:
        assert quantity.parse(requested) == quantity.parse(actual), path
    else:
        assert requested == actual, path


@pytest.fixture(scope="module")
def open_namespace(server: ApiServer) -> str:
    server.kubectl("create", "namespace", "rdma")
    server.kubectl("create", "serviceaccount", "default", "-n", "rdma")
    return "rdma"


@pytest.mark.parametrize("file", EXAMPLES, ids=lambda file: file.stem)
def test_example_passes_server_dry_run(
    server: ApiServer, open_namespace: str, file: Path, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    needed = PERMISSIONS.get(f"{file.parent.name}/{file.stem}", {})
    namespace, manifest, status = open_namespace if needed else "team", yaml.safe_load(file.read_text()), {}
    if manifest["kind"] == labels.CLUSTER_RUNTIME:
        server.apply(manifest)
        status = {"runtime": runtime.to_wire(runtime.parse_runtime(manifest))}
        spec = {"runtimeRef": {"name": file.stem}, "workers": 2, "command": ["torchrun", "train.py"]}
        manifest |= {"kind": labels.KIND, "spec": spec}
    manifest["metadata"]["namespace"] = namespace
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(manifest))
    done = run_cli(
        ["explain", "-f", str(tmp_path / "job.yaml"), "--kubeconfig", str(server.kubeconfig("admin"))], capfd
    )
    assert done.out.rstrip().endswith("in a dry run of the job and a worker pod"), done

    job = parse_job(with_defaults(manifest) | {"status": status})
    pod = build_pod(job, 0, 1, AgentEndpoint(url=""))
    del pod["metadata"]["ownerReferences"]
    stored = server.kubectl("create", "--dry-run=server", "-o", "json", "-f", "-", text=json.dumps(pod))
    metadata = {"labels": job.template.labels, "annotations": job.template.annotations}
    assert_kept({"metadata": metadata, "spec": job.template.spec}, json.loads(stored))
    check_permissions(pod, {namespace: needed})
    for name in needed:
        with pytest.raises(SpecError, match="has not allowed"):
            check_permissions(pod, {namespace: {other: value for other, value in needed.items() if other != name}})
