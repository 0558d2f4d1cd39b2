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
    (DRAINED, {"failure_class": NODE, "pod": "mnist-1"}),
    (DRAINED | {"cause": RESET}, {"failure_class": NODE, "pod": "mnist-1"}),
    (DRAINED | {"cause": cause(SIGNAL, 0)}, {"failure_class": SIGNAL}),
    (DRAINED | {"cause": replace(CRASH, node_at_fault=True)}, {"failure_class": SIGNAL}),
    (DRAINED | {"pods": [worker(0), worker(1)]}, {"failure_class": SIGNAL}),
    (DRAINED | {"replacement": REQUEST}, {"failure_class": SLOW, "rank": 1}),
    (DRAINED | {"replacement": replace(REQUEST, failure_class=SIGNAL)}, {"failure_class": NODE}),
    (DRAINED | {"replacement": replace(REQUEST, pods=("uid-0",))}, {"failure_class": NODE}),
    (
        DRAINED
        | {"replacement": REQUEST, "incarnation": 2, "occurrences": (occurrence(SLOW, response=Response.LEAVE_NODE),)},
        {"response": Response.LEAVE_NODE},
    ),
    ({"cause": cause(FailureClass.POD), "incarnation": 2, "occurrences": (occurrence(),)}, {"response": None}),
    ({"cause": RESET, "finished": (1,)}, {"failure_class": FailureClass.CODE}),
    ({"cause": replace(RESET, exit_code=ExitCode.STOPPED), "finished": (1,)}, {"failure_class": FailureClass.NETWORK}),
    (
        {"cause": RESET, "pods": [worker(0, failure=replace(failed(), ended_rank=1))]},
        {"cause": "the program of rank 1 ended by itself before this rank had finished: bad"},
    ),
    (
        {"cause": cause(FailureClass.HARDWARE), "rules": rule(FailureClass.HARDWARE, RuleAction.IGNORE)},
        {"response": Response.LEAVE_NODE},
    ),
    ({"cause": cause(FailureClass.POD), "rules": rule(FailureClass.POD)}, {"response": None}),
    # The step of the failure
    ({}, {"step": None, "step_is_lower_bound": False}),
    ({"cause": cause(SIGNAL)}, {"step_is_lower_bound": True}),
    ({"progress": Progress(step=5)}, {"step": 5, "step_is_lower_bound": True}),
    ({"progress": Progress(step=0), "last_recovery": recovery()}, {"step": 0}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=3)}, {"step": 5}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=9)}, {"step": 9}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=9, recover_seconds=1.0)}, {"step": 5}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=4, lost_steps=5)}, {"step": 5}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=5, lost_steps=4)}, {"step": 9}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=9, restored_step=6, lost_steps=3)}, {"step": 9}),
    ({"progress": Progress(step=5), "last_recovery": recovery(step=3, restored_step=5, lost_steps=0)}, {"step": 5}),
    (
        {
            "progress": Progress(step=5),
            "last_recovery": recovery(step=9, restored_step=5, lost_steps=4),
            "cause": replace(CRASH, step=6),
        },
        {"step": 6},
    ),
    ({"cause": replace(CRASH, seconds_ago=1.23456)}, {"detect_seconds": 1.235}),
    ({"cause": replace(CRASH, seconds_ago=999.0)}, {"detect_seconds": 60, "failed_at": later(-60)}),
)
def test_recorded_failure(changes, expected):
    last = restart_after(changes).status.last_recovery
    assert {name: getattr(last, name) for name in expected} == expected


OUTAGE = cause(FailureClass.OUTAGE, pod="")
EARLIER_OUTAGE = {"cause": OUTAGE, "occurrences": (occurrence(FailureClass.OUTAGE, at=NOW, suspects=()),)}
PAUSE = cause(HANG, pod="", symptom=Symptom.PAUSE, pause_location="a.py:1")


@table(
    ({}, ("rank 1 on mnist-1: bad; restart 1 begins", 1)),
    ({"cause": cause(SIGNAL)}, ("mnist-1: bad; restart 1 begins", 1)),
    ({"cause": cause(SIGNAL, message="pod mnist-1 died")}, ("pod mnist-1 died; restart 1 begins", 1)),
    (
        {"cause": replace(CRASH, message="pod mnist-1 died")},
        ("rank 1 on mnist-1: pod mnist-1 died; restart 1 begins", 1),
    ),
    ({"cause": cause(SLOW), "last_recovery": recovery()}, ("bad; restart 1 begins", 0)),
    ({"cause": cause(FailureClass.POD, pod=""), "last_recovery": recovery()}, ("bad; restart 1 begins in 5 s", 0)),
    ({"cause": OUTAGE}, ("bad; restart 1 begins", 0)),
    ({"cause": OUTAGE, "rules": rule(FailureClass.OUTAGE)}, ("bad; restart 1 begins", 1)),
    (
        EARLIER_OUTAGE | {"last_recovery": recovery()},
        ("bad; an outage counts against spec.recovery.budget only after an hour; restart 1 begins in 1 s", 0),
    ),
    ({"cause": PAUSE, "last_recovery": recovery()}, ("bad; restart 1 begins", 0)),
    ({"cause": PAUSE, "rules": rule(HANG)}, ("bad; restart 1 begins", 1)),
    ({"cause": cause(FailureClass.POD, pod=""), "charges": (NOW,) * 9}, ("bad; restart 1 begins", 0)),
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
    (NOT_STARTED, True),
    (NOT_STARTED | {"attempts": startup.MAX_ATTEMPTS}, True),
    (NOT_STARTED | {"attempts": startup.MAX_ATTEMPTS - 2}, False),
    (NOT_STARTED | {"first_run": NOW}, False),
    (NOT_STARTED | {"rules": rule(FailureClass.IMAGE)}, False),
    (NOT_STARTED | {"cause": CRASH}, False),
)
def test_job_that_never_starts_fails(changes, expected):
    assert (find(restart_after(changes).status.conditions, ConditionType.FAILED) is not None) is expected


@table(({"cause": CRASH}, PreflightState.FINISHED), ({"cause": cause(FailureClass.HARDWARE)}, None))
def test_only_faulty_hardware_repeats_the_preflight_check(changes, expected):
    assert restart_after(changes | {"preflight": PreflightState.FINISHED}).status.preflight is expected


GONE = cause(NODE, node_at_fault=True)
VOLUME = (JobWarning(type=WarningType.VOLUME, reason="", message="", since=NOW),)


@table(
    ({}, [Evidence.LEFT]),
    ({"not_ready_nodes": {"node-1"}}, [Evidence.CONFIRMED]),
    ({"cause": cause(NODE)}, []),
    ({"cause": replace(GONE, node=None)}, []),
    ({"cause": replace(CRASH, node_at_fault=True)}, []),
    ({"cause": cause(FailureClass.IMAGE, is_before_trainer=True)}, [Evidence.LEFT]),
    ({"warnings": VOLUME}, []),
    ({"pods": [worker(0, node="node-1"), worker(1)]}, []),
    ({"pods": [worker(0, node="node-1", connected=False), worker(1)]}, [Evidence.LEFT]),
    ({"pods": [worker(0, node="node-1"), worker(1, lost="rejected")]}, [Evidence.LEFT]),
    ({"pods": [worker(0, node="node-1"), worker(1, lost="gone", deleting=True)]}, []),
    ({"pods": [worker(0, node="node-1", lost="rejected"), worker(1)]}, []),
)
def test_evidence_against_the_node_of_a_lost_pod(changes, expected):
    assert [each.evidence for each in restart_after({"cause": GONE} | changes).status.node_failures] == expected


def test_earlier_failures_are_shortened():
    long = recovery(cause="a" * 999, fallback="b" * 999, traceback="c\n" * 999 + "cc")
    earlier = restart_after({"last_recovery": long, "earlier_recoveries": (long,) * 50}).status.earlier_recoveries
    assert (len(earlier), len(earlier[-1].cause), len(earlier[-1].fallback)) == (50, 300, 300)
    assert [each.traceback for each in earlier] == [None] * 42 + [long.traceback] * 8


@table(
    ({"snapshot_use": SnapshotUse.EXPECTED}, (None, "Memory: slow")),
    ({"snapshot_use": SnapshotUse.RETRIED}, ("Checkpoint", "Memory: slow")),
    ({"last_recovery": recovery(recover_seconds=1.0)}, (None, None)),
)
def test_fallback_changes_only_an_open_recovery(changes, expected):
    observed = observe(worker(0), **{"last_recovery": recovery()} | changes)
    decision = restart.fall_back(observed, RecoveryMode.MEMORY, "slow", (), NOW)
    assert (decision.status.last_recovery.method, decision.status.last_recovery.fallback) == expected
    assert decision.reason.endswith("slow; all ranks start again")
