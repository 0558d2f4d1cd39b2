"""Tests when the next group continues with the state of survivors, and the fallback to the other methods."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Instrumentation, RecoveryMode, RecoveryReport, Restore
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ClaimSpec, Pod, Rule, RuleAction
from support.snapshots import (
    CommandJob,
    condition,
    crashed,
    dead,
    failed,
    get_assignments,
    idle,
    later,
    make_checkpoint,
    make_pod,
    make_report,
)

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
OUTSIDE_TRAINING = replace(LOOP, recovery=RecoveryMode.CHECKPOINT)
SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
KILLED = failed("killed by SIGKILL", FailureClass.SIGNAL, 137, rank=1)
FROM_SURVIVOR = Restore(step=25, source="survivor")


def survivor(index: int, incarnation: int = 1, state: AgentState = AgentState.RUNNING, **fields: Any) -> Pod:
    fields = {"instrumentation": LOOP, "surviving_ranks": 1, **fields}
    fields.setdefault("ranks_with_state", fields["surviving_ranks"])
    return make_pod(index, make_report(incarnation, state, **fields))


def replacement(index: int, incarnation: int = 2) -> Pod:
    """Return a pod whose rank runs the part of the script that precedes training."""
    return make_pod(index, make_report(incarnation, instrumentation=SCRIPT))


def fail_rank_one(**spec: Any) -> CommandJob:
    """Return a job that took 10 s to its first step, and whose rank 1 was killed after step 25."""
    job = CommandJob(**spec)
    others = [survivor(index) for index in range(2, job.job.spec.workers)]
    job.plan(10, survivor(0, step=25), survivor(1), *others)
    job.plan(20, survivor(0, step=25), crashed(1, failure=KILLED), *others)
    return job


def start_joining(**spec: Any) -> CommandJob:
    job = fail_rank_one(**spec)
    others = [survivor(index, 2) for index in range(2, job.job.spec.workers)]
    job.plan(21, survivor(0, 2), replacement(1), *others)
    return job


def assert_fallback(job: CommandJob, why: str) -> None:
    status = job.status
    assert (status.incarnation, status.joins_survivors) == (3, False)
    assert (status.recoveries, status.attempts, job.recovery.failure_class) == (1, 1, FailureClass.SIGNAL)
    assert why in (job.recovery.fallback or "")
    assert job.events[-1].reason == "RecoveryFailed" and why in job.events[-1].message


def test_replacement_joins_survivors() -> None:
    job = fail_rank_one()
    assignments = get_assignments(job.plan(20, survivor(0), crashed(1, failure=KILLED))).values()
    assert [(a.joins_survivors, a.membership and a.membership.joins_survivors) for a in assignments] == [
        (True, True)
    ] * 2
    assert condition(job.plan(21, survivor(0, 2), replacement(1)), ConditionType.RESTARTING).reason == "Restarted"
    assert job.status.instrumentation == LOOP, "a starting replacement does not change it"
    decision = job.plan(22, survivor(0, 2, step=26, restore=FROM_SURVIVOR), survivor(1, 2))
    assert condition(decision, ConditionType.RESTARTING).reason == "Recovered"
    assert (job.recovery.source, job.recovery.lost_steps, job.recovery.recover_seconds) == ("survivor", 0, 2.0)


@pytest.mark.parametrize("attached", [OUTSIDE_TRAINING, SCRIPT, None])
def test_all_ranks_restart_without_survivors(attached: Instrumentation | None) -> None:
    job, pods = CommandJob(), (make_pod(0, make_report(instrumentation=attached)), crashed(1, failure=KILLED))
    job.plan(10, *pods)
    assert [a.joins_survivors for a in get_assignments(job.plan(10, *pods)).values()] == [False, False]


def test_terminating_pod_has_no_survivors() -> None:
    job = CommandJob(workers=3)
    job.plan(10, replace(survivor(0), deleting=True), crashed(1, failure=KILLED), dead(2))
    assert (job.status.incarnation, job.status.joins_survivors) == (2, False)


def test_eviction_does_not_stop_survivors() -> None:
    evicted = replace(survivor(1, surviving_ranks=0, terminating=True), deleting=True)
    assert get_assignments(CommandJob().plan(10, survivor(0), evicted)) == {}
    restarting = survivor(0, surviving_ranks=0, instrumentation=OUTSIDE_TRAINING)
    assert get_assignments(CommandJob().plan(10, restarting, evicted))["uid-0"].stop_ranks


def test_second_failure_keeps_remaining_survivors() -> None:
    job = start_joining(workers=3)
    job.plan(22, survivor(0, 2), replacement(1), crashed(2, 2, replace(KILLED, rank=2)))
    assert (job.status.incarnation, job.status.joins_survivors, job.status.recoveries) == (3, True, 2)


def test_failure_of_last_survivor_restarts_all_ranks() -> None:
    job = start_joining()
    job.plan(22, crashed(0, 2, replace(KILLED, rank=0)), replacement(1))
    assert (job.status.incarnation, job.status.joins_survivors, job.status.recoveries) == (3, False, 2)


@pytest.mark.parametrize(("spec", "seconds"), [({}, 140), ({"recovery_timeout": timedelta(seconds=5)}, 5)])
def test_fallback_after_timeout(spec: dict[str, Any], seconds: int) -> None:
    job, pods = start_joining(**spec), (survivor(0, 2), replacement(1))
    assert job.plan(22, *pods).requeue_at == later(21 + seconds)
    job.plan(21 + seconds, *pods)
    assert_fallback(job, f"within {seconds} s")
    assignments = get_assignments(job.plan(200, *pods)).values()
    assert [(a.joins_survivors, a.membership) for a in assignments] == [(False, None)] * 2, "they save"
    job.plan(201, idle(0, 3), idle(1, 3))
    restored = make_report(3, step=26, restore=Restore(step=20, source="volume"), instrumentation=LOOP)
    job.plan(220, make_pod(0, restored), survivor(1, 3))
    assert (job.recovery.source, job.recovery.lost_steps, job.recovery.recover_seconds) == ("volume", 5, 200.0)


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE, FailureClass.HANG, FailureClass.NETWORK])
def test_error_while_joining_is_not_charged(kind: FailureClass) -> None:
    job = start_joining(max_failures=1, rules=(Rule(action=RuleAction.FAIL, reason=FailureClass.CODE),))
    job.plan(25, survivor(0, 2), crashed(1, 2, failed("it differs", kind, rank=1, ago=2.0)))
    assert_fallback(job, "rank 1 on mnist-1: it differs")


def test_error_after_fallback_is_charged() -> None:
    job = start_joining()
    job.plan(22, survivor(0, 2), crashed(1, 2))
    job.plan(23, replacement(0, 3), replacement(1, 3))
    job.plan(24, replacement(0, 3), crashed(1, 3))
    assert (job.status.attempts, job.recovery.failure_class) == (2, FailureClass.CODE)


def test_error_after_new_step_is_charged() -> None:
    job = start_joining()
    job.plan(22, survivor(0, 2, restore=FROM_SURVIVOR, recovery=RecoveryReport(step=25)), crashed(1, 2))
    assert (job.status.attempts, job.status.joins_survivors) == (2, True)


def test_no_timeout_while_ranks_compute() -> None:
    job = start_joining()
    job.plan(1000, survivor(0, 2, restore=FROM_SURVIVOR), survivor(1, 2))
    unconnected = make_pod(0, make_report(0, AgentState.IDLE), connected=False, silent=1.0)
    job.plan(2000, unconnected, survivor(1, 2))
    assert job.status.incarnation == 2


@pytest.mark.parametrize(("is_idle", "seconds"), [(True, 140), (False, 1400)])
def test_fallback_without_new_step(is_idle: bool, seconds: int) -> None:
    job = start_joining()
    pods = survivor(0, 2, restore=FROM_SURVIVOR, is_idle=is_idle), survivor(1, 2, is_idle=True)
    assert job.plan(20 + seconds, *pods).requeue_at is not None and job.status.incarnation == 2
    job.plan(21 + seconds, *pods)
    assert_fallback(job, f"no new step within {seconds} s")


def test_busy_task_has_no_timeout() -> None:
    """Its first sync point may be many steps away."""
    job = start_joining(runs_task=True)
    job.plan(5000, survivor(0, 2, restore=FROM_SURVIVOR), survivor(1, 2))
    assert job.status.incarnation == 2


def test_transfer_with_progress_extends_timeout() -> None:
    job = start_joining()
    pods = survivor(0, 2, transfer_seconds=1000), replacement(1)
    job.plan(1160, *pods)
    assert job.status.incarnation == 2
    job.plan(1161, *pods)
    assert_fallback(job, "the state was not restored")


def test_rank_that_ignores_abort_explains_deadlock() -> None:
    """Both ranks have enqueued the collective, as on a GPU."""
    job = CommandJob()
    stall = Stall(step=25, phase=Phase.BACKWARD, seconds=2.0, collective="nccl:all_reduce")
    job.plan(10, survivor(0, step=25), survivor(1))
    job.plan(20, survivor(0, step=25, stall=replace(stall, rank=0)), survivor(1, stall=replace(stall, rank=1)))
    job.plan(21, survivor(0, 2), survivor(1, 2))
    assert (job.recovery.rank, job.status.node_failures) == (0, ())
    hang = replace(failed("hung", FailureClass.HANG, 137, rank=1, ago=1.0), stall=replace(stall, ignores_abort=True))
    stuck = crashed(1, 2, failure=hang)
    job.plan(42, survivor(0, 2), stuck)
    status = job.status
    assert (status.incarnation, status.joins_survivors, status.recoveries, status.attempts) == (3, True, 1, 1)
    assert (job.recovery.rank, job.recovery.fallback) == (1, None)
    assert [failure.node for failure in status.node_failures] == [stuck.node]
    assert "rank 1 on" in job.events[-1].message


def test_step_after_start_at_zero_completes_recovery() -> None:
    job = start_joining()
    job.plan(5000, survivor(0, 2, step=1, restore=Restore(step=0, source="none")), survivor(1, 2))
    assert job.status.incarnation == 2


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE])
@pytest.mark.parametrize("message", ["it fails", "attempt {} fails"])
def test_persistent_error_fails_the_job(kind: FailureClass, message: str) -> None:
    job = start_joining()
    for attempt in range(1, 20):
        number = job.status.incarnation
        error = replace(failed(message.format(attempt), kind, ago=2.0), step=25)
        job.plan(
            1000 * attempt,
            survivor(0, number),
            replace(crashed(1, number, error), uid=f"new-{attempt}", incarnation=number),
        )
    assert job.status.state == "Failed"


def test_finished_call_does_not_complete_recovery() -> None:
    job = CommandJob(workers=1, claim=ClaimSpec(name="claim"))
    saved = replace(make_checkpoint(7), path="/checkpoints/mnist/checkpoints/call-0002/step-00000007")
    job.plan(10, survivor(0, step=7, checkpoint=saved))
    job.plan(11, crashed(0))
    job.plan(12, survivor(0, 2, step=40, restore=Restore(step=40, source="volume", call=1)))
    job.plan(13, survivor(0, 2, step=8, restore=Restore(step=7, source="volume", call=2, survivor_incarnation=1)))
    assert (job.recovery.method, job.recovery.restored_step) == ("SurvivorCheckpoint", 7)


def test_refusal_of_survivor_is_not_the_root_cause() -> None:
    job = CommandJob()
    job.plan(10, crashed(0, failure=failed("cannot", FailureClass.RECOVERY, ago=1.0)), crashed(1, failure=KILLED))
    assert (job.recovery.failure_class, job.status.joins_survivors) == (FailureClass.SIGNAL, False)


def test_non_finite_state_is_not_joined() -> None:
    job = CommandJob()
    job.plan(10, survivor(0), crashed(1, failure=failed("NaN", FailureClass.NON_FINITE)))
    assert (job.status.incarnation, job.status.joins_survivors) == (2, False)


@pytest.mark.parametrize("can_resize", [True, False])
def test_shrinking_restarts_ranks_that_cannot_resize(can_resize: bool) -> None:
    job, pod = CommandJob(min_workers=1), survivor(0, instrumentation=replace(LOOP, can_resize=can_resize))
    job.plan(10, pod, dead(1))
    (assignment,) = get_assignments(job.plan(10, pod)).values()
    assert (job.status.members, assignment.joins_survivors, assignment.membership is None) == (
        (0,),
        can_resize,
        not can_resize,
    )


def test_status_keeps_the_mode_of_training() -> None:
    job, limited = CommandJob(workers=1), replace(OUTSIDE_TRAINING, message="FSDP shards the state")
    for reported, expected in (
        (SCRIPT, SCRIPT), (LOOP, LOOP), (OUTSIDE_TRAINING, LOOP), (limited, limited),
        (OUTSIDE_TRAINING, limited), (SCRIPT, limited), (LOOP, LOOP),
    ):  # fmt: skip
        job.plan(10, make_pod(0, make_report(instrumentation=reported)))
        assert job.status.instrumentation == expected


def test_torn_checkpoint_causes_a_warning() -> None:
    job = CommandJob(workers=1)
    job.plan(10, crashed(0))
    restore = Restore(step=10, source="volume", digest="sha256:ab", skipped=("step-20: a file is missing",))
    job.plan(11, survivor(0, 2, restore=restore))
    (event,) = (event for event in job.events if event.reason == "SkippedCorrupt")
    assert event.warning and "step-20: a file is missing" in event.message


def test_failure_between_two_training_calls_loses_nothing() -> None:
    job = CommandJob(workers=1, claim=ClaimSpec(name="claim"))
    result = replace(make_checkpoint(40), path="/checkpoints/mnist/checkpoints/call-0001/step-00000040")
    job.plan(10, survivor(0, step=40, checkpoint=result))
    job.plan(11, crashed(0))
    job.plan(12, survivor(0, 2, step=1, restore=Restore(step=0, source="none", call=2)))
    assert (job.recovery.lost_steps, job.recovery.recover_seconds) == (0, 1.0)
    assert [event.reason for event in job.events if event.warning] == ["CodeError"]


@pytest.mark.parametrize(
    ("cause", "expected"), [("out of memory: killed by the kernel", True), ("CUDA is full", False)]
)
def test_oom_kill_is_passed_to_later_groups(cause: str, expected: bool) -> None:
    job = CommandJob(claim=ClaimSpec(name="claim"))
    job.plan(10, survivor(0, step=25), survivor(1))
    job.plan(20, survivor(0, step=25), crashed(1, failure=failed(cause, FailureClass.OOM)))
    job.plan(100, survivor(0, 2, step=30, restore=FROM_SURVIVOR), survivor(1, 2))
    job.plan(110, survivor(0, 2, step=30, restore=FROM_SURVIVOR), crashed(1, 2, KILLED))
    assignments = get_assignments(job.plan(200, survivor(0, 3, AgentState.IDLE), idle(1, 3))).values()
    assert [a.membership and a.membership.was_oom_killed for a in assignments] == [expected] * 2
