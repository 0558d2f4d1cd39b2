"""Tests the reconciler in a simulated cluster: ordering of writes, conflicts, rejected requests and restarts."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState
from disttrain_operator import reconciler
from disttrain_operator.core.conditions import ConditionType, WarningType, find, is_true
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.kube.errors import ClusterError, Conflict, NoResponse, Rejected
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, SERVICES, Raw
from support.fakes.kube import Crash, Write, reply_lost
from support.fakes.kube import Fault as WriteFault
from support.harness.cluster_simulator import KEY, STEPS, ClusterSimulator, delete_pod_fault, fail_rank_fault
from support.raw_objects import NOW, make_raw_job


async def finished(sim: ClusterSimulator) -> ClusterSimulator:
    await sim.until(lambda w: w.finished)
    return sim


async def test_job_runs_to_success() -> None:
    sim = await finished(ClusterSimulator())
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED)
    assert sim.status.incarnation == 1 and sim.status.progress is not None
    assert sim.status.progress.step == STEPS
    assert [s for _, s in sim.training.history] == list(range(1, STEPS + 1)), "every step once"


async def test_each_child_is_created_once() -> None:
    sim = await finished(ClusterSimulator())
    created = sorted(w.name for w in sim.kube.writes if w.verb == "create" and w.kind != "events")
    assert created == ["mnist", "mnist-0", "mnist-1", "mnist-2", "mnist-checkpoints"]


async def test_standby_replaces_lost_pod_and_is_replenished() -> None:
    sim = ClusterSimulator(standby=1, faults={5: delete_pod_fault(1)})
    await sim.until(lambda w: w.training.step >= STEPS - 1)
    assert sim.status.members == (0, 3, 2) and sim.status.incarnation == 2 and sim.status.attempts == 0
    assert sim.by_index(3).rank == 1 and sim.by_index(1).rank is None
    assert (await finished(sim)).status.state == "Succeeded"
    await sim.until(lambda w: set(w.kube.named(PODS)) == {"mnist-0", "mnist-2", "mnist-3"})


async def test_elastic_job_shrinks_and_grows() -> None:
    spec = {"elastic": {"minWorkers": 2, "maxWorkers": 3}, "recovery": {"allowBatchChange": True}}
    sim = ClusterSimulator(faults={5: delete_pod_fault(1)}, steps=60, **spec)
    await sim.until(lambda w: w.status.members == (0, 2) and w.training.incarnation == 2)
    assert sim.status.workers.desired == 3
    await sim.until(lambda w: w.training.incarnation == 3)
    assert sim.status.members == (0, 2, 1) and sim.by_index(1).rank == 2
    assert (await finished(sim)).status.state == "Succeeded"
    assert (sim.status.incarnation, sim.status.recoveries, sim.status.attempts) == (3, 1, 0)


async def test_idle_job_with_standbys_causes_no_writes() -> None:
    sim = ClusterSimulator(standby=2)
    await sim.until(lambda w: w.training.step >= 3 and w.status.workers.standby == 2)
    sim.advance = lambda: None  # type: ignore[method-assign]
    for _ in range(8):
        await sim.round()
    before = len(sim.kube.writes)
    for _ in range(100):
        await sim.round()
    assert sim.kube.writes[before:] == []


async def test_idle_job_causes_no_writes() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 3)
    sim.advance = lambda: None  # type: ignore[method-assign]  # Freezes the pods.
    for _ in range(8):  # The last progress is written after five seconds.
        await sim.round()
    before = len(sim.kube.writes)
    for _ in range(100):
        await sim.round()
    assert sim.kube.writes[before:] == []


async def test_operator_restart_causes_no_writes() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 3)
    for _ in range(2):
        await sim.round()
    sim._train = lambda: None  # type: ignore[method-assign]  # The ranks stay between two steps.
    for _ in range(8):
        await sim.round()
    before = len(sim.kube.writes)
    sim.start_operator()
    for _ in range(30):
        await sim.round()
    assert sim.kube.writes[before:] == []


async def test_progress_is_written_at_most_every_five_seconds() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 1)
    await sim.round()
    before = len(sim.kube.writes)
    for _ in range(8):
        await sim.round()
    updates = [w for w in sim.kube.writes[before:] if w.verb == "update"]
    assert 1 <= len(updates) <= 2


async def test_deferred_progress_requeues_job() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 3)
    sim.start_operator()
    sim.advance()
    for _ in range(2):  # The first write is immediate, and the second is deferred.
        sim.training.step += 1
        due = await sim.reconciler.reconcile(KEY)
        sim.kube.deliver(sim.cache)
    assert due is not None and 0 < due <= 5


async def test_failed_rank_restarts_in_its_pod() -> None:
    sim = await finished(ClusterSimulator(faults={6: fail_rank_fault(1)}))
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED)
    assert (sim.status.incarnation, sim.status.attempts) == (2, 1)
    assert sum(w.verb == "create" and w.kind == "pods" for w in sim.kube.writes) == 3, "no pod was recreated"
    assert sim.training.history[6] == (2, 5), "training resumed from the checkpoint of step 4"


async def test_deleted_pod_is_recreated_without_charge() -> None:
    sim = await finished(ClusterSimulator(faults={6: delete_pod_fault(2)}))
    assert (sim.status.incarnation, sim.status.attempts) == (2, 0)
    assert sum(w.name == "mnist-2" and w.verb == "create" for w in sim.kube.writes) == 2
    assert sim.status.last_recovery is not None and sim.status.last_recovery.lost_steps == 2


async def test_event_is_written_once_after_status() -> None:
    sim = await finished(ClusterSimulator(faults={6: fail_rank_fault(1)}))
    failures = [e for e in sim.kube.events if e["reason"] == "CodeError"]
    assert len(failures) == 1 and failures[0]["type"] == "Warning"
    first = next(i for i, w in enumerate(sim.kube.writes) if w.kind == "events")
    assert sim.kube.writes[first - 1] == Write("update", "disttrainjobs", "mnist")


async def test_assignments_precede_events() -> None:
    sim = ClusterSimulator(faults={6: fail_rank_fault(1)})
    assigned: list[set[int]] = []

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.kind == "events" and sim.status.incarnation == 2 and not assigned:
            assigned.append({a.assignment.incarnation for a in sim.agents.values() if a.assignment})
        return do()

    sim.kube.fault = fault
    await finished(sim)
    assert assigned == [{2}]


async def test_hanging_event_write_does_not_block_agents(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reconciler, "EVENT_WAIT_SECONDS", 0.001)
    sim = ClusterSimulator(faults={6: delete_pod_fault(2)})

    async def hang(*_: object) -> None:
        await asyncio.Event().wait()

    monkeypatch.setattr(sim.reconciler.recorder, "record_transition", hang)
    await finished(sim)
    assert sim.status.incarnation == 2


async def test_pod_deleted_without_watch_event_requeues_job() -> None:
    sim = ClusterSimulator(steps=1000)
    await sim.until(lambda w: w.training.step == 6)
    sim.kube.change(JOBS, "team", "mnist", lambda job: job["spec"].update(suspend=True))
    await sim.until(lambda w: any(pod.deleting for pod in w.cache.pods(KEY, "job-uid")))
    for name in list(sim.kube.named(PODS)):
        sim.force_delete_pod(int(name[-1]))
    await sim.reconciler.reconcile(KEY)
    sim.now += timedelta(minutes=2)
    assert await sim.reconciler.reconcile(KEY) == 0.0
    assert sim.cache.pods(KEY, "job-uid") == ()


async def test_assignments_do_not_wait_for_unrelated_write() -> None:
    sim = ClusterSimulator(faults={6: fail_rank_fault(1)})
    await sim.until(lambda w: w.training.step == 6)

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.verb == "update" and sim.status.incarnation == 2:
            raise ClusterError("the API server is in trouble", code=500)
        return do()

    sim.kube.fault = fault
    await sim.until(lambda w: w.training.incarnation == 2)
    assert sim.status.incarnation == 2


async def test_unwritten_incarnation_is_not_assigned() -> None:
    sim = ClusterSimulator(faults={6: fail_rank_fault(1)})
    await sim.until(lambda w: w.training.step == 6)

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.verb == "update":
            raise ClusterError("the API server is in trouble", code=500)
        return do()

    sim.kube.fault = fault
    for _ in range(20):
        await sim.round()
    assert {a.assignment.incarnation for a in sim.agents.values() if a.assignment} == {1}


async def test_externally_managed_job_is_ignored() -> None:
    sim = ClusterSimulator(managedBy="kueue.x-k8s.io/multikueue")
    for _ in range(5):
        await sim.round()
    assert sim.kube.writes == []


async def test_deleting_job_is_ignored() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 2)
    sim.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].update(deletionTimestamp="2030-01-01T00:00:00Z"))
    before = len(sim.kube.writes)
    sim.force_delete_pod(1)
    for _ in range(5):
        await sim.round()
    assert sim.kube.writes[before:] == []


async def test_deleted_job_is_forgotten() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 2)
    sim.kube.remove(JOBS, "team", "mnist")
    await sim.round()
    assert not sim.reconciler._memory and sim.reconciler.lookups.next_expiry(KEY) is None


async def test_same_name_in_two_namespaces_is_independent() -> None:
    sim = ClusterSimulator()
    other = make_raw_job(uid="other-uid", workers=1)
    other["metadata"]["namespace"] = "elsewhere"
    sim.kube.put(JOBS, other)
    sim.kube.deliver(sim.cache)
    for _ in range(3):
        await sim.reconciler.reconcile(("elsewhere", "mnist"))
    assert {(ns, n) for (kind, ns, n) in sim.kube.objects if kind == "pods"} == {("elsewhere", "mnist-0")}
    await finished(sim)


async def test_conflict_retries_reconcile() -> None:
    sim = ClusterSimulator()
    conflicts = 0

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        nonlocal conflicts
        if write.verb == "update" and conflicts < 5:
            conflicts += 1
            sim.kube.change(
                JOBS, "team", "mnist", lambda j: j["metadata"].setdefault("annotations", {}).update(n=str(conflicts))
            )
            raise Conflict("modified", code=409)
        return do()

    sim.kube.fault = fault
    await finished(sim)
    assert conflicts == 5 and sim.status.incarnation == 1
    assert sim.kube.named(JOBS)["mnist"]["metadata"]["annotations"] == {"n": "5"}


async def test_stale_cache_cannot_overwrite_newer_status() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 3)
    sim.stalled_watch_rounds = 3
    sim.kube.change(JOBS, "team", "mnist", lambda j: j["status"].update(incarnation=7))
    sim.force_delete_pod(1)  # From its stale cache, the operator tries to write incarnation 2.
    sim.cache.delete_pod(next(uid for uid, a in sim.agents.items() if a.index == 1))
    await sim.round()
    assert sim.status.incarnation >= 7


async def test_conflict_refreshes_job_without_watch() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 3)
    sim.stalled_watch_rounds = 100
    sim.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].update(annotations={"a": "b"}))
    sim.fail(sim.by_index(1), "ValueError: bad batch")
    await sim.round()
    assert sim.status.incarnation == 2


async def test_unlabeled_pod_conflict_is_reported() -> None:
    sim = ClusterSimulator()
    unlabeled = {"kind": "Pod", "metadata": {"name": "mnist-1", "namespace": "team"}, "status": {"phase": "Other"}}
    sim.kube.put(PODS, unlabeled)
    for _ in range(6):
        await sim.round()
    ready = find(sim.status.conditions, ConditionType.WORKERS_READY)
    assert ready is not None and ready.reason == "NameConflict" and "mnist-1" in ready.message
    assert sim.kube.named(PODS)["mnist-1"]["status"] == {"phase": "Other"}
    sim.kube.remove(PODS, "team", "mnist-1")
    await finished(sim)


async def test_service_conflict_is_reported_and_training_continues() -> None:
    sim = ClusterSimulator()
    sim.kube.put(SERVICES, {"kind": "Service", "metadata": {"name": "mnist", "namespace": "team"}})
    await finished(sim)
    notes = [e["message"] for e in sim.kube.events if e["reason"] == "NameConflict"]
    assert len(notes) == 1 and "Service mnist" in notes[0]


async def test_claim_of_earlier_job_is_reused() -> None:
    sim = ClusterSimulator()
    meta = {"name": "mnist-checkpoints", "namespace": "team", "labels": {labels.JOB: "mnist"}}
    spec = {"resources": {"requests": {"storage": "1Gi"}}}
    claim = {"kind": "PersistentVolumeClaim", "metadata": meta, "spec": spec}
    sim.kube.put(CLAIMS, claim)
    await finished(sim)
    assert not [e for e in sim.kube.events if e["reason"] == "NameConflict"]


async def test_existing_read_write_once_claim_colocates_pods() -> None:
    """The spec requests ReadWriteMany, but the existing claim takes precedence."""
    sim = ClusterSimulator()
    meta = {"name": "mnist-checkpoints", "namespace": "team", "labels": {labels.JOB: "mnist"}}
    spec = {"resources": {"requests": {"storage": "1Gi"}}, "accessModes": ["ReadWriteOnce"]}
    sim.kube.put(CLAIMS, {"kind": "PersistentVolumeClaim", "metadata": meta, "spec": spec})
    await sim.until(lambda _: len(sim.kube.named(PODS)) > 1)
    assert all("podAffinity" in pod["spec"]["affinity"] for pod in sim.kube.named(PODS).values())


def reject_writes(what: str, error: ClusterError) -> WriteFault:
    """Return a fault that fails every write of the given name or kind."""

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if what in (write.name, write.kind):
            raise error
        return do()

    return fault


async def test_rejected_pod_is_reported_and_others_are_created() -> None:
    sim = ClusterSimulator()

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.name == "mnist-1" and sim.now < NOW + timedelta(seconds=30):
            raise Rejected("exceeded quota", code=403)
        return do()

    sim.kube.fault = fault
    for _ in range(12):
        await sim.round()
    assert set(sim.kube.named(PODS)) == {"mnist-0", "mnist-2"}
    ready = find(sim.status.conditions, ConditionType.WORKERS_READY)
    assert ready is not None and ready.reason == "PodRefused" and sim.status.state == "PodRefused"
    assert ready.message == "cannot create worker 1: exceeded quota"
    assert [e["message"] for e in sim.kube.events if e["type"] == "Warning"] == [ready.message]
    await finished(sim)
    assert sim.status.incarnation == 1


async def test_slow_pod_creation_spans_several_reconciles() -> None:
    sim, seconds = ClusterSimulator(), 0.0

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        nonlocal seconds
        seconds += 10.0 if (write.verb, write.kind) == ("create", "pods") else 0.0
        return do()

    sim.kube.fault = fault
    sim.reconciler.applier = replace(sim.reconciler.applier, clock=lambda: seconds)
    created = []
    for _ in range(5):
        again = await sim.reconciler.reconcile(KEY)
        created.append((len(sim.kube.named(PODS)), again == 0.0))
    assert created == [(0, True), (1, True), (2, True), (3, False), (3, False)]


async def test_rejected_standby_backs_off_alone() -> None:
    sim = ClusterSimulator(standby=1, steps=1000)

    sim.kube.fault = reject_writes("mnist-3", ClusterError("failed calling webhook: no endpoints", code=500))
    for _ in range(60):
        await sim.round()
        assert (again := await sim.reconciler.reconcile(KEY)) is None or again <= 30, "the job itself does not back off"
    attempts = [w for w in sim.kube.writes if w.name == "mnist-3"]
    assert 3 < len(attempts) < 20
    condition = find_warning(sim.status, WarningType.STANDBY)
    assert condition is not None and condition.reason == "PodRefused" and "no endpoints" in condition.message


async def test_rejected_standby_does_not_delay_replacement() -> None:
    sim = ClusterSimulator(standby=1, steps=200)

    sim.kube.fault = reject_writes("mnist-3", Rejected("exceeded quota", code=403))
    for _ in range(120):
        await sim.round()
    sim.force_delete_pod(1)
    for _ in range(4):
        await sim.round()
    assert "mnist-1" in sim.kube.named(PODS)
    await finished(sim)
    for _ in range(60):
        await sim.round()
    assert await sim.reconciler.reconcile(KEY) != 0.0, "the job must not requeue in a loop"


async def test_lost_response_causes_no_hot_loop() -> None:
    sim = ClusterSimulator(steps=1000)
    lost: list[str] = []

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        if write.name == "mnist-1" and write.verb == "create" and not lost:
            lost.append(write.name)
            do()
            raise NoResponse("timed out")
        return do()

    sim.kube.fault = fault
    for _ in range(40):
        await sim.round()
    assert lost and await sim.reconciler.reconcile(KEY) != 0.0


async def test_group_restarts_after_sigterm_to_all_pods() -> None:
    """For example `kill 1` in each container, which leaves no member whose report could be awaited."""

    def kill_all(sim: ClusterSimulator) -> None:
        for agent in sim.agents.values():
            agent.state = AgentState.STOPPED
            sim.end(agent, 143)

    sim = ClusterSimulator(faults={5: kill_all})
    await finished(sim)
    assert sim.status.incarnation == 2


@pytest.mark.parametrize("suspended", [False, True])
async def test_dead_node_with_all_workers_is_lost_after_pod_deletion(suspended: bool) -> None:
    """No agent is connected, and no kubelet will confirm the termination."""

    def dies(sim: ClusterSimulator) -> None:
        for agent in sim.agents.values():
            agent.node_down = True

    def deleted(pod: Raw) -> None:
        pod["metadata"] |= {"deletionTimestamp": "2030-01-01T00:05:00Z", "deletionGracePeriodSeconds": 30}

    sim = ClusterSimulator(workers=1, faults={5: dies})
    await sim.until(lambda w: w.training.step == 5)
    for _ in range(20):
        await sim.round()
    assert sim.status.incarnation == 1, "the operator itself may be partitioned"
    sim.kube.change(PODS, "team", "mnist-0", deleted)
    if suspended:
        sim.kube.change(JOBS, "team", "mnist", lambda job: job["spec"].update(suspend=True))
        await sim.until(lambda w: w.status.state == "Suspended")
    else:
        await finished(sim)
        assert sim.status.incarnation == 2


async def test_rejected_service_is_reported_once_without_backoff() -> None:
    """The rendezvous uses an IP address, so training does not need the Service."""
    sim = ClusterSimulator(steps=1000)
    sim.kube.fault = reject_writes("services", Rejected("exceeded quota", code=403))
    for _ in range(12):
        await sim.round()
        await sim.reconciler.reconcile(KEY)  # If it raised, the back-off would delay the handling of failures.
    assert len([e for e in sim.kube.events if e["reason"] == "ActionRefused"]) == 1
    assert sim.status.state == "Running"


async def test_rejected_claim_is_reported_once_without_backoff() -> None:
    sim = ClusterSimulator()

    sim.kube.fault = reject_writes("persistentvolumeclaims", Rejected("exceeded quota", code=403))
    for _ in range(12):
        await sim.round()
        await sim.reconciler.reconcile(KEY)  # Unlike a round, this does not hide an error.
    refusals = [e for e in sim.kube.events if e["reason"] == "ActionRefused"]
    assert len(refusals) == 1 and "PersistentVolumeClaim mnist-checkpoints" in refusals[0]["message"]


async def test_follower_writes_nothing() -> None:
    sim = ClusterSimulator()
    sim.leading = False
    for _ in range(5):
        await sim.round()
    assert sim.kube.writes == []


async def test_lease_lost_after_status_write_prevents_actions() -> None:
    sim = ClusterSimulator()

    def fault(number: int, write: Write, do):  # type: ignore[no-untyped-def]
        updates = sum(w.verb == "update" for w in sim.kube.writes)
        sim.leading = not (write.verb == "update" and updates == 2)  # The second update precedes the first pods.
        return do()

    sim.kube.fault = fault
    await sim.round()
    assert [w.verb for w in sim.kube.writes if w.kind != "events"] == ["update", "update"]


async def test_node_that_fails_with_operator_is_detected() -> None:
    sim = ClusterSimulator()
    await sim.until(lambda w: w.training.step >= 5)
    lost = sim.by_index(0)
    lost.node_down = True
    sim.start_operator()
    await sim.until(lambda w: w.status.incarnation == 2, rounds=60)
    assert sim.status.last_recovery is not None and sim.status.last_recovery.pod == "mnist-0"
    await finished(sim)


async def test_lost_status_response_is_recovered() -> None:
    sim = ClusterSimulator()
    sim.kube.fault = lambda number, write, do: reply_lost(number, write, do) if number == 0 else do()
    await finished(sim)
    assert sim.status.incarnation == 1


async def test_metrics_count_recoveries_and_completions() -> None:
    sim = await finished(ClusterSimulator(faults={6: fail_rank_fault(1)}))
    text = sim.metrics.text().decode()
    assert 'disttrain_job_recoveries_total{reason="CodeError"} 1.0' in text
    assert 'disttrain_jobs_finished_total{result="Succeeded"} 1.0' in text
    assert "disttrain_job_lost_steps_total 2.0" in text
    assert "mnist" not in text, "no metric contains a job name"


async def test_simulated_crash_restarts_operator() -> None:
    """Checks the simulator itself."""
    sim = ClusterSimulator()
    sim.kube.fault = lambda number, write, do: do() if number else (_ for _ in ()).throw(Crash())
    await finished(sim)
    assert sim.crashes == 1


@pytest.mark.parametrize("ttl", [0, 30])
async def test_ttl_deletes_job_but_not_claim(ttl: int) -> None:
    sim = ClusterSimulator(ttlSecondsAfterFinished=ttl)
    await sim.until(lambda w: not w.kube.named(JOBS), rounds=200)
    assert not sim.kube.named(PODS) and "mnist-checkpoints" in sim.kube.named(CLAIMS)


async def test_new_pods_avoid_node_lost_by_another_job() -> None:
    sim = ClusterSimulator(faults={5: delete_pod_fault(1)})
    await sim.until(lambda w: w.training.step >= 3)
    failure = {"node": "bad", "class": "Node", "evidence": "Confirmed", "at": "2030-01-01T00:00:00Z"}
    lost = {"recovery": {"nodeFailures": [failure]}}
    other = make_raw_job("other", uid="other-uid", status=lost, managedBy="somebody.else/too")
    await sim.reconciler.reconcile(sim.reconciler.cache.update_job(other))
    sim.reconciler.cache.delete_job("other-uid")
    uids = {p["metadata"]["name"]: p["metadata"]["uid"] for p in sim.kube.named(PODS).values()}
    await finished(sim)
    created = [p for name, p in sim.kube.named(PODS).items() if p["metadata"]["uid"] != uids[name]]
    assert [p["metadata"]["name"] for p in created] == ["mnist-1"]
    (term,) = created[0]["spec"]["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert term["preference"]["matchFields"][0]["values"] == ["bad"]
    assert all("affinity" not in p["spec"] for p in sim.kube.named(PODS).values() if p is not created[0])
