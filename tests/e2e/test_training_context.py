"""Tests in-process recovery of a plain DDP script, examples/ddp/train.py, that uses `TrainingContext`."""

from __future__ import annotations

import re

import pytest

from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, Job, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(900)]

WORKERS = 3
EPOCHS = 80
STEPS = EPOCHS * 15
"""1,437 images in batches of 3 × 32. The rank is killed after about 50 steps, so most of them follow the recovery."""
RECOVERY = SLOW_HANG_DETECTION


def create_ddp_job(cluster: Cluster, name: str) -> Job:
    manifest = job(
        name,
        command=["python", "/workspace/examples/ddp/train.py"],
        args=["--epochs", str(EPOCHS)],
        workers=WORKERS,
        recovery=RECOVERY,
        checkpoint={"volume": {"size": "256Mi"}, "everySteps": 50},
    )
    cluster.apply(manifest)
    return cluster.job(name)


def wait_for_logs(train: Job) -> list[str]:
    train.wait("Succeeded")
    return [train.wait_logs(worker, "weights sha256:") for worker in range(WORKERS)]


def parse_starts(log: str) -> list[tuple[int, int]]:
    """Return the PID and the step of each call of the train function."""
    return [(int(pid), int(step)) for pid, step in re.findall(r"\(pid (\d+)\) starts at step (\d+)", log)]


def parse_digests(logs: list[str]) -> set[str]:
    return {digest for log in logs for digest in re.findall(r"weights sha256:(\w+)", log)}


@pytest.mark.more
def test_killed_rank_loses_no_step_and_changes_no_bit(cluster: Cluster) -> None:
    train = create_ddp_job(cluster, "killed")
    train.kill_rank(1, worker=1)
    logs = wait_for_logs(train)

    status = train.status
    last = status["recovery"]["last"]
    assert status["recovery"]["count"] == 1 and (last["class"], last["rank"]) == ("Signal", 1)
    assert (last["source"], last["lostSteps"]) == ("survivor", 0)
    step = last["restoredStep"]
    assert 50 <= step < STEPS and status["progress"]["step"] == STEPS
    assert status["checkpoint"]["lastCommitted"]["step"] == STEPS

    for worker, log in enumerate(logs):
        (pid, first_step), (later_pid, later_step) = parse_starts(log)
        assert (first_step, later_step) == (0, step)
        assert (later_pid == pid) == (worker != 1), "only the killed rank has a new process"

    expected = parse_digests(wait_for_logs(create_ddp_job(cluster, "undisturbed")))
    assert len(expected) == 1 and parse_digests(logs) == expected


@pytest.mark.more
def test_in_process_cannot_be_changed(cluster: Cluster) -> None:
    cluster.apply(job("plain", command=["python", "train.py"], suspend=True))
    changed = job("plain", command=["python", "train.py"], suspend=True, recovery={"inProcess": False})
    assert "inProcess" in cluster.refused(changed)
