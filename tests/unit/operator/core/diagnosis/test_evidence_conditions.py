"""Tests the conditions under which pauses and silence count as evidence, and how a hang is described."""

from dataclasses import replace

from disttrain_contract.agent_protocol import Activity, AgentState, Interval
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Finding, RemoteCopy, UnevenSteps
from disttrain_contract.stall import (
    HANG_TIMEOUT_HINT,
    FailedProbe,
    PauseDiagnostics,
    PendingCollective,
    Phase,
    Severity,
    Stall,
)
from disttrain_operator.core.diagnosis import (
    evidence,
    hangs,
    uneven_steps,
)
from disttrain_operator.core.diagnosis.evidence import Indication
from disttrain_operator.core.model import (
    Symptom,
)
from support.decisions import LOOP, cause, exited, list_indices, observe, occurrence, table, worker
from support.snapshots import failed

BLOCKED = PauseDiagnostics(seconds=100, is_blocked=True)
WAITING = Stall(step=7, phase=Phase.BACKWARD, seconds=30, rank=0)
PAUSED = Stall(step=7, phase=Phase.FORWARD, seconds=30, rank=1, message="paused")
HUNG = replace(PAUSED, severity=Severity.HUNG)
SCRIPT = Stall(step=7, phase=Phase.BETWEEN_STEPS, seconds=30, rank=1, observed=True)
FINDING = Finding(failure_class=FailureClass.NON_FINITE, step=7, message="NaN", is_waiting=True)
CALL = PendingCollective(operation="gloo:barrier", number=3, group="a")
OTHER_CALL = replace(CALL, operation="gloo:all_reduce", numel=8, rank=1)
OUTAGE = RemoteCopy(step=0, url="s3://a", reason="RemoteUnreachable")
STARTING = replace(WAITING, phase=Phase.STARTING)
DOWN = frozenset({"node-1"})


def blocked(index, **values):
    return worker(index, pause_diagnostics=BLOCKED, **values)


def calling(index, call, seconds=100):
    return worker(index, pause=WAITING, pause_diagnostics=PauseDiagnostics(seconds=seconds, collectives=(call,)))


def probing(index, *targets, failures=3, has_worked=True, calls=(), **values):
    """Return a pod that waits, and gets no answer from some workers."""
    probes = tuple(FailedProbe(address=worker(each).ip, failures=failures, has_worked=has_worked) for each in targets)
    diagnostics = PauseDiagnostics(failed_probes=probes, collectives=calls)
    return worker(index, **{"pause": WAITING, "pause_diagnostics": diagnostics, **values})


def silent(index, seconds=8, **values):
    return worker(index, connected=False, silent=seconds, **values)


def pair(first, second):
    return [worker(0, stall=first), worker(1, stall=second)]


@table(
    ({}, Indication.DEADLOCK),
    ({"hang_timeout_seconds": 100.0}, Indication.DEADLOCK),
    ({"hang_timeout_seconds": 101.0}, None),
    ({"is_running": False}, None),
    ({"pods": [blocked(0), worker(1, state=AgentState.FINISHED)]}, Indication.DEADLOCK),
    ({"pods": [blocked(0), blocked(1, connected=False)]}, None),
    ({"pods": [blocked(0), blocked(1, state=AgentState.IDLE)]}, None),
    ({"pods": [blocked(0), blocked(1, finding=FINDING)]}, None),
    ({"pods": [blocked(0), blocked(1, finding=replace(FINDING, is_waiting=False))]}, Indication.DEADLOCK),
    ({"pods": [calling(0, CALL), calling(1, OTHER_CALL)]}, Indication.MISMATCH),
    ({"pods": [calling(0, CALL, 20), calling(1, OTHER_CALL)]}, Indication.MISMATCH),
    ({"pods": [calling(0, CALL, 19), calling(1, OTHER_CALL)]}, None),
    ({"pods": [calling(0, replace(CALL, group="")), calling(1, replace(OTHER_CALL, group=""))]}, None),
    ({"pods": [worker(0, stall=HUNG), silent(1, 1, waiting=True)]}, Indication.HUNG_RANK),
    ({"pods": pair(replace(WAITING, severity=Severity.HUNG), replace(PAUSED, severity=Severity.WARNING))}, None),
    ({"pods": pair(WAITING, replace(PAUSED, busy=True))}, Indication.OVERDUE),
    ({"pods": pair(WAITING, replace(SCRIPT, busy=True))}, None),
    ({"pods": pair(STARTING, STARTING), "is_remote_only": True}, Indication.OVERDUE),
    ({"pods": [worker(0, stall=STARTING, remote_copy=OUTAGE)], "workers": 1, "is_remote_only": True}, None),
    (
        {"pods": [worker(0, stall=WAITING, remote_copy=OUTAGE)], "workers": 1, "is_remote_only": True},
        Indication.OVERDUE,
    ),
    # Links
    ({"pods": [probing(0, 1), worker(1)]}, Indication.CUT_LINK),
    ({"pods": [probing(0, 1, failures=2), worker(1)]}, None),
    ({"pods": [probing(0, 5), worker(1)]}, None),
    ({"pods": [probing(0, 1, pause=None), worker(1)]}, None),
    ({"pods": [probing(0, 1, pause=PAUSED), worker(1)]}, None),
    ({"pods": [probing(0, 1, pause=None, calls=(CALL,)), worker(1)]}, Indication.CUT_LINK),
    ({"pods": [probing(0, 1, has_worked=False), worker(1)], "occurrences": (occurrence(),)}, None),
    (
        {"pods": [probing(0, 1, has_worked=False), worker(1)], "occurrences": (occurrence(symptom=Symptom.CUT_LINK),)},
        Indication.CUT_LINK,
    ),
    ({"pods": [probing(0, 1), probing(1, 0, failures=1)]}, None),
    ({"pods": [probing(0, 1, failures=4), probing(1, 0, failures=1)]}, Indication.CUT_LINK),
    # Silence
    ({"pods": [probing(0, 1, failures=1), silent(1, 7)]}, Indication.LOST_PODS),
    ({"pods": [probing(0, 1, failures=1), silent(1, 6)]}, None),
    ({"pods": [probing(0, 1, connected=False), silent(1)]}, None),
    ({"pods": [probing(0, 1, state=AgentState.IDLE), silent(1)]}, None),
    ({"pods": [worker(0, waiting=True), silent(1)]}, Indication.LOST_PODS),
    ({"pods": [worker(0, waiting=True, deleting=True), silent(1)]}, None),
    ({"pods": [worker(0), silent(1, 1)], "is_running": False, "not_ready_nodes": DOWN}, Indication.LOST_PODS),
    ({"pods": [worker(0), silent(1, 1, lost="gone")], "is_running": False, "not_ready_nodes": DOWN}, None),
    ({"pods": [worker(0), silent(1, 1, exit=exited(1))], "is_running": False, "not_ready_nodes": DOWN}, None),
    ({"pods": [worker(0), worker(1)], "is_running": False, "not_ready_nodes": DOWN}, None),
    ({"pods": [worker(0), silent(1)], "not_ready_nodes": DOWN, "min_workers": 1}, Indication.LOST_PODS),
    ({"pods": [worker(0), silent(1)], "not_ready_nodes": DOWN, "min_workers": 2}, None),
)
def test_due_diagnosis(changes, expected):
    diagnosis = evidence.diagnose(observe(blocked(0), blocked(1), **changes))
    assert (diagnosis.indication if diagnosis and diagnosis.is_due else None) is expected


def test_earliest_pending_diagnosis_is_returned():
    pods = [worker(0, pause_diagnostics=PauseDiagnostics(seconds=10, step_seconds=20, is_blocked=True))]
    assert evidence.diagnose(observe(*pods)).remaining_seconds == 50
    assert evidence.diagnose(observe(worker(0, waiting=False), silent(1))) is None


def test_only_silent_pods_of_the_same_node_are_neighbors():
    lost = worker(0, agent=None)
    others = [silent(1, 0, node="node-0"), worker(2, node="node-0"), silent(3)]
    assert list_indices(evidence.add_silent_neighbors([lost, *others], [lost])) == [0, 1]
    unplaced = [silent(0, node=None), silent(1, node=None)]
    assert list_indices(evidence.add_silent_neighbors(unplaced, unplaced[:1])) == [0]


@table(
    ({"pods": [probing(0, 1), worker(1)]}, ((1, 0), True)),
    ({"pods": [probing(0, 1, node="a"), worker(1, node="a")]}, ((1, 0), True)),
    ({"pods": [probing(0, 1, 2), worker(1), worker(2)]}, ((0,), False)),
    ({"pods": [probing(0, 1, 2, node="a"), worker(1, node="a"), worker(2)]}, ((0,), False)),
    ({"pods": [probing(0, 1, 2), worker(1, node="a"), worker(2, node="a")]}, ((0, 2), True)),
    ({"pods": [probing(0, 2, node="a"), probing(1, 3, node="a"), worker(2), worker(3)]}, ((1, 0), False)),
    ({"pods": [probing(0, 2, node=None), probing(1, 3, node=None), worker(2), worker(3)]}, ((), False)),
)
def test_suspects_of_cut_links(changes, expected):
    hang = hangs.find_hang(observe(**changes))
    assert (hang.suspects or (), hang.is_ambiguous) == (tuple(f"uid-{each}" for each in expected[0]), expected[1])


CONNECTING = replace(WAITING, phase=Phase.RENDEZVOUS, is_absent=True)


@table(
    ({"stalls": [WAITING, CONNECTING, CONNECTING]}, 0),
    ({"stalls": [WAITING, CONNECTING]}, 1),
    ({"stalls": [WAITING, CONNECTING, WAITING]}, 1),
    ({"stalls": [WAITING, WAITING, CONNECTING]}, 2),
    ({"stalls": [WAITING, *[replace(WAITING, is_absent=True)] * 2]}, 1),
    ({"stalls": [replace(PAUSED, step=1), HUNG]}, 1),
    ({"stalls": [PAUSED, replace(WAITING, severity=Severity.HUNG)]}, 0),
)
def test_likely_cause(changes, expected):
    entries = [(worker(index), stall) for index, stall in enumerate(changes["stalls"])]
    assert evidence.select_cause(entries)[0].index == expected


IN_CALL = replace(SCRIPT, in_collective=True, rank=0)
WARNING = Severity.WARNING


@table(
    ({"pods": pair(IN_CALL, IN_CALL)}, "no step for 30 s after step 7; all ranks wait for each other"),
    ({"pods": pair(IN_CALL, SCRIPT)}, "no step for 30 s after step 7"),
    ({"pods": pair(IN_CALL, replace(IN_CALL, busy=True))}, "no step for 30 s after step 7"),
    ({"pods": pair(WAITING, PAUSED)}, "paused"),
    ({"pods": pair(WAITING, replace(PAUSED, severity=WARNING))}, "paused"),
    (
        {"pods": pair(replace(WAITING, collective="x"), replace(PAUSED, is_absent=True))},
        "paused; the other ranks wait for rank 1 in x",
    ),
    ({"pods": pair(None, SCRIPT)}, "no step for 30 s after step 7"),
    ({"pods": pair(None, replace(IN_CALL, severity=Severity.HUNG))}, "no step for 30 s after step 7"),
    ({"pods": pair(None, replace(SCRIPT, busy=True))}, None),
    ({"pods": pair(None, IN_CALL)}, None),
    (
        {"pods": [worker(0, state=AgentState.FINISHED), worker(1, stall=IN_CALL)]},
        "no step for 30 s after step 7; all ranks wait for each other",
    ),
    ({"pods": [worker(0), worker(1, stall=SCRIPT, finding=FINDING)]}, None),
    (
        {"pods": [worker(0), worker(1, stall=SCRIPT, finding=replace(FINDING, is_waiting=False))]},
        "no step for 30 s after step 7",
    ),
    ({"pods": [worker(0), worker(1, stall=SCRIPT, incarnation=0)]}, None),
    ({"pods": [worker(0), worker(1, pause=SCRIPT)]}, None),
    ({"pods": [worker(0, stall=WAITING, waiting=True), silent(1)]}, None),
    ({"pods": [blocked(0, pause=SCRIPT), blocked(1)]}, "no step for 30 s after step 7; all ranks wait for each other"),
    (
        {"pods": [calling(0, CALL), calling(1, OTHER_CALL)]},
        "the ranks have called different collectives after step 7: rank 0 is in gloo:barrier at an unknown line, but "
        "rank 1 is in gloo:all_reduce of 8 elements at an unknown line",
    ),
    (
        {"pods": [probing(0, 1), probing(1, 0)]},
        "the network drops the packets from pod mnist-0 (node node-0) to pod mnist-1 (node node-1); no step for 30 s "
        "after step 7",
    ),
    (
        {"pods": [probing(0, 1, 2), worker(1), worker(2)]},
        "the network drops the packets from pod mnist-0 (node node-0) to pod mnist-1 (node node-1), and 1 more pairs "
        "of pods are cut off too; no step for 30 s after step 7",
    ),
    (
        {"pods": pair(CONNECTING, CONNECTING)},
        "the ranks cannot connect to each other, and mnist-0 has been in its rendezvous phase for 30 s: the network "
        "between the workers is dropping packets",
    ),
)
def test_description_of_a_stall(changes, expected):
    found = hangs.find_stall(observe(**changes))
    assert (found and found.message) == expected


@table(
    ({"stall": replace(SCRIPT, location="a.py:1")}, ("a.py:1", False, False)),
    ({"stall": SCRIPT}, (None, False, False)),
    ({"stall": replace(IN_CALL, location="a.py:1")}, (None, False, False)),
    ({"stall": replace(IN_CALL, location="a.py:1", is_absent=True)}, ("a.py:1", False, False)),
    ({"stall": PAUSED}, (None, True, True)),
    ({"stall": HUNG}, (None, True, False)),
)
def test_location_and_advice_of_a_hang(changes, expected):
    hang = hangs.find_hang(observe(worker(0, **changes)))
    assert (hang.pause_location, "the stacks" in hang.message, HANG_TIMEOUT_HINT in hang.message) == expected


@table(
    ({}, 30),
    ({"pause_diagnostics": PauseDiagnostics(seconds=50)}, 50),
    ({"activity": Activity(seconds=100, stalls=(Interval(start=1, end=2), Interval(start=40)))}, 60),
    ({"activity": Activity(seconds=100, stalls=(Interval(start=40, end=50),))}, 30),
)
def test_duration_of_a_hang(changes, expected):
    assert hangs.find_hang(observe(worker(0, stall=HUNG, **changes))).age_seconds == expected


@table(({"step": 0}, (None, False)), ({"step": 1}, (1, True)))
def test_step_of_a_hang(changes, expected):
    hang = hangs.find_hang(observe(worker(0, stall=replace(HUNG, **changes))))
    assert (hang.step, hang.is_step_exact) == expected


TIMEOUT = failed("Timed out", FailureClass.NETWORK)
RESET = failed("Connection reset", FailureClass.NETWORK)
OUTSIDE = replace(SCRIPT, seconds=5)
HANG, TIMED, UNCHANGED = (FailureClass.HANG, 0), (FailureClass.NETWORK, 30), (FailureClass.NETWORK, 0)


@table(
    ({}, HANG),
    ({"failure": RESET}, TIMED),
    ({"failure": None}, UNCHANGED),
    ({"failure": replace(TIMEOUT, ended_rank=1)}, TIMED),
    ({"finished": (2,)}, TIMED),
    ({"failure": RESET, "peer": worker(1, stall=PAUSED)}, HANG),
    ({"peer": worker(1, pause=OUTSIDE, incarnation=0)}, TIMED),
    ({"peer": worker(1, pause=OUTSIDE, failure=replace(RESET, rank=1))}, TIMED),
    ({"peer": worker(1, pause=replace(IN_CALL, rank=1, step=6))}, TIMED),
    ({"peer": worker(1, pause=replace(IN_CALL, rank=1, is_absent=True))}, HANG),
    ({"failure": failed("read timed out")}, (FailureClass.CODE, 30)),
    ({"failure": failed("bad")}, (FailureClass.CODE, 0)),
)
def test_timeout_is_explained_by_an_absent_rank(changes, expected):
    values = dict(changes)
    error, peer = values.pop("failure", TIMEOUT), values.pop("peer", worker(1, pause=OUTSIDE))
    observed = observe(worker(0, failure=error, pause=replace(IN_CALL, collective="x")), peer, **values)
    named = error or TIMEOUT
    result = hangs.explain_timeout(observed, cause(named.failure_class, 0, message=named.message))
    assert (result.failure_class, result.silent_seconds) == expected


UNEVEN = replace(LOOP, uneven_steps=UnevenSteps(step=7, message="a rank has left"))


@table(
    ({"cause": cause(FailureClass.HANG), "pause_diagnostics": BLOCKED}, True),
    ({"cause": cause(FailureClass.HANG), "stall": HUNG}, False),
    ({"cause": cause(FailureClass.HANG)}, False),
    ({"cause": cause(FailureClass.NETWORK)}, False),
    ({"cause": cause(FailureClass.NETWORK, step=6)}, True),
    ({"cause": cause(FailureClass.NETWORK, step=7)}, True),
    ({"cause": cause(FailureClass.NETWORK, step=8)}, False),
    ({"cause": cause(FailureClass.CODE, step=7)}, False),
)
def test_failure_that_follows_from_uneven_steps(changes, expected):
    values = dict(changes)
    error = values.pop("cause")
    assert bool(uneven_steps.explain(observe(worker(0, instrumentation=UNEVEN, **values)), error)) is expected
