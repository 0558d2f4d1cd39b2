"""Tests a Trainer in a stock image against a drain, a killed rank, and the loss of one pod and of all pods.

Cheaper layers test the other kinds of program. One job goes through all `EVENTS`. Its ranks wait for each fault at a
fixed step, so the expected steps do not depend on the speed of the machine. This needs two nodes of the local cluster.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from dev.access import REPOSITORY, environment, image
from dev.cluster.paths import Paths
from support.harness.cluster import CODE_VOLUME, PYTHON, SIGNAL_RANK, Cluster, Job, job, remove_pods, run_torchrun

pytestmark = [pytest.mark.cluster, pytest.mark.disruptive]

STEPS = 48
SNAPSHOT_STEPS = 7
CHECKPOINT_STEPS = 32
SCRIPT = "/code/with_trainer.py"


@dataclass(frozen=True)
class Event:
    """A fault, and the state of the job after the recovery.

    Attributes:
        inject: Causes the fault.
        after_step: The step after which the ranks wait for it.
        cause: The failure's class in the status.
        source: Where the restored state comes from.
        resumed_step: The restored step. None is the last step that the program has logged before it stopped.
        repeated_steps: How many steps this recovery repeats and compares.
        kept_pods: How many of the two pods remain.
        verdict: The status and the reason of the condition RecoveryExact.
    """

    inject: Callable[[Job], None]
    after_step: int
    cause: str
    source: str
    resumed_step: int | None
    repeated_steps: int
    kept_pods: int
    verdict: tuple[str, str]


def list_members(train: Job) -> list[int]:
    return train.status.get("members", [0, 1])


def drain(train: Job) -> None:
    """Drain a worker's node, and check that a pod on another node was prepared before the ranks restarted."""
    node = train.drain(1)
    log = train.wait_logs(2, "start 2:")
    assert list_members(train) == [0, 2]
    assert train.pods()["train-2"]["spec"]["nodeName"] != node
    assert log.index("imported the program's libraries") < log.index("start 2:")


def kill_rank(train: Job) -> None:
    train.cluster.kubectl("exec", f"train-{list_members(train)[1]}", "--", PYTHON, "-c", SIGNAL_RANK, "SIGKILL")


def lose_pod(train: Job) -> None:
    remove_pods(train, train.list_members()[1:])


def lose_all_pods(train: Job) -> None:
    find = f"find /checkpoints/train/checkpoints -path '*/step-{CHECKPOINT_STEPS:08d}/manifest.json' || true"
    train.cluster.until("the checkpoint is committed", lambda: train.sh(0, find))
    remove_pods(train, list(train.pods().values()))


CONFIRMED = ("True", "ChecksPassed")
EVENTS = [
    Event(drain, 9, "Node", "memory", resumed_step=None, repeated_steps=2, kept_pods=1, verdict=CONFIRMED),
    Event(kill_rank, 25, "Signal", "memory", resumed_step=21, repeated_steps=4, kept_pods=2, verdict=CONFIRMED),
    # The snapshot of step 35 is lost with the pods.
    Event(lose_all_pods, 38, "PodLost", "volume", resumed_step=32, repeated_steps=6, kept_pods=0, verdict=CONFIRMED),
    Event(lose_pod, 45, "PodLost", "memory", resumed_step=42, repeated_steps=3, kept_pods=1, verdict=CONFIRMED),
]


def submit(cluster: Cluster, image_name: str) -> Job:
    files = {path.name: path.read_text() for path in (REPOSITORY / "tests/support/scripts/clients").glob("*.py")}
    pauses = " ".join(f"{event.after_step}:{'SIGTERM' if event.inject is drain else 'SIGKILL'}" for event in EVENTS)
    spec = {
        "image": image_name,
        "command": ["python", SCRIPT],
        "workers": 2,
        "env": [{"name": "PAUSES", "value": pauses}],
        # A pause must not count as a hang.
        "recovery": {"snapshotEverySteps": SNAPSHOT_STEPS, "hangTimeoutSeconds": 1200},
        "checkpoint": {"volume": {"size": "1Gi"}, "everySteps": CHECKPOINT_STEPS},
        "template": {"spec": {"terminationGracePeriodSeconds": 120}},
    }
    code = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "code"}, "data": files}
    cluster.apply(code, job("train", **spec, **CODE_VOLUME))
    return cluster.job("train")


def wait_for_step(train: Job, step: int) -> None:
    """Wait until both ranks have logged a step. The status may not show it while they pause."""
    train.wait_logs(0, f"completed step {step} ")
    train.wait_logs(list_members(train)[1], f"completed step {step} ")


def read_logged_steps(train: Job) -> list[list[int]]:
    """Return the steps of each incarnation in the first pod."""
    steps: dict[str, list[int]] = {}
    for step, incarnation in re.findall(r"completed step (\d+) in incarnation (\d+)", train.wait_logs(0)):
        steps.setdefault(incarnation, []).append(int(step))
    return list(steps.values())


def read_state(train: Job) -> tuple[object, ...]:
    recovery, exact = train.status["recovery"], train.condition("RecoveryExact")
    last, repeated = recovery.get("last", {}), recovery.get("checks", {}).get("lastRepeatedSteps", 0)
    return *map(last.get, ("class", "source", "restoredStep")), repeated, (exact.get("status"), exact.get("reason"))


def assert_recovered(train: Job, event: Event, next_pause: int) -> None:
    """Assert that both the program's own log and the status show the expected recovery."""
    incarnations = read_logged_steps(train)
    resumed = incarnations[-2][-1] - event.repeated_steps if event.resumed_step is None else event.resumed_step
    assert incarnations[-1] == list(range(resumed + 1, next_pause + 1))
    expected = (event.cause, event.source, resumed, event.repeated_steps, event.verdict)
    train.cluster.until(f"the status shows {expected}", lambda: read_state(train) == expected, 120)


def read_digests(train: Job) -> set[str]:
    train.wait("Succeeded")
    return set(re.findall(r"digest=(\w+)", "".join(train.wait_logs(each, "digest=") for each in list_members(train))))


def test_job_survives_drain_kill_and_lost_pods(cluster: Cluster) -> None:
    env = environment()
    nodes = [node["metadata"]["name"] for node in cluster.list("node")]
    if sum(Paths.from_env(env).socket(node).exists() for node in nodes) < 2:
        pytest.skip("two nodes of the local cluster are needed: make cluster-up NODES=2")
    train = submit(cluster, image("stock", env))
    pauses = [*(event.after_step for event in EVENTS), STEPS]
    wait_for_step(train, pauses[0])
    for event, next_pause in zip(EVENTS, pauses[1:], strict=True):
        before = set(train.uids().values())
        event.inject(train)
        wait_for_step(train, next_pause)
        assert_recovered(train, event, next_pause)
        assert len(before & set(train.uids().values())) == event.kept_pods

    assert read_digests(train) == {run_torchrun(cluster, image("stock", env), SCRIPT)}
    status = train.status
    assert (status["instrumentation"]["integration"], status["progress"]["step"]) == ("Trainer", STEPS)
    assert status["attempts"] <= 1, "only the killed rank counts against the budget"
    assert status["recovery"]["restartSafety"] == {"safe": True}
