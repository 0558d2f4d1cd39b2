"""Tests that an invalid job is rejected at apply time where possible, and otherwise explained in a condition."""

from __future__ import annotations

import pytest

from support.harness.cluster import Cluster, job, python

pytestmark = pytest.mark.cluster

IDLE = python("import time; time.sleep(600)")
REFUSED = {
    "an unknown field": ({"wrkers": 2}, 'unknown field "spec.wrkers"'),
    "a wrong type": ({"workers": "many"}, "spec.workers"),
    "no workers": ({"workers": 0}, "greater than or equal to 1"),
    "both command and entrypoint": ({"entrypoint": "a:b"}, "exactly one of entrypoint"),
    "a name that the runtime sets": ({"env": [{"name": "RANK", "value": "1"}]}, "spec.env sets a name"),
    "a command with a strategy": ({"strategy": {"precision": "bf16"}}, "spec.strategy applies only to"),
    "a command with a seed": ({"seed": 7}, "spec.seed applies only to"),
    "a command with an evaluation": ({"evaluation": {"everySteps": 10}}, "spec.evaluation applies only to"),
    "no size and no claim": ({"checkpoint": {"volume": {}}}, "exactly one of claimName"),
}


@pytest.mark.parametrize(("spec", "expected"), REFUSED.values(), ids=REFUSED.keys())
def test_refused_at_apply_time(cluster: Cluster, spec: dict, expected: str) -> None:
    assert expected in cluster.refused(job("bad", command=IDLE, **spec))


@pytest.mark.more
def test_job_waits_for_missing_claim(cluster: Cluster) -> None:
    cluster.apply(job("waits", command=python("print('ran')"), checkpoint={"volume": {"claimName": "later"}}))
    waiting = cluster.job("waits")
    waiting.wait_state("ClaimNotFound")
    assert "'later'" in waiting.condition("Admitted")["message"] and waiting.pods() == {}
    cluster.apply(claim("later", "ReadWriteMany"))
    waiting.wait("Succeeded")


def test_read_only_claim(cluster: Cluster) -> None:
    cluster.apply(
        claim("frozen", "ReadOnlyMany"), job("reads", command=IDLE, checkpoint={"volume": {"claimName": "frozen"}})
    )
    cluster.job("reads").wait_state("ClaimReadOnly")


@pytest.mark.more
def test_image_pull_error(cluster: Cluster) -> None:
    cluster.apply(job("noimage", command=IDLE, image="nowhere.invalid/no-such-image:never"))
    noimage = cluster.job("noimage")
    noimage.wait_state("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", timeout=120)
    assert "no-such-image" in noimage.condition("WorkersReady")["message"]
    cluster.wait_event("noimage", "ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull")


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
