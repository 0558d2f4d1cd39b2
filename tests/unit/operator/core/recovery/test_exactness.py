"""Tests the `RecoveryExact` condition, from the messages of rank zero to the status and its JSON."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_api.status import DistTrainJobStatus
from disttrain_contract.agent_protocol import AgentState, encode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import MAX_FINDING, MAX_FINDINGS, RESIZED, RecoveryReport, Restore
from disttrain_contract.truncation import decode_report, encode_within
from disttrain_operator.core.actions import Plan
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import Recovery, Status
from disttrain_operator.core.recovery.exactness import SCRIPT_STATE
from disttrain_operator.manifests.status import from_wire, to_wire
from disttrain_runtime.agent.reporting.reports import RankReports
from support.snapshots import NOW, make_checkpoint, make_job, make_pod, make_report, run_plan, running

FRESH = Restore(step=0, source="none")
RESTORE = Restore(step=7, source="memory")
EXACT = RecoveryReport(step=7, checked=("weights and buffers", "replicas"), repeated_steps=3)
PASSED = ("True", "ChecksPassed")
PENDING = ("Unknown", "ChecksPending")
NOT_CHECKED = ("Unknown", "StateNotChecked")
NOT_RESTORED = ("False", "StateNotRestored")


def plan_report(status: Status, spec: dict[str, Any] | None = None, **fields: Any) -> Plan:
    job = make_job(workers=1, status=status, **(spec or {}))
    return run_plan(job, make_pod(0, make_report(status.incarnation, **fields)))


def restart(decision: Plan) -> Status:
    wire = to_wire(decision.status)
    DistTrainJobStatus.model_validate(wire)
    return replace(from_wire(wire), incarnation=decision.status.incarnation + 1)


def get_outcome(decision: Plan) -> tuple[str, str] | None:
    found = find(decision.status.conditions, ConditionType.RECOVERY_EXACT)
    return (found.status, found.reason) if found is not None else None


def test_resize_is_neither_exact_nor_a_loss() -> None:
    resized = plan_report(running(2), restore=RESTORE, recovery=replace(EXACT, unchecked=(RESIZED,)))
    later_recovery = plan_report(restart(resized), restore=RESTORE, recovery=EXACT)
    assert get_outcome(resized) == get_outcome(later_recovery) == ("Unknown", "Resized")
    assert "problems" not in to_wire(later_recovery.status)


@pytest.mark.parametrize(("node", "suspects"), [("old", []), ("new", ["old"])])
def test_difference_after_move_names_the_node(node: str, suspects: list[str]) -> None:
    last = Recovery(incarnation=1, cause="lost", failure_class=FailureClass.POD, failed_at=NOW, rank=0, node="old")
    status = replace(running(), incarnation=2, last_recovery=last)
    pod = make_pod(0, make_report(2, restore=RESTORE, recovery=replace(EXACT, difference="step 9 differs")))
    for _ in range(2):
        status = from_wire(to_wire(run_plan(make_job(workers=1, status=status), replace(pod, node=node)).status))
    exact = find(status.conditions, ConditionType.RECOVERY_EXACT)
    assert exact is not None and [failure.node for failure in status.node_failures] == suspects
    assert ("from node old to node new" in exact.message) == bool(suspects) != ("register_state" in exact.message)


@pytest.mark.parametrize(
    ("incarnation", "restore", "report", "expected"),
    [
        (1, None, None, None),
        (1, FRESH, None, None),
        (1, Restore(step=7, source="volume"), None, PENDING),
        (2, None, None, PENDING),
        (2, FRESH, None, None),
        (2, RESTORE, None, PENDING),
        (2, RESTORE, EXACT, PASSED),
        (2, None, EXACT, PASSED),
        (2, RESTORE, replace(EXACT, is_comparing=True), PENDING),
        (2, RESTORE, replace(EXACT, repeated_steps=0), ("Unknown", "NoRepeatedSteps")),
        (2, RESTORE, replace(EXACT, doubt="step 8 is close"), ("Unknown", "StepsClose")),
        (2, RESTORE, RecoveryReport(step=7), NOT_CHECKED),
        (2, Restore(step=0, source="memory"), None, NOT_CHECKED),
        (2, replace(FRESH, call=2), EXACT, PASSED),
        (2, Restore(step=3, source="volume", call=2), EXACT, PENDING),
    ],
)
def test_condition_follows_reports(
    incarnation: int, restore: Restore | None, report: RecoveryReport | None, expected: tuple[str, str] | None
) -> None:
    first = plan_report(running(incarnation, first_run=NOW), restore=restore, recovery=report)
    assert get_outcome(first) == expected
    assert plan_report(first.status, restore=restore, recovery=report).status == first.status


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (replace(EXACT, not_restored=("ema",)), NOT_RESTORED),
        (replace(EXACT, unchecked=("ema",)), NOT_CHECKED),
        (replace(EXACT, difference="ema"), ("False", "StepsDiffer")),
    ],
)
def test_finding_outlasts_exact_recovery(report: RecoveryReport, expected: tuple[str, str]) -> None:
    first = plan_report(running(2), restore=RESTORE, recovery=report)
    (event,) = (event for event in first.events if event.reason == expected[1])
    assert "ema" in event.message
    assert event.warning == (expected[0] == "False")
    assert get_outcome(plan_report(restart(first), restore=RESTORE, recovery=EXACT)) == expected


def test_finding_outlasts_report_of_next_call() -> None:
    reports = RankReports().with_message(0, replace(EXACT, step=9, not_restored=("ema",), unchecked=("data",)))
    assert reports.with_message(0, EXACT).recovery == replace(EXACT, not_restored=("ema",), unchecked=("data",))


def test_interrupted_recovery_counts_only_if_it_saved_new_steps() -> None:
    for saved_step, expected in ((7, PASSED), (9, NOT_CHECKED)):
        first = plan_report(running(2), restore=RESTORE, checkpoint=make_checkpoint(saved_step, 2))
        assert get_outcome(plan_report(restart(first), restore=RESTORE, recovery=EXACT)) == expected


def test_unreported_recovery_counts_if_a_snapshot_keeps_its_steps() -> None:
    first = plan_report(running(2), restore=RESTORE)
    second = plan_report(restart(first), restore=replace(RESTORE, step=8), recovery=replace(EXACT, step=8))
    assert get_outcome(second) == NOT_CHECKED


def test_suspended_job_records_report_and_is_pending_after_resume() -> None:
    suspended = plan_report(running(2), {"suspend": True}, step=8, restore=RESTORE, recovery=EXACT)
    assert get_outcome(suspended) == PASSED
    assert get_outcome(run_plan(make_job(workers=1, status=suspended.status))) == PENDING


def test_observed_script_is_not_checked() -> None:
    decision = plan_report(running(2), {"runs_task": False}, restore=Restore(step=7, source="script"))
    assert get_outcome(decision) == NOT_CHECKED
    assert decision.status.checks.unchecked == (SCRIPT_STATE,)


def test_finished_job_is_not_pending() -> None:
    assert get_outcome(plan_report(running(2), state=AgentState.FINISHED, restore=RESTORE)) == NOT_CHECKED


def test_long_report_is_truncated_and_fits_termination_message() -> None:
    findings = tuple(f"{number} {'x' * 1000}" for number in range(20))
    report = make_report(2, restore=RESTORE, recovery=replace(EXACT, not_restored=findings, unchecked=findings))
    received = decode_report(encode(report)).recovery
    assert received is not None
    assert list(map(len, received.not_restored)) == [MAX_FINDING] * MAX_FINDINGS
    text = encode_within(report, 4096)
    assert len(text) <= 4096
    assert get_outcome(plan_report(running(2), recovery=decode_report(text).recovery)) == NOT_RESTORED


def test_repeated_steps_add_up_over_the_job() -> None:
    decision = plan_report(running(2), restore=RESTORE, recovery=EXACT)
    decision = plan_report(decision.status, restore=RESTORE, recovery=replace(EXACT, repeated_steps=5, rounding=2e-7))
    decision = plan_report(restart(decision), restore=RESTORE, recovery=EXACT)
    decision = plan_report(restart(decision), restore=RESTORE, recovery=replace(EXACT, repeated_steps=0))
    found = find(decision.status.conditions, ConditionType.RECOVERY_EXACT)
    assert found is not None and found.status == "True"
    assert found.message.startswith("8 repeated steps") and "2.0e-07" in found.message


def test_lost_state_is_not_checked_by_a_later_recovery() -> None:
    report = replace(EXACT, checked=("replicas",), not_restored=("each rank's own weights",))
    first = plan_report(running(2), restore=RESTORE, recovery=report)
    assert plan_report(restart(first), restore=RESTORE, recovery=EXACT).status.checks.checked == ("replicas",)


@pytest.mark.parametrize("state", [AgentState.RUNNING, AgentState.FINISHED])
@pytest.mark.parametrize(("not_restored", "reason"), [((), None), (("ema",), "StateNotRestored")])
def test_inexact_recovery_sets_degraded(state: AgentState, not_restored: tuple[str, ...], reason: str | None) -> None:
    report = replace(EXACT, not_restored=not_restored)
    decision = plan_report(running(2), state=state, step=10, restore=RESTORE, recovery=report)
    degraded = find(decision.status.conditions, ConditionType.DEGRADED)
    assert (degraded and degraded.reason) == reason
    has_note = any("the result may differ" in event.message for event in decision.events)
    assert has_note == (state is AgentState.FINISHED and reason is not None)
    assert decision.status.checks.repeated_steps == EXACT.repeated_steps
