"""Tests how an elastic group shrinks after a loss, grows again and follows `spec.workers`."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress, Restore
from disttrain_operator.core.actions import DeletePod
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Job, Recovery, StandbyFailures, Status, TimeBucket
from disttrain_operator.core.recovery import elastic
from support.snapshots import (
    NOW,
    active,
    condition,
    crashed,
    created_indices,
    dead,
    done,
    get_assignments,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    with_snapshot,
)

GROW_TIME, PARTIAL_GROW_TIME = (
    later(t / timedelta(seconds=1)) for t in (elastic.GROW_AFTER, elastic.GROW_PARTLY_AFTER)
)


def make_elastic_job(status: Status | None = None, workers: int = 3, min_workers: int = 2, **spec: object) -> Job:
    return make_job(workers=workers, min_workers=min_workers, status=status, **spec)


def small() -> Job:
    """Return a job that runs with two of its three workers."""
    return make_elastic_job(running(2, members=(0, 2)))


def test_loss_without_standby_shrinks_in_one_write() -> None:
    job, pods = make_elastic_job(running()), (active(0), dead(1), active(2))
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members, first.status.attempts) == (2, (0, 2), 1)
    assert "the group continues with 2 of 3 workers" in first.reason
    second = run_plan(replace(job, status=first.status), *pods)
    assert {uid: (a.group_rank, a.membership.workers) for uid, a in get_assignments(second).items()} == {
        "uid-0": (0, 2),
        "uid-2": (1, 2),
    }
    assert not any(a.planned for a in get_assignments(second).values())
    assert [a.name for a in second.actions if isinstance(a, DeletePod)] == ["mnist-1"]
    assert created_indices(run_plan(replace(job, status=second.status), active(0, 2), active(2, 2))) == [1]


def test_shrunk_group_is_running_and_reports_why() -> None:
    stuck = make_pod(1, waiting=("Unschedulable", "no node has room"))
    decision = run_plan(make_elastic_job(starting(2, members=(0, 2))), active(0, 2), active(2, 2), stuck)
    assert decision.status.state == "Running"
    ready = condition(decision, ConditionType.WORKERS_READY)
    assert (ready.status, ready.reason) == ("False", "PartialGroup")
    assert (
        ready.message
        == "the group continues with 2 of 3 workers until more are ready (spec.elastic); pod mnist-1: no node has room"
    )
    assert (decision.status.workers.desired, decision.status.workers.ready) == (3, 2)


def test_new_pod_warms_up_before_growth() -> None:
    new = idle(1)
    assert new.agent is not None
    pods = active(0, 2, step=1), active(2, 2, step=1), replace(new, agent=replace(new.agent, known_seconds=1.0))
    first = run_plan(small(), *pods, now=PARTIAL_GROW_TIME)
    assert first.status.incarnation == 2 and first.requeue_at == PARTIAL_GROW_TIME + timedelta(seconds=9)


@pytest.mark.parametrize(("age", "incarnation"), [(20.0, 2), (60.0, 3)])
def test_growth_waits_for_imports(age: float, incarnation: int) -> None:
    new = idle(1)
    assert new.agent is not None
    agent = replace(new.agent, known_seconds=age, report=replace(new.agent.report, is_importing=True))
    pods = active(0, 2, step=1), active(2, 2, step=1), replace(new, agent=agent)
    assert run_plan(small(), *pods, now=PARTIAL_GROW_TIME).status.incarnation == incarnation


def test_ready_standby_replaces_unschedulable_member() -> None:
    """Two nodes were lost and one returned, and the scheduler gave it to the standby."""
    job = make_job(standby=1, status=starting(2, members=(0, 3, 2)))
    pods = idle(0, 2), idle(3, 2), make_pod(2, waiting=("Unschedulable", "no node has room")), idle(1)
    first = run_plan(job, *pods)
    assert first.status.members == (0, 3, 2)
    second = run_plan(replace(job, status=first.status), *pods, now=GROW_TIME)
    assert (second.status.incarnation, second.status.members) == (3, (0, 3, 1))
    assert "standby mnist-1 takes the place of mnist-2" in second.reason


def test_member_blocked_by_finalizer_gets_new_index() -> None:
    """Kueue removes its finalizer only when a replacement exists, which therefore needs another name."""
    blocked = dead(1, deleting=True, has_finalizers=True, lost="pod mnist-1 was deleted")
    job = make_job(status=starting(2, replacing=("uid-1",)))
    pods = idle(0, 2), blocked, idle(2, 2)
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members) == (3, (0, 3, 2))
    assert created_indices(run_plan(replace(job, status=first.status), *pods)) == [3]


@pytest.mark.parametrize(
    ("lost", "restart_after"), [(None, None), ("pod mnist-1 was deleted", later(10))], ids=["exited", "back-off"]
)
def test_blocked_index_is_given_up_at_once(lost: str | None, restart_after: datetime | None) -> None:
    blocked = dead(1, deleting=True, has_finalizers=True, lost=lost)
    job = make_job(status=starting(2, replacing=("uid-1",), restart_after=restart_after))
    assert run_plan(job, idle(0, 2), blocked, idle(2, 2)).status.members == (0, 3, 2)


def test_restart_waits_when_all_members_are_saving() -> None:
    """A new group of standbys would start from the previous checkpoint and fence the last save."""
    job, rest = make_elastic_job(running(members=(0, 3)), workers=4), (idle(1, 1), idle(2, 1))
    gone = dead(3, 143, deleting=True)
    assert run_plan(job, active(0, deleting=True), gone, *rest).status.incarnation == 1
    assert run_plan(job, dead(0, 143, deleting=True), gone, *rest).status.members == (1, 2)
    assert run_plan(job, active(0), gone, *rest).status.incarnation == 2, "another pod has the state"
    given_up = active(0, deleting=True, lost="termination not confirmed")
    assert run_plan(job, given_up, gone, *rest).status.incarnation == 2, "a lost pod is not awaited"


def test_quick_resume_waits_for_last_save() -> None:
    job = make_elastic_job(starting(2, replacing=("old",)), workers=3)
    saving = active(0, deleting=True, uid="old")
    first = run_plan(job, saving, idle(1, 2), idle(2, 2))
    job = replace(job, status=first.status)
    assert run_plan(job, saving, idle(1, 2), idle(2, 2), now=later(30)).status.incarnation == 2
    assert run_plan(job, idle(1, 2), idle(2, 2), now=later(30)).status.members == (1, 2)


def test_scale_down_keeps_ready_members() -> None:
    """The other member's node is gone, and its state with it."""
    job = make_elastic_job(starting(2, members=(0, 1)), workers=1, min_workers=1)
    assert run_plan(job, make_pod(0, waiting=("Unschedulable", "")), idle(1, 2)).status.members == (1,)


def test_drained_member_is_awaited_only_until_its_ranks_have_stopped() -> None:
    """The kubelet reports the exit of its container a second or more later."""
    saving, stopped = (
        make_pod(0, make_report(1, state, terminating=True), deleting=True, disrupted="drained")
        for state in (AgentState.RUNNING, AgentState.STOPPED)
    )
    job, others = make_elastic_job(running()), [with_snapshot(idle(index, 1)) for index in (1, 2)]
    assert run_plan(job, saving, *others).status.incarnation == 1
    smaller = run_plan(job, stopped, *others).status
    assert (smaller.members, smaller.attempts, smaller.last_recovery.cause) == ((1, 2), 0, "drained")
    assert run_plan(make_job(standby=1, status=running()), stopped, *others, idle(3, 1)).status.members == (3, 1, 2)
    assert run_plan(make_job(status=running()), stopped, *others).status.incarnation == 1, "its name is needed"
    assert run_plan(job, stopped, idle(1, 1), idle(2, 1)).status.incarnation == 1, "the others have no snapshot"


def test_standby_is_preferred_to_shrinking() -> None:
    decision = run_plan(make_elastic_job(running(), standby=1), active(0), dead(1), active(2), idle(3, 1))
    assert decision.status.members == (0, 3, 2)


def test_one_standby_and_two_losses() -> None:
    decision = run_plan(make_elastic_job(running(), standby=1), dead(0), dead(1), active(2), idle(3, 1))
    assert decision.status.members == (3, 2)


def test_group_does_not_shrink_below_minimum() -> None:
    decision = run_plan(make_elastic_job(running()), dead(0), dead(1), active(2))
    assert decision.status.members == (0, 1, 2) and decision.status.incarnation == 2


def test_group_starts_when_minimum_is_back() -> None:
    lost = run_plan(make_elastic_job(running()), dead(0), dead(1), active(2)).status
    job = make_elastic_job(run_plan(make_elastic_job(lost), crashed(2), now=later(1)).status)
    back = run_plan(job, idle(1), idle(2, 1), now=later(12))
    assert (back.status.members, back.status.incarnation, back.status.recoveries) == ((1, 2), 3, 1)


def test_briefly_disconnected_member_is_retained() -> None:
    disconnected = active(2, connected=False, silent=1.0)
    decision = run_plan(make_elastic_job(running(), min_workers=1), active(0), crashed(1), disconnected)
    assert decision.status.members == (0, 1, 2)
    job = make_elastic_job(starting(2, members=(0, 1, 2)), min_workers=1)
    first = run_plan(job, idle(0, 2), idle(1, 2), active(2, connected=False, silent=2.0))
    assert first.status.incarnation == 2 and first.requeue_at == later(5)
    disconnected = active(2, connected=False, silent=3.0)
    again = run_plan(replace(job, status=first.status), idle(0, 2), idle(1, 2), disconnected, now=later(30))
    assert again.status.incarnation == 2 and again.requeue_at == later(34)
    silent = active(2, connected=False, silent=7.0)
    then = run_plan(replace(job, status=first.status), idle(0, 2), idle(1, 2), silent, now=later(8))
    assert then.status.members == (0, 1) and then.status.replacing == ("uid-2",)


def test_long_silent_member_is_replaced_on_restart() -> None:
    silent = active(2, connected=False, silent=60.0)
    decision = run_plan(make_elastic_job(running()), active(0), crashed(1), silent)
    assert decision.status.members == (0, 1) and decision.status.replacing == ("uid-2",)


def make_pipeline_job(status: Status | None = None, workers: int = 4, **spec: object) -> Job:
    """Return a job in which pods 0 and 1 form one pipeline, and pods 2 and 3 another."""
    return make_elastic_job(status, workers=workers, min_workers=1, ranks_per_replica=2, **spec)


@pytest.mark.parametrize("failing", [0, 1])
def test_lost_stage_removes_its_whole_replica(failing: int) -> None:
    other = 1 - failing
    lost = run_plan(make_pipeline_job(running()), dead(failing), active(other), active(2), active(3))
    assert lost.status.members == (2, 3)
    assert "the group continues with 2 of 4 workers" in lost.reason
    job = make_pipeline_job(lost.status)
    assignments = get_assignments(run_plan(job, active(other), active(2), active(3)))
    assert assignments[f"uid-{other}"].membership is None and assignments["uid-2"].membership.workers == 2


def test_stages_leave_together_with_several_ranks_each() -> None:
    job = make_pipeline_job(running(), processes=2, workers_per_replica=2)
    assert run_plan(job, dead(0), active(1), active(2), active(3)).status.members == (2, 3)


def test_broken_replicas_are_combined_into_one() -> None:
    """Of two replicas with three stages, one has lost its second stage and the other its third."""
    job = make_elastic_job(running(), workers=6, min_workers=1, ranks_per_replica=3)
    assert run_plan(job, active(0), dead(1), active(2), active(3), active(4), dead(5)).status.members == (0, 4, 2)


def test_replica_with_failed_rank_is_not_intact() -> None:
    """Pod 0 has the only remaining copy of the first stage."""
    died = Recovery(incarnation=1, cause="", failure_class=FailureClass.SIGNAL, failed_at=NOW, pod="mnist-2")
    job = make_pipeline_job(starting(2, last_recovery=died))
    assert run_plan(job, idle(0, 2), dead(1), idle(2, 2), idle(3, 2)).status.members == (0, 3)
    again = replace(died, restored_step=7)
    job = make_pipeline_job(running(2, last_recovery=again))
    assert run_plan(job, active(0, 2), dead(1), active(2, 2), active(3, 2)).status.members == (2, 3)


def test_lost_stage_of_only_replica_is_awaited() -> None:
    assert run_plan(make_pipeline_job(running(), workers=2), dead(0), active(1)).status.members == (0, 1)


def test_group_grows_by_complete_replicas() -> None:
    small = make_pipeline_job(running(2, members=(1, 2)))
    pods = active(1, 2, step=1), active(2, 2, step=1), idle(3, 2)
    assert run_plan(small, *pods, now=PARTIAL_GROW_TIME).status.incarnation == 2
    assert run_plan(small, *pods, idle(0, 2), now=GROW_TIME).status.members == (1, 2, 0, 3)


def test_partial_start_uses_complete_replicas() -> None:
    job = make_pipeline_job(starting(1, members=(0, 1, 2, 3)))
    first = run_plan(job, idle(0), idle(1), idle(2))
    begun = run_plan(replace(job, status=first.status), idle(0), idle(1), idle(2), now=later(11))
    assert begun.status.members == (0, 1)


@pytest.mark.parametrize(("processes", "left"), [(2, (1, 2, 3)), (4, (1, 2, 3)), (1, (2, 3))])
def test_worker_with_complete_replica_leaves_alone(processes: int, left: tuple[int, ...]) -> None:
    job = make_pipeline_job(running(), processes=processes)
    assert run_plan(job, dead(0), active(1), active(2), active(3)).status.members == left


def test_partial_start_counts_from_latest_pod() -> None:
    """All pods took 40 s to pull the image."""
    first = run_plan(make_elastic_job(starting()), make_pod(0), make_pod(1), make_pod(2))
    here = [replace(p, agent=replace(p.agent, known_seconds=s)) for p, s in ((idle(0), 3.0), (idle(1), 1.0)) if p.agent]
    waits = run_plan(make_elastic_job(first.status), *here, make_pod(2), now=later(40))
    assert (waits.status.incarnation, waits.requeue_at) == (1, later(49))
    assert run_plan(make_elastic_job(first.status), idle(0), idle(1), make_pod(2), now=later(49)).status.members == (
        0,
        1,
    )
    one_by_one = [
        replace(p, agent=replace(p.agent, known_seconds=s)) for p, s in ((idle(0), 61.0), (idle(1), 1.0)) if p.agent
    ]
    assert run_plan(make_elastic_job(first.status), *one_by_one, make_pod(2), now=later(70)).status.members == (0, 1)


def test_rank_failure_does_not_shrink_group() -> None:
    assert run_plan(make_elastic_job(running()), active(0), crashed(1), active(2)).status.members == (0, 1, 2)


def test_group_grows_after_minimum_run_time() -> None:
    pods = with_snapshot(active(0, 2, step=1)), idle(1, 2), with_snapshot(active(2, 2, step=1))
    early = run_plan(small(), *pods, now=later(3))
    assert (early.status.incarnation, early.requeue_at, early.actions) == (2, GROW_TIME, ())
    grown = run_plan(small(), *pods, now=GROW_TIME)
    assert (grown.status.incarnation, grown.status.members, grown.actions) == (3, (0, 2, 1), ())
    assert grown.status.state == "Resizing" and [e.reason for e in grown.events if not e.warning] == ["Resized"]
    job = replace(small(), status=grown.status)
    stops = get_assignments(run_plan(job, *pods, now=GROW_TIME)).values()
    assert [(a.planned, a.membership) for a in stops] == [(True, None)] * 3
    after = run_plan(job, *(idle(index, 3) for index in range(3)), now=GROW_TIME)
    assert [(a.group_rank, a.membership.workers) for a in get_assignments(after).values()] == [(0, 3), (1, 3), (2, 3)]


def test_late_growth_does_not_trigger_startup_deadline() -> None:
    job = replace(small(), spec=replace(small().spec, runs_task=False, startup_deadline=timedelta(minutes=10)))
    pods = active(0, 2), idle(1, 2), active(2, 2)
    grown = run_plan(job, *pods, now=later(20_000))
    assert grown.status.state == "Resizing"
    assert run_plan(replace(job, status=grown.status), *pods, now=later(20_001)).status.state != "Failed"


def test_group_does_not_grow_before_first_step() -> None:
    """It may be loading gigabytes of state, and would start over for each new pod."""
    pods = active(0, 2), idle(1, 2), active(2, 2)
    assert run_plan(small(), *pods, now=later(3600)).status.incarnation == 2


@pytest.mark.parametrize("how", ["grow", "shrink"])
def test_periodic_sync_resizes_after_sync_point(how: str) -> None:
    """At any other time the ranks would repeat the steps since the last sync point."""
    here = running(2, members=(0, 2) if how == "grow" else (0, 1, 2), progress=Progress(step=500))
    job = make_elastic_job(here, workers=3 if how == "grow" else 2, syncs_periodically=True)
    others = idle(1, 2) if how == "grow" else active(1, 2), active(2, 2)
    assert run_plan(job, active(0, 2, step=500), *others, now=later(3600)).status.incarnation == 2
    assert run_plan(job, active(0, 2, step=1000), *others, now=later(3600)).status.incarnation == 3


def test_warmed_up_standby_is_preferred() -> None:
    fresh = idle(1, 1)
    assert fresh.agent is not None
    pods = active(0), replace(fresh, agent=replace(fresh.agent, known_seconds=1.0)), dead(2), idle(3, 1)
    assert run_plan(make_job(standby=2, status=running(members=(0, 2)), workers=2), *pods).status.members == (0, 3)


def test_resumed_job_waits_for_late_pods() -> None:
    """WorkersReady has been False since the suspension, which must not count as waiting time."""
    job = make_elastic_job(running(progress=Progress(step=9)), suspend=True)
    suspended = run_plan(make_elastic_job(run_plan(job).status, suspend=True)).status
    resumed = run_plan(make_elastic_job(suspended), now=later(10**6)).status
    here = [replace(p, agent=replace(p.agent, known_seconds=1.0)) for p in (idle(0, 2), idle(1, 2)) if p.agent]
    first = run_plan(make_elastic_job(resumed), *here, make_pod(2), now=later(10**6 + 20))
    assert first.status.incarnation == resumed.incarnation and first.requeue_at is not None


def test_resize_is_not_a_failure() -> None:
    pods = active(0, 2, step=9), idle(1, 2), active(2, 2)
    before, after = small().status, run_plan(small(), *pods, now=GROW_TIME).status
    for what in ("attempts", "charges", "recoveries", "last_recovery", "without_progress", "charged_step"):
        assert getattr(after, what) == getattr(before, what)
    assert after.goodput.current is TimeBucket.STARTING


def test_fully_sharded_group_grows_after_commit() -> None:
    """With another number of shards, all ranks resume from the latest checkpoint."""
    job = make_elastic_job(running(2, members=(0, 2), checkpoint=make_checkpoint(40)), resize_needs_checkpoint=True)
    others = idle(1, 2), active(2, 2)
    assert run_plan(job, active(0, 2, step=59), *others, now=later(3600)).status.incarnation == 2
    saved = make_pod(0, make_report(2, step=61, checkpoint=make_checkpoint(60, 2)))
    assert run_plan(job, saved, *others, now=later(3)).status.incarnation == 2
    assert run_plan(job, saved, *others, now=GROW_TIME).status.members == (0, 2, 1)


def test_fully_sharded_group_shrinks_after_commit() -> None:
    """Lowering spec.workers is not urgent."""
    job = make_elastic_job(
        running(2, members=(0, 1, 2), checkpoint=make_checkpoint(40)), resize_needs_checkpoint=True, workers=2
    )
    others = active(1, 2), active(2, 2)
    assert run_plan(job, active(0, 2, step=59), *others, now=later(3600)).status.members == (0, 1, 2)
    saved = make_pod(0, make_report(2, step=61, checkpoint=make_checkpoint(60, 2)))
    assert run_plan(job, saved, *others, now=later(3600)).status.members == (0, 1)


def test_steps_repeated_after_resize_are_reported() -> None:
    """The group stops at step 63 and resumes from the checkpoint of step 60."""
    job = make_elastic_job(running(2, members=(0, 2), checkpoint=make_checkpoint(40)), resize_needs_checkpoint=True)
    saved = make_pod(0, make_report(2, step=63, checkpoint=make_checkpoint(60, 2)))
    job = replace(job, status=run_plan(job, saved, idle(1, 2), active(2, 2), now=GROW_TIME).status)
    assert (job.status.incarnation, job.status.lost_steps) == (3, None)
    seen = []
    for step in (None, 61, 63, 64, 65):
        first = make_pod(0, make_report(3, step=step, restore=Restore(step=60, source="volume")))
        job = replace(job, status=run_plan(job, first, active(1, 3), active(2, 3), now=later(20 + (step or 60))).status)
        seen.append((job.status.lost_steps, job.status.goodput.current))
    assert seen == [(3, TimeBucket.RECOMPUTING)] * 3 + [(3, TimeBucket.PRODUCTIVE)] * 2


def test_resize_from_memory_loses_no_steps() -> None:
    grown = run_plan(small(), active(0, 2, step=9), idle(1, 2), active(2, 2), now=GROW_TIME).status
    first = make_pod(0, make_report(3, step=10, restore=Restore(step=9, source="memory")))
    after = run_plan(replace(small(), status=grown), first, active(1, 3), active(2, 3), now=later(20)).status
    assert (after.lost_steps, after.resized_at_step, after.goodput.current) == (None, None, TimeBucket.PRODUCTIVE)


GROWTH_BLOCKERS = {
    "agent not connected": (active(0, 2), make_pod(1), active(2, 2)),
    "another number of processes": (
        active(0, 2),
        make_pod(1, make_report(2, AgentState.IDLE, processes=8)),
        active(2, 2),
    ),
    "member disconnected": (active(0, 2), idle(1, 2), active(2, 2, connected=False, silent=1.0)),
    "member exited": (done(0, 2), idle(1, 2), active(2, 2)),
    "member finished": (make_pod(0, make_report(2, AgentState.FINISHED)), idle(1, 2), active(2, 2)),
}


@pytest.mark.parametrize("pods", GROWTH_BLOCKERS.values(), ids=GROWTH_BLOCKERS.keys())
def test_group_does_not_grow(pods) -> None:
    assert run_plan(small(), *pods, now=later(3600)).status.incarnation == 2


def test_group_does_not_grow_during_diagnosis() -> None:
    failing = crashed(0, 2, failure=replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK))
    decision = run_plan(small(), failing, idle(1, 2), active(2, 2), now=GROW_TIME)
    assert (decision.status.incarnation, decision.actions) == (2, ())


def test_growth_stops_at_desired_size() -> None:
    job = make_elastic_job(running(2, members=(0, 2)), standby=1)
    decision = run_plan(job, active(0, 2, step=1), idle(1, 2), active(2, 2, step=1), idle(3, 2), now=GROW_TIME)
    assert decision.status.members == (0, 2, 1)


def test_partial_growth_after_a_minute() -> None:
    job = make_elastic_job(running(2, members=(0, 2)), workers=4)
    pods = active(0, 2, step=1), idle(1, 2), active(2, 2, step=1), make_pod(3)
    assert run_plan(job, *pods, now=GROW_TIME).requeue_at == PARTIAL_GROW_TIME
    assert run_plan(job, *pods, now=PARTIAL_GROW_TIME).status.members == (0, 2, 1)


def test_restart_also_grows_group() -> None:
    decision = run_plan(small(), active(0, 2), idle(1, 2), crashed(2, 2))
    assert decision.status.members == (0, 2, 1) and decision.status.recoveries == 1


def test_failed_joining_pod_backs_off_like_standby() -> None:
    decision = run_plan(small(), active(0, 2), dead(1, 137, "OOMKilled"), active(2, 2))
    assert (decision.status.incarnation, decision.status.attempts) == (2, 0)
    assert "lack of memory" in condition(decision, ConditionType.WORKERS_READY).message
    failures = StandbyFailures(failures=4, failed_at=NOW, cause="x")
    waiting = run_plan(
        replace(small(), status=replace(small().status, standby_failures=failures)), active(0, 2), active(2, 2)
    )
    assert created_indices(waiting) == [] and waiting.requeue_at == later(40)


def test_pods_for_vacancies_are_not_counted_as_standbys() -> None:
    job = make_elastic_job(running(2, members=(0, 2)), standby=1)
    counts = run_plan(job, active(0, 2), idle(1, 2), active(2, 2), make_pod(3)).status.workers
    assert counts.standby == 0
    assert run_plan(job, active(0, 2), idle(1, 2), active(2, 2), idle(3, 2)).status.workers.standby == 1


def test_only_elastic_job_starts_without_late_pod() -> None:
    first = run_plan(make_elastic_job(starting()), idle(0), idle(1), make_pod(2))
    assert first.status.incarnation == 1 and first.requeue_at == later(10)
    late = run_plan(make_elastic_job(first.status), idle(0), idle(1), make_pod(2), now=later(10))
    assert (late.status.incarnation, late.status.members, late.status.recoveries) == (2, (0, 1), 0)
    rigid = make_job(status=first.status)
    assert run_plan(rigid, idle(0), idle(1), make_pod(2), now=later(3600)).status.incarnation == 1


def test_no_partial_start_during_backoff() -> None:
    status = starting(3, members=(0, 1, 2), restart_after=later(30))
    first = run_plan(make_elastic_job(status), idle(0, 3), idle(1, 3), make_pod(2))
    waiting = run_plan(make_elastic_job(first.status), idle(0, 3), idle(1, 3), make_pod(2), now=later(20))
    assert waiting.status.incarnation == 3 and waiting.requeue_at == later(30)


def test_scale_down_shrinks_immediately() -> None:
    job = make_elastic_job(running(1, members=(0, 1, 2)), workers=2)
    pods = active(0), active(1), active(2)
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members, first.status.recoveries) == (2, (0, 1), 0)
    second = run_plan(replace(job, status=first.status), *pods)
    assert set(get_assignments(second)) == {"uid-0", "uid-1", "uid-2"}
    third = run_plan(replace(job, status=second.status), active(0), active(1), idle(2, 2))
    assert DeletePod("mnist-2", "uid-2") in third.actions


def test_removed_member_becomes_standby() -> None:
    job = make_elastic_job(starting(2, members=(0, 1)), workers=2, standby=1)
    decision = run_plan(job, active(0), active(1), active(2))
    assert get_assignments(decision)["uid-2"].membership is None
    assert not [a for a in decision.actions if isinstance(a, DeletePod)]


def test_scale_up_creates_pod_then_grows() -> None:
    job = make_elastic_job(running(1, members=(0, 1, 2)), workers=4)
    group = active(0, step=1), active(1, step=1), active(2, step=1)
    assert created_indices(run_plan(job, *group)) == [3]
    assert run_plan(job, *group, idle(3, 1), now=GROW_TIME).status.members == (0, 1, 2, 3)


def test_shrunk_group_grows_without_elastic_spec() -> None:
    job = make_job(status=running(2, members=(0, 2)))
    assert run_plan(job, active(0, 2, step=1), idle(1, 2), active(2, 2, step=1), now=GROW_TIME).status.members == (
        0,
        2,
        1,
    )


def test_shrunk_group_succeeds() -> None:
    decision = run_plan(small(), done(0, 2), idle(1, 2), done(2, 2))
    assert decision.status.state == "Succeeded" and "both workers finished" in decision.reason


def test_partitioned_node_shrinks_group() -> None:
    peer = replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK)
    silent = active(1, connected=False, silent=11.0)
    decision = run_plan(make_elastic_job(running()), crashed(0, failure=peer), silent, active(2))
    assert (decision.status.members, decision.status.replacing, decision.status.attempts) == ((0, 2), ("uid-1",), 0)


def test_resume_restores_desired_size() -> None:
    job = make_elastic_job(running(2, members=(0, 2)), suspend=True)
    resumed = run_plan(make_elastic_job(run_plan(job).status))
    assert resumed.status.members == (0, 1, 2)
