"""Hung groups: the operator hears of several, and blames one."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, Failure
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ClaimSpec, Recovery
from support.snapshots import NOW, a_report, at_work, condition, crashed, failed, make_job, make_pod, run_plan, running


def hung(
    rank: int, phase: Phase, *, step: int = 40, stopped: bool = False, busy: bool = False, ago: float = 0.0
) -> Failure:
    stall = Stall(step=step, phase=phase, seconds=2.0, stopped=stopped, busy=busy)
    return replace(failed("hung", FailureClass.HANG, code=137, rank=rank, ago=ago), step=step, stall=stall)


def blamed(*pods):
    last = run_plan(make_job(status=running()), *pods).status.last_recovery
    return None if last is None else (last.failure_class, last.rank)


def waiting(index: int, phase: Phase = Phase.BACKWARD, step: int = 40, *, busy: bool = False, incarnation: int = 1):
    stall = Stall(step=step, phase=phase, seconds=2.0, busy=busy)
    return make_pod(index, a_report(incarnation, AgentState.RUNNING, stall=stall))


def test_the_rank_that_hangs_in_its_own_work_is_blamed_and_not_those_that_wait_for_it() -> None:
    pods = [crashed(i, failure=hung(i, Phase.FORWARD if i == 1 else Phase.BACKWARD, ago=1.0)) for i in range(3)]
    assert blamed(*pods) == (FailureClass.HANG, 1)


def test_the_time_in_which_nobody_could_know_counts_as_detecting() -> None:
    """What a rank stood still until it was called hung, and what a node was silent until it was called lost."""
    stopped = run_plan(
        make_job(status=running()), crashed(1, failure=hung(1, Phase.FORWARD, ago=0.5)), at_work(0), at_work(2)
    )
    last = stopped.status.last_recovery
    assert last is not None and (last.detect_seconds, NOW - last.failed_at) == (2.5, timedelta(seconds=2.5))
    peer = failed("Connection closed by peer", FailureClass.NETWORK, ago=5.0)
    silent = at_work(2, connected=False, silent=11.0)
    last = run_plan(make_job(status=running()), crashed(0, failure=peer), at_work(1), silent).status.last_recovery
    assert last is not None and (last.failure_class, last.detect_seconds) == (FailureClass.NODE, 11.0)


def test_a_stopped_rank_is_blamed_before_one_that_hangs_in_its_own_work() -> None:
    first = crashed(0, failure=hung(0, Phase.FORWARD, ago=1.0))
    assert blamed(first, crashed(1, failure=hung(1, Phase.COORDINATING, stopped=True)), at_work(2)) == (
        FailureClass.HANG,
        1,
    )


def test_a_rank_that_died_is_blamed_before_one_that_seemed_to_hang() -> None:
    stuck = crashed(0, failure=hung(0, Phase.FORWARD, ago=2.0))
    died = crashed(1, failure=failed("ValueError: no", rank=1))
    assert blamed(stuck, died, at_work(2)) == (FailureClass.CODE, 1)


def test_one_that_only_waited_is_not_blamed_before_the_others_have_spoken() -> None:
    tired = crashed(0, failure=hung(0, Phase.COORDINATING))
    answer = run_plan(make_job(status=running()), tired, at_work(1), at_work(2))
    assert answer.status.incarnation == 1 and "waiting for news of mnist-1, mnist-2" in answer.reason


def test_the_network_errors_of_those_who_lost_a_hung_rank_do_not_hide_it() -> None:
    peer = failed("Connection closed by peer", FailureClass.NETWORK, ago=0.5)
    assert blamed(crashed(0, failure=peer), crashed(1, failure=hung(1, Phase.UPDATING)), at_work(2)) == (
        FailureClass.HANG,
        1,
    )


def test_a_group_in_which_everybody_waits_for_everybody_starts_anew() -> None:
    behind = Stall(step=40, phase=Phase.SYNCHRONIZING, seconds=2.0, rank=1, traceback="in forward")
    pods = waiting(0), make_pod(1, a_report(1, AgentState.RUNNING, stall=behind)), waiting(2)
    answer = run_plan(make_job(status=running()), *pods)
    last = answer.status.last_recovery
    assert answer.status.incarnation == 2
    assert (last.failure_class, last.pod, last.step) == (FailureClass.HANG, "mnist-1", 40)
    assert "all ranks wait for each other after step 40, mnist-1 in its synchronizing phase" in last.cause
    assert (last.rank, last.traceback) == (1, "in forward")
    assert "; the stacks of all ranks are in the logs of their pods; if this duration is normal, set" in last.cause
    kept = run_plan(make_job(status=running(), claim=ClaimSpec(name="data")), *pods).status.last_recovery.cause
    assert "the stacks of all ranks are in /checkpoints/mnist/logs/incarnation-0001/stacks-*.txt and" in kept
    assert condition(answer, ConditionType.RESTARTING).reason == "Hang"


def test_scripts_that_all_do_nothing_start_anew_and_the_reason_is_the_limit_of_their_owner() -> None:
    job = make_job(status=running(), reports_steps=False)
    idle = [waiting(index, Phase.STARTING, step=0) for index in range(3)]
    assert run_plan(job, *idle[:2], at_work(2)).status.incarnation == 1, "one still works"
    last = run_plan(job, *idle).status.last_recovery
    assert last is not None and (last.failure_class, last.step) == (FailureClass.HANG, None)
    assert "no rank has computed or printed anything for 2 s (spec.recovery.hangTimeoutSeconds)" in last.cause


@pytest.mark.parametrize("phase", [Phase.RENDEZVOUS, Phase.STATE_TRANSFER])
def test_a_group_that_cannot_come_together_starts_anew(phase: Phase) -> None:
    answer = run_plan(make_job(status=running()), waiting(0, phase), waiting(1, phase), waiting(2, phase))
    assert answer.status.incarnation == 2
    assert f"in its {phase.label} phase" in answer.status.last_recovery.cause


def test_while_one_still_builds_the_others_wait_for_it() -> None:
    answer = run_plan(
        make_job(status=running()), waiting(0, Phase.RENDEZVOUS), waiting(1, Phase.RENDEZVOUS), at_work(2)
    )
    assert answer.status.incarnation == 1 and answer.status.last_recovery is None


def test_as_long_as_one_works_the_others_wait_for_it() -> None:
    for third in (at_work(2), waiting(2, busy=True), waiting(2, Phase.FORWARD), waiting(2, incarnation=0)):
        answer = run_plan(make_job(status=running()), waiting(0), waiting(1), third)
        assert answer.status.incarnation == 1 and answer.status.last_recovery is None


def test_the_same_loss_that_is_no_number_at_the_same_step_is_not_tried_for_ever() -> None:
    nan = failed("the loss of rank 1 is nan in step 34", FailureClass.NON_FINITE, rank=1)
    before = Recovery(incarnation=2, cause=nan.message, failure_class=FailureClass.NON_FINITE, failed_at=NOW, step=34)
    job = make_job(status=running(3, last_recovery=before, without_progress=2))
    pods = [
        make_pod(i, a_report(3, AgentState.FAILED, failure=replace(nan, step=34)) if i == 1 else a_report(3))
        for i in range(3)
    ]
    answer = run_plan(job, *pods)
    assert condition(answer, ConditionType.FAILED).reason == "NoProgress"
