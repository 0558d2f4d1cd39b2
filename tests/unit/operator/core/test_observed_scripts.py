"""Tests what the status says about a script that is only observed, and the rules that act on hangs and NaN weights."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Instrumentation, RecoveryMode, Restore
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import ClaimSpec, ContainerExit, Pod, Rule, RuleAction, TimeBucket
from disttrain_operator.core.warnings import find_warning
from support.snapshots import CommandJob, active, condition, crashed, done, failed, make_pod, make_report, warning

SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
FRESH = Restore(step=0, source="none")
STUCK = Stall(
    step=25, phase=Phase.BETWEEN_STEPS, seconds=30.0, observed=True, rank=1, message="no step for 30 s",
    traceback='  File "train.py", line 7 in load_batch',
)  # fmt: skip
WAITING = replace(STUCK, rank=0, in_collective=True, traceback='  File "train.py", line 9 in backward')
NAN = Finding(failure_class=FailureClass.NON_FINITE, ranks=(1,), step=25, message="the weights are NaN after step 25")


def script(index: int, incarnation: int = 1, state: AgentState = AgentState.RUNNING, **fields: Any) -> Pod:
    return make_pod(index, make_report(incarnation, state, instrumentation=SCRIPT, **fields))


def finished(index: int, incarnation: int = 1, **fields: Any) -> Pod:
    return make_pod(
        index, exit=ContainerExit(exit_code=0, report=script(index, incarnation, AgentState.FINISHED, **fields).report)
    )


def restart_after_step_35(**spec: Any) -> CommandJob:
    job = CommandJob(**spec)
    job.plan(10, script(0, step=30, restore=FRESH), script(1))
    job.plan(20, script(0, step=30, restore=FRESH), crashed(1, failure=replace(failed(rank=1), step=35)))
    job.plan(21, script(0, 2), script(1, 2))
    return job


def list_warnings(job: CommandJob) -> list[str]:
    return [event.reason for event in job.events if event.warning]


def test_recovery_ends_with_first_completed_step() -> None:
    job, resumed = restart_after_step_35(), Restore(step=30, source="script")
    assert job.recovery.recover_seconds is None, "the ranks are only running"
    decision = job.plan(24, script(0, 2, step=31, restore=resumed), script(1, 2))
    assert (job.recovery.recover_seconds, job.recovery.restored_step, job.recovery.lost_steps) == (4.0, 30, 5)
    assert decision.status.state == "Running" and not decision.status.warnings
    job.plan(26, script(0, 2, step=36, restore=resumed), script(1, 2))
    buckets = (TimeBucket.RECOVERING, TimeBucket.RECOMPUTING, TimeBucket.PRODUCTIVE)
    assert [job.count_seconds(bucket, 30) for bucket in buckets] == [4.0, 2.0, 14.0]


def test_starting_over_is_not_called_a_recovery() -> None:
    job = restart_after_step_35()
    decision = job.plan(24, finished(0, 2, step=40, restore=FRESH), finished(1, 2))
    assert warning(decision, WarningType.RESTART).reason == "StartedOver"
    assert list_warnings(job) == ["CodeError", "StartedOver"]
    assert (job.recovery.source, job.recovery.lost_steps) == ("none", 35)
    message = condition(decision, ConditionType.SUCCEEDED).message
    assert condition(decision, ConditionType.WORKERS_READY).reason == "Finished"
    assert "started over" in message and "recover" not in message


def test_unknown_resume_step_is_absent() -> None:
    job = restart_after_step_35()
    decision = job.plan(24, script(0, 2, step=1, restore=Restore(step=0, source="unknown")), script(1, 2))
    assert (job.recovery.recover_seconds, job.recovery.source, job.recovery.lost_steps) == (4.0, None, None)
    assert decision.status.state == "Running" and not decision.status.warnings
    assert list_warnings(job) == ["CodeError", "MayHaveStartedOver"]


@pytest.mark.parametrize(
    ("attached", "fields"),
    [(SCRIPT, {}), (Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY), {"step": 30})],
    ids=["without steps", "after a protected call"],
)
def test_unprotected_program_may_have_started_over(attached: Instrumentation, fields: dict[str, Any]) -> None:
    def pod(index: int, incarnation: int, state: AgentState = AgentState.RUNNING) -> Pod:
        unprotected = replace(attached, is_unprotected=True)
        return make_pod(index, make_report(incarnation, state, instrumentation=unprotected, **fields))

    job = CommandJob()
    job.plan(10, pod(0, 1), pod(1, 1))
    assert list_warnings(job) == ["NotProtected"]
    job.plan(20, pod(0, 1), crashed(1))
    job.plan(21, pod(0, 2), pod(1, 2))
    decision = job.plan(30, pod(0, 2, AgentState.FINISHED), pod(1, 2, AgentState.FINISHED))
    exact = condition(decision, ConditionType.RECOVERY_EXACT)
    assert (job.status.state, exact.status, exact.reason) == ("Succeeded", "Unknown", "MayHaveStartedOver")
    assert "may have started from the beginning" in exact.message and not job.status.warnings
    assert sorted(list_warnings(job)) == ["CodeError", "MayHaveStartedOver", "NotProtected"]


def test_known_resume_of_unprotected_script_causes_no_doubt() -> None:
    unprotected, job = replace(SCRIPT, is_unprotected=True), CommandJob()
    first = make_pod(0, make_report(instrumentation=unprotected, step=30, restore=FRESH))
    job.plan(10, first, script(1))
    job.plan(20, first, crashed(1))
    job.plan(24, script(0, 2, step=31, restore=Restore(step=30, source="script")), script(1, 2))
    assert list_warnings(job) == ["NotProtected", "CodeError"] and not job.status.warnings


def test_program_without_steps_has_no_recovery_time() -> None:
    job = CommandJob()
    job.plan(10, active(0), crashed(1))
    job.plan(11, active(0, 2), active(1, 2))
    assert (job.recovery.recover_seconds, job.status.goodput.current) == (None, TimeBucket.PRODUCTIVE)
    assert "after 1 restart" in condition(job.plan(20, done(0, 2), done(1, 2)), ConditionType.SUCCEEDED).message


def test_time_before_first_step_is_not_productive() -> None:
    job = CommandJob()
    job.plan(0, active(0), active(1))
    job.plan(50, script(0, step=1), script(1))
    assert [job.count_seconds(b, 60) for b in (TimeBucket.STARTING, TimeBucket.PRODUCTIVE)] == [50.0, 10.0]


@pytest.mark.parametrize(("steps", "state"), [((25, 25, 25), "Failed"), ((25, 30, 35), "Restarting")])
def test_progress_means_passing_the_failed_step(steps: tuple[int, ...], state: str) -> None:
    job = CommandJob()
    for incarnation, step in enumerate(steps, 1):
        first = script(0, incarnation, step=1, restore=FRESH)
        job.plan(100 * incarnation, first, script(1, incarnation))
        failure = replace(failed(rank=1), step=step)
        decision = job.plan(100 * incarnation + 70, first, crashed(1, incarnation, failure, uid=f"pod-{incarnation}"))
        job.job = replace(job.job, status=replace(job.status, replacing=()))
        if incarnation == 2:  # The suspect pod is replaced.
            job.job = replace(job.job, status=replace(job.status, last_recovery=replace(job.recovery, pod="other")))
    assert job.status.state == state
    assert state != "Failed" or condition(decision, ConditionType.FAILED).reason == "ProgramError"


def test_suspension_reports_no_lost_steps_until_they_are_known() -> None:
    job = CommandJob(workers=1)
    job.plan(10, script(0, step=35))
    job.job = replace(job.job, spec=replace(job.job.spec, suspend=True))
    assert condition(job.plan(20), ConditionType.SUSPENDED).message.startswith("suspended at step 35: ")
    assert job.status.lost_steps is None
    job.job = replace(job.job, spec=replace(job.job.spec, suspend=False))
    job.plan(30)
    job.plan(40, script(0, 2, step=1, restore=FRESH))
    assert (job.status.lost_steps, list_warnings(job)) == (35, ["StartedOver"])


def test_hang_is_reported_and_not_productive() -> None:
    job = CommandJob()
    job.plan(10, script(0, step=1), script(1))
    job.plan(49, script(0, step=25, stall=WAITING), script(1))
    assert job.status.state == "Running", "the cause is not known yet"
    stalled = warning(job.plan(50, script(0, step=25, stall=WAITING), script(1, stall=STUCK)), WarningType.STUCK)
    assert stalled.message.startswith("rank 1 on mnist-1: no step for 30 s") and "load_batch" in stalled.message
    assert (job.status.state, job.status.incarnation, list_warnings(job)) == ("Stuck", 1, ["Hang"])
    job.plan(100, script(0, step=26), script(1))
    assert job.status.state == "Running"
    assert [job.count_seconds(b, 110) for b in (TimeBucket.STALLED, TimeBucket.PRODUCTIVE)] == [80.0, 20.0]


def test_stopped_rank_is_restarted_without_snapshot() -> None:
    job = CommandJob()
    job.plan(10, script(0, step=1), script(1))
    job.plan(50, script(0, step=25, stall=WAITING), script(1, stall=replace(STUCK, stopped=True)))
    assert (job.status.state, job.status.incarnation) == ("Restarting", 2)


@pytest.mark.parametrize(
    ("spec", "state"),
    [
        ({"recovers_from_hangs": True}, "Restarting"),
        ({"rules": (Rule(action=RuleAction.RESTART_GROUP, reason=FailureClass.HANG),)}, "Restarting"),
        ({"rules": (Rule(action=RuleAction.FAIL, reason=FailureClass.HANG),)}, "Failed"),
    ],
)
def test_job_opts_in_to_acting_on_hangs(spec: dict[str, Any], state: str) -> None:
    job = CommandJob(**spec)
    job.plan(50, script(0, stall=WAITING), script(1, stall=replace(STUCK, busy=True)))
    assert job.status.state == "Stuck", "the rank may be evaluating"
    decision = job.plan(60, script(0, stall=WAITING), script(1, stall=STUCK))
    assert (job.status.state, job.recovery.rank, job.recovery.traceback) == (state, 1, STUCK.traceback)
    assert not decision.status.warnings


def test_nan_in_final_weights_fails_the_job() -> None:
    job = CommandJob()
    job.plan(10, script(0, step=25), finished(1, finding=NAN))
    assert (job.status.state, list_warnings(job)) == ("NonFiniteWeights", ["NonFiniteWeights"])
    job.plan(11, script(0, step=30))  # The finished pod was removed.
    succeeded = condition(job.plan(20, finished(0, step=40)), ConditionType.SUCCEEDED)
    assert (job.status.state, succeeded.status, succeeded.reason) == ("Failed", "False", "NonFiniteWeights")
    assert NAN.message in succeeded.message


def test_finite_weights_clear_the_condition() -> None:
    job = CommandJob()
    job.plan(10, script(0, step=25), script(1, finding=NAN))
    job.plan(20, finished(0, step=40), finished(1))
    assert job.status.state == "Succeeded"


def test_rule_fails_a_job_that_finished_with_nan_weights() -> None:
    job = CommandJob(rules=(Rule(action=RuleAction.FAIL, reason=FailureClass.NON_FINITE),))
    assert condition(job.plan(10, finished(0), finished(1, finding=NAN)), ConditionType.FAILED).reason == "NonFinite"


def test_rule_for_nan_weights_applies_while_volume_hangs() -> None:
    job = CommandJob(rules=(Rule(action=RuleAction.FAIL, reason=FailureClass.NON_FINITE),))
    plan = job.plan(10, script(0, is_volume_hanging=True), finished(1, finding=NAN))
    assert condition(plan, ConditionType.FAILED).reason == "NonFinite"


def test_exit_code_zero_after_a_stop_is_not_success() -> None:
    job = CommandJob()
    stopped = make_report(1, AgentState.STOPPED, terminating=True)
    job.plan(10, finished(0), make_pod(1, exit=ContainerExit(exit_code=143, report=stopped), deleting=True))
    assert (job.status.state, job.status.incarnation, job.status.finished) == ("Restarting", 2, ())


@pytest.mark.parametrize("settings", [(), ("everySteps",)])
def test_status_promises_no_checkpoints(settings: tuple[str, ...]) -> None:
    job = CommandJob(workers=1, claim=ClaimSpec(name="claim"), checkpoint_settings=settings)
    job.plan(5, script(0))
    assert find_warning(job.status, WarningType.CHECKPOINT) is None, "an integration may still attach"
    job.plan(10, script(0, step=1))
    assert list_warnings(job) == (["NotManaged"] if settings else [])
