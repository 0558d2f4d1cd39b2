"""Tests that a condition explains a mistake that shows only when the job's pods run."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, demo_image, job, python

pytestmark = pytest.mark.cluster

IDLE = python("import time; time.sleep(600)")


def test_jobs_that_never_start_fail(cluster: Cluster) -> None:
    cluster.apply(job("unfilled", command=IDLE, workers=2, image="Registry.example.com/Team/Train:{{tag}}"))
    fetch = {"name": "fetch", "image": demo_image(), "command": ["sh", "-c", "echo 'no such dataset' >&2; exit 42"]}
    # The probe never succeeds, so the next container waits for this sidecar.
    sidecar = fetch | {"restartPolicy": "Always", "startupProbe": {"exec": {"command": ["false"]}}}
    mount = {"volumes": [{"name": "a", "secret": {"secretName": "absent"}}]}
    cases = {
        "init": ({"template": {"spec": {"initContainers": [fetch]}}}, "no such dataset"),
        "sidecar": ({"template": {"spec": {"initContainers": [sidecar]}}}, "no such dataset"),
        "env": ({"envFrom": [{"secretRef": {"name": "absent"}}]}, 'secret "absent" not found'),
        "mount": (mount | {"volumeMounts": [{"name": "a", "mountPath": "/a"}]}, 'secret "absent" not found'),
    }
    cluster.apply(*(job(name, command=IDLE, image=demo_image(), **spec) for name, (spec, _) in cases.items()))
    assert "invalid image name" in cluster.job("unfilled").wait("Failed")["message"]
    for name, (_, cause) in cases.items():
        failed = cluster.job(name).wait("Failed", timeout=240)
        assert failed["reason"] == "StartFailed" and cause in failed["message"]


def test_oom_kill_is_reported(cluster: Cluster) -> None:
    code = "b = []\nwhile True: b.append(bytearray(1 << 24))"
    limits = {"limits": {"memory": "256Mi"}}
    cluster.apply(
        job("oom", command=python(code), resources=limits, sharedMemory="16Mi", recovery={"budget": {"failures": 0}})
    )
    oom_job = cluster.job("oom")
    failed = oom_job.wait("Failed")
    assert oom_job.status["recovery"]["last"]["class"] == "OutOfMemory", failed
    assert "memory" in failed["message"]
