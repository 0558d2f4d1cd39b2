"""Tests the conditions under which damage, a pause, slowness or a hung volume leads to an action."""

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, Progress
from disttrain_contract.stall import (
    Phase,
    Severity,
    Stall,
)
from disttrain_contract.step_times import Straggler
from disttrain_operator.core.conditions import JobWarning, WarningType
from disttrain_operator.core.diagnosis import (
    findings,
    hangs,
    volume_hang,
)
from disttrain_operator.core.model import (
    HARMLESS_LOCATION,
    CheckResults,
    ClaimSpec,
    Replacement,
    Rule,
    RuleAction,
    Symptom,
    Tolerance,
)
from support.decisions import LOOP, cause, exited, observe, occurrence, recovery, table, worker
from support.snapshots import NOW, later, make_checkpoint, running

NAN, DIFFERENT, HANG, SLOW = FailureClass.NON_FINITE, FailureClass.DIVERGENCE, FailureClass.HANG, FailureClass.STRAGGLER
FINDING = Finding(failure_class=NAN, step=50, ranks=(1,), message="NaN", is_waiting=True)
PAUSE = Stall(step=10, phase=Phase.BETWEEN_STEPS, seconds=30, observed=True, location="a.py:1", rank=0)
UNSAFE = CheckResults(difference="a loss")


def rule(kind, action=RuleAction.RESTART_GROUP):
    return (Rule(action=action, reason=kind),)


def damaged(nodes=("a", "b", "c"), job=None, **values):
    pods = [worker(index, node=node) for index, node in enumerate(nodes)]
    pods[0] = worker(0, node=nodes[0], finding=replace(FINDING, **values))
    return observe(*pods, instrumentation=LOOP, **job or {})


ONE_NODE, ALL = ("a", "a", "a"), ("uid-0", "uid-1", "uid-2")


@table(
    ({}, {"suspects": ("uid-1",), "rank": 1, "pod": "mnist-1", "is_ambiguous": False, "seconds_ago": 0}),
    ({"ranks": (9,)}, {"suspects": (), "rank": None, "pod": ""}),
    ({"is_ambiguous": True}, {"suspects": ("uid-1",), "rank": None, "pod": "mnist-1", "is_ambiguous": False}),
    ({"ranks": (0, 1)}, {"suspects": ALL[:2], "rank": 0, "pod": "mnist-0", "is_ambiguous": False}),
    ({"ranks": (0, 1), "is_ambiguous": True}, {"suspects": ALL[:2], "pod": "", "is_ambiguous": True}),
    ({"ranks": (0, 1), "is_ambiguous": True, "nodes": ONE_NODE}, {"suspects": ALL[:2], "is_ambiguous": False}),
    ({"ranks": (0, 1), "is_ambiguous": True, "nodes": (None,) * 3}, {"is_ambiguous": True}),
    ({"ranks": (0, 1, 2)}, {"suspects": ()}),
    ({"ranks": (), "nodes": ONE_NODE}, {"suspects": ALL}),
    ({"ranks": (), "nodes": (None,) * 3}, {"suspects": ()}),
    ({"ranks": (), "nodes": ONE_NODE, "may_be_harmless": True}, {"suspects": (), "may_be_harmless": True}),
    ({"ranks": (), "nodes": ONE_NODE, "failure_class": DIFFERENT}, {"suspects": ()}),
    ({"ranks": (9,), "nodes": ONE_NODE, "failure_class": DIFFERENT}, {"suspects": ALL}),
    ({"may_be_harmless": True, "job": {"rules": rule(NAN)}}, {"may_be_harmless": False, "symptom": None}),
    # The first steps
    ({"step": 8}, {"suspects": ()}),
    ({"step": 9}, {"suspects": ("uid-1",)}),
    ({"step": 1, "failure_class": DIFFERENT}, {"suspects": ("uid-1",)}),
    ({"step": 1, "job": {"runs_task": True}}, {"suspects": ("uid-1",)}),
    ({"step": 1, "job": {"rules": rule(NAN)}}, {"suspects": ("uid-1",)}),
    ({"step": 1, "job": {"occurrences": (occurrence(step=50),)}}, {"suspects": ()}),
    ({"step": 1, "job": {"occurrences": (occurrence(NAN, step=50),)}}, {"suspects": ("uid-1",)}),
    # The age
    ({"job": {"steps_per_second": 2.0}}, {"seconds_ago": 0}),
    ({"verified_step": 40, "job": {"steps_per_second": 4.0}}, {"seconds_ago": 0.5}),
    ({"verified_step": 60, "job": {"steps_per_second": 2.0}}, {"seconds_ago": 0}),
    ({"verified_step": 40, "may_be_harmless": True, "job": {"steps_per_second": 2.0}}, {"seconds_ago": 5}),
    ({"verified_step": 20, "failure_class": DIFFERENT, "job": {"steps_per_second": 2.0}}, {"seconds_ago": 15}),
    # A loss that had been rising
    ({"follows_rising_loss": True, "failure_class": DIFFERENT}, {"step": 50}),
    ({"follows_rising_loss": True, "job": {"occurrences": (occurrence(NAN),)}}, {"step": 50}),
)
def test_failure_of_damaged_state(changes, expected):
    found = findings.find_failure(damaged(**changes), NOW)
    assert {name: getattr(found, name) for name in expected} == expected


HARMLESS = Tolerance(failure_class=NAN, message="harmless", location=HARMLESS_LOCATION)


@table(
    ({}, "rank 1 on mnist-1 (node b): NaN"),
    ({"is_ambiguous": True}, "NaN"),
    ({"job": {"checks": UNSAFE, "rules": rule(NAN)}}, "rank 1 on mnist-1 (node b): NaN"),
    ({"ranks": (), "job": {"tolerances": (HARMLESS,)}}, "NaN"),
    ({"ranks": (), "may_be_harmless": True, "job": {"tolerances": (HARMLESS,)}}, "NaN; harmless"),
    (
        {"ranks": (), "may_be_harmless": True, "job": {"tolerances": (Tolerance(failure_class=NAN, message="all"),)}},
        "NaN; all",
    ),
)
def test_description_of_damage(changes, expected):
    observed = damaged(**changes)
    assert findings.describe_damage(observed, observed.job.status, findings.find_reported_damage(observed)) == expected


@table(
    ({}, ["uid-0"]),
    ({"warn_only": False}, []),
    ({"incarnation": 2}, []),
    ({"pods": [worker(0, finding=replace(FINDING, is_waiting=False))]}, []),
)
def test_waiting_ranks_are_released(changes, expected):
    observed = observe(
        worker(0, finding=FINDING), worker(1, state=AgentState.FINISHED), **{"warn_only": True} | changes
    )
    assert [each.pod_uid for each in findings.release_ranks(observed)] == expected


def test_finding_of_an_earlier_start_is_ignored():
    assert findings.find_reported_damage(observe(worker(0, finding=FINDING), incarnation=2)) is None


@table(
    ({"step": 10, "progress": None}, 10),
    ({"step": 10, "progress": Progress(step=12)}, 12),
    ({"step": None, "progress": None}, 0),
)
def test_tolerated_pause_keeps_its_history(changes, expected):
    old = [Tolerance(failure_class=HANG, message="old", location=line) for line in ("a.py:1", "a.py:2")]
    status = running(progress=changes["progress"], tolerances=tuple(old), occurrences=(occurrence(HANG),))
    pause = cause(HANG, rank=1, symptom=Symptom.PAUSE, pause_location="a.py:1", step=changes["step"])
    decision = findings.tolerate(status, pause, NOW)
    kept, new = decision.status.tolerances
    assert (kept, new.step, decision.status.occurrences) == (old[1], expected, status.occurrences)
    assert decision.reason.startswith("rank 1 on mnist-1: bad; it has paused") and decision.events[0].warning


def test_tolerated_slowness_ends_its_history():
    decision = findings.tolerate(running(occurrences=(occurrence(SLOW),)), cause(SLOW), NOW, 2.0)
    assert decision.status.occurrences == () and decision.reason.startswith("bad; a move has not helped")


def paused(stall=PAUSE, **values):
    return [worker(0, **{"stall": stall, "has_snapshot": True} | values)]


ALLOWED = {
    "tolerances": (Tolerance(failure_class=HANG, message="", location="a.py:1", step=10),),
    "warnings": (JobWarning(type=WarningType.STUCK, reason="", message="", since=NOW),),
}
UNLOCATED = replace(PAUSE, location="")


@table(
    ({}, Symptom.PAUSE),
    ({"warn_only": True}, "nothing"),
    ({"recovers_from_hangs": True}, None),
    ({"rules": rule(HANG)}, None),
    ({"finished": (1,)}, "nothing"),
    ({"pods": paused(has_snapshot=False)}, "nothing"),
    ({"pods": paused(has_snapshot=False), "runs_task": True}, Symptom.PAUSE),
    ({"checks": UNSAFE, "runs_task": True}, "nothing"),
    ({"checks": UNSAFE, "pods": paused(UNLOCATED)}, "nothing"),
    ({"checks": UNSAFE, "pods": paused(UNLOCATED), "runs_task": True}, None),
    ({"checks": UNSAFE, "pods": paused(UNLOCATED), "last_recovery": recovery()}, None),
    ({"checks": UNSAFE, "pods": paused(UNLOCATED, step=10), "last_recovery": recovery()}, "nothing"),
    (ALLOWED | {"now": 1799}, "nothing"),
    (ALLOWED | {"now": 1800}, Symptom.LONG_PAUSE),
    (ALLOWED | {"now": 1900, "progress": Progress(step=10)}, Symptom.LONG_PAUSE),
    (ALLOWED | {"now": 1900, "progress": Progress(step=11)}, "nothing"),
)
def test_symptom_of_a_hang(changes, expected):
    values = dict(changes)
    now = later(values.pop("now", 0))
    found = findings.find_failure(observe(*paused(), instrumentation=LOOP, **values), now)
    assert (found.symptom if found else "nothing") == expected


EARLY = replace(PAUSE, severity=Severity.WARNING)


@table(
    ({}, "; if this turns out to be a hang"),
    ({"checks": UNSAFE}, "; the program will not be restarted"),
    ({"pods": paused()}, ""),
    ({"pods": paused(EARLY, has_snapshot=False)}, ""),
    (ALLOWED, ""),
    ({"tolerances": (HARMLESS,)}, "; if this turns out to be a hang"),
    ({"finished": (1,)}, ""),
    ({"rules": rule(HANG)}, ""),
    ({"warn_only": True}, ""),
)
def test_announcement_of_a_restart(changes, expected):
    observed = observe(*paused(EARLY), **changes)
    assert findings.announce_restart(observed, hangs.find_stall(observed)).partition(",")[0] == expected


def slow(is_balanced=False, **values):
    straggler = Straggler(**{"rank": 1, "factor": 3.0, "is_persistent": True} | values)
    return [worker(0, progress=Progress(step=9, straggler=straggler, is_balanced=is_balanced)), worker(1)]


REQUEST = Replacement(pods=("uid-1",), failure_class=SLOW, reason="", requested_at=NOW)
MOVED, CALLED_OFF = "pod mnist-1 is moved off node node-1", "the move is called off"
PROTECTED = {"instrumentation": LOOP, "members": (0, 1)}


@table(
    ({}, MOVED),
    ({"finished": (2,)}, None),
    ({"pods": slow(is_persistent=False)}, None),
    ({"pods": slow(rank=9)}, None),
    ({"warn_only": True}, None),
    ({"instrumentation": None, "claim": ClaimSpec(name="a")}, None),
    ({"avoid_unhealthy_nodes": False}, None),
    ({"tolerances": (Tolerance(failure_class=SLOW, message="", factor=2.0),)}, None),
    ({"tolerances": (Tolerance(failure_class=SLOW, message="", factor=2.5),)}, None),
    ({"tolerances": (Tolerance(failure_class=SLOW, message="", factor=1.9),)}, MOVED),
    ({"replacement": REQUEST}, None),
    ({"replacement": REQUEST, "warn_only": True}, CALLED_OFF),
    ({"replacement": REQUEST, "pods": slow(is_balanced=True)}, CALLED_OFF),
    ({"replacement": replace(REQUEST, failure_class=NAN), "pods": slow(is_balanced=True)}, None),
    ({"replacement": REQUEST, "pods": [slow(is_balanced=True)[0], worker(1, deleting=True)]}, None),
)
def test_response_to_a_straggler(changes, expected):
    decision = findings.respond_to_straggler(observe(*slow(), **PROTECTED | changes), NOW)
    assert (decision and decision.reason.rpartition("; ")[2]) == expected


def test_rule_fails_a_job_with_a_straggler():
    found = findings.respond_to_straggler(observe(*slow(), rules=rule(SLOW, RuleAction.FAIL)), NOW)
    assert (found.failure_class, found.rank) == (SLOW, 1)


@table(
    ({}, ""),
    ({"avoid_unhealthy_nodes": False}, "; the worker is not moved, because spec.recovery.avoidUnhealthyNodes is false"),
)
def test_reason_for_keeping_a_straggler(changes, expected):
    observed = observe(*slow(), **PROTECTED | changes)
    assert findings.explain_inaction(observed, observed.job.status, SLOW) == expected
    assert findings.explain_inaction(observed, observed.job.status, NAN) == ""


HOLDER, HANGING = worker(0, has_snapshot=True, incarnation=2), worker(1, is_volume_hanging=True, incarnation=2)
BLOCKING = worker(1, is_volume_hanging=True)
MOUNT = JobWarning(type=WarningType.VOLUME, reason="MountNotResponding", message="", since=NOW)


@table(
    ({}, True),
    ({"seconds": 119}, False),
    ({"workers": 3}, False),
    ({"pods": [replace(HOLDER, ip=None), HANGING]}, False),
    ({"pods": [HOLDER, replace(HANGING, exit=exited(0))]}, False),
    ({"pods": [HOLDER, worker(1, is_volume_hanging=True, connected=False)]}, False),
    ({"pods": [worker(0, incarnation=2), HANGING]}, False),
    ({"pods": [worker(0), HANGING]}, False),
    ({"pods": [worker(0), BLOCKING]}, True),
    ({"pods": [worker(0), worker(1, is_volume_hanging=True, has_snapshot=True)]}, False),
    ({"replacement": replace(REQUEST, failure_class=NAN)}, False),
    ({"checkpoint": replace(make_checkpoint(1), seconds=10.0), "seconds": 139}, False),
    ({"checkpoint": replace(make_checkpoint(1), seconds=10.0), "seconds": 140}, True),
    ({"checkpoint": replace(make_checkpoint(1), seconds=999.0), "seconds": 600}, True),
    ({"checkpoint": replace(make_checkpoint(1), seconds=999.0), "seconds": 599}, False),
    ({"last_recovery": recovery()}, True),
    ({"last_recovery": recovery(FailureClass.STORAGE), "seconds": 599}, False),
    ({"last_recovery": recovery(FailureClass.STORAGE), "seconds": 600}, True),
)
def test_hung_mount_is_replaced(changes, expected):
    values = dict(changes)
    now = later(values.pop("seconds", 120))
    found = volume_hang.find_hung_mount(observe(HOLDER, HANGING, incarnation=2, warnings=(MOUNT,), **values), now)
    assert (
        found is not None and found.message.startswith("the volume does not respond in pod mnist-1 on node node-1")
    ) is expected


@table(
    ({"failure_class": FailureClass.CODE}, True),
    ({"failure_class": FailureClass.OOM}, False),
    ({"symptom": Symptom.HUNG_MOUNT}, False),
)
def test_hung_volume_may_cause_a_timeout(changes, expected):
    assert volume_hang.may_have_caused(observe(HOLDER, HANGING), cause(**changes)) is expected


@table(
    ({}, "claim a has not responded for over 10 s in pod mnist-1. No checkpoint"),
    ({"is_local": True}, "the output directory has not"),
    ({"pods": [HOLDER, BLOCKING]}, "mnist-1. The restart waits"),
    ({"pods": [HANGING], "members": (1,)}, "over 10 s. No checkpoint"),
    ({"pods": [HOLDER, HANGING, worker(2, is_volume_hanging=True)], "workers": 3}, "in pod mnist-1 and 1 more. "),
    ({"pods": [HOLDER, worker(1, agent=None, running_seconds=5.0)]}, "old"),
    ({"pods": [HOLDER, worker(1, running_seconds=5.0)]}, None),
    ({"pods": [HOLDER, worker(1, agent=None)]}, None),
    ({"pods": [HOLDER, worker(1, agent=None, running_seconds=5.0, exit=exited(0), incarnation=2)]}, None),
)
def test_warning_of_a_hung_volume(changes, expected):
    usual = {"incarnation": 2, "warnings": (replace(MOUNT, message="old"),), "claim": ClaimSpec(name="a")}
    observed = observe(HOLDER, HANGING, **usual | changes)
    warnings = volume_hang.update_warning(observed, observed.job.status, NOW).warnings
    assert warnings == () if expected is None else expected in warnings[0].message
