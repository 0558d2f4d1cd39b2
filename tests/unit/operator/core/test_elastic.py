"""A group that may become smaller: it goes on at once, and grows again when it is worth it."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Progress, Restore
from disttrain_operator.core import elastic
from disttrain_operator.core.actions import DeletePod
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.goodput import TimeBucket
from disttrain_operator.core.model import Job, Recovery, StandbyFailures, Status
from support.snapshots import (
    NOW,
    a_checkpoint,
    a_report,
    at_work,
    condition,
    crashed,
    dead,
    done,
    failed,
    idle,
    later,
    made,
    make_job,
    make_pod,
    run_plan,
    running,
    starting,
    told,
)  # fmt: skip

SETTLED, LONG_SETTLED = (later(t / timedelta(seconds=1)) for t in (elastic.GROW_AFTER, elastic.GROW_PARTLY_AFTER))


def an_elastic_job(status: Status | None = None, workers: int = 3, least: int = 2, **spec: object) -> Job:
    return make_job(workers=workers, min_workers=least, status=status, **spec)


def small() -> Job:
    """Three are wanted, two train."""
    return an_elastic_job(running(2, members=(0, 2)))


def test_without_a_standby_the_group_goes_on_smaller_in_the_write_that_charges_the_loss() -> None:
    job, pods = an_elastic_job(running()), (at_work(0), dead(1), at_work(2))
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members, first.status.attempts) == (2, (0, 2), 1)
    assert "the group goes on with 2 of 3 workers" in first.reason
    second = run_plan(replace(job, status=first.status), *pods)
    assert {uid: (a.group_rank, a.membership.workers) for uid, a in told(second).items()} == {
        "uid-0": (0, 2),
        "uid-2": (1, 2),
    }
    assert not any(a.planned for a in told(second).values())
    assert [a.name for a in second.actions if isinstance(a, DeletePod)] == ["mnist-1"]
    assert made(run_plan(replace(job, status=second.status), at_work(0, 2), at_work(2, 2))) == [1]


def test_a_small_group_that_trains_is_running_and_says_why_it_is_small() -> None:
    stuck = make_pod(1, waiting=("Unschedulable", "no node has room"))
    answer = run_plan(an_elastic_job(starting(2, members=(0, 2))), at_work(0, 2), at_work(2, 2), stuck)
    assert answer.status.state == "Running"
    ready = condition(answer, ConditionType.WORKERS_READY)
    assert (ready.status, ready.reason) == ("False", "Shrunk")
    assert ready.message == "the group goes on with 2 of 3 workers until more are ready (spec.elastic); pod mnist-1: no node has room"  # fmt: skip
    assert (answer.status.workers.desired, answer.status.workers.ready) == (3, 2)


def test_a_pod_that_has_just_come_is_given_time_to_build_its_ranks_before_the_group_grows() -> None:
    new = idle(1)
    assert new.agent is not None
    pods = at_work(0, 2, step=1), at_work(2, 2, step=1), replace(new, agent=replace(new.agent, known_seconds=1.0))
    first = run_plan(small(), *pods, now=LONG_SETTLED)
    assert first.status.incarnation == 2 and first.requeue_at == LONG_SETTLED + timedelta(seconds=9)


def test_a_standby_that_is_ready_takes_the_place_of_a_pod_that_does_not_come() -> None:
    """Two nodes were lost, and one came back: the scheduler has given it to the pod without a seat."""
    job = make_job(standby=1, status=starting(2, members=(0, 3, 2)))
    pods = idle(0, 2), idle(3, 2), make_pod(2, waiting=("Unschedulable", "no node has room")), idle(1)
    first = run_plan(job, *pods)
    assert first.status.members == (0, 3, 2)
    second = run_plan(replace(job, status=first.status), *pods, now=SETTLED)
    assert (second.status.incarnation, second.status.members) == (3, (0, 3, 1))
    assert "standby mnist-1 takes the place of mnist-2" in second.reason


def test_a_pod_that_somebodys_finalizer_keeps_is_not_waited_for() -> None:
    """Kueue's goes when the successor is there, and that cannot have the name."""
    kept = dead(1, deleting=True, has_finalizers=True, lost="pod mnist-1 was deleted")
    job = make_job(status=starting(2, replacing=("uid-1",)))
    pods = idle(0, 2), kept, idle(2, 2)
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members) == (3, (0, 3, 2))
    assert made(run_plan(replace(job, status=first.status), *pods)) == [3]


def test_a_last_save_of_pods_that_all_go_is_waited_for() -> None:
    """The others, who have no state, would begin at the last checkpoint and shut it out."""
    job, rest = an_elastic_job(running(members=(0, 3)), workers=4), (idle(1, 1), idle(2, 1))
    gone = dead(3, 143, deleting=True)
    assert run_plan(job, at_work(0, deleting=True), gone, *rest).status.incarnation == 1
    assert run_plan(job, dead(0, 143, deleting=True), gone, *rest).status.members == (1, 2)
    assert run_plan(job, at_work(0), gone, *rest).status.incarnation == 2, "who stays has the state"
    given_up = at_work(0, deleting=True, lost="its node does not say that it is gone")
    assert run_plan(job, given_up, gone, *rest).status.incarnation == 2, "nobody waits for ever"


def test_behind_a_suspend_that_is_taken_back_at_once_the_last_save_is_waited_for() -> None:
    job = an_elastic_job(starting(2, replacing=("old",)), workers=3)
    saves = at_work(0, deleting=True, uid="old")
    first = run_plan(job, saves, idle(1, 2), idle(2, 2))
    job = replace(job, status=first.status)
    assert run_plan(job, saves, idle(1, 2), idle(2, 2), now=later(30)).status.incarnation == 2
    assert run_plan(job, idle(1, 2), idle(2, 2), now=later(30)).status.members == (1, 2)


def test_a_group_that_is_made_smaller_keeps_those_who_are_there() -> None:
    """The others' node is gone, and with it their state."""
    job = an_elastic_job(starting(2, members=(0, 1)), workers=1, least=1)
    assert run_plan(job, make_pod(0, waiting=("Unschedulable", "")), idle(1, 2)).status.members == (1,)


def test_nobody_waits_for_the_last_save_of_a_drained_pod_whose_state_others_have() -> None:
    """It was rank 0, which writes the checkpoints: a large one takes all of its grace period."""
    peer = failed("rank 0 was told to stop", FailureClass.NETWORK, code=143, ago=0.3)
    pods = at_work(0, deleting=True, disrupted="drained"), crashed(1, failure=peer), crashed(2, failure=peer)
    smaller = run_plan(an_elastic_job(running()), *pods).status
    assert (smaller.members, smaller.attempts, smaller.last_recovery.cause) == ((1, 2), 0, "drained")
    assert run_plan(make_job(standby=1, status=running()), *pods, idle(3, 1)).status.members == (3, 1, 2)
    also = replace(pods[1], deleting=True)
    drained = run_plan(an_elastic_job(running(), least=1), pods[0], also, pods[2]).status
    assert (drained.members, drained.attempts, drained.last_recovery.cause) == ((2,), 0, "drained"), (
        "not who only noticed it"
    )
    assert run_plan(make_job(status=running()), *pods).status.incarnation == 1, (
        "its name is not free before it has ended"
    )
    assert run_plan(an_elastic_job(running(), resize_needs_checkpoint=True), *pods).status.incarnation == 1, (
        "it has a part of its own"
    )


def test_a_standby_is_better_than_a_smaller_group() -> None:
    answer = run_plan(an_elastic_job(running(), standby=1), at_work(0), dead(1), at_work(2), idle(3, 1))
    assert answer.status.members == (0, 3, 2)


def test_one_standby_and_two_losses() -> None:
    answer = run_plan(an_elastic_job(running(), standby=1), dead(0), dead(1), at_work(2), idle(3, 1))
    assert answer.status.members == (3, 2)


def test_below_the_minimum_the_seats_wait_for_their_pods() -> None:
    answer = run_plan(an_elastic_job(running()), dead(0), dead(1), at_work(2))
    assert answer.status.members == (0, 1, 2) and answer.status.incarnation == 2


def test_then_the_first_pod_that_is_back_is_enough() -> None:
    lost = run_plan(an_elastic_job(running()), dead(0), dead(1), at_work(2)).status
    job = an_elastic_job(run_plan(an_elastic_job(lost), crashed(2), now=later(1)).status)
    back = run_plan(job, idle(1), idle(2, 1), now=later(12))
    assert (back.status.members, back.status.incarnation, back.status.recoveries) == ((1, 2), 3, 1)


def test_a_member_whose_stream_was_cut_a_moment_ago_is_counted_upon() -> None:
    cut = at_work(2, connected=False, silent=1.0)
    answer = run_plan(an_elastic_job(running(), least=1), at_work(0), crashed(1), cut)
    assert answer.status.members == (0, 1, 2)
    job = an_elastic_job(starting(2, members=(0, 1, 2)), least=1)
    first = run_plan(job, idle(0, 2), idle(1, 2), at_work(2, connected=False, silent=2.0))
    assert first.status.incarnation == 2 and first.requeue_at == later(5)
    cut = at_work(2, connected=False, silent=3.0)
    again = run_plan(replace(job, status=first.status), idle(0, 2), idle(1, 2), cut, now=later(30))
    assert again.status.incarnation == 2 and again.requeue_at == later(34)
    silent = at_work(2, connected=False, silent=7.0)
    then = run_plan(replace(job, status=first.status), idle(0, 2), idle(1, 2), silent, now=later(8))
    assert then.status.members == (0, 1) and then.status.replacing == ("uid-2",)


def test_a_member_that_has_been_silent_for_long_loses_its_seat_at_a_restart_and_is_made_again() -> None:
    silent = at_work(2, connected=False, silent=60.0)
    answer = run_plan(an_elastic_job(running()), at_work(0), crashed(1), silent)
    assert answer.status.members == (0, 1) and answer.status.replacing == ("uid-2",)


def stages_of_two(status: Status | None = None, workers: int = 4, **spec: object) -> Job:
    """Pods 0 and 1 have a pipeline together, and so have 2 and 3."""
    return an_elastic_job(status, workers=workers, least=1, ranks_per_replica=2, **spec)


@pytest.mark.parametrize("victim", [0, 1])
def test_where_two_workers_hold_a_model_both_leave_and_the_one_that_lives_waits(victim: int) -> None:
    other = 1 - victim
    lost = run_plan(stages_of_two(running()), dead(victim), at_work(other), at_work(2), at_work(3))
    assert lost.status.members == (2, 3)
    assert "the group goes on with 2 of 4 workers" in lost.reason
    job = stages_of_two(lost.status)
    orders = told(run_plan(job, at_work(other), at_work(2), at_work(3)))
    assert orders[f"uid-{other}"].membership is None and orders["uid-2"].membership.workers == 2


def test_workers_that_are_stages_leave_together_however_many_ranks_they_have() -> None:
    job = stages_of_two(running(), processes=2, workers_per_replica=2)
    assert run_plan(job, dead(0), at_work(1), at_work(2), at_work(3)).status.members == (2, 3)


def test_of_broken_replicas_those_stay_who_have_all_parts_together() -> None:
    """Three stages, two replicas; one has lost its second stage, the other one its third."""
    job = an_elastic_job(running(), workers=6, least=1, ranks_per_replica=3)
    assert run_plan(job, at_work(0), dead(1), at_work(2), at_work(3), at_work(4), dead(5)).status.members == (0, 4, 2)


def test_a_replica_whose_rank_has_just_died_is_not_whole_though_its_pods_are_there() -> None:
    """Pod 0 has the only first stage that is left."""
    died = Recovery(incarnation=1, cause="", failure_class=FailureClass.SIGNAL, failed_at=NOW, pod="mnist-2")
    job = stages_of_two(starting(2, last_recovery=died))
    assert run_plan(job, idle(0, 2), dead(1), idle(2, 2), idle(3, 2)).status.members == (0, 3)
    again = replace(died, restored_step=7)
    job = stages_of_two(running(2, last_recovery=again))
    assert run_plan(job, at_work(0, 2), dead(1), at_work(2, 2), at_work(3, 2)).status.members == (2, 3)


def test_a_lost_worker_of_the_only_replica_is_waited_for() -> None:
    assert run_plan(stages_of_two(running(), workers=2), dead(0), at_work(1)).status.members == (0, 1)


def test_a_replica_comes_back_when_it_is_whole() -> None:
    small = stages_of_two(running(2, members=(1, 2)))
    pods = at_work(1, 2, step=1), at_work(2, 2, step=1), idle(3, 2)
    assert run_plan(small, *pods, now=LONG_SETTLED).status.incarnation == 2
    assert run_plan(small, *pods, idle(0, 2), now=SETTLED).status.members == (1, 2, 0, 3)


def test_a_group_that_gathers_begins_with_whole_replicas() -> None:
    job = stages_of_two(starting(1, members=(0, 1, 2, 3)))
    first = run_plan(job, idle(0), idle(1), idle(2))
    begun = run_plan(replace(job, status=first.status), idle(0), idle(1), idle(2), now=later(11))
    assert begun.status.members == (0, 1)


@pytest.mark.parametrize(("processes", "left"), [(2, (1, 2, 3)), (4, (1, 2, 3)), (1, (2, 3))])
def test_a_worker_with_a_whole_model_comes_and_goes_alone(processes: int, left: tuple[int, ...]) -> None:
    job = stages_of_two(running(), processes=processes)
    assert run_plan(job, dead(0), at_work(1), at_work(2), at_work(3)).status.members == left


def test_at_the_start_stragglers_are_waited_for_since_the_last_pod_has_come() -> None:
    """All have pulled the image for 40 s."""
    first = run_plan(an_elastic_job(starting()), make_pod(0), make_pod(1), make_pod(2))
    here = [replace(p, agent=replace(p.agent, known_seconds=s)) for p, s in ((idle(0), 3.0), (idle(1), 1.0)) if p.agent]
    waits = run_plan(an_elastic_job(first.status), *here, make_pod(2), now=later(40))
    assert (waits.status.incarnation, waits.requeue_at) == (1, later(49))
    assert run_plan(an_elastic_job(first.status), idle(0), idle(1), make_pod(2), now=later(49)).status.members == (0, 1)
    one_by_one = [
        replace(p, agent=replace(p.agent, known_seconds=s)) for p, s in ((idle(0), 61.0), (idle(1), 1.0)) if p.agent
    ]
    assert run_plan(an_elastic_job(first.status), *one_by_one, make_pod(2), now=later(70)).status.members == (0, 1)


def test_a_failed_process_does_not_make_the_group_smaller() -> None:
    assert run_plan(an_elastic_job(running()), at_work(0), crashed(1), at_work(2)).status.members == (0, 1, 2)


def test_the_group_grows_when_all_are_back_and_it_has_run_for_a_while() -> None:
    pods = at_work(0, 2, step=1), idle(1, 2), at_work(2, 2, step=1)
    early = run_plan(small(), *pods, now=later(3))
    assert (early.status.incarnation, early.requeue_at, early.actions) == (2, SETTLED, ())
    grown = run_plan(small(), *pods, now=SETTLED)
    assert (grown.status.incarnation, grown.status.members, grown.actions) == (3, (0, 2, 1), ())
    assert grown.status.state == "Resizing" and [e.reason for e in grown.events if not e.warning] == ["Resized"]
    after = run_plan(replace(small(), status=grown.status), *pods, now=SETTLED)
    assert [(a.group_rank, a.membership.workers) for a in told(after).values()] == [(0, 3), (1, 3), (2, 3)]
    assert all(a.planned for a in told(after).values()), "nobody failed: programs have time to checkpoint"


def test_a_command_that_grows_after_hours_has_not_missed_its_startup_deadline() -> None:
    job = replace(small(), spec=replace(small().spec, reports_steps=False, startup_deadline=timedelta(minutes=10)))
    pods = at_work(0, 2), idle(1, 2), at_work(2, 2)
    grown = run_plan(job, *pods, now=later(20_000))
    assert grown.status.state == "Resizing"
    assert run_plan(replace(job, status=grown.status), *pods, now=later(20_001)).status.state != "Failed"


def test_a_group_that_has_made_no_step_is_not_broken_off_to_grow() -> None:
    """It builds, or reads gigabytes of state, and would begin that anew with each node that comes."""
    pods = at_work(0, 2), idle(1, 2), at_work(2, 2)
    assert run_plan(small(), *pods, now=later(3600)).status.incarnation == 2


@pytest.mark.parametrize("how", ["grow", "shrink"])
def test_ranks_that_meet_seldom_are_resized_right_behind_a_meeting(how: str) -> None:
    """Else all would make the steps since then again, though nobody has failed."""
    here = running(2, members=(0, 2) if how == "grow" else (0, 1, 2), progress=Progress(step=500))
    job = an_elastic_job(here, workers=3 if how == "grow" else 2, syncs_periodically=True)
    others = idle(1, 2) if how == "grow" else at_work(1, 2), at_work(2, 2)
    assert run_plan(job, at_work(0, 2, step=500), *others, now=later(3600)).status.incarnation == 2
    assert run_plan(job, at_work(0, 2, step=1000), *others, now=later(3600)).status.incarnation == 3


def test_a_standby_that_has_had_time_to_build_comes_before_one_that_has_not() -> None:
    fresh = idle(1, 1)
    assert fresh.agent is not None
    pods = at_work(0), replace(fresh, agent=replace(fresh.agent, known_seconds=1.0)), dead(2), idle(3, 1)
    assert run_plan(make_job(standby=2, status=running(members=(0, 2)), workers=2), *pods).status.members == (0, 3)


def test_a_resumed_job_waits_for_stragglers_as_a_new_one_does() -> None:
    """Its workers were not ready for as long as it was suspended."""
    job = an_elastic_job(running(progress=Progress(step=9)), suspend=True)
    rested = run_plan(an_elastic_job(run_plan(job).status, suspend=True)).status
    resumed = run_plan(an_elastic_job(rested), now=later(10**6)).status
    here = [replace(p, agent=replace(p.agent, known_seconds=1.0)) for p in (idle(0, 2), idle(1, 2)) if p.agent]
    first = run_plan(an_elastic_job(resumed), *here, make_pod(2), now=later(10**6 + 20))
    assert first.status.incarnation == resumed.incarnation and first.requeue_at is not None


def test_a_resize_is_no_failure_and_no_recovery() -> None:
    pods = at_work(0, 2, step=9), idle(1, 2), at_work(2, 2)
    before, after = small().status, run_plan(small(), *pods, now=SETTLED).status
    for what in ("attempts", "charges", "recoveries", "last_recovery", "without_progress", "charged_step"):
        assert getattr(after, what) == getattr(before, what)
    assert after.goodput.current is TimeBucket.STARTING


def test_a_model_that_is_cut_over_all_ranks_grows_right_behind_a_commit() -> None:
    """With another number of parts all go back to the newest checkpoint."""
    job = an_elastic_job(running(2, members=(0, 2), checkpoint=a_checkpoint(40)), resize_needs_checkpoint=True)
    others = idle(1, 2), at_work(2, 2)
    assert run_plan(job, at_work(0, 2, step=59), *others, now=later(3600)).status.incarnation == 2
    saved = make_pod(0, a_report(2, step=61, checkpoint=a_checkpoint(60, 2)))
    assert run_plan(job, saved, *others, now=later(3)).status.incarnation == 2
    assert run_plan(job, saved, *others, now=SETTLED).status.members == (0, 2, 1)


def test_a_model_that_is_cut_over_all_ranks_shrinks_right_behind_a_commit_too() -> None:
    """Nobody hurries somebody who lowers spec.workers."""
    job = an_elastic_job(running(2, members=(0, 1, 2), checkpoint=a_checkpoint(40)), resize_needs_checkpoint=True, workers=2)
    others = at_work(1, 2), at_work(2, 2)
    assert run_plan(job, at_work(0, 2, step=59), *others, now=later(3600)).status.members == (0, 1, 2)
    saved = make_pod(0, a_report(2, step=61, checkpoint=a_checkpoint(60, 2)))
    assert run_plan(job, saved, *others, now=later(3600)).status.members == (0, 1)


def test_what_a_resize_makes_the_group_run_again_is_said_and_is_not_productive() -> None:
    """Told to stop at step 63, it goes on from the checkpoint of step 60."""
    job = an_elastic_job(running(2, members=(0, 2), checkpoint=a_checkpoint(40)), resize_needs_checkpoint=True)
    saved = make_pod(0, a_report(2, step=63, checkpoint=a_checkpoint(60, 2)))
    job = replace(job, status=run_plan(job, saved, idle(1, 2), at_work(2, 2), now=SETTLED).status)
    assert (job.status.incarnation, job.status.lost_steps) == (3, None)
    seen = []
    for step in (None, 61, 63, 64, 65):
        first = make_pod(0, a_report(3, step=step, restore=Restore(step=60, source="volume")))
        job = replace(
            job, status=run_plan(job, first, at_work(1, 3), at_work(2, 3), now=later(20 + (step or 60))).status
        )
        seen.append((job.status.lost_steps, job.status.goodput.current))
    assert seen == [(3, TimeBucket.RECOMPUTING)] * 3 + [(3, TimeBucket.PRODUCTIVE)] * 2


def test_a_resize_whose_ranks_hold_their_state_costs_no_step() -> None:
    grown = run_plan(small(), at_work(0, 2, step=9), idle(1, 2), at_work(2, 2), now=SETTLED).status
    first = make_pod(0, a_report(3, step=10, restore=Restore(step=9, source="survivor")))
    after = run_plan(replace(small(), status=grown), first, at_work(1, 3), at_work(2, 3), now=later(20)).status
    assert (after.lost_steps, after.resized_at_step, after.goodput.current) == (None, None, TimeBucket.PRODUCTIVE)


NOT_YET = {
    "a pod that has not called": (at_work(0, 2), make_pod(1), at_work(2, 2)),
    "another number of processes": (
        at_work(0, 2),
        make_pod(1, a_report(2, AgentState.IDLE, processes=8)),
        at_work(2, 2),
    ),
    "a member that cannot be told": (at_work(0, 2), idle(1, 2), at_work(2, 2, connected=False, silent=1.0)),
    "a group that ends": (done(0, 2), idle(1, 2), at_work(2, 2)),
    "a group that says goodbye": (make_pod(0, a_report(2, AgentState.FINISHED)), idle(1, 2), at_work(2, 2)),
}


@pytest.mark.parametrize("pods", NOT_YET.values(), ids=NOT_YET.keys())
def test_it_does_not_grow_for(pods) -> None:
    assert run_plan(small(), *pods, now=later(3600)).status.incarnation == 2


def test_it_does_not_grow_while_the_cause_of_a_failure_is_waited_for() -> None:
    victim = crashed(0, 2, failure=replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK))
    answer = run_plan(small(), victim, idle(1, 2), at_work(2, 2), now=SETTLED)
    assert (answer.status.incarnation, answer.actions) == (2, ())


def test_it_grows_by_as_many_as_are_wanted_and_the_rest_stand_by() -> None:
    job = an_elastic_job(running(2, members=(0, 2)), standby=1)
    answer = run_plan(job, at_work(0, 2, step=1), idle(1, 2), at_work(2, 2, step=1), idle(3, 2), now=SETTLED)
    assert answer.status.members == (0, 2, 1)


def test_it_waits_a_minute_for_the_last_one_and_then_grows_with_those_that_are_there() -> None:
    job = an_elastic_job(running(2, members=(0, 2)), workers=4)
    pods = at_work(0, 2, step=1), idle(1, 2), at_work(2, 2, step=1), make_pod(3)
    assert run_plan(job, *pods, now=SETTLED).requeue_at == LONG_SETTLED
    assert run_plan(job, *pods, now=LONG_SETTLED).status.members == (0, 2, 1)


def test_a_restart_for_another_reason_is_a_free_chance_to_grow() -> None:
    answer = run_plan(small(), at_work(0, 2), idle(1, 2), crashed(2, 2))
    assert answer.status.members == (0, 2, 1) and answer.status.recoveries == 1


def test_a_worker_that_dies_while_it_waits_to_come_back_is_held_back_like_a_standby_and_named() -> None:
    answer = run_plan(small(), at_work(0, 2), dead(1, 137, "OOMKilled"), at_work(2, 2))
    assert (answer.status.incarnation, answer.status.attempts) == (2, 0)
    assert "lack of memory" in condition(answer, ConditionType.WORKERS_READY).message
    trouble = StandbyFailures(failures=4, failed_at=NOW, cause="x")
    held = run_plan(
        replace(small(), status=replace(small().status, standby_failures=trouble)), at_work(0, 2), at_work(2, 2)
    )
    assert made(held) == [] and held.requeue_at == later(40)


def test_while_the_group_is_small_what_is_ready_belongs_to_it_and_not_to_the_standbys() -> None:
    job = an_elastic_job(running(2, members=(0, 2)), standby=1)
    counts = run_plan(job, at_work(0, 2), idle(1, 2), at_work(2, 2), make_pod(3)).status.workers
    assert counts.standby == 0
    assert run_plan(job, at_work(0, 2), idle(1, 2), at_work(2, 2), idle(3, 2)).status.workers.standby == 1


def test_at_the_start_it_waits_for_everybody_but_not_for_ever() -> None:
    first = run_plan(an_elastic_job(starting()), idle(0), idle(1), make_pod(2))
    assert first.status.incarnation == 1 and first.requeue_at == later(10)
    late = run_plan(an_elastic_job(first.status), idle(0), idle(1), make_pod(2), now=later(10))
    assert (late.status.incarnation, late.status.members, late.status.recoveries) == (2, (0, 1), 0)
    rigid = make_job(status=first.status)
    assert run_plan(rigid, idle(0), idle(1), make_pod(2), now=later(3600)).status.incarnation == 1


def test_during_back_off_nobody_gathers() -> None:
    status = starting(3, members=(0, 1, 2), restart_after=later(30))
    first = run_plan(an_elastic_job(status), idle(0, 3), idle(1, 3), make_pod(2))
    held = run_plan(an_elastic_job(first.status), idle(0, 3), idle(1, 3), make_pod(2), now=later(20))
    assert held.status.incarnation == 3 and held.requeue_at == later(30)


def test_fewer_workers_in_the_spec_make_the_group_smaller_at_once() -> None:
    job = an_elastic_job(running(1, members=(0, 1, 2)), workers=2)
    pods = at_work(0), at_work(1), at_work(2)
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members, first.status.recoveries) == (2, (0, 1), 0)
    second = run_plan(replace(job, status=first.status), *pods)
    assert DeletePod("mnist-2", "uid-2") in second.actions and set(told(second)) == {"uid-0", "uid-1"}


def test_with_a_standby_asked_for_the_one_who_leaves_stands_by() -> None:
    job = an_elastic_job(starting(2, members=(0, 1)), workers=2, standby=1)
    answer = run_plan(job, at_work(0), at_work(1), at_work(2))
    assert told(answer)["uid-2"].membership is None
    assert not [a for a in answer.actions if isinstance(a, DeletePod)]


def test_more_workers_in_the_spec_are_made_and_then_taken_in() -> None:
    job = an_elastic_job(running(1, members=(0, 1, 2)), workers=4)
    group = at_work(0, step=1), at_work(1, step=1), at_work(2, step=1)
    assert made(run_plan(job, *group)) == [3]
    assert run_plan(job, *group, idle(3, 1), now=SETTLED).status.members == (0, 1, 2, 3)


def test_a_job_that_is_not_elastic_any_more_still_grows_back() -> None:
    job = make_job(status=running(2, members=(0, 2)))
    assert run_plan(job, at_work(0, 2, step=1), idle(1, 2), at_work(2, 2, step=1), now=SETTLED).status.members == (
        0,
        2,
        1,
    )


def test_a_small_group_ends_when_its_members_have_ended() -> None:
    answer = run_plan(small(), done(0, 2), idle(1, 2), done(2, 2))
    assert answer.status.state == "Succeeded" and "all 2 workers finished" in answer.reason


def test_a_node_that_is_cut_off_makes_the_group_smaller() -> None:
    peer = replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK)
    silent = at_work(1, connected=False, silent=11.0)
    answer = run_plan(an_elastic_job(running()), crashed(0, failure=peer), silent, at_work(2))
    assert (answer.status.members, answer.status.replacing, answer.status.attempts) == ((0, 2), ("uid-1",), 0)


def test_a_resumed_job_is_wanted_whole() -> None:
    job = an_elastic_job(running(2, members=(0, 2)), suspend=True)
    resumed = run_plan(an_elastic_job(run_plan(job).status))
    assert resumed.status.members == (0, 1, 2)
