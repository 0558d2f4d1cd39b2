"""Tests the expiring cache of a job's Service and claim."""

from __future__ import annotations

from typing import Any

from disttrain_contract import labels
from disttrain_operator.kube.kinds import CLAIMS, SERVICES, Kind, Raw
from disttrain_operator.manifests import service
from disttrain_operator.resources.lookups import Lookups
from support.fakes.kube import FakeKube
from support.raw_objects import make_parsed_job
from support.snapshots import NOW, later

KEY = ("team", "mnist")
JOB = make_parsed_job(checkpoint={"volume": {"size": "1Gi"}})


class CountingKube(FakeKube):
    """Counts GET requests."""

    gets: int = 0

    async def get(self, kind: Kind, namespace: str, name: str) -> Raw:
        self.gets += 1
        return await super().get(kind, namespace, name)


def make_claim(**meta: Any) -> Raw:
    children = {"name": "mnist-checkpoints", "namespace": "team"} | meta
    return {
        "kind": "PersistentVolumeClaim",
        "metadata": children,
        "spec": {"resources": {"requests": {"storage": "1Gi"}}},
    }


def make_kube_with_children() -> CountingKube:
    kube = CountingKube()
    kube.put(SERVICES, service.build_service(JOB))
    kube.put(CLAIMS, make_claim(labels={labels.JOB: "mnist"}))
    return kube


async def test_stable_children_are_cached_for_five_minutes() -> None:
    kube = make_kube_with_children()
    lookups = Lookups(kube)
    for second in range(0, 299, 10):
        children = await lookups.get_children(JOB, later(second))
        assert children.service_exists and children.claim is not None and children.warnings == ()
    assert kube.gets == 2
    await lookups.get_children(JOB, later(301))
    assert kube.gets == 4


async def test_missing_children_are_refetched_every_five_seconds() -> None:
    kube = CountingKube()
    lookups = Lookups(kube)
    missing = await lookups.get_children(JOB, NOW)
    assert not missing.service_exists and missing.claim is None
    assert lookups.next_expiry(KEY) == later(5)
    kube.put(CLAIMS, make_claim(labels={labels.JOB: "mnist"}))
    assert (await lookups.get_children(JOB, later(4))).claim is None
    assert (await lookups.get_children(JOB, later(5))).claim is not None


async def test_recreated_job_does_not_use_cached_result() -> None:
    kube = make_kube_with_children()
    lookups = Lookups(kube)
    await lookups.get_children(JOB, NOW)
    children = await lookups.get_children(make_parsed_job(uid="new"), later(1))
    assert kube.gets == 3, "only the Service is fetched, because this job has no claim"
    assert (children.warnings, children.expires_at) == ((), later(6)), (
        "the earlier job's Service is about to be deleted"
    )


async def test_foreign_claim_is_used_with_warning() -> None:
    kube = make_kube_with_children()
    kube.objects[CLAIMS.plural, "team", "mnist-checkpoints"]["metadata"]["labels"] = {}
    children = await Lookups(kube).get_children(JOB, NOW)
    assert children.claim is not None and "was not created for this job" in children.warnings[0]


async def test_user_claim_needs_no_label() -> None:
    kube = make_kube_with_children()
    kube.put(CLAIMS, make_claim(name="data"))
    given = make_parsed_job(checkpoint={"volume": {"claimName": "data"}})
    children = await Lookups(kube).get_children(given, NOW)
    assert children.claim is not None and children.claim.name == "data" and children.warnings == ()


async def test_forget_drops_entries() -> None:
    lookups = Lookups(make_kube_with_children())
    await lookups.get_children(JOB, NOW)
    lookups.forget(KEY)
    assert lookups.next_expiry(KEY) is None


async def test_created_service_needs_no_lookup() -> None:
    kube, plain = CountingKube(), make_parsed_job()
    lookups = Lookups(kube)
    await lookups.get_children(plain, NOW)
    lookups.record_service_created(plain)
    assert (await lookups.get_children(plain, later(100))).service_exists
    assert kube.gets == 1


async def test_invalidate_forces_lookup() -> None:
    kube = make_kube_with_children()
    lookups = Lookups(kube)
    await lookups.get_children(JOB, NOW)
    kube.objects[CLAIMS.plural, "team", "mnist-checkpoints"]["status"]["phase"] = "Lost"
    lookups.invalidate(JOB)
    children = await lookups.get_children(JOB, later(1))
    assert children.claim is not None and children.claim.phase == "Lost"
