"""Which claims are deleted with their job."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract import labels
from disttrain_operator.core.lifecycle.refusal import fail_for_unsupported_status
from disttrain_operator.core.model import ClaimSpec, ObservedJob
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import CLAIMS, CORE_EVENTS, JOBS, PODS, SERVICES
from support.fakes.kube import FakeKube, crash_after, crash_before, no_fault
from support.harness.cluster_simulator import ClusterSimulator
from support.raw_objects import CREATED, make_raw_job
from support.snapshots import make_job

CLAIM = "mnist-checkpoints"
VOLUMES = [{"name": "data", "persistentVolumeClaim": {"claimName": CLAIM}}]


async def start_job(**volume: str) -> ClusterSimulator:
    sim = ClusterSimulator()
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["spec"]["checkpoint"]["volume"].update(volume))
    await sim.until(lambda sim: sim.training.step > 0)
    return sim


def get_metadata(kube: FakeKube, kind: Any = JOBS, name: str = "mnist") -> dict[str, Any]:
    return kube.named(kind)[name]["metadata"]


async def delete_job(sim: ClusterSimulator) -> None:
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["metadata"].update(deletionTimestamp=CREATED))
    await sim.round()
    await sim.until(lambda sim: labels.CLAIM_FINALIZER not in get_metadata(sim.kube).get("finalizers", ()), rounds=3)


async def test_default_keeps_the_claim_and_needs_no_finalizer() -> None:
    sim = await start_job()
    assert "finalizers" not in get_metadata(sim.kube)
    await delete_job(sim)
    assert CLAIM in sim.kube.named(CLAIMS)


@pytest.mark.parametrize("fault", [no_fault, crash_before, crash_after])
async def test_claim_is_deleted_on_request(fault: Any) -> None:
    sim = await start_job(whenDeleted="Delete")
    first = len(sim.kube.writes)
    sim.kube.fault = lambda number, write, do: fault(number, write, do) if number == first else do()
    await delete_job(sim)
    assert not sim.kube.named(CLAIMS)


def add_job(**spec: Any) -> Callable[[FakeKube], object]:
    return lambda kube: kube.put(JOBS, make_raw_job("other", uid="other-uid", **spec))


def add_pod(kube: FakeKube) -> None:
    kube.put(PODS, {"metadata": {"name": "notebook-7", "namespace": "team"}, "spec": {"volumes": VOLUMES}})


def refuse_deletions(kube: FakeKube) -> None:
    def fault(number: int, write: Any, do: Any) -> Any:
        if write.verb == "delete":
            raise Rejected("forbidden", code=403)
        return do()

    kube.fault = fault


KEPT = {
    "storage of another job": (add_job(checkpoint={"volume": {"claimName": CLAIM}}, suspend=True), "job other uses"),
    "data of another job": (add_job(template={"spec": {"volumes": VOLUMES}}), "job other uses"),
    "another pod": (add_pod, "pod notebook-7 uses"),
    "brought by the user": (lambda kube: get_metadata(kube, CLAIMS, CLAIM).pop("labels"), "not created for this job"),
    "retained earlier": (lambda kube: get_metadata(kube, CLAIMS, CLAIM)["labels"].pop(labels.DELETE_WITH_JOB), "lacks"),
    "no permission": (refuse_deletions, "may not delete it"),
    "annotation": (lambda kube: get_metadata(kube).update(annotations={labels.KEEP_CLAIM: "true"}), None),
    "being orphaned": (lambda kube: get_metadata(kube)["finalizers"].append("orphan"), None),
    "orphaned": (lambda kube: get_metadata(kube, SERVICES).pop("ownerReferences"), None),
}


@pytest.mark.parametrize("case", KEPT)
async def test_claim_is_kept(case: str) -> None:
    prepare, reason = KEPT[case]
    sim = await start_job(whenDeleted="Delete")
    prepare(sim.kube)
    await delete_job(sim)
    assert CLAIM in sim.kube.named(CLAIMS)
    messages = [event["message"] for event in sim.kube.named(CORE_EVENTS).values() if event["reason"] == "ClaimKept"]
    assert reason in messages[0] if reason else not messages


@pytest.mark.parametrize("policy", ["Retain", "Delete"])
async def test_claim_loses_its_label_to_a_job_that_retains_it(policy: str) -> None:
    earlier = await start_job(whenDeleted="Delete")
    sim = ClusterSimulator()
    sim.kube.put(CLAIMS, earlier.kube.named(CLAIMS)[CLAIM])
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["spec"]["checkpoint"]["volume"].update(whenDeleted=policy))
    await sim.until(lambda sim: sim.training.step > 0)
    found = get_metadata(sim.kube, CLAIMS, CLAIM)["labels"]
    assert labels.JOB in found and (labels.DELETE_WITH_JOB in found) == (policy == "Delete")


@pytest.mark.parametrize("is_orphaned", [True, False])
async def test_job_that_has_never_started_can_orphan_its_claim(is_orphaned: bool) -> None:
    earlier = await start_job(whenDeleted="Delete")
    sim = ClusterSimulator()
    sim.kube.put(CLAIMS, earlier.kube.named(CLAIMS)[CLAIM])
    spec = {"suspend": True, "checkpoint": {"volume": {"size": "1Gi", "whenDeleted": "Delete"}}}
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["spec"].update(spec))
    await sim.until(lambda sim: "finalizers" in get_metadata(sim.kube))
    if is_orphaned:  # The garbage collector is done before the operator sees the deletion.
        for service in sim.kube.named(SERVICES).values():
            del service["metadata"]["ownerReferences"]
    await delete_job(sim)
    assert (CLAIM in sim.kube.named(CLAIMS)) == is_orphaned


@pytest.mark.parametrize("is_deleted", [True, False])
def test_advice_to_delete_the_job_includes_keeping_its_claim(is_deleted: bool) -> None:
    job = make_job()
    job = replace(job, spec=replace(job.spec, claim=ClaimSpec(name=CLAIM, is_deleted_with_job=is_deleted)))
    decision = fail_for_unsupported_status(ObservedJob(job=job), ClusterSimulator().reconciler.now())
    assert any(labels.KEEP_CLAIM in each.message for each in decision.status.conditions) == is_deleted
