"""Tests the reconciler with pods that Kubernetes would try to start forever."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.core.model import Claim, ClaimSpec, ObservedJob
from disttrain_operator.core.plan import plan
from disttrain_operator.core.pod_problems import parse_refusal
from disttrain_operator.kube.kinds import JOBS, PODS, Raw
from disttrain_operator.manifests.pod import IMAGE_NAME
from disttrain_operator.resources.pod_events import find_failure
from support.harness.cluster_simulator import ClusterSimulator
from support.raw_objects import NOW, make_raw_job, waiting
from support.snapshots import later, make_job

NO_SANDBOX = {"conditions": [{"type": "PodReadyToStartContainers", "status": "False"}]}


class BlockedPods(ClusterSimulator):
    """Gives the pods on `bad_nodes` the status that `report` returns. A pod avoids the nodes that it is told to."""

    def __init__(self, report: Callable[[ClusterSimulator], Raw], workers: int = 1, **spec: Any) -> None:
        super().__init__(workers=workers, **spec)
        self.get_status = report
        self.bad_nodes = {"node-0", "node-1", "spare"}

    def _kubelet(self, name: str, pod: Raw) -> None:
        node = f"node-{name[-1]}"
        node = "spare" if node in str(pod["spec"].get("affinity")) else node
        self.kube.change(PODS, "team", name, lambda found: found["spec"].update(nodeName=node))
        if (
            node in self.bad_nodes
            and pod["status"]["phase"] == "Pending"
            and "deletionTimestamp" not in pod["metadata"]
        ):
            self.kube.change(PODS, "team", name, lambda found: found["status"].update(self.get_status(self)))
        else:
            super()._kubelet(name, pod)

    async def wait(self, minutes: float) -> str | None:
        """Let time pass in large steps, and return the message of the job's failure."""
        end = self.now + timedelta(minutes=minutes)
        while self.now < end and not self.finished:
            await self.round()
            self.now += timedelta(seconds=19)
        failed = find(self.status.conditions, ConditionType.FAILED)
        return failed.message if failed is not None and failed.reason == "StartFailed" else None


def blocked(reason: str, message: str) -> Callable[[ClusterSimulator], Raw]:
    return lambda _: {"containerStatuses": [{"name": "trainer", "state": waiting(reason, message)}]}


def failing_pull(message: str) -> Callable[[ClusterSimulator], Raw]:
    return lambda sim: blocked("ErrImagePull" if sim.now.second // 20 % 2 else "ImagePullBackOff", message)(sim)


def unschedulable(message: str) -> Callable[[ClusterSimulator], Raw]:
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    return lambda _: {"conditions": [condition]}


RATE_LIMITED = blocked("ErrImagePull", "429 Too Many Requests")


@pytest.mark.parametrize(
    ("report", "cause", "minutes"),
    [
        (blocked("InvalidImageName", "invalid checksum"), "invalid checksum", 0),
        (blocked("ErrImageNeverPull", "not present"), "not present", 1),
        (blocked("CreateContainerConfigError", 'secret "hf" not found'), '"hf"', 2),
        (failing_pull("a:1: not found"), "a:1: not found", 1),
        (failing_pull("503 Service Unavailable"), "503", 5),
        (unschedulable('persistentvolumeclaim "data" not found'), '"data"', 5),
    ],
)
async def test_job_fails_with_the_cause(report: Callable[[ClusterSimulator], Raw], cause: str, minutes: int) -> None:
    sim = BlockedPods(report, workers=2)
    assert await sim.wait(minutes) is None
    assert cause in (await sim.wait(2) or "")


@pytest.mark.parametrize(
    "report",
    [
        unschedulable("Insufficient cpu"),
        blocked("ContainerCreating", ""),
        blocked("ErrImagePull", "a: not found"),
        lambda sim: blocked("ErrImagePull", f"unexpected EOF in attempt {(sim.now - NOW).seconds // 400}")(sim),
        lambda sim: (RATE_LIMITED if sim.now.second // 20 % 2 else blocked("ImagePullBackOff", "Back-off"))(sim),
    ],
    ids=["nodes", "download", "download after a failed attempt", "interrupted download", "rate limit"],
)
async def test_job_keeps_waiting(report: Callable[[ClusterSimulator], Raw]) -> None:
    sim = BlockedPods(report)
    await sim.wait(12)
    assert not sim.finished


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (unschedulable("Insufficient cpu"), unschedulable('persistentvolumeclaim "data" not found')),
        (blocked("ErrImagePull", "503"), blocked("CreateContainerConfigError", "failed to sync secret cache")),
    ],
    ids=["claim after nodes", "secret after a download"],
)
async def test_new_cause_gets_its_own_time(
    first: Callable[[ClusterSimulator], Raw], second: Callable[[ClusterSimulator], Raw]
) -> None:
    sim = BlockedPods(first)
    await sim.wait(6)
    sim.get_status = second
    assert await sim.wait(1) is None
    assert await sim.wait(6) is not None


@pytest.mark.parametrize(("bad_nodes", "succeeds"), [({"node-1"}, True), ({"node-1", "spare"}, False)])
async def test_pod_is_tried_on_other_nodes(bad_nodes: set[str], succeeds: bool) -> None:
    sim = BlockedPods(blocked("ErrImageNeverPull", "not present"), workers=2)
    sim.bad_nodes = bad_nodes
    failure = await sim.wait(12)
    assert (is_true(sim.status.conditions, ConditionType.SUCCEEDED), failure is None) == (succeeds, succeeds)
    assert (sim.status.incarnation, sim.status.attempts) == (1, 0)


async def test_job_that_has_trained_outlasts_an_outage() -> None:
    sim = BlockedPods(failing_pull("401 Unauthorized"), workers=2)
    nodes, sim.bad_nodes = sim.bad_nodes, set()
    await sim.until(lambda w: w.training.step >= 3)
    sim.bad_nodes = nodes
    sim.force_delete_pod(1)
    await sim.wait(12)
    assert not sim.finished
    sim.bad_nodes = set()
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.status.attempts == 0


@pytest.mark.parametrize(
    ("repeats", "then", "fails"), [(True, None, True), (False, None, False), (True, "Pulling", False)]
)
async def test_failed_mount_is_read_from_events(repeats: bool, then: str | None, fails: bool) -> None:
    sim = BlockedPods(lambda _: NO_SANDBOX)

    async def read(namespace: str, uid: str) -> list[Raw]:
        times = {"deprecatedFirstTimestamp": str(NOW), "deprecatedLastTimestamp": str(sim.now if repeats else NOW)}
        return [{"reason": reason, "note": 'secret "hf" not found', **times} for reason in ("FailedMount", then)]

    sim.reconciler.read_pod_events = read
    assert ('secret "hf" not found' in (await sim.wait(4) or "")) is fails


def test_failed_mount_counts_from_the_last_progress() -> None:
    def event(reason: str, first: int, last: int) -> Raw:
        times = {"deprecatedFirstTimestamp": str(later(first)), "deprecatedLastTimestamp": str(later(last))}
        return {"reason": reason, "note": "timed out", **times}

    events = [event("FailedMount", 0, 0), event("SuccessfulAttachVolume", 400, 400), event("FailedMount", 405, 410)]
    found = find_failure(events, later(420))
    assert found is not None and found.seconds == 10


async def test_missing_checkpoint_claim_fails_the_job() -> None:
    sim = BlockedPods(lambda _: {})
    spec = make_raw_job(checkpoint={"volume": {"claimName": "absent"}})["spec"]
    sim.kube.change(JOBS, "team", "mnist", lambda job: job.update(spec=spec))
    assert await sim.wait(4) is None
    assert "'absent'" in (await sim.wait(2) or "")


def test_wait_for_a_claim_to_go_does_not_count_as_its_absence() -> None:
    job = make_job(claim=ClaimSpec(name="data"))
    deleting = Claim(name="data", phase="Bound", deleting=True)
    states = []
    for seconds, claim in ((0, deleting), (600, None), (890, None), (900, None)):
        job = replace(job, status=plan(ObservedJob(job=job, claim=claim), later(seconds)).status)
        states.append(job.status.state)
    assert states == ["ClaimTerminating", "ClaimNotFound", "ClaimNotFound", "Failed"]


def test_wait_for_quota_does_not_count_for_a_missing_service_account() -> None:
    job = make_job()
    missing = 'serviceaccount "train" not found'
    states = []
    for seconds, error in ((0, None), (0, "exceeded quota"), (3600, missing), (3890, missing), (3900, missing)):
        observed = ObservedJob(job=job, pod_create_error=error, pod_refusal=parse_refusal(error or ""))
        job = replace(job, status=plan(observed, later(seconds)).status)
        states.append(job.status.state)
    assert states[1:] == ["PodRefused", "PodRefused", "PodRefused", "Failed"]


def test_image_names() -> None:
    valid = ["a", "Host.example:5000/a_b/c--d:V1.0_x", "[::1]:5000/a", f"Team/a:1@sha256:{'0' * 64}"]
    invalid = ["Train", "a.example/Team/b", "a:{{tag}}", "a:", "a:$TAG", "https://a.example/b", "a b", "a/"]
    assert [name for name in valid + invalid if IMAGE_NAME.fullmatch(name)] == valid
