"""Tests the planner over the life of a job, one reconcile at a time."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import BestMetric, CheckpointProblem, EarlyTermination, Progress, RemoteCopy, Restore
from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_operator.core.actions import Assign, CreateClaim, CreatePod, CreateService, DeleteJob, DeletePod, StopPod
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import (
    AgentView,
    Claim,
    ClaimSpec,
    CleanPodPolicy,
    GoodputLedger,
    Pod,
    Recovery,
    Rule,
    RuleAction,
    Status,
    TimeBucket,
)
from support.snapshots import (
    NOW,
    active,
    condition,
    crashed,
    dead,
    done,
    failed,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    warning,
)


def test_new_job_records_incarnation_without_actions():
    decision = run_plan(make_job())
    assert (decision.status.incarnation, decision.actions, decision.requeue_at) == (1, (), NOW)
    assert condition(decision, ConditionType.ADMITTED).reason == "Accepted"


def test_admitted_job_creates_service_claim_and_pods():
    job = make_job(status=starting(), claim=ClaimSpec(name="mnist-checkpoints", size="1Gi"))
    decision = run_plan(job, service_exists=False)
    assert decision.actions == (
        CreateService(),
        CreateClaim(job.spec.claim),
        CreatePod(0, 1),
        CreatePod(1, 1),
        CreatePod(2, 1),
    )


def test_agents_wait_until_all_are_connected():
    decision = run_plan(make_job(status=starting()), idle(0), idle(1), make_pod(2))
    assert [a.assignment.membership for a in decision.actions if isinstance(a, Assign)] == [None, None]
    assert "2 of 3" in decision.reason


def test_all_agents_get_the_same_membership():
    decision = run_plan(make_job(status=starting()), idle(0), idle(1), idle(2))
    groups = {a.assignment.membership for a in decision.actions if isinstance(a, Assign)}
    assert len(groups) == 1 and len(decision.actions) == 3
    (group,) = groups
    assert (group.master_addr, group.workers, group.incarnation) == ("198.18.0.1", 3, 1)


def test_running_once_all_ranks_have_started():
    decision = run_plan(make_job(status=starting()), active(0), active(1), active(2))
    assert condition(decision, ConditionType.RUNNING).status == "True" and decision.status.state == "Running"
    assert [e.reason for e in decision.events] == ["Running"]


def test_running_job_causes_no_changes():
    first = run_plan(make_job(status=starting()), active(0), active(1), active(2))
    again = run_plan(make_job(status=first.status), active(0), active(1), active(2), now=later(60))
    assert again.status == first.status and again.actions == () and again.events == ()


def test_rank_failure_starts_next_incarnation_in_same_pod():
    decision = run_plan(make_job(status=running()), active(0, step=7), crashed(1), active(2))
    assert (decision.status.incarnation, decision.status.attempts, decision.status.replacing) == (2, 1, ())
    assert decision.actions == ()
    assert "rank 1 on mnist-1: ValueError: bad" in condition(decision, ConditionType.RUNNING).message
    last = decision.status.last_recovery
    assert (last.failure_class, last.rank, last.pod, last.node, last.step) == (
        FailureClass.CODE,
        1,
        "mnist-1",
        "node-1",
        7,
    )


def test_all_agents_are_assigned_next_incarnation():
    decision = run_plan(make_job(status=starting(2)), active(0, 1), crashed(1, 1), active(2, 1))
    assert [a.assignment.membership.incarnation for a in decision.actions] == [2, 2, 2]


def test_old_failure_is_not_charged_twice():
    decision = run_plan(make_job(status=starting(2, attempts=1)), crashed(0, 1), idle(1, 1), idle(2, 1))
    assert (decision.status.incarnation, decision.status.attempts) == (2, 1)


def test_dead_pod_is_charged_deleted_and_recreated():
    job = make_job(status=running())
    first = run_plan(job, active(0), dead(1), active(2))
    assert first.actions == () and first.status.replacing == ("uid-1",)
    second = run_plan(replace(job, status=first.status), active(0), dead(1), active(2))
    assert DeletePod("mnist-1", "uid-1", force=True) in second.actions and second.status.incarnation == 2
    third = run_plan(replace(job, status=second.status), active(0), active(2))
    assert CreatePod(1, 2) in third.actions and third.status.replacing == ()


def test_deleted_pod_is_not_charged():
    decision = run_plan(make_job(status=running()), active(0), active(2))
    assert (decision.status.incarnation, decision.status.attempts) == (2, 0)
    assert "pod mnist-1 was deleted" in condition(decision, ConditionType.RUNNING).message


def test_terminating_pod_may_finish_its_checkpoint():
    decision = run_plan(make_job(status=running()), active(0), active(1, deleting=True), active(2))
    assert decision.status.incarnation == 1
    assert not [a for a in decision.actions if isinstance(a, DeletePod)]


def test_secondary_sigterm_waits_for_terminating_pod():
    secondary = crashed(0, failure=failed("exit 143", FailureClass.SIGNAL, code=143))
    decision = run_plan(make_job(status=running()), secondary, active(1, deleting=True), active(2))
    assert decision.status.incarnation == 1 and decision.requeue_at is not None


@pytest.mark.parametrize("end", [{"deleting": True}, {"lost": "pod mnist-1 was evicted"}])
def test_sigterm_in_lost_pod_is_the_root_cause(end: dict[str, Any]):
    secondary = crashed(0, failure=failed("rank 1 was asked to stop", FailureClass.NETWORK, code=143, ago=0.3))
    decision = run_plan(make_job(status=running()), secondary, dead(1, code=143, **end), active(2))
    last = decision.status.last_recovery
    assert last.pod == "mnist-1" and last.failure_class in (FailureClass.POD, FailureClass.NODE)
    assert decision.status.attempts == 0


@pytest.mark.parametrize(
    "ended", [dead(1, code=143), make_pod(1, make_report(1, AgentState.STOPPED))], ids=["its container", "its ranks"]
)
def test_unexplained_sigterm_waits_for_kubelet(ended: Pod):
    """The kubelet reports the container's exit first, and the eviction a second later."""
    secondary = failed("rank 1 was asked to stop", FailureClass.NETWORK, code=143, ago=0.3)
    decision = run_plan(make_job(status=running()), crashed(0, failure=secondary), ended, active(2))
    assert (decision.status.incarnation, decision.status.attempts) == (1, 0) and decision.requeue_at == later(1)
    late = replace(secondary, seconds_ago=6.0)
    decision = run_plan(make_job(status=running()), crashed(0, failure=late), dead(1, code=143), active(2))
    assert decision.status.attempts == 1, "without an eviction, the signal came from inside the pod"


def test_sigkill_is_charged_unless_kubelet_reports_eviction():
    """In a hard eviction the container is killed first, and the pod shows the reason a second later."""
    job, secondary = (
        make_job(status=running()),
        crashed(0, failure=failed("rank 1 is gone", FailureClass.NETWORK, ago=0.3)),
    )
    killed = dead(1, outlives_trainer=True)
    postponed = run_plan(job, secondary, killed, active(2))
    assert (postponed.status.incarnation, postponed.actions, postponed.requeue_at) == (1, (), later(1))
    evicted = run_plan(
        job, secondary, replace(killed, outlives_trainer=False, lost="pod mnist-1 was evicted"), active(2)
    )
    assert (evicted.status.incarnation, evicted.status.attempts) == (2, 0)
    for unexplained in (replace(killed, outlives_trainer=False), replace(killed, exited_seconds=5.0)):
        assert run_plan(job, secondary, unexplained, active(2)).status.attempts == 1


@pytest.mark.parametrize(
    "known",
    [
        crashed(1, failure=failed("rank 1 was killed", FailureClass.SIGNAL, code=137)),
        dead(1, outlives_trainer=True, report=make_report(1, AgentState.FAILED, failure=failed(code=137))),
        dead(1, reason="OOMKilled", outlives_trainer=True),
        dead(1, code=139, outlives_trainer=True),
        dead(1, outlives_trainer=True, deleting=True),
    ],
    ids=["a rank", "termination message", "memory", "another signal", "deleted"],
)
def test_known_cause_restarts_without_waiting(known: Pod):
    assert run_plan(make_job(status=running()), active(0), known, active(2)).status.incarnation == 2


def test_root_cause_is_preferred_to_secondary_failure():
    peer = failed("Connection closed by peer", FailureClass.NETWORK, ago=3.0)
    decision = run_plan(
        make_job(status=running()),
        crashed(0, failure=peer),
        crashed(1, failure=failed("CUDA error", rank=1)),
        active(2),
    )
    assert decision.status.last_recovery.cause == "CUDA error"


def test_secondary_failure_waits_for_silent_pod():
    peer = failed("Connection closed by peer", FailureClass.NETWORK)
    silent = active(1, connected=False, silent=2.0)
    decision = run_plan(make_job(status=running()), crashed(0, failure=peer), silent, active(2))
    assert (
        decision.status.incarnation == 1
        and decision.requeue_at == later(1)
        and "waiting for the state of mnist-1" in decision.reason
    )


def test_silent_pod_is_lost_and_not_charged():
    peer = failed("Connection closed by peer", FailureClass.NETWORK)
    silent = active(1, connected=False, silent=11.0)
    job = make_job(status=running())
    decision = run_plan(job, crashed(0, failure=peer), silent, active(2))
    assert (decision.status.incarnation, decision.status.attempts, decision.status.replacing) == (2, 0, ("uid-1",))
    assert decision.status.last_recovery.failure_class is FailureClass.NODE
    after = run_plan(replace(job, status=decision.status), idle(0, 2), silent, idle(2, 2))
    assert DeletePod("mnist-1", "uid-1", force=True) in after.actions


def test_disconnect_alone_is_no_failure():
    decision = run_plan(make_job(status=running()), active(0), active(1, connected=False, silent=600), active(2))
    assert decision.status.incarnation == 1 and decision.actions == ()


def test_silent_member_is_lost_when_all_others_wait() -> None:
    job, silent = make_job(status=running()), active(1, connected=False, silent=5.0)
    first = run_plan(job, active(0, waiting=True), silent, active(2, waiting=True))
    assert first.status.incarnation == 1 and first.requeue_at == later(2)
    silent = active(1, connected=False, silent=7.0)
    then = run_plan(job, active(0, waiting=True), silent, active(2, waiting=True))
    assert (then.status.incarnation, then.status.attempts, then.status.replacing) == (2, 0, ("uid-1",))
    assert then.status.last_recovery.failure_class is FailureClass.NODE
    assert "no heartbeat from pod mnist-1 for 7 s: it is frozen, or node" in then.status.last_recovery.cause


def test_members_on_a_lost_node_are_replaced_together() -> None:
    partitioned = [active(i, connected=False, silent=s, node="cut") for i, s in ((1, 7.0), (2, 5.2))]
    elsewhere = active(3, connected=False, silent=5.2, node="slow")
    decision = run_plan(make_job(workers=4, status=running()), active(0, waiting=True), *partitioned, elsewhere)
    assert (decision.status.incarnation, decision.status.replacing) == (2, ("uid-1", "uid-2"))


def test_command_has_longer_silence_timeout() -> None:
    def after(seconds: float) -> int:
        others = (active(0, waiting=None), active(2, waiting=True))
        return run_plan(
            make_job(status=running()), *others, active(1, connected=False, silent=seconds)
        ).status.incarnation

    assert (after(29.0), after(30.0)) == (1, 2)


def test_partitioned_operator_declares_no_member_lost() -> None:
    pods = (active(i, connected=False, silent=600, waiting=True) for i in range(3))
    assert run_plan(make_job(status=running()), *pods).status.incarnation == 1


def test_idle_member_is_not_waiting_and_finished_member_is_ignored() -> None:
    silent = active(1, connected=False, silent=60)
    for other in (idle(2, 0), active(2, waiting=False)):
        assert run_plan(make_job(status=running()), active(0, waiting=True), silent, other).status.incarnation == 1
    assert run_plan(make_job(status=running()), active(0, waiting=True), silent, done(2)).status.incarnation == 2


def test_silent_member_is_lost_during_startup() -> None:
    job = make_job(status=starting(2))
    first = run_plan(job, idle(0, 2), idle(1, 2, connected=False, silent=4.0), idle(2, 2))
    assert first.status.incarnation == 2 and first.requeue_at == later(3)
    silent = idle(1, 2, connected=False, silent=7.0)
    then = run_plan(replace(job, status=first.status), idle(0, 2), silent, idle(2, 2), now=later(3))
    assert (then.status.incarnation, then.status.attempts, then.status.replacing) == (3, 0, ("uid-1",))
    assert then.status.last_recovery.failure_class is FailureClass.NODE


def test_oom_kill_is_classified():
    decision = run_plan(make_job(status=running()), active(0), dead(1, 137, "OOMKilled"), active(2))
    assert decision.status.last_recovery.failure_class is FailureClass.OOM and "memory" in decision.reason


def test_exhausted_budget_fails_job_with_last_error():
    job = make_job(status=running(attempts=5, charges=(NOW,) * 5), max_failures=5)
    decision = run_plan(job, active(0), crashed(1, failure=failed("KeyError: 'lr'", rank=1)), active(2))
    last = condition(decision, ConditionType.FAILED)
    assert last.reason == "BudgetExhausted" and "KeyError: 'lr'" in last.message
    assert decision.status.state == "Failed" and condition(decision, ConditionType.SUCCEEDED).status == "False"


def test_entrypoint_error_fails_job_immediately():
    import_error = failed("ModuleNotFoundError: No module named 'nope'", FailureClass.ENTRYPOINT, code=64)
    decision = run_plan(make_job(status=starting()), crashed(0, failure=import_error), active(1), active(2))
    assert condition(decision, ConditionType.FAILED).reason == "EntrypointError"


RULES = {
    "a listed exit code fails the job": (Rule(action=RuleAction.FAIL, exit_codes=frozenset({3})), "Failed", 1),
    "an ignored exit code restarts without a charge": (
        Rule(action=RuleAction.IGNORE, exit_codes=frozenset({3})),
        "Restarting",
        0,
    ),
    "a rule by class": (Rule(action=RuleAction.FAIL, reason=FailureClass.CODE), "Failed", 1),
    "a rule for something else does not match": (
        Rule(action=RuleAction.FAIL, reason=FailureClass.OOM),
        "Restarting",
        1,
    ),
}


@pytest.mark.parametrize(("rule", "state", "attempts"), RULES.values(), ids=RULES.keys())
def test_recovery_rules(rule, state, attempts):
    decision = run_plan(
        make_job(status=running(), rules=(rule,)), active(0), crashed(1, failure=failed(code=3)), active(2)
    )
    assert decision.status.state == state
    if state != "Failed":
        assert decision.status.attempts == attempts


def test_backoff_delays_group_and_new_pods():
    status = starting(3, attempts=3, charges=(NOW,) * 3, restart_after=later(4))
    decision = run_plan(make_job(status=status), idle(0, 2), idle(1, 2))
    assert CreatePod(2, 3) not in decision.actions and decision.requeue_at == later(4)
    assert CreatePod(2, 3) in run_plan(make_job(status=status), idle(0, 2), idle(1, 2), now=later(4)).actions
    delayed = run_plan(make_job(status=status), idle(0, 2), idle(1, 2), idle(2))
    assert all(a.assignment.membership is None for a in delayed.actions)
    released = run_plan(make_job(status=status), idle(0, 2), idle(1, 2), idle(2), now=later(4))
    assert all(a.assignment.membership is not None for a in released.actions)


@pytest.mark.parametrize("is_phase_final", [True, False])
def test_failed_pod_stays_during_backoff(is_phase_final: bool) -> None:
    """The kubelet may report the container's exit a second before the pod's final phase."""
    job = make_job(status=starting(3, restart_after=later(4), replacing=("uid-2",)))
    pods = idle(0, 2), idle(1, 2), dead(2, outlives_trainer=not is_phase_final)
    deletion = DeletePod("mnist-2", "uid-2", force=True)
    assert deletion not in run_plan(job, *pods).actions
    assert deletion in run_plan(job, *pods, now=later(4)).actions


def test_success_needs_all_members():
    assert run_plan(make_job(status=running()), done(0), done(1), active(2)).status.state == "Running"
    decision = run_plan(make_job(status=running()), done(0), done(1), done(2))
    assert condition(decision, ConditionType.SUCCEEDED).status == "True" and decision.status.completion_time == NOW


def test_early_termination_reason_is_reported() -> None:
    ending = EarlyTermination(reason="EarlyStop", message="accuracy was no better for 3 evaluations")
    status = replace(running(), progress=Progress(step=40, total_steps=40, ended=ending))
    ended = condition(run_plan(make_job(status=status), done(0), done(1), done(2)), ConditionType.SUCCEEDED)
    assert (ended.status, ended.reason) == ("True", "EarlyStop")
    assert ended.message.endswith(": accuracy was no better for 3 evaluations")
    odd = replace(status, progress=Progress(step=40, ended=replace(ending, reason="no such word!")))
    decision = run_plan(make_job(status=odd), done(0), done(1), done(2))
    assert condition(decision, ConditionType.SUCCEEDED).reason == "WorkersFinished", "an invalid reason is replaced"


def test_earlier_metrics_are_retained() -> None:
    known = Progress(
        step=40, metrics={"accuracy": 0.9, "epsilon": 1.0}, best=BestMetric(metric="accuracy", value=0.9, step=40)
    )
    status = replace(running(), progress=known)
    report = replace(make_report(), progress=Progress(step=41, metrics={"epsilon": 1.1}))
    observed = run_plan(make_job(status=status), make_pod(0, report), active(1), active(2)).status.progress
    assert observed is not None
    assert (dict(observed.metrics), observed.best) == ({"accuracy": 0.9, "epsilon": 1.1}, known.best)


def test_pod_that_finished_older_incarnation_is_replaced():
    decision = run_plan(make_job(status=starting(2)), done(0, 1), idle(1, 1), idle(2, 1))
    assert DeletePod("mnist-0", "uid-0", force=True) in decision.actions


def test_finished_job_stops_agents_then_deletes_pods():
    outcome = run_plan(make_job(status=running()), done(0), done(1), done(2)).status
    soon = run_plan(make_job(status=outcome), done(0), active(1), now=later(1))
    assert [a.assignment.stop for a in soon.actions] == ["the job has finished"]
    late = run_plan(make_job(status=outcome), done(0), active(1), now=later(60))
    assert late.actions == (DeletePod("mnist-1", "uid-1"),)


@pytest.mark.parametrize(("policy", "deleted"), [(CleanPodPolicy.ALL, 2), (CleanPodPolicy.NONE, 0)])
def test_clean_pod_policy(policy, deleted):
    outcome = run_plan(make_job(status=running()), done(0), done(1), done(2)).status
    decision = run_plan(make_job(status=outcome, clean_pod_policy=policy), done(0), done(1), now=later(60))
    assert len(decision.actions) == deleted


def test_ttl_deletes_finished_job():
    outcome = run_plan(make_job(status=running()), done(0), done(1), done(2)).status
    job = make_job(status=outcome, ttl=timedelta(seconds=100))
    assert run_plan(job, done(0), now=later(50)).requeue_at == later(100)
    assert run_plan(job, done(0), now=later(100)).actions == (DeleteJob(),)


def test_suspend_deletes_pods_and_resume_is_not_charged():
    job = make_job(status=running(), suspend=True)
    first = run_plan(job, active(0), active(1, deleting=True))
    assert first.actions == (DeletePod("mnist-0", "uid-0"),) and first.status.state == "Suspending"
    second = run_plan(replace(job, status=first.status))
    assert second.status.state == "Suspended" and second.status.start_time is None
    assert [(e.reason, e.warning) for e in second.events] == [("Suspended", False)]
    third = run_plan(make_job(status=second.status))
    assert (third.status.incarnation, third.status.attempts, third.status.recoveries) == (2, 0, 0)
    assert third.status.start_time == NOW and third.actions == ()


def test_suspend_reports_lost_steps():
    job = make_job(workers=1, status=running(), suspend=True)
    stopping = run_plan(job, make_pod(0, make_report(step=41, checkpoint=make_checkpoint(38)), deleting=True))
    late = run_plan(replace(job, status=stopping.status))
    assert "suspended at step 41, 3 steps lost: set spec.suspend" in condition(late, ConditionType.SUSPENDED).message
    assert (stopping.status.lost_steps, late.status.lost_steps) == (None, 3)
    in_time = make_pod(0, make_report(step=41, checkpoint=make_checkpoint(41)), deleting=True)
    saved = run_plan(replace(job, status=run_plan(replace(job, status=stopping.status), in_time).status))
    assert "suspended at step 41, 0 steps lost" in condition(saved, ConditionType.SUSPENDED).message
    assert saved.status.lost_steps == 0
    assert run_plan(make_job(workers=1, status=saved.status)).status.lost_steps is None, "a resume clears the count"


def test_unreported_steps_count_as_lost() -> None:
    """A failed rank's last heartbeat can be ahead of its last progress report."""
    died = Recovery(incarnation=1, cause="killed", failure_class=FailureClass.SIGNAL, failed_at=NOW, step=80)
    status = running(last_recovery=died, progress=make_report(step=41).progress, checkpoint=make_checkpoint(41))
    outcome = run_plan(make_job(workers=1, status=status, suspend=True))
    assert (
        outcome.status.lost_steps == 39
        and "suspended at step 80, 39 steps lost" in condition(outcome, ConditionType.SUSPENDED).message
    )


def test_job_created_suspended_waits_for_resume():
    created = run_plan(make_job(suspend=True))
    assert created.status.state == "Suspended" and created.status.incarnation == 0 and created.actions == ()
    assert run_plan(make_job(status=created.status)).status.incarnation == 1


def test_job_created_suspended_shows_its_rejection_after_resume():
    created = run_plan(make_job(suspend=True))
    resumed = run_plan(make_job(status=created.status, claim=ClaimSpec(name="data")), claim=None)
    assert resumed.status.state == "ClaimNotFound"


@pytest.mark.parametrize("lost", [None, "pod mnist-1 was deleted"])
def test_suspend_does_not_wait_for_a_finalizer(lost):
    blocked = dead(1, deleting=True, has_finalizers=True, lost=lost)
    assert run_plan(make_job(status=running(), suspend=True), blocked).status.state == "Suspended"


def test_active_deadline_fails_job():
    job = make_job(status=running(), active_deadline=timedelta(seconds=10))
    assert run_plan(job, active(0), active(1), active(2)).requeue_at == later(10)
    outcome = condition(run_plan(job, active(0), active(1), active(2), now=later(10)), ConditionType.FAILED)
    assert outcome.reason == "DeadlineExceeded" and "spec.activeDeadlineSeconds" in outcome.message


def test_failed_job_reports_lost_steps_after_pods_exit() -> None:
    job = make_job(workers=1, status=running(), active_deadline=timedelta(seconds=10))
    outcome = run_plan(job, active(0, step=50), now=later(10))
    assert "lost" not in condition(outcome, ConditionType.FAILED).message, "the pod may still save"
    still = run_plan(replace(job, status=outcome.status), active(0, step=51), now=later(11))
    assert condition(still, ConditionType.FAILED).message == condition(outcome, ConditionType.FAILED).message
    final_report = make_report(1, AgentState.STOPPED, step=52, checkpoint=make_checkpoint(51))
    ended = run_plan(replace(job, status=still.status), dead(0, 143, report=final_report), now=later(12))
    for kind in (ConditionType.FAILED, ConditionType.SUCCEEDED):
        assert condition(ended, kind).message.endswith("(10 s); training ended at step 52, 1 step lost")
    assert (still.status.lost_steps, ended.status.lost_steps) == (None, 1)
    for pods in ([dead(0, 143, report=final_report)], []):
        assert run_plan(replace(job, status=ended.status), *pods, now=later(99)).status == ended.status, "written once"


def test_startup_deadline_reports_blocker():
    job = make_job(workers=1, status=starting(), startup_deadline=timedelta(seconds=10))
    waiting = make_pod(0, waiting=("ImagePullBackOff", "no such image"))
    assert run_plan(job, waiting).status.state == "ImagePullBackOff"
    outcome = condition(run_plan(job, waiting, now=later(10)), ConditionType.FAILED)
    assert outcome.reason == "StartupDeadlineExceeded" and "no such image" in outcome.message


CLAIMS = {
    "ClaimNotFound": None,
    "ClaimUnusable": Claim(name="data", access_modes=("ReadOnlyMany",)),
    "ClaimTerminating": Claim(name="data", deleting=True),
}


@pytest.mark.parametrize(("reason", "claim"), CLAIMS.items(), ids=CLAIMS.keys())
def test_unusable_claim_rejects_job(reason, claim):
    decision = run_plan(make_job(claim=ClaimSpec(name="data")), claim=claim)
    assert condition(decision, ConditionType.ADMITTED).reason == reason and decision.status.state == reason
    assert decision.actions == () and decision.status.incarnation == 0 and decision.requeue_at == later(10)


def test_job_starts_when_claim_appears():
    waiting = run_plan(make_job(claim=ClaimSpec(name="data")), claim=None).status
    decision = run_plan(
        make_job(claim=ClaimSpec(name="data"), status=waiting),
        claim=Claim(name="data", access_modes=("ReadWriteMany",)),
    )
    assert decision.status.incarnation == 1


def test_full_disk_sets_condition_and_training_continues():
    full = CheckpointProblem(step=9, reason="DiskFull", message="No space left on device")
    claim = ClaimSpec(name="data")
    pods = [make_pod(0, make_report(step=9, checkpoint_problem=full)), active(1), active(2)]
    decision = run_plan(make_job(status=running(), claim=claim), *pods, claim=Claim(name="data"))
    observed = warning(decision, WarningType.CHECKPOINT)
    assert observed.reason == "DiskFull" and decision.status.state == "Running"


def test_remote_storage_outage_has_separate_warning():
    unreachable = RemoteCopy(step=9, url="s3://b/p", reason="RemoteUnreachable", message="check the network")
    copied = RemoteCopy(step=12, url="s3://b/p", digest="sha256:" + "a" * 64)
    job = make_job(status=running(), claim=ClaimSpec(name="data"))
    first = run_plan(
        job,
        make_pod(0, make_report(step=9, checkpoint=make_checkpoint(9), remote_copy=unreachable)),
        active(1),
        active(2),
        claim=Claim(name="data"),
    )
    assert warning(first, WarningType.REMOTE_COPY).reason == "RemoteUnreachable"
    assert len(first.status.warnings) == 1 and first.status.state == "Running"
    assert [e.warning for e in first.events if e.reason == "RemoteUnreachable"] == [True]
    job = replace(job, status=first.status)
    then = run_plan(
        job, make_pod(0, make_report(step=12, remote_copy=copied)), active(1), active(2), claim=Claim(name="data")
    )
    assert not then.status.warnings and "step 12 is at s3://b/p" in then.status.remote_copy
    quiet = run_plan(replace(job, status=running()), active(0), active(1), active(2))
    assert quiet.status.remote_copy is None


def test_small_claim_is_reported_after_first_checkpoint():
    pods = [make_pod(0, make_report(step=9, checkpoint=make_checkpoint(5, size=400 << 20))), active(1), active(2)]
    claim = Claim(name="data", capacity_bytes=1 << 30)
    decision = run_plan(make_job(status=running(), claim=ClaimSpec(name="data")), *pods, claim=claim)
    observed = warning(decision, WarningType.CHECKPOINT)
    assert observed.reason == "ClaimTooSmall" and "spec.checkpoint.keep" in observed.message
    assert decision.status.checkpoint.step == 5


@pytest.mark.parametrize(("grace_seconds", "reason"), [(30, "GracePeriodTooShort"), (120, None)])
def test_slow_save_names_grace_period(grace_seconds, reason):
    report = make_report(step=9, checkpoint=replace(make_checkpoint(5), seconds=50.0))
    job = make_job(status=running(), claim=ClaimSpec(name="data"), grace_seconds=grace_seconds)
    decision = run_plan(job, make_pod(0, report), active(1), active(2), claim=Claim(name="data"))
    assert [observed.reason for observed in decision.status.warnings] == ([reason] if reason else [])
    for observed in decision.status.warnings:
        assert "terminationGracePeriodSeconds to 120" in observed.message
        assert "a stop or a drain can lose" in observed.message, "the job takes no snapshots"


def test_recovery_time_ends_at_first_new_step():
    last = Recovery(incarnation=1, cause="x", failure_class=FailureClass.CODE, failed_at=NOW, step=20)
    status = running(2, last_recovery=last, recoveries=1)
    back = Restore(step=15, source="volume", digest="sha256:abcdef", skipped=("step 18: torn",))
    first = run_plan(
        make_job(status=status),
        make_pod(0, make_report(2, step=17, restore=back)),
        active(1, 2),
        active(2, 2),
        now=later(2),
    )
    assert (first.status.last_recovery.restored_step, first.status.last_recovery.lost_steps) == (15, 5)
    assert first.status.last_recovery.recover_seconds is None
    assert (
        warning(first, WarningType.RESTORE).reason == "SkippedCorrupt"
        and "torn" in warning(first, WarningType.RESTORE).message
    )
    then = run_plan(
        make_job(status=first.status), make_pod(0, make_report(2, step=21)), active(1, 2), active(2, 2), now=later(3)
    )
    assert then.status.last_recovery.recover_seconds == 3.0


def test_recovery_at_last_step_completes():
    last = Recovery(incarnation=1, cause="x", failure_class=FailureClass.SIGNAL, failed_at=NOW, step=20)
    status = running(2, last_recovery=last, recoveries=1)
    at_the_end = replace(make_report(2), progress=Progress(step=20, total_steps=20))
    decision = run_plan(make_job(status=status), make_pod(0, at_the_end), active(1, 2), active(2, 2), now=later(3))
    assert decision.status.last_recovery.recover_seconds == 3.0


def test_older_incarnation_does_not_update_progress():
    decision = run_plan(make_job(status=running(2)), active(0, 1, step=99), active(1, 2), active(2, 2))
    assert decision.status.progress is None


def test_foreign_pod_is_reported_and_not_deleted():
    decision = run_plan(make_job(status=starting()), replace(make_pod(1), foreign=True))
    assert {a for a in decision.actions if isinstance(a, DeletePod)} == set() and CreatePod(
        1, 1
    ) not in decision.actions
    assert condition(decision, ConditionType.WORKERS_READY).reason == "NameConflict"


def test_unequal_workers_do_not_form_a_group():
    one = make_pod(0, make_report(0, AgentState.IDLE, processes=4))
    decision = run_plan(make_job(workers=2, status=starting()), one, idle(1))
    assert all(a.assignment.membership is None for a in decision.actions)
    assert condition(decision, ConditionType.WORKERS_READY).reason == "UnequalWorkers"


@pytest.mark.parametrize(
    "job",
    [make_job(deleting=True), make_job(managed_by="kueue.x-k8s.io/multikueue")],
    ids=["deleting", "managed elsewhere"],
)
def test_deleting_or_externally_managed_job_is_ignored(job):
    decision = run_plan(job, crashed(0))
    assert (decision.status.incarnation, decision.actions, decision.events) == (0, (), ())


def test_invalid_spec_is_rejected_with_message():
    decision = run_plan(make_job(invalid="spec.workers: 'many' is not a number"))
    assert (
        condition(decision, ConditionType.ADMITTED).message == "spec.workers: 'many' is not a number"
        and decision.actions == ()
    )


def test_failure_causes_one_warning():
    decision = run_plan(make_job(status=running()), active(0), crashed(1), active(2))
    assert [(e.reason, e.warning) for e in decision.events if e.warning] == [("CodeError", True)]
    assert Status().conditions == ()


def test_admitted_condition_is_true() -> None:
    assert condition(run_plan(make_job()), ConditionType.ADMITTED).status == "True"


def test_backoff_applies_only_without_progress() -> None:
    before = Recovery(incarnation=1, cause="x", failure_class=FailureClass.CODE, failed_at=NOW, step=5)
    recovered = replace(before, recover_seconds=2.0)
    for last, wait in ((before, 10.0), (recovered, 0.0)):
        job = make_job(status=running(3, without_progress=2, recoveries=2, last_recovery=last))
        decision = run_plan(job, active(0, 3), crashed(1, 3), active(2, 3))
        assert decision.status.restart_after == (later(wait) if wait else None)


def test_repeated_uncharged_failure_is_delayed() -> None:
    before = Recovery(incarnation=1, cause="x", failure_class=FailureClass.POD, failed_at=NOW, step=5)
    decision = run_plan(make_job(status=running(2, recoveries=1, last_recovery=before)), active(0, 2), active(2, 2))
    assert decision.status.restart_after == later(5)


def test_admission_is_checked_on_first_resume() -> None:
    created = run_plan(make_job(suspend=True, claim=ClaimSpec(name="data"))).status
    decision = run_plan(make_job(status=created, claim=ClaimSpec(name="data")), claim=None)
    assert decision.status.incarnation == 0 and decision.status.state == "ClaimNotFound"


def test_pod_loss_does_not_shorten_backoff() -> None:
    status = starting(3, charges=(NOW,) * 5, without_progress=5, recoveries=5, restart_after=later(300))
    decision = run_plan(make_job(workers=2, status=status), idle(0, 3), dead(1, 3, lost="evicted"), now=later(2))
    assert (decision.status.incarnation, decision.status.restart_after) == (4, later(300))


def test_startup_deadline_ends_after_first_run() -> None:
    job = make_job(workers=1, status=starting(), startup_deadline=timedelta(seconds=10))
    ran = run_plan(job, active(0), now=later(5)).status
    assert ran.first_run == later(5)
    again = run_plan(replace(job, status=ran), crashed(0), now=later(6)).status
    assert run_plan(replace(job, status=again), make_pod(0), now=later(100)).status.state != "Failed"


def test_startup_deadline_survives_early_pod_loss() -> None:
    job = make_job(workers=1, status=starting(), startup_deadline=timedelta(seconds=10))
    again = run_plan(job, dead(0, lost="evicted"), now=later(5)).status
    assert (again.incarnation, again.recoveries) == (2, 1)
    outcome = condition(run_plan(replace(job, status=again), make_pod(0), now=later(10)), ConditionType.FAILED)
    assert outcome.reason == "StartupDeadlineExceeded"


def test_running_job_observed_late_meets_startup_deadline() -> None:
    job = make_job(workers=1, status=starting(), startup_deadline=timedelta(seconds=10))
    assert run_plan(job, active(0), now=later(11)).status.state == "Running"


def test_traceback_is_truncated_from_the_start() -> None:
    long = replace(failed(), traceback="x" * 9000 + "the end")
    last = run_plan(make_job(status=running()), active(0), crashed(1, failure=long), active(2)).status.last_recovery
    assert len(last.traceback) == 4000 and last.traceback.endswith("the end")


def test_cause_comes_from_termination_message() -> None:
    final_report = make_report(1, AgentState.FAILED, failure=failed("ValueError: from the termination message", rank=1))
    decision = run_plan(make_job(status=running()), active(0), dead(1, 1, report=final_report), active(2))
    assert (
        decision.status.incarnation == 2
        and decision.status.last_recovery.cause == "ValueError: from the termination message"
    )


def test_agent_failure_before_assignment_is_charged_once() -> None:
    broken = failed("the agent failed, a defect of disttrain: OSError", rank=0)
    pod = dead(1, 70, report=make_report(0, AgentState.FAILED, failure=broken))
    decision = run_plan(make_job(status=starting(4)), idle(0, 3), pod, idle(2, 3))
    assert (decision.status.attempts, decision.status.replacing) == (1, ("uid-1",))
    assert decision.status.last_recovery.cause == broken.message
    after = run_plan(make_job(status=decision.status), idle(0, 3), pod, idle(2, 3))
    assert after.status.attempts == 1 and DeletePod("mnist-1", "uid-1", force=True) in after.actions


def test_incompatible_trainer_image_fails_job() -> None:
    refused = failed("the worker pod is misconfigured: 'warp'", FailureClass.ENTRYPOINT, code=64)
    pod = dead(1, 64, report=make_report(0, AgentState.FAILED, failure=refused))
    result = condition(run_plan(make_job(status=starting(4)), idle(0, 3), pod, idle(2, 3)), ConditionType.FAILED)
    assert result.reason == "EntrypointError" and refused.message in result.message


def test_pod_that_exits_cleanly_before_assignment_is_replaced() -> None:
    decision = run_plan(make_job(status=starting(4)), done(0, 0), idle(1, 3), idle(2, 3))
    assert decision.status.attempts == 0 and DeletePod("mnist-0", "uid-0", force=True) in decision.actions


def test_exit_from_charged_incarnation_is_only_deleted() -> None:
    final_report = make_report(1, AgentState.FAILED, failure=failed(rank=1))
    decision = run_plan(
        make_job(status=starting(2, attempts=1)), idle(0, 1), dead(1, 1, report=final_report), idle(2, 1)
    )
    assert (decision.status.incarnation, decision.status.attempts) == (2, 1)
    assert DeletePod("mnist-1", "uid-1", force=True) in decision.actions


CODES = {
    64: FailureClass.ENTRYPOINT,
    74: FailureClass.STORAGE,
    128: FailureClass.CODE,
    137: FailureClass.SIGNAL,
    3: FailureClass.CODE,
}


@pytest.mark.parametrize(("code", "kind"), CODES.items())
def test_exit_code_determines_class_without_report(code: int, kind: FailureClass) -> None:
    decision = run_plan(make_job(status=running()), active(0), dead(1, code), active(2))
    assert decision.status.last_recovery.failure_class is kind


def test_container_start_error_is_an_image_failure() -> None:
    decision = run_plan(make_job(status=starting()), idle(0), dead(1, 128, "StartError"), idle(2))
    assert decision.status.last_recovery.failure_class is FailureClass.IMAGE


def test_finished_connected_worker_is_counted_once() -> None:
    finished = make_pod(0, make_report(1, AgentState.FINISHED))
    status = run_plan(make_job(workers=2, status=running()), finished, active(1)).status
    assert (status.workers.ready, status.finished) == (1, (0,))


def test_secondary_failure_waits_for_root_cause() -> None:
    peer = failed("Connection closed by peer", FailureClass.NETWORK, rank=0, ago=0.01)
    job = make_job(workers=2, status=run_plan(make_job(workers=2, status=running()), active(0), active(1)).status)
    first = run_plan(job, crashed(0, failure=peer), active(1))
    assert first.status == job.status, "nothing is written at first"
    assert first.requeue_at == later(0.09)
    assert "waiting for the state of mnist-1" in first.reason
    second = run_plan(job, crashed(0, failure=replace(peer, seconds_ago=0.1)), active(1))
    assert second.status.incarnation == 1 and second.requeue_at == later(1) and "the state of mnist-1" in second.reason
    killed = failed("killed by SIGKILL", FailureClass.SIGNAL, code=137, rank=1)
    then = run_plan(
        replace(job, status=first.status),
        crashed(0, failure=replace(peer, seconds_ago=0.1)),
        crashed(1, failure=killed),
    )
    assert then.status.last_recovery.failure_class is FailureClass.SIGNAL and then.status.last_recovery.rank == 1


def test_secondary_failure_alone_is_accepted_after_a_second() -> None:
    peer = failed("Connection closed by peer", FailureClass.NETWORK, rank=0, ago=1.0)
    decision = run_plan(make_job(workers=2, status=running()), crashed(0, failure=peer), active(1))
    assert decision.status.incarnation == 2 and decision.status.last_recovery.failure_class is FailureClass.NETWORK


def test_finished_member_pod_may_be_removed() -> None:
    job = make_job(status=running())
    first = run_plan(job, active(0), done(1), active(2))
    assert first.status.finished == (1,)
    second = run_plan(replace(job, status=first.status), active(0), active(2))
    assert (second.status.incarnation, len(second.status.finished), second.actions) == (1, 1, ())
    last = run_plan(replace(job, status=second.status), done(0), done(2))
    assert condition(last, ConditionType.SUCCEEDED).status == "True"
    failed_later = run_plan(replace(job, status=second.status), crashed(0), active(2))
    assert (failed_later.status.incarnation, failed_later.status.finished) == (2, ()), "a restart needs it again"


def test_sidecar_of_finished_job_is_stopped_once() -> None:
    job = make_job(status=run_plan(make_job(status=running()), done(0), done(1), done(2)).status)
    lingering = replace(done(0), outlives_trainer=True)
    assert run_plan(job, lingering, done(1)).requeue_at == later(15)
    assert run_plan(job, lingering, done(1), now=later(60)).actions == (StopPod("mnist-0", "uid-0"),)
    assert run_plan(job, replace(lingering, is_stopping=True), done(1), now=later(60)).actions == ()


@pytest.mark.parametrize(("queue", "is_stopped"), [(None, False), ("team", True)])
def test_policy_none_stops_sidecars_of_queued_job(queue: str | None, is_stopped: bool) -> None:
    finished = run_plan(make_job(status=running()), done(0), done(1), done(2)).status
    job = make_job(status=finished, clean_pod_policy=CleanPodPolicy.NONE, queue=queue)
    actions = run_plan(job, replace(done(0), outlives_trainer=True), done(1), now=later(60)).actions
    assert (StopPod("mnist-0", "uid-0") in actions) is is_stopped


def test_policy_none_stops_agents_and_deletes_unstarted_pods() -> None:
    job = make_job(status=running(), clean_pod_policy=CleanPodPolicy.NONE, active_deadline=timedelta(seconds=60))
    outcome = run_plan(job, active(0), active(2), now=later(60)).status
    assert outcome.state == "Failed"
    decision = run_plan(
        replace(job, status=outcome), active(0), replace(make_pod(1), ip=None), active(2), now=later(61)
    )
    assert {a.pod_uid for a in decision.actions if isinstance(a, Assign) and a.assignment.stop} == {"uid-0", "uid-2"}
    assert [a for a in decision.actions if isinstance(a, DeletePod)] == [DeletePod("mnist-1", "uid-1")]


def test_resumed_command_has_no_startup_deadline() -> None:
    worked = starting(2, goodput=GoodputLedger().add(TimeBucket.PRODUCTIVE, 36000.0))
    job = make_job(status=worked, startup_deadline=timedelta(seconds=600), runs_task=False)
    assert run_plan(job, now=later(700)).status.completion_time is None
    assert run_plan(replace(job, status=starting(2)), now=later(700)).status.completion_time is not None


def test_terminating_pod_of_earlier_job_causes_no_warning() -> None:
    decision = run_plan(make_job(status=starting()), make_pod(0, foreign=True, deleting=True))
    assert condition(decision, ConditionType.WORKERS_READY).reason == "WaitingForWorkers"
    assert (
        "of an earlier job of this name is still terminating"
        in condition(decision, ConditionType.WORKERS_READY).message
    )
    assert decision.events == ()


def test_extreme_failure_age_is_tolerated() -> None:
    report = crashed(1).report
    assert report is not None and report.failure is not None
    forged = replace(report, failure=replace(report.failure, seconds_ago=1e300))
    pod = replace(crashed(1), agent=AgentView(report=forged, connected=True))
    decision = run_plan(make_job(status=running()), active(0), pod, active(2))
    assert decision.status.incarnation == 2


def test_new_metrics_displace_old_ones_and_are_counted() -> None:
    old = {f"old{number}": 1.0 for number in range(31)} | {"eval_loss": 0.5}
    job = make_job(workers=1, status=running(progress=Progress(step=1, metrics=old)))
    report = replace(make_report(1), progress=Progress(step=2, metrics={"a": 0.1, "b": 0.2}))
    progress = run_plan(job, make_pod(0, report)).status.progress
    assert {"a", "b", "eval_loss"} < progress.metrics.keys()
    assert (len(progress.metrics), progress.omitted_metrics) == (32, 2)


def test_evaluation_replaces_all_metrics() -> None:
    """A metric that has become NaN is omitted from the report, and must not keep its old value."""
    job = make_job(workers=1, status=running(progress=Progress(step=1, metrics={"evalLoss": 0.2, "accuracy": 0.9})))
    for evaluated, metrics in ((True, {"accuracy": 0.1}), (False, {"evalLoss": 0.2, "accuracy": 0.1})):
        report = replace(make_report(1), progress=Progress(step=2, metrics={"accuracy": 0.1}, evaluated=evaluated))
        assert run_plan(job, make_pod(0, report)).status.progress.metrics == metrics


def test_long_hang_is_counted_from_its_start() -> None:
    job = make_job(status=running(goodput=GoodputLedger(TimeBucket.PRODUCTIVE, NOW)))
    hung = Stall(seconds=1800.0, rank=1, step=3, phase=Phase.FORWARD, severity=Severity.HUNG)
    decision = run_plan(job, active(0), make_pod(1, make_report(1, stall=hung)), active(2), now=later(7200))
    assert decision.status.last_recovery.detect_seconds == 1800.0
