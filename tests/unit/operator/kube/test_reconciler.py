from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract import labels
from disttrain_contract.drill import DrillMarker, Fault
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState
from disttrain_operator import reconciler
from disttrain_operator.core.conditions import ConditionType, find, is_true
from disttrain_operator.kube.errors import ClusterError, Conflict, Rejected, NoResponse
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, SERVICES, Raw
from disttrain_operator.manifests import drills
from support.fakes.kube import Crash, Write, reply_lost
from support.fakes.kube import Fault as WriteFault
from support.harness.operator_world import KEY, STEPS, JobSnapshot, pod_vanishes, process_fails
from support.raw_objects import NOW, a_raw_job


async def finished(world: JobSnapshot) -> JobSnapshot:
    await world.until(lambda w: w.finished)
    return world


async def test_a_job_runs_to_its_end() -> None:
    world = await finished(JobSnapshot())
    assert is_true(world.status.conditions, ConditionType.SUCCEEDED)
    assert world.status.incarnation == 1 and world.status.progress is not None
    assert world.status.progress.step == STEPS
    assert [s for _, s in world.training.history] == list(range(1, STEPS + 1)), "every step once"


async def test_it_makes_each_child_once() -> None:
    world = await finished(JobSnapshot())
    made = sorted(w.name for w in world.kube.writes if w.verb == "create" and w.kind != "events")
    assert made == ["mnist", "mnist-0", "mnist-1", "mnist-2", "mnist-checkpoints"]


async def test_a_standby_takes_the_place_of_a_lost_pod_and_another_one_is_made_behind_it() -> None:
    world = JobSnapshot(standby=1, faults={5: pod_vanishes(1)})
    await world.until(lambda w: w.training.step >= STEPS - 1)
    assert world.status.members == (0, 3, 2) and world.status.incarnation == 2 and world.status.attempts == 0
    assert world.by_index(3).rank == 1 and world.by_index(1).rank is None
    assert (await finished(world)).status.state == "Succeeded"
    await world.until(lambda w: set(w.kube.named(PODS)) == {"mnist-0", "mnist-2", "mnist-3"})


async def test_an_elastic_job_goes_on_smaller_and_grows_again() -> None:
    world = JobSnapshot(elastic={"minWorkers": 2, "maxWorkers": 3}, faults={5: pod_vanishes(1)}, steps=60)
    await world.until(lambda w: w.status.members == (0, 2) and w.training.by == 2)
    assert world.status.workers.desired == 3
    await world.until(lambda w: w.training.by == 3)
    assert world.status.members == (0, 2, 1) and world.by_index(1).rank == 2
    assert (await finished(world)).status.state == "Succeeded"
    assert (world.status.incarnation, world.status.recoveries, world.status.attempts) == (3, 1, 0)


async def test_a_job_at_rest_with_standbys_costs_no_write() -> None:
    world = JobSnapshot(standby=2)
    await world.until(lambda w: w.training.step >= 3 and w.status.workers.standby == 2)
    world.live = lambda: None  # type: ignore[method-assign]
    for _ in range(8):
        await world.round()
    before = len(world.kube.writes)
    for _ in range(100):
        await world.round()
    assert world.kube.writes[before:] == []


async def test_a_job_at_rest_costs_no_write() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    world.live = lambda: None  # type: ignore[method-assign]  # the world stands still
    for _ in range(8):  # the last progress is written when its five seconds are over
        await world.round()
    before = len(world.kube.writes)
    for _ in range(100):
        await world.round()
    assert world.kube.writes[before:] == []


async def test_a_restarted_operator_writes_nothing_about_a_job_that_goes_on() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    for _ in range(2):
        await world.round()
    world._train = lambda: None  # type: ignore[method-assign]  # alive, between two steps
    for _ in range(8):
        await world.round()
    before = len(world.kube.writes)
    world.start_operator()
    for _ in range(30):
        await world.round()
    assert world.kube.writes[before:] == []


async def test_progress_is_written_every_five_seconds_at_most() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 1)
    await world.round()
    before = len(world.kube.writes)
    for _ in range(8):
        await world.round()
    updates = [w for w in world.kube.writes[before:] if w.verb == "update"]
    assert 1 <= len(updates) <= 2


async def test_progress_that_was_held_back_makes_its_job_due() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    world.start_operator()
    world.live()
    for _ in range(2):  # the first write is free, the next one waits
        world.training.step += 1
        due = await world.reconciler.reconcile(KEY)
        world.kube.deliver(world.cache)
    assert due is not None and 0 < due <= 5


async def test_a_failed_process_is_restarted_in_its_pod() -> None:
    world = await finished(JobSnapshot(faults={6: process_fails(1)}))
    assert is_true(world.status.conditions, ConditionType.SUCCEEDED)
    assert (world.status.incarnation, world.status.attempts) == (2, 1)
    assert sum(w.verb == "create" and w.kind == "pods" for w in world.kube.writes) == 3, "no pod was made anew"
    assert world.training.history[6] == (2, 5), "it went on after the checkpoint of step 4"


async def test_a_vanished_pod_is_made_again_and_not_charged() -> None:
    world = await finished(JobSnapshot(faults={6: pod_vanishes(2)}))
    assert (world.status.incarnation, world.status.attempts) == (2, 0)
    assert sum(w.name == "mnist-2" and w.verb == "create" for w in world.kube.writes) == 2
    assert world.status.last_recovery is not None and world.status.last_recovery.lost_steps == 2


async def test_an_event_is_written_after_the_status_and_once() -> None:
    world = await finished(JobSnapshot(faults={6: process_fails(1)}))
    failures = [e for e in world.kube.events if e["reason"] == "CodeError"]
    assert len(failures) == 1 and failures[0]["type"] == "Warning"
    first = next(i for i, w in enumerate(world.kube.writes) if w.kind == "events")
    assert world.kube.writes[first - 1] == Write("update", "disttrainjobs", "mnist")


async def test_after_a_failure_agents_hear_first_and_people_second() -> None:
    world = JobSnapshot(faults={6: process_fails(1)})
    heard: list[set[int]] = []

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.kind == "events" and world.status.incarnation == 2 and not heard:
            heard.append({a.told.incarnation for a in world.agents.values() if a.told})
        return do()

    world.kube.fault = fault
    await finished(world)
    assert heard == [{2}], "the group had its orders before anybody wrote an event"


async def test_no_agent_waits_for_an_event_that_cannot_be_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "EVENT_WAIT_SECONDS", 0.001)
    world = JobSnapshot(faults={6: pod_vanishes(2)})

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(world.reconciler.recorder, "transition", hang)
    await finished(world)
    assert world.status.incarnation == 2


async def test_a_pod_that_has_gone_unseen_is_not_waited_for() -> None:
    """No event will tell of it: the pass that finds out must be followed by another."""
    world = JobSnapshot(steps=1000)
    await world.until(lambda w: w.training.step == 6)
    world.kube.change(JOBS, "team", "mnist", lambda job: job["spec"].update(suspend=True))
    await world.until(lambda w: any(pod.deleting for pod in w.cache.pods(KEY, "job-uid")))
    for name in list(world.kube.named(PODS)):
        world.vanish(int(name[-1]))
    await world.reconciler.reconcile(KEY)
    world.now += timedelta(minutes=2)
    assert await world.reconciler.reconcile(KEY) == 0.0
    assert world.cache.pods(KEY, "job-uid") == ()


async def test_no_agent_waits_for_a_write_about_something_else() -> None:
    world = JobSnapshot(faults={6: process_fails(1)})
    await world.until(lambda w: w.training.step == 6)

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.verb == "update" and world.status.incarnation == 2:
            raise ClusterError("the API server is in trouble", code=500)
        return do()

    world.kube.fault = fault
    await world.until(lambda w: w.training.by == 2)
    assert world.status.incarnation == 2, "told only what is written down"


async def test_nobody_is_told_what_is_not_written_down() -> None:
    world = JobSnapshot(faults={6: process_fails(1)})
    await world.until(lambda w: w.training.step == 6)

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.verb == "update":
            raise ClusterError("the API server is in trouble", code=500)
        return do()

    world.kube.fault = fault
    for _ in range(20):
        await world.round()
    assert {a.told.incarnation for a in world.agents.values() if a.told} == {1}


async def test_a_job_of_another_controller_is_left_alone() -> None:
    world = JobSnapshot(managedBy="kueue.x-k8s.io/multikueue")
    for _ in range(5):
        await world.round()
    assert world.kube.writes == []


async def test_a_job_that_is_being_deleted_is_left_to_the_garbage_collector() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 2)
    world.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].update(deletionTimestamp="2030-01-01T00:00:00Z"))
    before = len(world.kube.writes)
    world.vanish(1)
    for _ in range(5):
        await world.round()
    assert world.kube.writes[before:] == []


async def test_nothing_is_remembered_of_a_job_that_is_gone() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 2)
    world.kube.remove(JOBS, "team", "mnist")
    await world.round()
    assert not world.reconciler._memory and world.reconciler.lookups.next_expiry(KEY) is None


async def test_two_jobs_of_one_name_in_two_namespaces_have_nothing_to_do_with_each_other() -> None:
    world = JobSnapshot()
    other = a_raw_job(uid="other-uid", workers=1)
    other["metadata"]["namespace"] = "elsewhere"
    world.kube.put(JOBS, other)
    world.kube.deliver(world.cache)
    for _ in range(3):
        await world.reconciler.reconcile(("elsewhere", "mnist"))
    assert {(ns, n) for (kind, ns, n) in world.kube.objects if kind == "pods"} == {("elsewhere", "mnist-0")}
    await finished(world)


async def test_somebody_elses_write_in_between_drops_the_pass() -> None:
    world = JobSnapshot()
    hostile = 0

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        nonlocal hostile
        if write.verb == "update" and hostile < 5:
            hostile += 1
            world.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].setdefault("annotations", {}).update(n=str(hostile)))  # fmt: skip
            raise Conflict("modified", code=409)
        return do()

    world.kube.fault = fault
    await finished(world)
    assert hostile == 5 and world.status.incarnation == 1
    assert world.kube.named(JOBS)["mnist"]["metadata"]["annotations"] == {"n": "5"}


async def test_an_operator_that_is_behind_cannot_write_over_a_newer_status() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    world.deaf_rounds = 3
    world.kube.change(JOBS, "team", "mnist", lambda j: j["status"].update(incarnation=7))
    world.vanish(1)  # which this operator answers with incarnation 2, if it can
    world.cache.delete_pod(next(uid for uid, a in world.agents.items() if a.index == 1))
    await world.round()
    assert world.status.incarnation >= 7


async def test_a_conflict_is_mended_without_the_watch() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    world.deaf_rounds = 100
    world.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].update(annotations={"a": "b"}))
    world.fail(world.by_index(1), "ValueError: bad batch")
    await world.round()
    assert world.status.incarnation == 2


async def test_a_strangers_pod_of_a_workers_name_is_said_and_not_touched() -> None:
    world = JobSnapshot()
    stranger = {"kind": "Pod", "metadata": {"name": "mnist-1", "namespace": "team"}, "status": {"phase": "Stranger"}}
    world.kube.put(PODS, stranger)
    for _ in range(6):
        await world.round()
    ready = find(world.status.conditions, ConditionType.WORKERS_READY)
    assert ready is not None and ready.reason == "NameConflict" and "mnist-1" in ready.message
    assert world.kube.named(PODS)["mnist-1"]["status"] == {"phase": "Stranger"}
    world.kube.remove(PODS, "team", "mnist-1")
    await finished(world)


async def test_a_strangers_service_of_our_name_is_said_and_training_goes_on() -> None:
    world = JobSnapshot()
    world.kube.put(SERVICES, {"kind": "Service", "metadata": {"name": "mnist", "namespace": "team"}})
    await finished(world)
    notes = [e["note"] for e in world.kube.events if e["reason"] == "NameConflict"]
    assert len(notes) == 1 and "Service mnist" in notes[0]


async def test_a_claim_of_the_jobs_earlier_life_is_used_again() -> None:
    world = JobSnapshot()
    meta = {"name": "mnist-checkpoints", "namespace": "team", "labels": {labels.JOB: "mnist"}}
    spec = {"resources": {"requests": {"storage": "1Gi"}}}
    mine = {"kind": "PersistentVolumeClaim", "metadata": meta, "spec": spec}
    world.kube.put(CLAIMS, mine)
    await finished(world)
    assert not [e for e in world.kube.events if e["reason"] == "NameConflict"]


async def test_pods_go_together_where_the_volume_that_is_there_is_on_one_node() -> None:
    """The spec asks for ReadWriteMany by now."""
    world = JobSnapshot()
    meta = {"name": "mnist-checkpoints", "namespace": "team", "labels": {labels.JOB: "mnist"}}
    spec = {"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"]}
    world.kube.put(CLAIMS, {"kind": "PersistentVolumeClaim", "metadata": meta, "spec": spec})
    await world.until(lambda _: len(world.kube.named(PODS)) > 1)
    assert all("podAffinity" in pod["spec"]["affinity"] for pod in world.kube.named(PODS).values())


def refuses(what: str, error: ClusterError) -> WriteFault:
    """An API server that says this to every write of that name or kind."""

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if what in (write.name, write.kind):
            raise error
        return do()

    return fault


async def test_a_refused_pod_does_not_stop_the_others_and_a_condition_says_why() -> None:
    world = JobSnapshot()

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.name == "mnist-1" and world.now < NOW + timedelta(seconds=30):
            raise Rejected("exceeded quota", code=403)
        return do()

    world.kube.fault = fault
    for _ in range(12):
        await world.round()
    assert set(world.kube.named(PODS)) == {"mnist-0", "mnist-2"}
    ready = find(world.status.conditions, ConditionType.WORKERS_READY)
    assert ready is not None and ready.reason == "PodRefused" and world.status.state == "PodRefused"
    assert ready.message == "cannot create worker 1 of incarnation 1: exceeded quota"
    assert [e["note"] for e in world.kube.events if e["type"] == "Warning"] == [ready.message]
    await finished(world)
    assert world.status.incarnation == 1


async def test_between_pods_whose_making_takes_long_the_job_is_looked_at_again() -> None:
    world, seconds = JobSnapshot(), 0.0

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        nonlocal seconds
        seconds += 10.0 if (write.verb, write.kind) == ("create", "pods") else 0.0
        return do()

    world.kube.fault = fault
    world.reconciler.applier = replace(world.reconciler.applier, clock=lambda: seconds)
    made = []
    for _ in range(5):
        again = await world.reconciler.reconcile(KEY)
        made.append((len(world.kube.named(PODS)), again == 0.0))
    assert made == [(0, True), (1, True), (2, True), (3, False), (3, False)]


async def test_a_standby_that_the_quota_forbids_makes_no_pass_late() -> None:
    """It is asked for ever less often, and nothing else waits for that."""
    world = JobSnapshot(standby=1, steps=1000)

    world.kube.fault = refuses("mnist-3", ClusterError("failed calling webhook: no endpoints", code=500))
    for _ in range(60):
        await world.round()
        assert (again := await world.reconciler.reconcile(KEY)) is None or again <= 30, (
            "a pass that succeeds is made anew at every event"
        )
    asked = [w for w in world.kube.writes if w.name == "mnist-3"]
    assert 3 < len(asked) < 20
    condition = find(world.status.conditions, ConditionType.STANDBY_READY)
    assert condition is not None and condition.reason == "PodRefused" and "no endpoints" in condition.message


async def test_a_refused_standby_makes_no_replacement_late_and_is_forgotten_at_the_end() -> None:
    world = JobSnapshot(standby=1, steps=200)

    world.kube.fault = refuses("mnist-3", Rejected("exceeded quota", code=403))
    for _ in range(120):
        await world.round()
    world.vanish(1)
    for _ in range(4):
        await world.round()
    assert "mnist-1" in world.kube.named(PODS)
    await finished(world)
    for _ in range(60):
        await world.round()
    assert await world.reconciler.reconcile(KEY) != 0.0, "or the queue would begin the next pass at once, for ever"


async def test_a_reply_that_was_lost_makes_no_hot_loop() -> None:
    world = JobSnapshot(steps=1000)
    lost: list[str] = []

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.name == "mnist-1" and write.verb == "create" and not lost:
            lost.append(write.name)
            do()
            raise NoResponse("timed out")
        return do()

    world.kube.fault = fault
    for _ in range(40):
        await world.round()
    assert lost and await world.reconciler.reconcile(KEY) != 0.0


async def test_a_group_of_which_all_were_told_to_end_by_nobody_knows_whom_begins_again() -> None:
    """`kill 1` in each container, say: nobody is left whose word could be waited for."""

    def kill_all(world: JobSnapshot) -> None:
        for agent in world.agents.values():
            agent.state = AgentState.STOPPED
            world.end(agent, 143)

    world = JobSnapshot(faults={5: kill_all})
    await finished(world)
    assert world.status.incarnation == 2


@pytest.mark.parametrize("suspended", [False, True])
async def test_a_dead_node_with_all_workers_is_given_up_when_kubernetes_has_deleted_its_pods(suspended: bool) -> None:
    """Nobody is heard, and nobody will ever say that they have ended."""

    def dies(world: JobSnapshot) -> None:
        for agent in world.agents.values():
            agent.cut_off = True

    def deleted(pod: Raw) -> None:
        pod["metadata"] |= {"deletionTimestamp": "2030-01-01T00:05:00Z", "deletionGracePeriodSeconds": 30}

    world = JobSnapshot(workers=1, faults={5: dies})
    await world.until(lambda w: w.training.step == 5)
    for _ in range(20):
        await world.round()
    assert world.status.incarnation == 1, "it may be we who are cut off"
    world.kube.change(PODS, "team", "mnist-0", deleted)
    if suspended:
        world.kube.change(JOBS, "team", "mnist", lambda job: job["spec"].update(suspend=True))
        await world.until(lambda w: w.status.state == "Suspended")
    else:
        await finished(world)
        assert world.status.incarnation == 2


async def test_a_refused_service_is_said_once_and_makes_nothing_late() -> None:
    """Groups meet by address."""
    world = JobSnapshot(steps=1000)
    world.kube.fault = refuses("services", Rejected("exceeded quota", code=403))
    for _ in range(12):
        await world.round()
        await world.reconciler.reconcile(
            KEY
        )  # or it would be tried again with back-off, and hear of no failure meanwhile
    assert len([e for e in world.kube.events if e["reason"] == "ActionRefused"]) == 1
    assert world.status.state == "Running"


async def test_a_refused_claim_is_said_once() -> None:
    world = JobSnapshot()

    world.kube.fault = refuses("persistentvolumeclaims", Rejected("exceeded quota", code=403))
    for _ in range(12):
        await world.round()
    refusals = [e for e in world.kube.events if e["reason"] == "ActionRefused"]
    assert len(refusals) == 1 and "PersistentVolumeClaim mnist-checkpoints" in refusals[0]["note"]


async def test_who_does_not_lead_writes_nothing() -> None:
    world = JobSnapshot()
    world.leading = False
    for _ in range(5):
        await world.round()
    assert world.kube.writes == []


async def test_a_lease_lost_behind_the_status_write_stops_the_actions() -> None:
    world = JobSnapshot()

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        updates = sum(w.verb == "update" for w in world.kube.writes)
        world.leading = not (write.verb == "update" and updates == 2)  # the one that comes with the first pods
        return do()

    world.kube.fault = fault
    await world.round()
    assert [w.verb for w in world.kube.writes if w.kind != "events"] == ["update", "update"]


async def test_a_node_that_dies_with_the_operator_on_it_is_not_waited_for_for_ever() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 5)
    lost = world.by_index(0)
    lost.cut_off = True
    world.start_operator()
    await world.until(lambda w: w.status.incarnation == 2, rounds=60)
    assert world.status.last_recovery is not None and world.status.last_recovery.pod == "mnist-0"
    await finished(world)


async def test_a_status_write_whose_reply_was_lost_is_found_by_the_next_pass() -> None:
    world = JobSnapshot()
    world.kube.fault = lambda number, write, do: reply_lost(number, write, do) if number == 0 else do()
    await finished(world)
    assert world.status.incarnation == 1


async def test_metrics_count_recoveries_and_ends() -> None:
    world = await finished(JobSnapshot(faults={6: process_fails(1)}))
    text = world.metrics.text().decode()
    assert 'disttrain_job_recoveries_total{reason="CodeError"} 1.0' in text
    assert 'disttrain_jobs_finished_total{result="Succeeded"} 1.0' in text
    assert "disttrain_job_lost_steps_total 2.0" in text
    assert "mnist" not in text, "no job's name in a metric"


async def test_a_crash_is_a_crash() -> None:
    """The rig itself: a fault must really be felt."""
    world = JobSnapshot()
    world.kube.fault = lambda number, write, do: do() if number else (_ for _ in ()).throw(Crash())
    await finished(world)
    assert world.crashes == 1


@pytest.mark.parametrize("ttl", [0, 30])
async def test_a_finished_job_is_deleted_after_its_time_and_its_claim_stays(ttl: int) -> None:
    world = JobSnapshot(ttlSecondsAfterFinished=ttl)
    await world.until(lambda w: not w.kube.named(JOBS), rounds=200)
    assert not world.kube.named(PODS) and "mnist-checkpoints" in world.kube.named(CLAIMS)


async def test_a_node_that_another_job_has_lost_is_avoided_by_the_pods_that_are_made() -> None:
    world = JobSnapshot(faults={5: pod_vanishes(1)})
    await world.until(lambda w: w.training.step >= 3)
    lost = {"recovery": {"nodeFailures": [{"node": "bad", "class": "Node", "at": "2030-01-01T00:00:00Z"}]}}
    world.kube.put(JOBS, a_raw_job("other", uid="other-uid", status=lost, managedBy="somebody.else/too"))
    uids = {p["metadata"]["name"]: p["metadata"]["uid"] for p in world.kube.named(PODS).values()}
    await finished(world)
    made = [p for name, p in world.kube.named(PODS).items() if p["metadata"]["uid"] != uids[name]]
    assert [p["metadata"]["name"] for p in made] == ["mnist-1"]
    (term,) = made[0]["spec"]["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert term["preference"]["matchFields"][0]["values"] == ["bad"]
    assert all("affinity" not in p["spec"] for p in world.kube.named(PODS).values() if p is not made[0])


async def test_a_drill_that_was_announced_a_moment_ago_is_not_taken_for_a_misfortune() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    said = DrillMarker(Fault.KILL_RANK, 1, "mnist-1").encode()
    world.deaf_rounds = 1000  # the watch does not bring the annotation: only the conflict tells
    world.kube.change(JOBS, "team", "mnist", lambda job: job["metadata"].update(annotations={labels.DRILL: said}))
    world.fail(world.by_index(1), "killed by SIGKILL", FailureClass.SIGNAL)
    await world.until(lambda w: w.status.recoveries == 1)
    last = world.status.last_recovery
    assert last is not None and (last.drill, last.pod) == ("kill-rank", "mnist-1")
    assert world.status.node_failures == ()


async def test_what_a_drill_has_measured_comes_into_status_and_stays_there() -> None:
    world = JobSnapshot()
    await world.until(lambda w: w.training.step >= 3)
    measured = {"fault": "kill-operator", "where": "operator-a", "step": 3, "recovered": True, "detectSeconds": 2.5}
    for said in (json.dumps(measured), '{"fault":"kill-operator","where":"nobody"}', None):
        annotations = {labels.DRILL: said}
        world.kube.change(JOBS, "team", "mnist", lambda job, a=annotations: job["metadata"].update(annotations=a))
        step = world.training.step
        await world.until(lambda w, step=step: w.training.step > step + 1)
        assert [drills.to_wire(d) for d in world.status.drills] == [measured]
