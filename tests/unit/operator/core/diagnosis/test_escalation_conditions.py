"""Tests the conditions of the escalation and of the choice of a source, one at a time."""

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    RecoveryMode,
)
from disttrain_operator.core.diagnosis import (
    escalation,
)
from disttrain_operator.core.diagnosis.escalation import RESTART, Conclusion, Experiment
from disttrain_operator.core.diagnosis.source import Source, SourceFault, SourceHistory, choose_source, record_source
from disttrain_operator.core.model import (
    Response,
    SnapshotUse,
    Symptom,
)
from support.decisions import occurrence, suspect, table
from support.snapshots import running

A, B = suspect(0), suspect(1)
REPLACE, LEAVE = Response.REPLACE_PODS, Response.LEAVE_NODE
LINK = occurrence(FailureClass.NETWORK, signature="link", suspects=(A, B), is_ambiguous=True)
UNLOCATED = replace(LINK, suspects=())
BUG = occurrence(FailureClass.CODE, symptom=Symptom.EXCEPTION, suspects=(), step=5)
DAMAGE = occurrence(FailureClass.NON_FINITE, symptom=Symptom.WRONG_STATE, suspects=(), step=10)
NEW_DAMAGE = replace(DAMAGE, step=30, verified_step=10)
NEW_POD = occurrence(response=REPLACE, targets=(B,))


def tried(fault, response, *targets):
    return replace(fault, response=response, targets=targets)


@table(
    ({"suspicions": 2}, Experiment(LEAVE, (B,))),
    ({"suspicions": 1}, RESTART),
    ({"suspicions": 2, "can_leave_node": False}, RESTART),
    # Which earlier faults count
    ({"history": [LINK, LINK], "current": replace(UNLOCATED, signature="b")}, Experiment(REPLACE)),
    ({"history": [replace(LINK, is_ambiguous=False)] * 2, "current": replace(UNLOCATED, signature="b")}, RESTART),
    ({"history": [occurrence(is_ambiguous=True)] * 2, "current": UNLOCATED}, RESTART),
    ({"history": [LINK, LINK], "current": occurrence(suspects=(), is_ambiguous=True)}, RESTART),
    ({"history": [LINK, LINK], "current": occurrence(FailureClass.HANG, suspects=())}, RESTART),
    ({"history": [occurrence(is_ambiguous=True)], "current": LINK}, Experiment(REPLACE, (A,))),
    ({"history": [occurrence(FailureClass.HANG)], "current": LINK}, Experiment(REPLACE, (A,))),
    ({"history": [occurrence(FailureClass.HANG, suspects=(suspect(2),))], "current": LINK}, RESTART),
    ({"history": [occurrence()], "current": LINK}, RESTART),
    # The stages of a located fault
    ({"history": [occurrence(suspects=(A, B), is_ambiguous=True)]}, Experiment(REPLACE, (B,))),
    ({"history": [occurrence()], "current": occurrence(suspects=())}, Conclusion.RETRY),
    ({"history": [occurrence(response=REPLACE)]}, Experiment(LEAVE, (B,))),
    ({"history": [NEW_POD, tried(NEW_POD, LEAVE, B)]}, Conclusion.RETRY),
    # The candidates of a link
    ({"history": [UNLOCATED], "current": UNLOCATED}, RESTART),
    ({"history": [UNLOCATED, tried(LINK, REPLACE, A)], "current": UNLOCATED}, Experiment(REPLACE)),
    ({"history": [UNLOCATED, tried(UNLOCATED, REPLACE)], "current": UNLOCATED}, Conclusion.RETRY),
    ({"history": [tried(LINK, REPLACE, A)] * 2, "current": LINK}, Experiment(LEAVE, (B,))),
    ({"history": [tried(LINK, REPLACE, A)] * 3, "current": LINK}, Conclusion.RETRY),
    (
        {"history": [tried(LINK, REPLACE, B), tried(LINK, LEAVE, suspect(0, "old"))], "current": LINK},
        Experiment(LEAVE, (B,)),
    ),
    (
        {"history": [tried(LINK, REPLACE, B), tried(LINK, LEAVE, suspect(2, "node-0"))], "current": LINK},
        Experiment(LEAVE, (B,)),
    ),
    # The conclusions
    ({"history": [BUG], "current": BUG}, Conclusion.FAIL),
    ({"history": [BUG, replace(BUG, signature="b")], "current": BUG}, Conclusion.RETRY),
    ({"history": [BUG], "current": replace(BUG, symptom=Symptom.ERROR)}, Conclusion.RETRY),
    ({"history": [BUG], "current": replace(BUG, step=4)}, Conclusion.RETRY),
    ({"history": [BUG], "current": replace(BUG, step=6)}, Conclusion.RETRY),
    ({"history": [DAMAGE], "current": DAMAGE}, Conclusion.TOLERATE),
    ({"history": [DAMAGE], "current": NEW_DAMAGE}, RESTART),
    ({"history": [replace(DAMAGE, step=1)], "current": NEW_DAMAGE}, RESTART),
    ({"history": [replace(DAMAGE, step=None)], "current": NEW_DAMAGE}, Conclusion.TOLERATE),
    ({"history": [replace(DAMAGE, step=20), DAMAGE], "current": NEW_DAMAGE}, RESTART),
    ({"history": [DAMAGE] * 3, "current": NEW_DAMAGE}, Conclusion.TOLERATE),
    ({"history": [DAMAGE], "current": replace(NEW_DAMAGE, verified_step=9)}, Conclusion.TOLERATE),
    ({"history": [DAMAGE], "current": replace(NEW_DAMAGE, verified_step=30)}, Conclusion.TOLERATE),
    (
        {"history": [NEW_POD], "current": replace(DAMAGE, signature="b", suspects=(B,)), "can_leave_node": False},
        RESTART,
    ),
)
def test_response(changes, expected):
    arguments = {"history": [], "current": occurrence(), "can_leave_node": True} | changes
    assert escalation.choose_response(**arguments) == expected


@table(({"count": 2}, False), ({"count": 3}, True), ({"count": 4}, True))
def test_hardware_moves_are_limited(changes, expected):
    history = [occurrence(), *[occurrence(symptom=Symptom.HARDWARE)] * changes["count"]]
    assert escalation.has_exhausted_moves(history) is expected


def test_incomplete_state_is_not_loaded_again():
    assert choose_source(SourceHistory(allows_incomplete=True), SourceFault.INCOMPLETE) is Source.EARLIER


@table(
    ({}, SnapshotUse.RETRIED),
    ({"use": None}, None),
    ({"use": None, "failed_method": RecoveryMode.MEMORY}, SnapshotUse.RETRIED),
    ({"use": None, "failed_method": RecoveryMode.MEMORY, "source": Source.MEMORY}, None),
    ({"source": Source.MEMORY}, SnapshotUse.EXPECTED),
    ({"source": Source.INCOMPLETE}, SnapshotUse.RETRIED),
    ({"source": Source.INCOMPLETE, "failed_method": RecoveryMode.CHECKPOINT}, SnapshotUse.REJECTED),
    ({"source": Source.EARLIER}, None),
    ({"source": Source.UNPROTECTED}, None),
)
def test_use_of_the_snapshot(changes, expected):
    arguments = {"source": Source.MEMORY_AGAIN, "use": SnapshotUse.EXPECTED} | changes
    assert record_source(running(), **arguments).snapshot_use is expected
