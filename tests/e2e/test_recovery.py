"""Tests recovery from the loss of ranks, pods and the operator, and from storage faults."""

from __future__ import annotations

from typing import Any

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, Job, job, trainer_image

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

STEPS = 1200
"""About 15 s on a fast machine, so the job is still training when a command that takes seconds arrives."""
STEPS_PER_EPOCH = 15
"""1,438 images in batches of 96."""
STEPS_WITHOUT_OPERATOR = 3000
"""There is no leader, and so no reported progress, for about 20 s. Most of these steps run during that time."""
CHECKPOINT = {"volume": {"size": "256Mi"}, "everySteps": 50}
"""More frequent checkpoints would take longer than the steps between them."""


def create_digits_job(cluster: Cluster, name: str, workers: int = 2, steps: int = STEPS, **recovery: int) -> Job:
    """Create a shorter version of the demo job."""
    args = ["--epochs", str(steps // STEPS_PER_EPOCH)]
    cluster.apply(job(name, workers=workers, args=args, checkpoint=CHECKPOINT, recovery=SLOW_HANG_DETECTION | recovery))
    return cluster.job(name)


def wait_for_pod_uids(train: Job, workers: int = 2) -> dict[str, str]:
    """Return the UIDs of the job's pods as soon as they exist.

    Once it trains, each poll costs about a hundred steps.
    """
    return train.cluster.until("all pods exist", lambda: len(u := train.uids()) == workers and u)


@pytest.mark.more
def test_pod_deletion(cluster: Cluster) -> None:
    train = create_digits_job(cluster, "podkill", snapshotEverySteps=5)
    before = wait_for_pod_uids(train)
    train.wait_checkpoint(10)
    cluster.kubectl("delete", "pod", "podkill-1", "--grace-period=0", "--force")
    train.wait("Succeeded")
    status = train.status
    last = status["recovery"]["last"]
    assert status["recovery"]["count"] == 1 and status.get("attempts", 0) == 0, "a deleted pod is not the job's fault"
    assert last["class"] == "PodLost" and last["pod"] == "podkill-1"
    assert last["source"] == "memory" and last["restoredStep"] >= 10 and last["recoverSeconds"] > 0
    assert last["lostSteps"] <= 5, "podkill-0 held the state"
    assert train.status["recovery"]["restoreReason"] == "FromMemory"
    assert status["progress"]["step"] == STEPS
    after = train.uids()
    assert after["podkill-0"] == before["podkill-0"] and after["podkill-1"] != before["podkill-1"]


@pytest.mark.more
@pytest.mark.disruptive
def test_operator_restart_during_recovery(cluster: Cluster, system: Cluster) -> None:
    train = create_digits_job(cluster, "opkill")
    train.wait_checkpoint(10)
    cluster.kubectl("delete", "pod", "opkill-1", "--grace-period=0", "--force", "--wait=false")
    system.kubectl("delete", "pod", "-l", "app.kubernetes.io/name=disttrain", "--grace-period=0", "--force")
    train.wait("Succeeded")
    assert train.status["recovery"]["count"] == 1, "the recovery is counted once"


@pytest.mark.more
@pytest.mark.disruptive
def test_training_continues_without_operator(cluster: Cluster, system: Cluster) -> None:
    train = create_digits_job(cluster, "alone", steps=STEPS_WITHOUT_OPERATOR)
    step = train.wait_step(5)
    system.kubectl("delete", "pod", "-l", "app.kubernetes.io/name=disttrain", "--grace-period=0", "--force")
    train.wait_step(step + 10)
    train.wait("Succeeded", timeout=400)  # This takes about a minute on an idle machine.
    assert train.status["incarnation"] == 1 and train.status.get("recovery", {}).get("count", 0) == 0


@pytest.mark.more
def test_corrupt_checkpoint_is_skipped(cluster: Cluster) -> None:
    train = create_digits_job(cluster, "bitflip")
    train.wait_checkpoint(10)  # The first checkpoint is reported at once, and suspension saves another.
    train.patch({"suspend": True})
    train.wait("Suspended")
    newest = train.status["checkpoint"]["lastCommitted"]
    flip = (
        f"f=$(ls -S {newest['path']}/*.safetensors | head -1); "
        "printf '\\377\\377\\377' | dd of=$f bs=1 seek=5000 conv=notrunc 2>/dev/null; sync"
    )
    run_on_volume(cluster, "bitflip-checkpoints", flip)
    train.patch({"suspend": False})
    verified = cluster.until(
        "restored", lambda: (c := train.warning("Restore")) and c["reason"] == "SkippedCorrupt" and c, 120
    )
    assert f"{newest['step']}" in verified["message"]
    train.wait("Succeeded")


def run_on_volume(cluster: Cluster, claim: str, script: str) -> None:
    """Run a shell script in a temporary pod that mounts the claim at /checkpoints."""
    security = {
        "allowPrivilegeEscalation": False,
        "capabilities": {"drop": ["ALL"]},
        "runAsNonRoot": True,
        "seccompProfile": {"type": "RuntimeDefault"},
    }
    container = {
        "name": "sh", "image": trainer_image(), "command": ["sh", "-ec", script], "securityContext": security,
        "volumeMounts": [{"name": "v", "mountPath": "/checkpoints"}],
    }  # fmt: skip
    spec = {
        "restartPolicy": "Never",
        "containers": [container],
        "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": claim}}],
    }
    cluster.apply({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "volume-script"}, "spec": spec})

    def get_final_phase() -> str | None:
        phase = (cluster.get("pod", "volume-script") or {}).get("status", {}).get("phase")
        return phase if phase in ("Succeeded", "Failed") else None

    assert cluster.until("volume-script", get_final_phase, 120) == "Succeeded", cluster.kubectl(
        "logs", "volume-script"
    ).stdout
    cluster.kubectl("delete", "pod", "volume-script", "--wait=false")


@pytest.mark.more
def test_full_disk_does_not_stop_training(cluster: Cluster) -> None:
    volume = {"size": "24Mi", "storageClassName": "disttrain-sized"}
    cluster.apply(job("diskfull", args=["--epochs", "4000"], checkpoint={"volume": volume, "everySteps": 10}))
    train = cluster.job("diskfull")
    train.wait_checkpoint(10)

    def fill_and_check() -> Any:
        """Refill the disk on every poll, because retention may have freed enough space for the next checkpoint."""
        train.sh(0, "head -c 64M /dev/zero >> /checkpoints/ballast || true")
        return (c := train.warning("Checkpoint")) and c["reason"] == "DiskFull" and c

    condition = cluster.until("disk full", fill_and_check)
    assert "training continues" in condition["message"]
    step = train.status["progress"]["step"]
    train.wait_step(step + 10)
    train.sh(0, "rm /checkpoints/ballast")
    cluster.until("saved again", lambda: not train.warning("Checkpoint"))
    cluster.kubectl("delete", "dtj", "diskfull", "--wait=false")


@pytest.mark.more
def test_read_only_volume_fails_job(cluster: Cluster) -> None:
    volume = {"size": "16Mi", "storageClassName": "disttrain-read-only"}
    cluster.apply(
        job("readonly", args=["--epochs", "4"], checkpoint={"volume": volume}, recovery={"budget": {"failures": 0}})
    )
    failed = cluster.job("readonly").wait("Failed")
    assert cluster.job("readonly").status["recovery"]["last"]["class"] == "Storage", failed
    assert "read-only" in failed["message"].lower()


@pytest.mark.more
def test_small_claim_is_reported(
    cluster: Cluster,
) -> None:
    cluster.apply(job("small", args=["--epochs", "4000"], checkpoint={"volume": {"size": "1Mi"}, "everySteps": 10}))
    small = cluster.job("small")
    small.wait_checkpoint(10)
    condition = cluster.until(
        "too small", lambda: (c := small.warning("Checkpoint")) and c["reason"] == "ClaimTooSmall" and c, 60
    )
    assert (
        "spec.checkpoint.keep" in condition["message"] and "claim small-checkpoints has 1 MiB" in condition["message"]
    )
    cluster.kubectl("delete", "dtj", "small", "--wait=false")
