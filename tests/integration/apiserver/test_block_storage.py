"""Tests jobs on a cluster that has only block storage and one GPU per node."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest

from disttrain.sdk import Client, errors
from disttrain.sdk.run.options import JobOptions
from disttrain_operator.core.scheduling import ONE_NODE_FIXES
from support.harness.apiserver import ApiServer
from support.harness.control_plane import create_node
from support.harness.operator_harness import OperatorHarness

pytestmark = pytest.mark.server

STORAGE_CLASS = """
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: cloud-disk}
provisioner: ebs.csi.aws.com
volumeBindingMode: WaitForFirstConsumer
"""
RUN = JobOptions(command=("true",), image="trainer:1", workers=2, gpus=1, storage_class="cloud-disk", directory=None)
SHORTAGE = "no node has enough nvidia.com/gpu for more than 1"


def set_gpus(server: ApiServer, node: str, count: int) -> None:
    status = {kind: {"nvidia.com/gpu": str(count)} for kind in ("capacity", "allocatable")}
    server.kubectl("patch", "node", node, "--subresource=status", "-p", json.dumps({"status": status}))


def preview(client: Client, options: JobOptions) -> str:
    messages: list[str] = []
    client.run(options, dry_run=True, on_progress=messages.append)
    return "\n".join(messages)


@pytest.fixture
def client(server: ApiServer) -> Iterator[Client]:
    server.kubectl("create", "-f", "-", text=STORAGE_CLASS)
    for node in ("node-1", "node-2"):
        create_node(server, node, cpu="8")
        set_gpus(server, node, 1)
    yield Client(kubeconfig=server.kubeconfig("admin"), namespace="team")
    server.kubectl("delete", "nodes,storageclasses", "--all")
    server.kubectl("delete", "configmap", "cluster-autoscaler-status", "-n", "kube-system", "--ignore-not-found")


def test_run_refuses_job_that_fits_on_no_node(server: ApiServer, client: Client) -> None:
    listing = ("get", "dtj,pvc,pods", "-n", "team", "-o", "name")
    before = server.kubectl(*listing)
    with pytest.raises(errors.BadInput, match=SHORTAGE) as refusal:
        client.run(RUN)
    assert refusal.value.hint == ONE_NODE_FIXES
    assert server.kubectl(*listing) == before
    assert "must share" not in preview(client, replace(RUN, access_mode="ReadWriteMany"))

    set_gpus(server, "node-2", 2)
    assert "must share" not in preview(client, RUN)
    with pytest.raises(errors.BadInput, match="enough memory for more than 1"):
        client.run(replace(RUN, gpus=None, memory="5Gi"))


def test_run_with_bucket_needs_no_large_node(server: ApiServer, client: Client) -> None:
    run = replace(RUN, storage_class=None)
    job = client.run(replace(run, storage="s3://own"), dry_run=True).job
    assert job.spec["checkpoint"] == {"remote": "s3://own"}

    config = ("configmap", "disttrain-client", "-n", "team")
    server.kubectl("create", *config, "--from-literal=image=operator:1", "--from-literal=defaultStorageUrl=s3://all")
    try:
        assert client.run(run, dry_run=True).job.spec["checkpoint"] == {"remote": "s3://all"}
        with pytest.raises(errors.BadInput, match=SHORTAGE):
            client.run(RUN, dry_run=True)
    finally:
        server.kubectl("delete", *config)


def test_run_only_warns_with_autoscaler(server: ApiServer, client: Client) -> None:
    server.kubectl("create", "configmap", "cluster-autoscaler-status", "-n", "kube-system")
    assert SHORTAGE in preview(client, RUN)


async def test_status_reports_job_that_fits_on_no_node(
    harness: OperatorHarness, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DISTTRAIN_UNHEALTHY_TAINTS", "disttrain.dev/unhealthy")
    harness.start_operator()
    volume = {"size": "1Gi", "storageClassName": "cloud-disk", "accessModes": ["ReadWriteOnce"]}
    await harness.submit("large", resources={"limits": {"nvidia.com/gpu": 1}}, checkpoint={"volume": volume})
    await harness.driver.until(lambda: client.get_job("large").state == "Unschedulable")
    message = (await harness.condition("large", "WorkersReady", "False"))["message"]
    assert SHORTAGE in message and ONE_NODE_FIXES in message
