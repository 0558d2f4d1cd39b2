"""Tests standbys: how they wait, how they replace lost members, and that their own failures are harmless."""

from __future__ import annotations

from dataclasses import replace

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import DeletePod
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import CleanPodPolicy, Job, Pod, Recovery, Status
from disttrain_operator.core.warnings import find_warning
from support.snapshots import (
    NOW,
    active,
    condition,
    crashed,
    created_indices,
    dead,
    done,
    failed,
    get_assignments,
    idle,
    later,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    warning,
)


def make_standby_job(status: Status | None = None, standby: int = 1, **spec: object) -> Job:
    return make_job(workers=3, standby=standby, status=status, **spec)


def deleted(decision):
    return [a.name for a in decision.actions if isinstance(a, DeletePod)]


def with_uid(pod: Pod, uid: str) -> Pod:
    return replace(pod, uid=uid)


def test_first_incarnation_sets_members_and_creates_standbys() -> None:
    first = run_plan(make_standby_job())
    assert first.status.members == (0, 1, 2)
    assert created_indices(run_plan(make_standby_job(first.status))) == [0, 1, 2, 3]


def test_group_starts_without_standbys_and_they_get_no_rank() -> None:
    without = run_plan(make_standby_job(starting()), idle(0), idle(1), idle(2), make_pod(3))
    assert (
        all(a.membership is not None for a in get_assignments(without).values()) and len(get_assignments(without)) == 3
    )
    decision = run_plan(make_standby_job(starting()), idle(0), idle(1), idle(2), idle(3))
    assert [get_assignments(decision)[f"uid-{i}"].group_rank for i in range(3)] == [0, 1, 2]
    assert (get_assignments(decision)["uid-3"].membership, get_assignments(decision)["uid-3"].group_rank) == (
        None,
        None,
    )
    assert {a.membership.workers for a in get_assignments(decision).values() if a.membership} == {3}


def test_standby_is_counted_separately_and_causes_no_changes() -> None:
    pods = (active(0), active(1), active(2), idle(3, 1))
    first = run_plan(make_standby_job(starting()), *pods)
    counts = first.status.workers
    assert (counts.desired, counts.ready, counts.standby) == (3, 3, 1)
    assert not first.status.warnings
    again = run_plan(make_standby_job(first.status), *pods, now=later(60))
    assert (again.status, again.actions, again.events) == (first.status, (), ())


def test_no_standby_status_without_standbys() -> None:
    decision = run_plan(make_job(status=starting()), active(0), active(1), active(2))
    assert decision.status.workers.standby is None and find_warning(decision.status, WarningType.STANDBY) is None


def test_standby_is_promoted_with_next_incarnation() -> None:
    job = make_standby_job(running(), standby=2)
    pods = (active(0), dead(1), active(2), idle(3, 1), idle(4, 1))
    first = run_plan(job, *pods)
    assert (first.status.incarnation, first.status.members, first.actions) == (2, (0, 3, 2), ())
    assert "standby mnist-3 takes the place of mnist-1" in first.reason
    second = run_plan(replace(job, status=first.status), *pods)
    assert {
        uid: (a.group_rank, a.membership and a.membership.workers) for uid, a in get_assignments(second).items()
    } == {
        "uid-0": (0, 3),
        "uid-3": (1, 3),
        "uid-2": (2, 3),
        "uid-4": (None, None),
    }
    assert deleted(second) == ["mnist-1"]


def test_pod_with_hardware_fault_is_replaced_by_standby() -> None:
    job, lost = make_standby_job(running()), failed("GPU has fallen off the bus", FailureClass.HARDWARE, rank=1)
    first = run_plan(job, active(0), crashed(1, 1, lost, node="bad"), active(2), idle(3, 1))
    second = run_plan(replace(job, status=first.status), idle(0, 2), idle(1, 2, node="bad"), idle(2, 2), idle(3, 2))
    assert (second.status.members, second.status.replacing) == ((0, 3, 2), ("uid-1",))
    assert "pod mnist-1 is moved off node bad" in first.reason


def test_pod_that_fails_again_after_progress_is_retained() -> None:
    before = Recovery(
        incarnation=1, cause="bad", failure_class=FailureClass.CODE, failed_at=NOW, pod="mnist-1", recover_seconds=1.0
    )
    job = make_standby_job(running(2, last_recovery=before))
    assert run_plan(job, active(0, 2), crashed(1, 2), active(2, 2), idle(3, 2)).status.members == (0, 1, 2)


def test_new_standby_reuses_lost_pod_name() -> None:
    job = make_standby_job(running(2, members=(0, 3, 2)))
    decision = run_plan(job, active(0, 2), active(2, 2), active(3, 2))
    assert created_indices(decision) == [1] and decision.status.incarnation == 2
    with_it = run_plan(job, active(0, 2), active(2, 2), active(3, 2), idle(1))
    assert get_assignments(with_it)["uid-1"].membership is None and with_it.status.workers.standby == 1


def test_master_is_the_pod_with_group_rank_zero() -> None:
    decision = run_plan(make_standby_job(starting(2, members=(3, 1, 2))), idle(0), idle(1, 1), idle(2, 1), idle(3, 1))
    assert get_assignments(decision)["uid-3"].membership.master_addr == "198.18.0.4"
    assert get_assignments(decision)["uid-3"].group_rank == 0 and get_assignments(decision)["uid-0"].membership is None


def test_progress_comes_from_group_rank_zero() -> None:
    pods = active(0, 2, step=99), active(1, 2, step=6), active(2, 2), active(3, 2, step=7)
    assert run_plan(make_standby_job(running(2, members=(3, 1, 2))), *pods).status.progress.step == 7


def test_standby_replaces_deleted_pod() -> None:
    decision = run_plan(make_standby_job(running()), active(0), active(2), idle(3, 1))
    assert decision.status.members == (0, 3, 2) and decision.status.attempts == 0


def test_rank_failure_does_not_use_standby() -> None:
    decision = run_plan(make_standby_job(running()), active(0), crashed(1), active(2), idle(3, 1))
    assert (decision.status.incarnation, decision.status.members) == (2, (0, 1, 2))


NOT_READY = {
    "its agent has not connected": make_pod(3),
    "its stream is lost": idle(3, 1, connected=False),
    "it is being deleted": idle(3, 1, deleting=True),
    "it is dead": dead(3),
    "it has another number of processes": make_pod(3, make_report(1, AgentState.IDLE, processes=8)),
}


@pytest.mark.parametrize("standby", NOT_READY.values(), ids=NOT_READY.keys())
def test_member_is_recreated_without_ready_standby(standby: Pod) -> None:
    job = make_standby_job(running())
    first = run_plan(job, active(0), dead(1), active(2), standby)
    assert (first.status.incarnation, first.status.members) == (2, (0, 1, 2))
    assert 1 in created_indices(run_plan(replace(job, status=first.status), active(0), active(2), standby))


def test_two_lost_pods_and_one_standby() -> None:
    decision = run_plan(make_standby_job(running()), dead(0), dead(1), active(2), idle(3, 1))
    assert decision.status.members == (3, 1, 2) and set(decision.status.replacing) == {"uid-0", "uid-1"}


def test_standby_replaces_pod_on_lost_node() -> None:
    peer = crashed(0, failure=replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK))
    silent = active(1, connected=False, silent=11.0)
    decision = run_plan(make_standby_job(running()), peer, silent, active(2), idle(3, 1))
    assert decision.status.members == (0, 3, 2) and decision.status.replacing == ("uid-1",)


def test_replacing_survives_next_failure() -> None:
    partitioned = active(1, connected=False, silent=60.0)
    job = make_standby_job(running(2, members=(0, 3, 2), replacing=("uid-1",)))
    decision = run_plan(job, active(0, 2), partitioned, dead(2), active(3, 2))
    assert decision.status.replacing == ("uid-1", "uid-2")


def test_standby_replaces_finished_member_on_restart() -> None:
    job = make_standby_job(running())
    first = run_plan(job, done(0), crashed(1), active(2), idle(3, 1))
    assert first.status.members == (3, 1, 2) and first.status.replacing == ("uid-0",)
    second = run_plan(replace(job, status=first.status), done(0), crashed(1), active(2), idle(3, 1))
    assert second.status.standby_failures is None and deleted(second) == ["mnist-0"]


def test_failed_standby_is_recreated_without_restart_or_charge() -> None:
    job, group = make_standby_job(running()), (active(0), active(1), active(2))
    first = run_plan(job, *group, dead(3, 137, "OOMKilled"))
    assert (first.status.incarnation, first.status.attempts, first.status.recoveries) == (1, 0, 0)
    assert first.status.replacing == ("uid-3",) and first.requeue_at == NOW
    second = run_plan(replace(job, status=first.status), *group, dead(3, 137, "OOMKilled"))
    assert deleted(second) == ["mnist-3"] and second.status.standby_failures.failures == 1
    third = run_plan(replace(job, status=second.status), *group)
    assert created_indices(third) == [3], "the first failure has no back-off"
    failing = warning(third, WarningType.STANDBY)
    assert failing.reason == "StandbyFailing" and "lack of memory" in failing.message
    assert third.status.state == "Running"


def test_failing_standby_backs_off_exponentially() -> None:
    job, group = make_standby_job(running()), (active(0, step=1), active(1), active(2))
    waits, status, now = [], job.status, NOW
    for n in range(8):
        status = run_plan(replace(job, status=status), *group, with_uid(dead(3), f"u{n}"), now=now).status
        delayed = run_plan(replace(job, status=status), *group, now=now)
        waits.append(0 if created_indices(delayed) else (delayed.requeue_at - now).total_seconds())
        now = delayed.requeue_at or now
        assert created_indices(run_plan(replace(job, status=delayed.status), *group, now=now)) == [3]
        status = delayed.status
    assert waits == [0, 10, 20, 40, 80, 160, 300, 300]
    after_quiet = run_plan(replace(job, status=status), *group, with_uid(dead(3), "last"), now=now + (now - NOW))
    assert after_quiet.status.standby_failures.failures == 1


def test_standby_backoff_does_not_delay_members() -> None:
    failures = run_plan(make_standby_job(running()), active(0), active(1), active(2), dead(3)).status.standby_failures
    delayed = replace(failures, failures=5)
    decision = run_plan(make_standby_job(starting(2, standby_failures=delayed)), idle(0, 1), idle(2, 1), now=later(1))
    assert created_indices(decision) == [1]


def test_blocked_standby_affects_only_standby_warning() -> None:
    stuck = make_pod(3, waiting=("Unschedulable", "0/3 nodes are available: insufficient nvidia.com/gpu"))
    decision = run_plan(make_standby_job(running()), active(0), active(1), active(2), stuck)
    assert condition(decision, ConditionType.WORKERS_READY).status == "True"
    assert warning(decision, WarningType.STANDBY).reason == "Unschedulable"
    foreign = run_plan(make_standby_job(running()), active(0), active(1), active(2), replace(make_pod(3), foreign=True))
    assert warning(foreign, WarningType.STANDBY).reason == "NameConflict" and created_indices(foreign) == []


def test_secondary_failure_does_not_wait_for_silent_standby() -> None:
    secondary = crashed(
        0, failure=replace(crashed(0).report.failure, failure_class=FailureClass.NETWORK, seconds_ago=2.0)
    )
    decision = run_plan(
        make_standby_job(running()), secondary, active(1), active(2), idle(3, 1, connected=False, silent=99)
    )
    assert decision.status.incarnation == 2 and decision.status.replacing == ()


def test_success_ignores_standbys_and_deletes_them() -> None:
    job = make_standby_job(running(2, members=(0, 3, 2)))
    pods = done(0, 2), idle(1, 2), done(2, 2), done(3, 2)
    finished = run_plan(job, *pods)
    assert finished.status.state == "Succeeded"
    assert run_plan(replace(job, status=finished.status), *pods).actions == (DeletePod("mnist-1", "uid-1"),)


def test_clean_pod_policy_applies_to_standbys() -> None:
    pods = done(0), done(1), done(2), idle(3, 1)
    for policy, names in ((CleanPodPolicy.ALL, {f"mnist-{i}" for i in range(4)}), (CleanPodPolicy.NONE, set())):
        job = make_standby_job(running(), clean_pod_policy=policy)
        decision = run_plan(replace(job, status=run_plan(job, *pods).status), *pods)
        assert set(deleted(decision)) == names
        if policy is CleanPodPolicy.NONE:
            assert get_assignments(decision)["uid-3"].stop == "the job has finished"


def test_failed_job_keeps_failed_pod_and_deletes_standby() -> None:
    job = make_standby_job(running(), max_failures=0)
    pods = active(0), dead(1, 1), active(2), idle(3, 1)
    decision = run_plan(replace(job, status=run_plan(job, *pods).status), *pods)
    assert deleted(decision) == ["mnist-3"] and set(get_assignments(decision)) == {"uid-0", "uid-2"}


def test_promoted_standby_on_lost_node_is_replaced() -> None:
    job = make_standby_job(starting(2, members=(0, 3, 2)), standby=2)
    decision = run_plan(job, idle(0, 2), idle(2, 2), idle(3, 1, connected=False, silent=10.0), idle(4, 2))
    assert (decision.status.members, decision.status.replacing) == ((0, 4, 2), ("uid-3",))


def test_no_standby_warning_after_finish_or_suspend() -> None:
    job, pods = make_standby_job(running()), (active(0), active(1), active(2), idle(3, 1))
    ready = run_plan(job, *pods).status
    finished = run_plan(replace(job, status=ready), done(0), done(1), done(2), idle(3, 1))
    suspended = run_plan(make_standby_job(ready, suspend=True))
    for decision in (finished, suspended):
        assert not decision.status.warnings


def test_suspend_deletes_standbys_and_resume_resets_members() -> None:
    job = make_standby_job(running(2, members=(0, 3, 2)), suspend=True)
    first = run_plan(job, active(0, 2), idle(1, 2), active(2, 2), active(3, 2))
    assert len(deleted(first)) == 4
    resumed = run_plan(make_standby_job(run_plan(replace(job, status=first.status)).status))
    assert (resumed.status.incarnation, resumed.status.members) == (3, (0, 1, 2))


def test_standby_count_can_change_while_running() -> None:
    group = active(0), active(1), active(2)
    assert created_indices(run_plan(make_standby_job(running(), standby=2), *group, idle(3, 1))) == [4]
    fewer = run_plan(make_standby_job(running(), standby=0), *group, idle(3, 1))
    assert deleted(fewer) == ["mnist-3"] and fewer.status.incarnation == 1
    promoted = run_plan(
        make_standby_job(running(2, members=(0, 3, 2)), standby=0), active(0, 2), idle(1, 2), active(2, 2), active(3, 2)
    )
    assert deleted(promoted) == ["mnist-1"], "a member stays regardless of its index"


def test_status_without_members_uses_default_order() -> None:
    decision = run_plan(make_standby_job(running()), active(0), active(1), active(2), idle(3, 1))
    assert decision.status.members == () and decision.status.workers.ready == 3
