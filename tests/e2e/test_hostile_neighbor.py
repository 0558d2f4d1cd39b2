"""A neighbor probes a running job and the operator, harmlessly, and every probe is denied.

Each probe also runs where it must succeed, so that a broken probe cannot pass for a denial.
"""

from __future__ import annotations

import json

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, create_endless_job, job, python

pytestmark = pytest.mark.cluster

OPERATOR = "system:serviceaccount:disttrain-system:disttrain"
READ_STORE = """
import os, socket, sys
host, port = sys.argv[1], int(sys.argv[2])
try:
    socket.create_connection((socket.gethostbyname(host), port), timeout=3).close()
except (TimeoutError, ConnectionRefusedError):
    sys.exit(print("denied"))
from torch.distributed import TCPStore
store = TCPStore(host, port, is_master=False, wait_for_workers=False)
print("keys", store.num_keys())
"""
READ_CLAIM = """
ls /checkpoints
test -r /checkpoints/victim/checkpoints && echo read
mkdir -p /checkpoints/victim && touch /checkpoints/victim/marker && rm /checkpoints/victim/marker && echo wrote
touch "$DISTTRAIN_JOB_DIR/own" && echo own
"""


def test_every_probe_is_denied(cluster: Cluster, other_cluster: Cluster) -> None:
    checkpoint = {"volume": {"size": "64Mi"}, "everySteps": 20}
    create_endless_job(cluster, "victim", workers=2, checkpoint=checkpoint, recovery=SLOW_HANG_DETECTION)
    idle, shared = python("import time; time.sleep(600)"), {"claimName": "victim-checkpoints"}
    cluster.apply(
        job("neighbor", command=idle, checkpoint={"volume": shared}),
        job("invited", command=idle, checkpoint={"volume": shared | {"wholeClaim": True}}),
    )
    other_cluster.apply(job("victim", command=idle))  # Its pod has the same labels as the victim's.
    victim, neighbor, invited = (cluster.job(name) for name in ("victim", "neighbor", "invited"))
    victim.wait_checkpoint(20)
    for probe in (neighbor, invited, other_cluster.job("victim")):
        probe.wait("Running")

    def read_store(source: Cluster, pod: str) -> str:
        host, port = f"victim-0.victim.{cluster.namespace}.svc", str(29500 + victim.status["incarnation"])
        return source.kubectl("exec", pod, "--", *python(READ_STORE), host, port, timeout=120).stdout.strip()

    assert read_store(cluster, "victim-1").startswith("keys")
    assert read_store(cluster, "neighbor-0") == read_store(other_cluster, "victim-0") == "denied"

    assert {"victim", "read", "wrote"} <= set(invited.sh(0, READ_CLAIM).split())
    assert neighbor.sh(0, READ_CLAIM).split() == ["neighbor", "own"]

    worker = victim.pods()["victim-0"]
    assert "DISTTRAIN_JOB_SECRET" not in json.dumps(worker)
    metadata = {key: worker["metadata"][key] for key in ("labels", "ownerReferences")} | {"name": "victim-9"}

    def create_as_operator(namespace: str, metadata: dict[str, object], **spec: object) -> str:
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": worker["spec"] | spec}
        arguments = ("create", "-f", "-", "--dry-run=server", f"--as={OPERATOR}", "-n", namespace)
        return cluster.kubectl(*arguments, text=json.dumps(pod), check=False).stderr

    assert not create_as_operator("default", metadata)
    assert "deniedNamespaces" in create_as_operator("kube-system", metadata)
    assert "belong to a DistTrainJob" in create_as_operator("default", {"name": "unowned"})
    assert "podPermissions" in create_as_operator("default", metadata, hostPID=True)
    victim.wait_step(victim.status["progress"]["step"] + 1)
