"""Tests the reconciler when etcd is restored from a backup under a running job."""

from __future__ import annotations

from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.kube.kinds import JOBS, Raw
from disttrain_operator.kube.resync import STALE_TIMEOUT_SECONDS, Resync
from support.fakes.kube import copied
from support.harness.cluster_simulator import KEY, STEPS, ClusterSimulator, fail_rank_fault
from support.raw_objects import make_raw_job

Backup = tuple[int, dict[tuple[str, str, str], Raw]]


def backup(sim: ClusterSimulator) -> Backup:
    return sim.kube.version, {key: copied(found) for key, found in sim.kube.objects.items()}


def restore(sim: ClusterSimulator, saved: Backup) -> None:
    """Restore the backup without any watch event."""
    sim.kube.version, sim.kube.objects = saved
    sim.kube.watch_events.clear()


async def run_and_roll_back(sim: ClusterSimulator) -> ClusterSimulator:
    """Run the job into incarnation 2, and restore a backup from incarnation 1."""
    await sim.until(lambda w: w.training.step >= 2)
    saved = backup(sim)
    await sim.until(lambda w: w.training.incarnation == 2 and w.training.step >= 6)
    restore(sim, saved)
    return sim


async def test_new_operator_skips_past_agents_incarnation() -> None:
    sim = await run_and_roll_back(ClusterSimulator(faults={4: fail_rank_fault(1)}))
    sim.start_operator()
    assert sim.status.incarnation == 1
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.training.step == STEPS
    assert sim.status.incarnation == 3, "no incarnation was reused"
    assert (sim.status.attempts, sim.status.recoveries) == (0, 0), "a rollback is not a failure"
    notes = [e["message"] for e in sim.kube.events if e["reason"] == "StatusRolledBack"]
    assert len(notes) == 1 and "has seen 2 starts of the job, but the status only 1" in notes[0]


async def test_running_operator_detects_rollback_by_conflict() -> None:
    sim = await run_and_roll_back(ClusterSimulator(faults={4: fail_rank_fault(1)}))
    await sim.until(lambda w: w.finished)
    assert is_true(sim.status.conditions, ConditionType.SUCCEEDED) and sim.status.incarnation == 3


async def test_resync_detects_rollback_of_idle_job() -> None:
    sim, time = ClusterSimulator(), 0.0
    resync = Resync(sim.kube, sim.cache, (), lambda key: None, clock=lambda: time)
    sim.kube.put(JOBS, make_raw_job("other", uid="other-uid"))
    sim.kube.deliver(sim.cache)
    saved = backup(sim)
    sim.kube.change(JOBS, "team", "other", lambda job: job["spec"].update(workers=1))
    sim.kube.deliver(sim.cache)
    restore(sim, saved)
    await resync.compare()
    time = STALE_TIMEOUT_SECONDS
    await resync.compare()
    assert resync.check_health() is not None, "the liveness probe restarts the operator"
    assert sim.cache.job(KEY) is not None
