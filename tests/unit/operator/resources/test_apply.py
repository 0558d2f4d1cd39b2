"""Tests that the applier executes actions idempotently and updates the cache."""

from __future__ import annotations

from typing import Any

from disttrain_contract.agent_protocol import Assignment
from disttrain_operator.core.actions import Action, Assign, CreateClaim, CreatePod, CreateService, DeleteJob, DeletePod
from disttrain_operator.core.model import Job, Pod
from disttrain_operator.kube.cache import Cache
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, SERVICES
from disttrain_operator.manifests.pod import AgentEndpoint
from disttrain_operator.resources.apply import Applier, FailedAction, Postponed
from disttrain_operator.resources.lookups import Lookups
from support.fakes.kube import FakeKube, Write
from support.raw_objects import NOW, make_parsed_job, make_raw_job, make_raw_pod

KEY = ("team", "mnist")


class Rig:
    def __init__(self, **spec: Any) -> None:
        self.kube, self.cache, self.sent = FakeKube(), Cache(), []
        self.lookups = Lookups(self.kube)
        self.job: Job = make_parsed_job(**spec)
        self.seconds = 0.0
        self.applier = Applier(
            self.kube,
            self.cache,
            self.lookups,
            self.assign,
            lambda: AgentEndpoint(url="ws://operator"),
            lambda: self.seconds,
        )

    def assign(self, uid: str, assignment: Assignment) -> None:
        self.sent.append((uid, assignment))

    async def apply(self, *actions: Action) -> tuple[FailedAction, ...]:
        return await self.applier.apply(self.job, actions, NOW)

    def pods(self) -> tuple[Pod, ...]:
        return self.cache.pods(KEY, "job-uid")


async def test_created_pod_is_cached_immediately() -> None:
    rig = Rig()
    assert await rig.apply(CreatePod(1, 4)) == ()
    assert [(p.name, p.index, p.incarnation, p.foreign) for p in rig.pods()] == [("mnist-1", 1, 4, False)]


async def test_existing_pod_is_cached() -> None:
    rig = Rig()
    rig.kube.put(PODS, make_raw_pod(1))
    assert await rig.apply(CreatePod(1, 1)) == ()
    assert [p.uid for p in rig.pods()] == ["uid-1"]


async def test_pod_of_earlier_job_is_foreign() -> None:
    rig = Rig()
    rig.kube.put(PODS, make_raw_pod(1, owner="earlier"))
    assert await rig.apply(CreatePod(1, 1)) == ()
    assert [p.foreign for p in rig.pods()] == [True]


async def test_unlabeled_pod_is_remembered() -> None:
    rig = Rig()
    rig.kube.put(PODS, {"kind": "Pod", "metadata": {"name": "mnist-1", "namespace": "team"}})
    assert await rig.apply(CreatePod(1, 1)) == ()
    assert [(p.index, p.foreign) for p in rig.lookups.list_unlabeled_pods(KEY, NOW)] == [(1, True)]


async def test_deleted_pod_is_cached_as_terminating() -> None:
    rig = Rig()
    rig.cache.update_pod(rig.kube.put(PODS, make_raw_pod(1)))
    assert await rig.apply(DeletePod("mnist-1", "uid-1")) == ()
    assert [p.deleting for p in rig.pods()] == [True]


async def test_force_deleted_pod_leaves_cache() -> None:
    rig = Rig()
    rig.cache.update_pod(rig.kube.put(PODS, make_raw_pod(1)))
    assert await rig.apply(DeletePod("mnist-1", "uid-1", force=True)) == ()
    assert rig.pods() == () and not rig.kube.named(PODS)


async def test_deleting_missing_pod_succeeds() -> None:
    rig = Rig()
    rig.cache.update_pod(make_raw_pod(1))
    assert await rig.apply(DeletePod("mnist-1", "uid-1")) == ()
    assert rig.pods() == ()


async def test_pod_deletion_spares_successor() -> None:
    rig = Rig()
    rig.cache.update_pod(make_raw_pod(1, uid="old"))
    rig.kube.put(PODS, make_raw_pod(1, uid="new"))
    assert await rig.apply(DeletePod("mnist-1", "old")) == ()
    assert rig.pods() == () and "deletionTimestamp" not in rig.kube.named(PODS)["mnist-1"]["metadata"]


async def test_existing_service_and_claim_succeed_and_are_refetched() -> None:
    rig = Rig(checkpoint={"volume": {"size": "1Gi"}})
    claim = rig.job.spec.claim
    assert claim is not None
    await rig.lookups.get_children(rig.job, NOW)
    for _ in range(2):
        assert await rig.apply(CreateService(), CreateClaim(claim)) == ()
    children = await rig.lookups.get_children(rig.job, NOW)
    assert children.service_exists and children.claim is not None
    assert len(rig.kube.named(SERVICES)) == len(rig.kube.named(CLAIMS)) == 1


async def test_claim_and_service_precede_pods() -> None:
    rig = Rig(checkpoint={"volume": {"size": "1Gi"}})
    claim = rig.job.spec.claim
    assert claim is not None
    await rig.apply(CreatePod(0, 1), CreatePod(1, 1), CreateClaim(claim), CreateService())
    assert [w.kind for w in rig.kube.writes] == ["persistentvolumeclaims", "services", "pods", "pods"]


async def test_failed_action_does_not_stop_others() -> None:
    rig = Rig()

    def fault(number: int, write: Write, do: Any) -> Any:
        if write.name == "mnist-0":
            raise Rejected("exceeded quota", code=403)
        return do()

    rig.kube.fault = fault
    failures = await rig.apply(CreatePod(0, 1), CreatePod(1, 1))
    assert [p.message for p in failures] == ["cannot create worker 0: exceeded quota"]
    assert list(rig.kube.named(PODS)) == ["mnist-1"]


async def test_slow_pod_creation_postpones_only_other_creations() -> None:
    rig = Rig()
    rig.cache.update_pod(rig.kube.put(PODS, make_raw_pod(99)))

    def fault(number: int, write: Write, do: Any) -> Any:
        rig.seconds += 10.0  # A slow admission webhook.
        return do()

    rig.kube.fault = fault
    failures = await rig.apply(CreateService(), *(CreatePod(i, 1) for i in range(3)), DeletePod("mnist-99", "uid-99"))
    assert [(p.action, type(p.error)) for p in failures] == [(CreatePod(i, 1), Postponed) for i in (1, 2)]
    assert [w.name for w in rig.kube.writes] == ["mnist", "mnist-0", "mnist-99"]


async def test_invalid_spec_fails_action_without_raising() -> None:
    rig = Rig(env=[{"name": "RANK", "value": "1"}])
    failures = await rig.apply(CreatePod(0, 1))
    assert "RANK" in failures[0].message


async def test_assignment_is_sent_to_agent() -> None:
    rig = Rig()
    assignment = Assignment(job_uid="job-uid", incarnation=1)
    assert await rig.apply(Assign("uid-1", assignment)) == ()
    assert rig.sent == [("uid-1", assignment)]


async def test_job_deletion_spares_successor() -> None:
    rig = Rig()
    rig.kube.put(JOBS, make_raw_job(uid="new"))
    assert await rig.apply(DeleteJob()) == ()
    assert "mnist" in rig.kube.named(JOBS)


async def test_deleting_missing_job_succeeds() -> None:
    rig = Rig()
    rig.cache.update_job(make_raw_job())
    assert await rig.apply(DeleteJob()) == ()
    assert rig.cache.job(KEY) is None
