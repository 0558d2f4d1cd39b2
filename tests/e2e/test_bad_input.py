"""Tests that a condition explains a mistake that shows only when the job's pods run."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, demo_image, job, python

pytestmark = pytest.mark.cluster

IDLE = python("import time; time.sleep(600)")


@pytest.mark.more
def test_job_waits_for_missing_claim(cluster: Cluster) -> None:
    cluster.apply(job("waits", command=python("print('ran')"), checkpoint={"volume": {"claimName": "later"}}))
    waiting = cluster.job("waits")
    waiting.wait_state("ClaimNotFound")
    assert "'later'" in waiting.condition("Admitted")["message"] and waiting.pods() == {}
    cluster.apply(claim("later", "ReadWriteMany"))
    waiting.wait("Succeeded")


@pytest.mark.more
def test_image_pull_error(cluster: Cluster) -> None:
    cluster.apply(job("noimage", command=IDLE, image="nowhere.invalid/no-such-image:never"))
    noimage = cluster.job("noimage")
    noimage.wait_state("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull")
    assert "no-such-image" in noimage.condition("WorkersReady")["message"]
    cluster.wait_event("noimage", "ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull")


@pytest.mark.more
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


@pytest.mark.more
def test_import_error_fails_immediately(cluster: Cluster) -> None:
    cluster.apply(job("typo", entrypoint="no_such_module:build", workers=2))
    typo = cluster.job("typo")
    failed = typo.wait("Failed")
    assert failed["reason"] == "EntrypointError" and "no_such_module" in failed["message"]
    assert typo.status["incarnation"] == 1


def test_missing_command_fails_immediately(cluster: Cluster) -> None:
    cluster.apply(job("nocommand", command=["pythn", "train.py"]))
    failed = cluster.job("nocommand").wait("Failed")
    assert failed["reason"] == "EntrypointError" and "pythn" in failed["message"]


@pytest.mark.more
def test_crash_loop_exhausts_budget(cluster: Cluster) -> None:
    code = "def load():\n  raise KeyError('learning_rate')\nload()"
    cluster.apply(job("crashes", command=python(code), workers=2, recovery={"budget": {"failures": 2}}))
    crashes = cluster.job("crashes")
    failed = crashes.wait("Failed")
    assert failed["reason"] == "BudgetExhausted" and "KeyError: 'learning_rate'" in failed["message"]
    last = crashes.status["recovery"]["last"]
    assert "in load" in last["traceback"] and last["class"] == "CodeError"
    assert "disttrain_runtime/" not in last["traceback"]
    assert crashes.status["attempts"] == 3
    cluster.wait_event("crashes", "BudgetExhausted")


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


@pytest.mark.more
def test_same_name_in_two_namespaces(cluster: Cluster, other_cluster: Cluster) -> None:
    for namespace, marker in ((cluster, "here"), (other_cluster, "there")):
        namespace.apply(job("twin", command=python(f"print('{marker}')"), workers=2))
    for namespace, marker in ((cluster, "here"), (other_cluster, "there")):
        namespace.job("twin").wait("Succeeded")
        namespace.job("twin").wait_logs(1, marker)


def claim(name: str, mode: str) -> dict:
    spec = {"accessModes": [mode], "resources": {"requests": {"storage": "64Mi"}}}
    return {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name}, "spec": spec}


@pytest.mark.more
def test_from_memory_cannot_be_changed(cluster: Cluster) -> None:
    cluster.apply(job("plain", command=["python", "train.py"], suspend=True))
    changed = job("plain", command=["python", "train.py"], suspend=True, recovery={"fromMemory": False})
    assert "fromMemory" in cluster.refused(changed)
