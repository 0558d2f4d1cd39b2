"""Tests the maintenance of the objects that a job owns beside its pods."""

from __future__ import annotations

from dataclasses import replace

from disttrain_operator.kube.discovery import Discovery
from disttrain_operator.kube.errors import Rejected
from disttrain_operator.kube.kinds import Kind, Raw
from disttrain_operator.resources.owned import OwnedKind, OwnedObjects, build_owned_object
from support.fakes.kube import FakeKube, no_fault, not_arrived
from support.snapshots import later, make_job, starting

THINGS = Kind("apis/example.com/v1", "things")


class Rig:
    """One new job, whose object should have the spec `desired`."""

    def __init__(self, *, precedes_pods: bool = False, is_optional: bool = False) -> None:
        self.kube, self.job = FakeKube(), make_job()
        self.desired: Raw | None = {"size": 1}
        self.kind = OwnedKind(
            kind=THINGS,
            name="Thing",
            build_spec=lambda job: self.desired,
            precedes_pods=precedes_pods,
            is_optional=is_optional,
        )
        self.owned = OwnedObjects(self.kube, Discovery(self.kube), [self.kind])
        self.record = self.owned.start_record(self.job)

    async def sync(self, seconds: float = 0, *, before_pods: bool = False) -> list[str]:
        """Return the verbs of the writes."""
        self.kube.writes.clear()
        self.errors = await self.owned.sync(self.job, self.record, later(seconds), before_pods=before_pods)
        return [write.verb for write in self.kube.writes]


async def test_object_follows_spec_and_is_recreated() -> None:
    rig = Rig()
    assert await rig.sync(before_pods=True) == []
    assert await rig.sync() == ["create"] and await rig.sync() == []
    rig.record = rig.owned.start_record(replace(rig.job, status=starting()))
    assert await rig.sync() == [], "a restarted operator only reads"
    rig.kube.remove(THINGS, "team", "mnist")
    assert rig.record.next_check == later(300) and await rig.sync(300) == ["create"]
    rig.desired = {"size": 2}
    assert await rig.sync(300) == ["update"] and rig.kube.named(THINGS)["mnist"]["spec"] == {"size": 2}
    rig.desired = None
    assert await rig.sync(300) == ["delete"] and rig.record.next_check is None


async def test_failed_write_is_retried() -> None:
    rig = Rig()
    rig.kube.fault = not_arrived
    await rig.sync()
    rig.kube.fault = no_fault
    assert await rig.sync(1) == [] and rig.errors and not rig.record.has_object(THINGS)
    assert await rig.sync(2) == ["create"] and not rig.errors


async def test_object_of_earlier_job_is_replaced_and_foreign_one_is_kept() -> None:
    rig = Rig()
    rig.kube.put(THINGS, build_owned_object(replace(rig.job, uid="earlier"), rig.kind, {}))
    assert await rig.sync() == ["create", "delete", "create"] and not rig.errors

    rig = Rig()
    rig.kube.put(THINGS, {"metadata": {"name": "mnist", "namespace": "team"}})
    await rig.sync()
    assert isinstance(rig.errors[0], Rejected) and "does not belong to this job" in str(rig.errors[0])
    rig.desired = None
    assert await rig.sync() == [] and "mnist" in rig.kube.named(THINGS)


async def test_optional_api_is_used_once_it_is_served() -> None:
    rig = Rig(precedes_pods=True, is_optional=True)
    assert await rig.sync(before_pods=True) == [] and not rig.errors
    rig.kube.objects["", "", ""] = {"resources": [{"name": "things"}]}
    assert await rig.sync(30) == [], "it is not needed until a pod is created"
    assert await rig.sync(30, before_pods=True) == ["create"]
