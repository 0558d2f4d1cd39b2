"""Tests the `Recoverable` condition, from the messages of the ranks to the status and its JSON."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_api.status import DistTrainJobStatus
from disttrain_contract.agent_protocol import AgentState, encode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_LOSS, MAX_LOSSES, Failure, Instrumentation, RecoveryMode
from disttrain_contract.truncation import decode_report, encode_within
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import Pod, Status
from disttrain_operator.manifests.pacing import next_write_time
from disttrain_operator.manifests.status import from_wire, to_wire
from disttrain_runtime.agent.reporting.reports import RankReports, build_report
from disttrain_runtime.agent.state_machine import AgentSnapshot
from support.snapshots import NOW, condition, later, make_job, make_pod, make_report, run_plan, running

KIND = ConditionType.RECOVERABLE
LOCK = "the optimizer state 'handle' would be lost. Keep only tensors in the optimizer"
FILE = "model.log would be lost. Pass it to ignore_state()"
SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
UNPROTECTED = replace(SCRIPT, is_unprotected=True)


def attach(losses: tuple[str, ...] | None, mode: RecoveryMode = RecoveryMode.MEMORY) -> Instrumentation:
    return Instrumentation(integration="Trainer", recovery=mode, not_recoverable=losses)


def report(losses: tuple[str, ...] | None, incarnation: int = 1, index: int = 0, **fields: Any) -> Pod:
    sent = make_report(incarnation, instrumentation=attach(losses), **fields)
    return make_pod(index, decode_report(encode(sent)))


def plan_job(status: Status, *pods: Pod, workers: int = 1, **spec: Any) -> Plan:
    return run_plan(make_job(workers=workers, status=status, runs_task=False, **spec), *pods)


def store(decision: Plan) -> Status:
    wire = to_wire(decision.status)
    DistTrainJobStatus.model_validate(wire)
    return from_wire(wire)


def list_events(decision: Plan) -> list[tuple[str, bool]]:
    return [(e.reason, e.warning) for e in decision.events if e.reason in ("StateTested", "StateNotCarried")]


def test_untested_job_has_no_condition() -> None:
    assert find(plan_job(running(), report(None)).status.conditions, KIND) is None


def test_session_without_a_place_for_its_state_names_storage() -> None:
    attached = Instrumentation(integration="Loop", recovery=RecoveryMode.RESTART)
    starting = plan_job(running(), make_pod(0, make_report(instrumentation=attached)), claim=None)
    assert find(starting.status.conditions, KIND) is None
    decision = plan_job(running(), make_pod(0, make_report(instrumentation=attached, step=1)), claim=None)
    assert condition(decision, KIND).status == "False"
    assert ["spec.checkpoint.volume" in e.message for e in decision.events if e.reason == "NotProtected"] == [True]
    assert find(plan_job(store(decision), report(None)).status.conditions, KIND) is None


def test_warm_up_step_has_no_condition() -> None:
    pod = make_pod(0, make_report(instrumentation=SCRIPT, step=1))
    assert find(plan_job(running(), pod).status.conditions, KIND) is None


@pytest.mark.parametrize("resume_loops", [False, True])
def test_unprotected_training_names_the_call(resume_loops: bool) -> None:
    job = make_job(workers=1, status=running(), runs_task=False)
    job = replace(job, run=replace(job.run, resume_loops=resume_loops))
    decision = run_plan(job, make_pod(0, decode_report(encode(make_report(instrumentation=UNPROTECTED)))))
    found = condition(decision, KIND)
    assert (found.status, found.reason) == ("False", "NotProtected")
    assert "disttrain_runtime.protect()" in found.message and "own checkpoints still work" in found.message
    assert ("--resume-loops" in found.message) is not resume_loops
    assert [event.reason for event in decision.events if event.warning] == ["NotProtected"]
    assert decision.status.state == "Running" and find(decision.status.conditions, ConditionType.DEGRADED) is None


def test_condition_follows_the_latest_training() -> None:
    status, results = running(), []
    for attached in (UNPROTECTED, SCRIPT, attach(None), attach(()), replace(attach(()), is_unprotected=True)):
        status = store(plan_job(status, make_pod(0, make_report(instrumentation=attached))))
        results.append((found := find(status.conditions, KIND)) and found.reason)
    assert results == ["NotProtected", "NotProtected", None, "StateTested", "NotProtected"]


def test_agent_reports_any_unprotected_rank() -> None:
    reports = RankReports().with_message(0, SCRIPT).with_message(1, UNPROTECTED)
    assert build_report(AgentSnapshot(), reports, 2, 0.0).instrumentation == UNPROTECTED


def test_passed_test_is_true() -> None:
    decision = plan_job(running(), report(()))
    assert condition(decision, KIND).status == "True"
    assert list_events(decision) == []


def test_each_new_loss_warns() -> None:
    first = plan_job(store(plan_job(running(), report(()))), report((LOCK,)))
    second = plan_job(store(first), report((LOCK, FILE)))
    assert condition(first, KIND).status == "False"
    assert condition(first, KIND).message == f"a recovery would be incomplete: {LOCK}"
    assert condition(second, KIND).message.endswith(f"2 reasons: {LOCK}; {FILE}")
    assert list_events(first) == list_events(second) == [("StateNotCarried", True)]
    assert condition(plan_job(store(second), report(())), KIND).status == "True"


@pytest.mark.parametrize("mode", [RecoveryMode.RESTART, RecoveryMode.CHECKPOINT])
def test_job_that_would_start_over_is_not_true(mode: RecoveryMode) -> None:
    decision = plan_job(running(), make_pod(0, make_report(instrumentation=attach((), mode))), claim=None)
    assert find(decision.status.conditions, KIND) is None


@pytest.mark.parametrize("losses", [(), (LOCK,)])
def test_same_result_causes_no_write(losses: tuple[str, ...]) -> None:
    status = store(plan_job(running(), report(losses)))
    decision = plan_job(status, report(losses))
    assert next_write_time(status, decision.status, NOW, later(600)) is None and decision.events == ()


@pytest.mark.parametrize("losses", [(), (LOCK,)])
def test_result_outlasts_restarts_and_job(losses: tuple[str, ...]) -> None:
    first = plan_job(running(), report(losses))
    status = replace(store(first), incarnation=2)
    for pods in ([make_pod(0)], [report(None, 2)], [report(None, 2, state=AgentState.FINISHED)], []):
        decision = plan_job(status, *pods)
        status = store(decision)
        assert condition(decision, KIND) == condition(first, KIND) and not list_events(decision)
    assert status.state == "Succeeded"


def test_result_arrives_with_failure() -> None:
    failure = Failure(failure_class=FailureClass.INEXACT, message=LOCK, rank=1, local_rank=0, exit_code=1)
    failed = report((LOCK,), index=1, state=AgentState.FAILED, failure=failure)
    decision = plan_job(running(), report(()), failed, workers=2)
    assert condition(decision, ConditionType.FAILED).reason == "InexactRecovery"
    assert condition(decision, KIND).status == "False"
    assert decision.status.recoveries == 0 and find(decision.status.conditions, ConditionType.RECOVERY_EXACT) is None


def test_agent_keeps_result_of_any_rank() -> None:
    reports = RankReports()
    for local_rank, losses in ((0, None), (1, (LOCK,)), (1, None)):
        reports = reports.with_message(local_rank, attach(losses))
    assert build_report(AgentSnapshot(), reports, 2, 0.0).instrumentation == attach((LOCK,))


def test_longest_result_fits_condition() -> None:
    losses = tuple(str(number) * 1000 for number in range(100))
    message = condition(plan_job(running(), report(losses)), KIND).message
    assert message.endswith("; " + losses[MAX_LOSSES - 1][:MAX_LOSS])


def test_termination_message_prefers_traceback() -> None:
    failure = Failure(
        failure_class=FailureClass.CODE, message="bad", rank=0, local_rank=0, exit_code=1, traceback="x" * 2000
    )
    sent = make_report(instrumentation=attach(tuple(character * MAX_LOSS for character in "abcdef")), failure=failure)
    received = decode_report(encode_within(sent, 4096))
    assert (received.failure, received.instrumentation) == (failure, attach(None))


def test_only_lost_state_sets_degraded() -> None:
    decision = plan_job(running(), report((LOCK,)))
    assert condition(decision, ConditionType.DEGRADED).reason == "StateNotCarried"
    assert find(plan_job(store(decision), report(())).status.conditions, ConditionType.DEGRADED) is None
    finished = plan_job(store(decision), report((LOCK,), state=AgentState.FINISHED)).status
    assert finished.state == "Succeeded" and find(finished.conditions, ConditionType.DEGRADED) is None

    unprotected = plan_job(running(), make_pod(0, make_report(step=3, instrumentation=UNPROTECTED)))
    assert condition(unprotected, KIND).reason == "NotProtected"
    assert find(unprotected.status.conditions, ConditionType.DEGRADED) is None
