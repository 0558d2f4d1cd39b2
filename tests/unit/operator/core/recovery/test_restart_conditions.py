"""Tests the conditions that decide what a restart records, charges and reports, one at a time."""

from dataclasses import replace

from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    Progress,
    RecoveryMode,
)
from disttrain_operator.core.conditions import ConditionType, JobWarning, WarningType, find
from disttrain_operator.core.lifecycle import startup
from disttrain_operator.core.model import (
    Evidence,
    NodeProblem,
    PreflightState,
    Replacement,
    Response,
    Rule,
    RuleAction,
    SnapshotUse,
    Symptom,
)
from disttrain_operator.core.recovery import (
    restart,
)
from support.decisions import cause, observe, occurrence, recovery, table, worker
from support.snapshots import NOW, failed, later

SIGNAL, HANG, SLOW, NODE = FailureClass.SIGNAL, FailureClass.HANG, FailureClass.STRAGGLER, FailureClass.NODE
CRASH, RESET = cause(SIGNAL, exit_code=139, rank=1), cause(FailureClass.NETWORK, 0)
REQUEST = Replacement(pods=("uid-1",), failure_class=SLOW, reason="slow", requested_at=NOW, rank=1)
DRAINED = {
    "pods": [worker(0), worker(1, deleting=True)],
    "unhealthy_nodes": {"node-1": NodeProblem(description="a taint")},
}


def restart_after(changes):
    values = dict(changes)
    error = values.pop("cause", CRASH)
    return restart.restart_or_fail(observe(worker(0), worker(1), **values), error, (), NOW)


def rule(kind, action=RuleAction.RESTART_GROUP):
    return (Rule(action=action, reason=kind),)


@table(
    crash_of_a_moving_pod_is_the_move=(DRAINED, {"failure_class": NODE, "pod": "mnist-1"}),
    reset_of_its_peer_is_the_move=(DRAINED | {"cause": RESET}, {"failure_class": NODE, "pod": "mnist-1"}),
    crash_of_another_pod_is_its_own=(DRAINED | {"cause": cause(SIGNAL, 0)}, {"failure_class": SIGNAL}),
    fault_of_the_node_is_not_the_move=(
        DRAINED | {"cause": replace(CRASH, node_at_fault=True)},
        {"failure_class": SIGNAL},
    ),
    crash_of_a_pod_that_stays_is_its_own=(DRAINED | {"pods": [worker(0), worker(1)]}, {"failure_class": SIGNAL}),
    move_of_a_straggler_names_its_rank=(DRAINED | {"replacement": REQUEST}, {"failure_class": SLOW, "rank": 1}),
    move_for_another_fault_blames_the_node=(
        DRAINED | {"replacement": replace(REQUEST, failure_class=SIGNAL)},
        {"failure_class": NODE},
    ),
    request_for_another_pod_does_not_explain_the_move=(
        DRAINED | {"replacement": replace(REQUEST, pods=("uid-0",))},
        {"failure_class": NODE},
    ),
    move_of_a_straggler_keeps_its_response=(
        DRAINED
        | {"replacement": REQUEST, "incarnation": 2, "occurrences": (occurrence(SLOW, response=Response.LEAVE_NODE),)},
        {"response": Response.LEAVE_NODE},
    ),
    deleted_pod_gets_no_response=(
        {"cause": cause(FailureClass.POD), "incarnation": 2, "occurrences": (occurrence(),)},
        {"response": None},
    ),
    reset_after_a_worker_has_finished_is_the_programs=(
        {"cause": RESET, "finished": (1,)},
        {"failure_class": FailureClass.CODE},
    ),
    stop_after_a_worker_has_finished_is_not_the_programs=(
        {"cause": replace(RESET, exit_code=ExitCode.STOPPED), "finished": (1,)},
        {"failure_class": FailureClass.NETWORK},
    ),
    rank_that_has_ended_early_is_named=(
        {"cause": RESET, "pods": [worker(0, failure=replace(failed(), ended_rank=1))]},
        {"cause": "the program of rank 1 ended by itself before this rank had finished: bad"},
    ),
    ignored_hardware_error_still_leaves_the_node=(
        {"cause": cause(FailureClass.HARDWARE), "rules": rule(FailureClass.HARDWARE, RuleAction.IGNORE)},
        {"response": Response.LEAVE_NODE},
    ),
    rule_does_not_escalate_a_deleted_pod=(
        {"cause": cause(FailureClass.POD), "rules": rule(FailureClass.POD)},
        {"response": None},
    ),
    # The step of the failure
    rank_without_progress_has_no_step=({}, {"step": None, "step_is_lower_bound": False}),
    pod_without_progress_may_have_made_steps=({"cause": cause(SIGNAL)}, {"step_is_lower_bound": True}),
    reported_step_is_a_lower_bound=({"progress": Progress(step=5)}, {"step": 5, "step_is_lower_bound": True}),
    step_0_is_kept=({"progress": Progress(step=0), "last_recovery": recovery()}, {"step": 0}),
    progress_beyond_the_last_failure_counts=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=3)},
        {"step": 5},
    ),
    step_of_an_unrestored_failure_is_kept=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=9)},
        {"step": 9},
    ),
    completed_recovery_does_not_raise_the_step=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=9, recover_seconds=1.0)},
        {"step": 5},
    ),
    progress_after_a_restore_counts=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=4, lost_steps=5)},
        {"step": 5},
    ),
    failure_at_the_restored_step_keeps_the_lost_steps=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=5, lost_steps=4)},
        {"step": 9},
    ),
    failure_before_the_restored_step_keeps_the_lost_steps=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=6, lost_steps=3)},
        {"step": 9},
    ),
    earlier_failure_does_not_lower_the_step=(
        {"progress": Progress(step=5), "last_recovery": recovery(step=3, restored_step=5, lost_steps=0)},
        {"step": 5},
    ),
    exact_step_beyond_the_restore_counts=(
        {
            "progress": Progress(step=5),
            "last_recovery": recovery(step=9, restored_step=5, lost_steps=4),
            "cause": replace(CRASH, step=6),
        },
        {"step": 6},
    ),
    time_to_detect_is_rounded=({"cause": replace(CRASH, seconds_ago=1.23456)}, {"detect_seconds": 1.235}),
    implausible_age_is_limited=(
        {"cause": replace(CRASH, seconds_ago=999.0)},
        {"detect_seconds": 60, "failed_at": later(-60)},
    ),
)
def test_recorded_failure(changes, expected):
    last = restart_after(changes).status.last_recovery
    assert {name: getattr(last, name) for name in expected} == expected


OUTAGE = cause(FailureClass.OUTAGE, pod="")
EARLIER_OUTAGE = {"cause": OUTAGE, "occurrences": (occurrence(FailureClass.OUTAGE, at=NOW, suspects=()),)}
PAUSE = cause(HANG, pod="", symptom=Symptom.PAUSE, pause_location="a.py:1")


@table(
    crash_names_rank_and_pod=({}, ("rank 1 on mnist-1: bad; automatic restart 1 begins", 1)),
    crash_without_a_rank_names_the_pod=({"cause": cause(SIGNAL)}, ("mnist-1: bad; automatic restart 1 begins", 1)),
    pod_is_named_only_once=(
        {"cause": cause(SIGNAL, message="pod mnist-1 died")},
        ("pod mnist-1 died; automatic restart 1 begins", 1),
    ),
    rank_is_named_with_its_pod=(
        {"cause": replace(CRASH, message="pod mnist-1 died")},
        ("rank 1 on mnist-1: pod mnist-1 died; automatic restart 1 begins", 1),
    ),
    straggler_is_free_and_waits_for_nothing=(
        {"cause": cause(SLOW), "last_recovery": recovery()},
        ("bad; automatic restart 1 begins", 0),
    ),
    deleted_pod_is_free_but_backs_off=(
        {"cause": cause(FailureClass.POD, pod=""), "last_recovery": recovery()},
        ("bad; automatic restart 1 begins in 5 s", 0),
    ),
    outage_is_free=({"cause": OUTAGE}, ("bad; automatic restart 1 begins", 0)),
    outage_counts_under_a_rule=(
        {"cause": OUTAGE, "rules": rule(FailureClass.OUTAGE)},
        ("bad; automatic restart 1 begins", 1),
    ),
    repeated_outage_explains_the_budget=(
        EARLIER_OUTAGE | {"last_recovery": recovery()},
        ("bad; an outage counts against spec.recovery.budget only after an hour; automatic restart 1 begins in 1 s", 0),
    ),
    pause_is_free=({"cause": PAUSE, "last_recovery": recovery()}, ("bad; automatic restart 1 begins", 0)),
    pause_counts_under_a_rule=({"cause": PAUSE, "rules": rule(HANG)}, ("bad; automatic restart 1 begins", 1)),
    free_failure_ignores_an_exhausted_budget=(
        {"cause": cause(FailureClass.POD, pod=""), "charges": (NOW,) * 9},
        ("bad; automatic restart 1 begins", 0),
    ),
)
def test_message_and_charge(changes, expected):
    decision = restart_after(changes)
    assert (decision.reason, decision.status.attempts) == expected
    assert decision.events[0].warning


NOT_STARTED = {
    "cause": cause(FailureClass.IMAGE, is_before_trainer=True),
    "is_running": False,
    "attempts": startup.MAX_ATTEMPTS - 1,
}


@table(
    last_attempt_fails_it=(NOT_STARTED, True),
    attempt_beyond_the_limit_fails_it=(NOT_STARTED | {"attempts": startup.MAX_ATTEMPTS}, True),
    earlier_attempt_is_retried=(NOT_STARTED | {"attempts": startup.MAX_ATTEMPTS - 2}, False),
    job_that_has_run_is_retried=(NOT_STARTED | {"first_run": NOW}, False),
    rule_keeps_retrying=(NOT_STARTED | {"rules": rule(FailureClass.IMAGE)}, False),
    crash_of_the_program_is_retried=(NOT_STARTED | {"cause": CRASH}, False),
)
def test_job_that_never_starts_fails(changes, expected):
    assert (find(restart_after(changes).status.conditions, ConditionType.FAILED) is not None) is expected


@table(
    crash_keeps_the_result=({"cause": CRASH}, PreflightState.FINISHED),
    hardware_error_checks_again=({"cause": cause(FailureClass.HARDWARE)}, None),
)
def test_only_faulty_hardware_repeats_the_preflight_check(changes, expected):
    assert restart_after(changes | {"preflight": PreflightState.FINISHED}).status.preflight is expected


GONE = cause(NODE, node_at_fault=True)
VOLUME = (JobWarning(type=WarningType.VOLUME, reason="", message="", since=NOW),)


@table(
    node_of_a_lost_pod_is_left=({}, [Evidence.LEFT]),
    node_that_is_not_ready_is_confirmed=({"not_ready_nodes": {"node-1"}}, [Evidence.CONFIRMED]),
    eviction_blames_no_node=({"cause": cause(NODE)}, []),
    unknown_node_is_not_blamed=({"cause": replace(GONE, node=None)}, []),
    crash_needs_an_experiment=({"cause": replace(CRASH, node_at_fault=True)}, []),
    node_on_which_a_pod_cannot_start_is_left=(
        {"cause": cause(FailureClass.IMAGE, is_before_trainer=True)},
        [Evidence.LEFT],
    ),
    hung_volume_clears_the_node=({"warnings": VOLUME}, []),
    healthy_neighbor_clears_the_node=({"pods": [worker(0, node="node-1"), worker(1)]}, []),
    silent_neighbor_does_not_clear_the_node=(
        {"pods": [worker(0, node="node-1", connected=False), worker(1)]},
        [Evidence.LEFT],
    ),
    node_that_rejects_the_pod_is_left=(
        {"pods": [worker(0, node="node-1"), worker(1, lost="rejected")]},
        [Evidence.LEFT],
    ),
    deleted_pod_beside_a_healthy_one_blames_no_node=(
        {"pods": [worker(0, node="node-1"), worker(1, lost="gone", deleting=True)]},
        [],
    ),
    rejection_of_a_neighbor_blames_no_node=({"pods": [worker(0, node="node-1", lost="rejected"), worker(1)]}, []),
)
def test_evidence_against_the_node_of_a_lost_pod(changes, expected):
    assert [each.evidence for each in restart_after({"cause": GONE} | changes).status.node_failures] == expected


def test_earlier_failures_are_shortened():
    long = recovery(cause="a" * 999, fallback="b" * 999, traceback="c\n" * 999 + "cc")
    earlier = restart_after({"last_recovery": long, "earlier_recoveries": (long,) * 50}).status.earlier_recoveries
    assert (len(earlier), len(earlier[-1].cause), len(earlier[-1].fallback)) == (50, 300, 300)
    assert [each.traceback for each in earlier] == [None] * 42 + [long.traceback] * 8


@table(
    first_attempt_keeps_the_snapshot=({"snapshot_use": SnapshotUse.EXPECTED}, (None, "Memory: slow")),
    second_attempt_goes_to_the_checkpoint=({"snapshot_use": SnapshotUse.RETRIED}, ("Checkpoint", "Memory: slow")),
    completed_recovery_is_left_alone=({"last_recovery": recovery(recover_seconds=1.0)}, (None, None)),
)
def test_fallback_changes_only_an_open_recovery(changes, expected):
    observed = observe(worker(0), **{"last_recovery": recovery()} | changes)
    decision = restart.fall_back(observed, RecoveryMode.MEMORY, "slow", (), NOW)
    assert (decision.status.last_recovery.method, decision.status.last_recovery.fallback) == expected
    assert decision.reason.endswith("slow; all ranks start again")
