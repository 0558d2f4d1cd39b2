"""Tests the conditions that turn the states of pods into failures, one at a time."""

from dataclasses import replace

from disttrain_contract import exits
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import (
    Phase,
    Stall,
)
from disttrain_operator.core.diagnosis import (
    failure,
    standby,
)
from disttrain_operator.core.model import (
    Rule,
    RuleAction,
    StandbyFailures,
)
from support.decisions import cause, exited, list_indices, observe, recovery, table, worker
from support.snapshots import NOW, failed, later

STALL = Stall(step=7, phase=Phase.FORWARD, seconds=30)
STOPPED = AgentState.STOPPED
ERROR = failed("own error", ago=2.0)
EVICTED = exited(137, exceeded_disk_limit=True)


@table(
    ({"exit": exited(1, reason="Error")}, (FailureClass.CODE, ": Error")),
    ({"exit": exited(1, reason="Error", message="a\nb")}, (FailureClass.CODE, ": b")),
    ({"exit": exited(1)}, (FailureClass.CODE, "exit code 1")),
    ({"exit": exited(128, message="a")}, (FailureClass.CODE, ": a")),
    ({"exit": exited(129, message="a")}, (FailureClass.SIGNAL, ": a")),
    ({"exit": exited(128, reason="StartError")}, (FailureClass.IMAGE, ": StartError")),
    ({"exit": exited(137, reason="OOMKilled", init_container="i")}, (FailureClass.OOM, ": OOMKilled")),
    ({"exit": exited(129, message="a", init_container="i")}, (FailureClass.SIGNAL, f"{exits.describe(129)}: a")),
    ({"exit": exited(128, init_container="i")}, (FailureClass.CODE, "started: exit code 128")),
    (
        {"exit": exited(ExitCode.USER_ERROR, init_container="i")},
        (FailureClass.CODE, f"exit code {ExitCode.USER_ERROR:d}"),
    ),
    ({"exit": exited(ExitCode.IMAGE_ERROR, reason="Error")}, (FailureClass.CODE, ": Error")),
    ({"exit": EVICTED}, (FailureClass.CODE, "to the checkpoint volume")),
    ({"exit": EVICTED, "is_remote_only": True}, (FailureClass.CODE, "fewer checkpoints")),
    ({"lost": "low on ephemeral-storage"}, (FailureClass.NODE, "ephemeral-storage")),
    ({"lost": "low on ephemeral-storage", "is_remote_only": True}, (FailureClass.NODE, "fewer checkpoints")),
    ({"lost": "low on memory", "is_remote_only": True}, (FailureClass.NODE, "low on memory")),
)
def test_class_and_message_of_a_dead_pod(changes, expected):
    values = dict(changes)
    is_remote_only = values.pop("is_remote_only", False)
    kind, message = failure.classify_dead_pod(worker(0, **values), is_remote_only=is_remote_only)
    assert kind is expected[0] and message.endswith(expected[1])


@table(
    (
        {"exit": exited(1, message="a\nValueError")},
        {"is_inconclusive": False, "traceback": None, "exit_code": 1, "is_oom_kill": False, "is_before_trainer": False},
    ),
    ({"exit": exited(1, reason="Error")}, {"is_inconclusive": True}),
    ({"exit": exited(1, message='  File "a.py"')}, {"traceback": '  File "a.py"'}),
    ({"exit": exited(1, message="No space left")}, {"is_volume_full": True}),
    ({"exit": exited(1), "node_at_fault": True}, {"node_at_fault": False}),
    ({"exit": exited(128, reason="StartError")}, {"is_before_trainer": True}),
    (
        {"exit": exited(137, reason="OOMKilled", init_container="i")},
        {"exit_code": None, "is_oom_kill": False, "is_inconclusive": True, "is_before_trainer": True},
    ),
    ({"exit": exited(137, init_container="i"), "deleting": True}, {"is_before_trainer": False}),
    ({"exit": exited(143), "step": 5}, {"step": 5, "is_step_exact": False}),
    ({"exit": exited(143), "step": 5, "state": STOPPED}, {"step": 5, "is_step_exact": True}),
    ({"exit": exited(143), "state": STOPPED}, {"is_step_exact": False}),
    (
        {"exit": exited(1), "failure": ERROR, "exited_seconds": 5.0, "step": 5},
        {"message": "own error", "seconds_ago": 2, "step": 5},
    ),
    (
        {"exit": exited(1, report=worker(0, failure=ERROR, incarnation=2).report), "exited_seconds": 5.0},
        {"seconds_ago": 7},
    ),
    ({"exit": exited(1), "failure": ERROR, "incarnation": 0}, {"message": "own error"}),
    ({"exit": exited(1), "failure": ERROR, "incarnation": 1}, {"rank": None}),
    ({"exit": EVICTED, "failure": ERROR}, {"rank": None}),
)
def test_details_of_a_dead_pod(changes, expected):
    (found,) = failure.find_failures(observe(worker(0, **{"incarnation": 2} | changes), incarnation=2))
    assert {name: getattr(found, name) for name in expected} == expected


def test_failed_state_without_a_failure_is_ignored():
    assert failure.find_failures(observe(worker(0, state=AgentState.FAILED))) == ()


@table(({"code": 1}, 0), ({"code": ExitCode.USER_ERROR}, 1))
def test_failed_start_counts_once_unless_it_is_fatal(changes, expected):
    pod = worker(0, agent=None, exit=exited(changes["code"]))
    observed = observe(pod, is_running=False, incarnation=2, last_recovery=recovery(exit_code=changes["code"]))
    assert len(failure.find_failures(observed)) == expected


@table(
    ({}, ["no heartbeat from pod mnist-0 for 7 s: it is frozen, or node node-0 is down or unreachable"]),
    ({"not_ready_nodes": {"node-0"}}, ["no heartbeat from pod mnist-0 for 7 s: node node-0 is not ready"]),
    (
        {"pods": [worker(0, connected=False, silent=7, node=None)]},
        ["no heartbeat from pod mnist-0 for 7 s: it is frozen"],
    ),
    (
        {"pods": [worker(0, agent=None)], "not_ready_nodes": {"node-0"}},
        ["pod mnist-0 cannot start: node node-0 is not ready"],
    ),
    ({"pods": [worker(0, connected=False, silent=6)]}, []),
)
def test_message_of_a_silent_pod(changes, expected):
    observed = observe(worker(0, connected=False, silent=7), is_running=False, **changes)
    assert [each.message for each in failure.find_failures(observed)] == expected


@table(
    ({"first": cause(seconds_ago=9), "second": cause(FailureClass.HARDWARE)}, "second"),
    ({"first": cause(FailureClass.HANG, stall=STALL, seconds_ago=9), "second": cause()}, "first"),
    (
        {"first": cause(FailureClass.HANG, stall=replace(STALL, in_collective=True), seconds_ago=9), "second": cause()},
        "second",
    ),
)
def test_root_cause(changes, expected):
    assert failure.find_root_cause(tuple(changes.values())) is changes[expected]


def test_only_a_signal_is_an_external_kill():
    assert cause(FailureClass.SIGNAL, exit_code=137).is_external_kill
    assert not cause(FailureClass.OOM, exit_code=137).is_external_kill


@table(
    ({}, RuleAction.RESTART_GROUP),
    ({"is_remote_only": False}, RuleAction.FAIL),
    ({"first_run": None}, RuleAction.FAIL),
    ({"kind": FailureClass.PACKAGES}, RuleAction.FAIL),
    (
        {"kind": FailureClass.HANG, "rules": (Rule(action=RuleAction.WARN, reason=FailureClass.HANG),)},
        RuleAction.RESTART_GROUP,
    ),
)
def test_action(changes, expected):
    values = {"is_remote_only": True} | changes
    error = cause(values.pop("kind", FailureClass.SOURCE))
    assert failure.select_action(observe(**values).job, error) is expected


def test_members_that_may_be_gone_are_suspects():
    pods = worker(0), worker(1, deleting=True), worker(2, agent=None), worker(3, deleting=True, exit=exited(1))
    assert list_indices(failure.find_suspects(observe(*pods))) == [1, 2]


HOLDER, LEAVING = worker(0, has_snapshot=True), worker(1, deleting=True, state=STOPPED)


@table(
    ({}, [1]),
    ({"min_workers": 2}, []),
    ({"pods": [HOLDER, LEAVING, worker(2)], "workers": 3}, [1]),
    ({"pods": [replace(HOLDER, ip=None), LEAVING]}, []),
    ({"pods": [HOLDER, worker(1, state=STOPPED)]}, []),
    ({"pods": [HOLDER, replace(LEAVING, exit=exited(143))]}, []),
)
def test_stopped_member_is_replaced_before_it_exits(changes, expected):
    observed = observe(HOLDER, LEAVING, **{"min_workers": 1} | changes)
    assert list_indices(failure.find_replaceable_terminating_members(observed)) == expected


@table(
    ({"exit": exited(1)}, [0]),
    ({"connected": False}, [0]),
    ({"deleting": True}, [0, 1]),
    ({"deleting": True, "state": STOPPED}, []),
    ({}, []),
)
def test_last_saving_members(changes, expected):
    observed = observe(worker(0, deleting=True), worker(1, **changes))
    assert list_indices(failure.find_last_saving_members(observed)) == expected


@table(
    ({"state": STOPPED}, True),
    ({"state": STOPPED, "lost": "gone"}, False),
    ({"state": STOPPED, "deleting": True}, False),
    ({"exit": exited(143)}, True),
    ({"exit": exited(137), "state": STOPPED}, False),
    ({"exit": exited(144)}, False),
    ({"exit": exited(143, init_container="i")}, False),
)
def test_stopped_members(changes, expected):
    assert bool(failure.find_stopped_members(observe(worker(0, **changes)))) is expected


@table(
    ({}, [1]),
    ({"rank": 1}, []),
    ({"exit_code": 139}, []),
    ({"exit_code": 130}, []),
    ({"failure_class": FailureClass.OOM}, []),
)
def test_unexplained_kill(changes, expected):
    observed = observe(*(worker(index, outlives_trainer=True) for index in range(3)))
    error = cause(FailureClass.SIGNAL, **{"exit_code": 137} | changes)
    assert list_indices(failure.find_unexplained_kill(observed, error)) == expected


@table(
    ({"deleting": True}, "pod mnist-1 was deleted"),
    ({"lost": "gone"}, "gone"),
    ({"lost": "gone", "exit": exited(0)}, "gone"),
    ({"exit": exited(0)}, "pod mnist-1 exited while it was idle"),
)
def test_failure_of_a_standby(changes, expected):
    observed = observe(worker(0), worker(1, **changes), workers=1, standby=1)
    status = standby.record_failures(observed, observed.job.status, NOW)
    assert standby.describe_failures(status, NOW).endswith(f"once, which does not affect the workers: {expected}")
    assert "2 times in a row" in standby.describe_failures(standby.record_failures(observed, status, NOW), NOW)


@table(
    ({}, later(10)),
    ({"standby": 0}, None),
    ({"standby_failures": StandbyFailures(failures=2, failed_at=later(-10), cause="")}, None),
)
def test_requeue_for_a_missing_standby(changes, expected):
    usual = {"standby": 1, "standby_failures": StandbyFailures(failures=2, failed_at=NOW, cause="")}
    observed = observe(worker(0), **usual | changes)
    assert standby.next_requeue(observed, observed.job.status, NOW) == expected
