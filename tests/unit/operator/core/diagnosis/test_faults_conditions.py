"""Tests the conditions under which a fault counts against a pod or a node, one at a time."""

from dataclasses import replace

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    Finding,
    Progress,
    SnapshotReport,
)
from disttrain_contract.stall import (
    Phase,
    Stall,
)
from disttrain_contract.step_times import StepTimes, Straggler
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.diagnosis import (
    faults,
)
from disttrain_operator.core.diagnosis.escalation import RESTART, Conclusion, Experiment
from disttrain_operator.core.model import (
    ClaimSpec,
    Evidence,
    NodeFailure,
    Replacement,
    Response,
    Symptom,
    Tolerance,
    Verdict,
)
from support.decisions import LOOP, cause, exited, observe, occurrence, recovery, suspect, table, worker
from support.snapshots import NOW, failed, later, running

PODS = worker(0), worker(1), worker(2)
A, B = suspect(0), suspect(1)
REPLACE, LEAVE = Response.REPLACE_PODS, Response.LEAVE_NODE
SIGNAL, NAN, SLOW, STORAGE = FailureClass.SIGNAL, FailureClass.NON_FINITE, FailureClass.STRAGGLER, FailureClass.STORAGE
WAITING = Stall(step=7, phase=Phase.BACKWARD, seconds=30)
CRASH, RESET = cause(SIGNAL, exit_code=139), cause(FailureClass.NETWORK)
WITHDRAWN = NodeFailure("old", SIGNAL, NOW, Evidence.WITHDRAWN)


def prepare(changes, usual=CRASH):
    values = dict(changes)
    error = values.pop("cause", usual)
    observed = observe(*PODS, **values)
    return observed, observed.job.status, error


def beside(**values):
    return [worker(0, **values), worker(1), worker(2)]


def on_nodes(*nodes):
    return [worker(index, node=node) for index, node in enumerate(nodes)]


@table(
    ({}, {"has_control": True, "may_be_mount": False, "suspects": (B,), "symptom": Symptom.ERROR}),
    ({"cause": cause(SIGNAL, 0)}, {"has_control": False}),
    ({"pods": on_nodes("a", "a", "a")}, {"has_control": False}),
    ({"pods": on_nodes(None, None, None)}, {"has_control": True}),
    ({"cause": replace(CRASH, suspects=("uid-1", "uid-2"))}, {"has_control": False}),
    ({"cause": replace(CRASH, suspects=("uid-1",), is_ambiguous=True)}, {"has_control": False}),
    ({"node_failures": (WITHDRAWN,)}, {"has_control": False}),
    ({"node_failures": (replace(WITHDRAWN, failure_class=NAN),)}, {"has_control": True}),
    ({"node_failures": (replace(WITHDRAWN, evidence=Evidence.LEFT),)}, {"has_control": True}),
    ({"cause": cause(), "pods": beside(pause=WAITING)}, {"has_control": True}),
    ({"cause": cause(FailureClass.OUTAGE), "pods": beside(pause=WAITING)}, {"has_control": False}),
    ({"cause": cause(), "pods": beside(pause=WAITING, incarnation=0)}, {"has_control": False}),
    ({"cause": cause(), "pods": beside(pause=replace(WAITING, busy=True))}, {"has_control": False}),
    ({"cause": cause(), "pods": beside(agent=None)}, {"has_control": False}),
    ({"cause": cause(), "pods": beside(failure=failed(kind=FailureClass.NETWORK))}, {"has_control": True}),
    ({"cause": cause(), "pods": beside(failure=failed(kind=FailureClass.OOM))}, {"has_control": False}),
    # Mounts
    ({"cause": cause(message="[Errno 5]"), "progress": Progress(step=1)}, {"may_be_mount": True}),
    ({"cause": cause(message="[Errno 5]")}, {"may_be_mount": False}),
    ({"cause": cause(), "progress": Progress(step=1)}, {"may_be_mount": False}),
    ({"cause": replace(RESET, message="[Errno 104]"), "progress": Progress(step=1)}, {"may_be_mount": False}),
    ({"cause": cause(FailureClass.HANG, pause_location="a.py:1")}, {"may_be_mount": True}),
    # Symptoms
    ({"cause": cause(), "last_recovery": recovery()}, {"symptom": Symptom.EXCEPTION}),
    ({"cause": cause(is_inconclusive=True), "last_recovery": recovery()}, {"symptom": Symptom.ERROR}),
    ({"cause": cause(is_inconclusive=True, step=1), "last_recovery": recovery()}, {"symptom": Symptom.EXCEPTION}),
    (
        {"cause": cause(is_inconclusive=True, traceback="a"), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    (
        {"cause": cause(FailureClass.OOM, is_inconclusive=True), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    ({"cause": cause(NAN)}, {"symptom": Symptom.ERROR}),
    ({"cause": cause(NAN), "occurrences": (occurrence(),)}, {"symptom": Symptom.ERROR}),
    ({"cause": cause(), "occurrences": (occurrence(),)}, {"symptom": Symptom.ERROR}),
    ({"cause": cause(NAN), "occurrences": (occurrence(NAN),)}, {"symptom": Symptom.EXCEPTION}),
    # Suspects
    ({"cause": cause(has_peer_ended=True)}, {"suspects": (), "is_ambiguous": False}),
    ({"cause": cause(is_volume_full=True)}, {"suspects": ()}),
    ({"cause": cause(is_before_trainer=True)}, {"suspects": ()}),
    ({"cause": cause(FailureClass.RECOVERY)}, {"suspects": (), "is_ambiguous": False}),
    ({"cause": cause(FailureClass.POD), "pods": PODS[:2]}, {"suspects": (B,)}),
    ({"cause": RESET}, {"suspects": (), "is_ambiguous": True}),
    ({"cause": RESET, "pods": PODS[1:2], "workers": 2}, {"suspects": (B,), "is_ambiguous": False}),
    ({"cause": RESET, "pods": PODS[:2], "workers": 2}, {"suspects": (B, A), "is_ambiguous": True}),
    ({"cause": RESET, "pods": on_nodes("node-0", "node-1", "node-1")}, {"suspects": (B, A)}),
    ({"cause": RESET, "pods": on_nodes("node-0", None, None)}, {"suspects": ()}),
    ({"cause": RESET, "pods": on_nodes("a", "a", "a")}, {"suspects": ()}),
)
def test_occurrence(changes, expected):
    found = faults.build_occurrence(*prepare(changes), NOW)
    assert {name: getattr(found, name) for name in expected} == expected


def test_signature_distinguishes_faults():
    hang = cause(FailureClass.HANG)
    different = [
        hang,
        replace(hang, pause_location="a.py:1"),
        replace(hang, symptom=Symptom.CUT_LINK),
        replace(hang, symptom=Symptom.MISMATCH),
        cause(NAN),
        cause(NAN, may_be_harmless=True),
        cause(traceback='File "a.py", line 1\nFile "b.py", line 2'),
        cause(traceback='File "a.py", line 1\nFile "b.py", line 3'),
    ]
    assert len(set(map(faults.compute_signature, different))) == len(different)
    assert faults.compute_signature(replace(hang, message="other", symptom=Symptom.PAUSE)) == faults.compute_signature(
        hang
    )


def test_damage_and_slowness_have_their_own_histories():
    status = running(occurrences=tuple(map(occurrence, (SIGNAL, NAN, STORAGE, SLOW))))
    assert [each.failure_class for each in faults.list_history(status, SIGNAL)] == [SIGNAL, STORAGE]
    assert [each.failure_class for each in faults.list_history(status, NAN)] == [NAN]


HARDWARE = cause(FailureClass.HARDWARE)
PAUSE = cause(FailureClass.HANG, symptom=Symptom.PAUSE, pause_location="a.py:1")
PAUSED = recovery(FailureClass.HANG, pause_location="a.py:1")
SUSPICIONS = (NodeFailure("node-1", SIGNAL, NOW),) * 2
MOVED = {"occurrences": (occurrence(STORAGE, response=LEAVE, targets=(B,)),), "cause": cause(STORAGE)}
KEPT = recovery(STORAGE, obstacle="no room")


@table(
    ({"cause": HARDWARE}, Experiment(LEAVE, (B,))),
    ({"cause": HARDWARE, "trusted_nodes": frozenset({"node-0"})}, Experiment(LEAVE, (B,))),
    ({"cause": HARDWARE, "trusted_nodes": frozenset({"*"})}, Experiment(REPLACE, (B,))),
    ({"cause": HARDWARE, "trusted_nodes": frozenset({"node-1"})}, Experiment(REPLACE, (B,))),
    ({"cause": HARDWARE, "trusted_nodes": frozenset({"node-0", "node-1"})}, Experiment(REPLACE, (B,))),
    ({"cause": HARDWARE, "is_local": True}, Experiment(REPLACE, (B,))),
    ({"cause": HARDWARE, "node_sizes": ({},)}, Experiment(REPLACE, (B,))),
    ({"cause": HARDWARE, "node_sizes": ({}, {})}, Experiment(LEAVE, (B,))),
    ({"cause": HARDWARE, "pods": on_nodes(None, None, None)}, Experiment(REPLACE, (suspect(1, None),))),
    ({"node_failures": SUSPICIONS}, Experiment(LEAVE, (B,))),
    ({"node_failures": SUSPICIONS, "cause": replace(CRASH, exit_code=137)}, RESTART),
    ({"node_failures": SUSPICIONS, "cause": replace(CRASH, suspects=("uid-1",), is_ambiguous=True)}, RESTART),
    ({"node_failures": SUSPICIONS, "cause": cause(STORAGE)}, RESTART),
    ({"node_failures": (*SUSPICIONS, NodeFailure("node-0", SIGNAL, NOW))}, RESTART),
    ({"node_failures": (SUSPICIONS[0], replace(SUSPICIONS[0], evidence=Evidence.WITHDRAWN))}, RESTART),
    (
        {
            "node_failures": (SUSPICIONS[0], NodeFailure("node-0", SIGNAL, NOW)),
            "cause": replace(CRASH, suspects=("uid-0", "uid-1")),
        },
        RESTART,
    ),
    ({"cause": PAUSE, "last_recovery": PAUSED}, Conclusion.TOLERATE),
    ({"cause": PAUSE, "last_recovery": PAUSED, "runs_task": True}, RESTART),
    ({"cause": PAUSE, "last_recovery": PAUSED, "earlier_recoveries": (PAUSED,)}, RESTART),
    (MOVED | {"last_recovery": KEPT}, Experiment(REPLACE, (B,))),
    (MOVED | {"last_recovery": recovery(STORAGE)}, Conclusion.RETRY),
    (MOVED, Conclusion.RETRY),
    (MOVED | {"last_recovery": KEPT, "cause": CRASH}, Conclusion.RETRY),
    (MOVED | {"last_recovery": KEPT, "cause": cause(STORAGE, 2)}, RESTART),
)
def test_response(changes, expected):
    assert faults.choose_response(*prepare(changes), NOW)[1] == expected


@table(
    ({}, True),
    ({"cause": cause(FailureClass.HANG)}, False),
    ({"cause": cause(FailureClass.RECOVERY)}, False),
    ({"cause": replace(RESET, suspects=())}, False),
    ({"occurrences": (occurrence(),)}, False),
)
def test_repeated_link_failure_needs_the_preflight_check(changes, expected):
    _, status, error = prepare({"occurrences": (occurrence(FailureClass.HANG),)} | changes, RESET)
    assert faults.needs_preflight(status, error) is expected


@table(({"seconds": 3599}, 2), ({"seconds": 3600}, None), ({"seconds": 4000}, None))
def test_outage_is_free_for_an_hour(changes, expected):
    cut = occurrence(FailureClass.HANG, symptom=Symptom.CUT_LINK, at=NOW)
    status = running(occurrences=(occurrence(at=later(-9000)), occurrence(FailureClass.OUTAGE), cut))
    assert faults.count_outage_retries(status, cut, later(changes["seconds"])) == expected


SHARED, UNSHARED = ClaimSpec(name="a"), ClaimSpec(name="a", access_modes=("ReadWriteOnce",))
NAN_AGAIN = {"current": occurrence(NAN, symptom=Symptom.WRONG_STATE), "occurrences": (occurrence(NAN),)}


@table(
    ({}, (True, None)),
    ({"occurrences": (occurrence(),)}, (False, None)),
    ({"current": occurrence(FailureClass.HARDWARE, symptom=Symptom.HARDWARE)}, (False, None)),
    (
        {"current": occurrence(SLOW, symptom=Symptom.SLOWNESS), "occurrences": (occurrence(SLOW),), "claim": UNSHARED},
        (True, 1),
    ),
    (NAN_AGAIN, (True, None)),
    (NAN_AGAIN | {"claim": SHARED}, (True, None)),
    (NAN_AGAIN | {"claim": SHARED, "queue": "a"}, (False, None)),
    (NAN_AGAIN | {"claim": UNSHARED}, (False, None)),
    (NAN_AGAIN | {"claim": UNSHARED, "response": REPLACE}, (True, None)),
    (NAN_AGAIN | {"claim": UNSHARED, "occurrences": ()}, (True, None)),
    ({"pods": [worker(1, exit=exited(1))]}, None),
    ({"pods": [worker(1, lost="gone")]}, None),
    ({"pods": [worker(1, deleting=True)]}, None),
)
def test_request_for_new_pods(changes, expected):
    values = dict(changes)
    current, response = values.pop("current", occurrence()), values.pop("response", LEAVE)
    arguments = prepare(values, cause(current.failure_class, rank=1))
    request = faults.start_experiment(*arguments, current, Experiment(response, (B,)), NOW).replacement
    assert (request and (request.is_working, request.rank)) == expected


def test_long_history_keeps_its_first_and_last_occurrences():
    history = tuple(occurrence(step=step) for step in range(faults.MAX_OCCURRENCES))
    status = faults.start_experiment(*prepare({"occurrences": history}), occurrence(step=24), RESTART, NOW)
    assert [each.step for each in status.occurrences] == [*range(12), *range(13, 25)]


@table(
    ({}, "no other node had room"),
    ({"incarnation": 2}, None),
    ({"incarnation": 0}, None),
    ({"obstacle": "quota"}, "quota"),
)
def test_return_to_a_node_is_a_failed_move(changes, expected):
    history = occurrence(incarnation=0), occurrence(response=LEAVE, targets=(B,))
    status = running(occurrences=history, last_recovery=recovery(**changes))
    assert faults.record_failed_move(status, occurrence()).last_recovery.obstacle == expected


@table(
    ({"response": Response.RESTART_RANKS}, ""),
    ({"response": REPLACE}, "; 3 pods are replaced"),
    ({"response": REPLACE, "targets": (B,)}, "; pod mnist-1 is replaced"),
    ({"response": LEAVE, "targets": (B,)}, "; 2 pods are moved off node node-1"),
    ({"response": LEAVE, "targets": (suspect(0, None),)}, "; pod mnist-0 is replaced"),
)
def test_description_of_an_experiment(changes, expected):
    assert faults.describe_experiment(observe(*on_nodes(None, "node-1", "node-1")), Experiment(**changes)) == expected


@table(
    ({}, "repeated, so"),
    ({"response": REPLACE}, "repeated in a new pod, so"),
    ({"response": LEAVE}, "repeated on another node, so"),
    ({"response": LEAVE, "incarnation": 7}, "repeated, so"),
    ({"response": LEAVE, "obstacle": "no room"}, "repeated, and the node may be the cause"),
)
def test_description_of_the_attempts(changes, expected):
    history = occurrence(response=LEAVE), occurrence(incarnation=2)
    assert expected in faults.describe_attempts(running(occurrences=history, last_recovery=recovery(**changes)), SIGNAL)


def reporting(step=100, **values):
    return [worker(0, incarnation=9, progress=Progress(step=step, **values)), worker(1, node="new"), worker(2)]


def close(**values):
    """Return the status of a job that has recovered and trained beyond its faults, after these have been judged."""
    step = values.pop("step", None)
    usual = {"incarnation": 9, "last_recovery": recovery(recover_seconds=1.0), "instrumentation": LOOP}
    observed = observe(*reporting(), **usual | values)
    return faults.close_ended_faults(observed, observed.job.status, NOW, step)


SNAPSHOT = SnapshotReport(step=1, pause_seconds=0.0, bytes=1)
DAMAGE = {"occurrences": (occurrence(NAN, step=10),)}
SLOWNESS = {"occurrences": (occurrence(SLOW, symptom=Symptom.SLOWNESS, targets=(suspect(1, uid="old"),)),)}
REQUEST = Replacement(pods=("old",), failure_class=SLOW, reason="", requested_at=NOW)
LOST_SINCE = recovery(incarnation=2, step=40, recover_seconds=1.0)


def timed(*seconds):
    """Return pods of which the last is now the straggler, and takes twice the usual time of one second."""
    times = [
        StepTimes(rank=rank, data_seconds=0.0, compute_seconds=each, wait_seconds=0.0)
        for rank, each in enumerate(seconds)
    ]
    return reporting(straggler=Straggler(rank=2, factor=2.0), step_times=tuple(times))


def found(step, verified_step):
    finding = Finding(failure_class=NAN, step=step, verified_step=verified_step, message="")
    return [worker(0, incarnation=9, finding=finding, step=100)]


@table(
    ({}, True),
    ({"last_recovery": recovery(incarnation=9, recover_seconds=1.0)}, False),
    ({"pods": reporting(50)}, False),
    ({"pods": reporting(50), "step": 51}, False),
    ({"pods": reporting(50), "step": 52}, True),
    ({"pods": reporting(45)}, True),
    ({"pods": reporting(45), "last_recovery": LOST_SINCE}, False),
    ({"pods": reporting(40), "last_recovery": LOST_SINCE}, False),
    ({"pods": reporting(39), "last_recovery": LOST_SINCE}, True),
    ({"pods": reporting(51), "last_recovery": LOST_SINCE}, True),
    ({"pods": reporting(45), "last_recovery": LOST_SINCE, "step": 50}, False),
    ({"pods": reporting(45), "last_recovery": LOST_SINCE, "step": 51}, True),
    ({"pods": found(51, 0)}, True),
    (DAMAGE | {"pods": reporting(verified_step=10)}, False),
    (DAMAGE | {"pods": reporting(verified_step=11)}, True),
    (DAMAGE | {"pods": reporting(verified_step=11), "last_recovery": recovery(incarnation=2)}, True),
    (DAMAGE | {"pods": reporting(verified_step=40), "snapshot": replace(SNAPSHOT, every_steps=10)}, False),
    (DAMAGE | {"pods": reporting(verified_step=41), "snapshot": replace(SNAPSHOT, every_steps=10)}, True),
    (DAMAGE | {"pods": reporting(verified_step=11), "snapshot": SNAPSHOT, "steps_per_second": 2.0}, True),
    (
        DAMAGE
        | {
            "pods": reporting(verified_step=40),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "steps_per_second": 2.0,
        },
        False,
    ),
    (
        DAMAGE
        | {
            "pods": reporting(verified_step=41),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "steps_per_second": 2.0,
        },
        True,
    ),
    (
        DAMAGE
        | {
            "pods": reporting(verified_step=40),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "progress": Progress(step=1, steps_per_second=2.0),
        },
        False,
    ),
    (DAMAGE | {"pods": found(11, 10)}, True),
    (DAMAGE | {"pods": found(10, 10)}, False),
    (DAMAGE | {"pods": found(20, 9)}, False),
    (SLOWNESS | {"pods": reporting(is_balanced=True)}, True),
    (SLOWNESS | {"pods": reporting(is_balanced=True), "replacement": REQUEST}, False),
    (SLOWNESS | {"pods": timed(1.0, 1.2, 2.0)}, True),
    (SLOWNESS | {"pods": timed(1.0, 1.25, 2.0)}, False),
    (SLOWNESS | {"pods": [worker(1, uid="old")]}, True),
    (SLOWNESS | {"pods": [worker(1, uid="old")], "replacement": replace(REQUEST, failure_class=SIGNAL)}, True),
    (SLOWNESS | {"pods": [worker(1, uid="old", deleting=True)]}, False),
)
def test_fault_has_ended(changes, expected):
    assert (close(**{"occurrences": (occurrence(step=50),)} | changes).occurrences == ()) is expected


def test_suspension_forgets_faults_and_a_tolerated_nan():
    suspended = replace(running().conditions[0], type=ConditionType.SUSPENDED)
    tolerances = tuple(Tolerance(failure_class=kind, message="") for kind in (NAN, SLOW))
    status = close(conditions=(suspended,), occurrences=(occurrence(),), tolerances=tolerances, last_recovery=None)
    assert (status.occurrences, status.tolerances) == ((), tolerances[1:])


DEVICE = FailureClass.DEVICE
FIRST, NEW_POD = occurrence(DEVICE), occurrence(DEVICE, response=REPLACE, targets=(B,), has_control=True)
MOVE = replace(NEW_POD, response=LEAVE)
ECC = replace(MOVE, symptom=Symptom.HARDWARE, has_control=False)
OTHER = suspect(1, "other")
CONFIRMED, LEFT, SUSPECTED = ({"node-1": each} for each in (Evidence.CONFIRMED, Evidence.LEFT, Evidence.SUSPECTED))


@table(
    ({"history": [FIRST]}, (Verdict.TRANSIENT, SUSPECTED)),
    ({"history": [replace(FIRST, symptom=Symptom.PAUSE)]}, (Verdict.TRANSIENT, {})),
    ({"history": [replace(FIRST, is_ambiguous=True)]}, (Verdict.TRANSIENT, {})),
    ({"history": [replace(FIRST, suspects=(A, B))]}, (Verdict.TRANSIENT, {})),
    ({"history": [FIRST, NEW_POD]}, (Verdict.NODE, CONFIRMED)),
    ({"history": [FIRST, NEW_POD], "obstacle": "no room"}, (Verdict.TRANSIENT, SUSPECTED)),
    ({"history": [FIRST, replace(NEW_POD, has_control=False)]}, (Verdict.POD, SUSPECTED)),
    ({"history": [replace(FIRST, has_control=True), replace(NEW_POD, has_control=False)]}, (Verdict.POD, SUSPECTED)),
    ({"history": [FIRST, replace(NEW_POD, may_be_mount=True)]}, (Verdict.POD, SUSPECTED)),
    ({"history": [FIRST, replace(NEW_POD, failure_class=SIGNAL)]}, (Verdict.POD, SUSPECTED)),
    ({"history": [FIRST, replace(NEW_POD, targets=(suspect(1, None),))]}, (Verdict.POD, SUSPECTED)),
    ({"history": [FIRST, replace(NEW_POD, targets=(B, OTHER))]}, (Verdict.POD, SUSPECTED)),
    ({"history": [replace(FIRST, suspects=(A,)), replace(NEW_POD, suspects=(A,), targets=(A,))]}, (Verdict.POD, {})),
    ({"history": [FIRST, MOVE]}, (Verdict.NODE, CONFIRMED)),
    ({"history": [replace(FIRST, signature="b"), MOVE]}, (Verdict.NODE, LEFT)),
    ({"history": [replace(FIRST, suspects=(A,)), MOVE]}, (Verdict.NODE, LEFT)),
    ({"history": [FIRST, replace(MOVE, is_ambiguous=True)]}, (Verdict.NODE, LEFT)),
    ({"history": [replace(MOVE, targets=(OTHER,)), MOVE]}, (Verdict.NODE, CONFIRMED)),
    ({"history": [replace(ECC, targets=(OTHER,)), ECC]}, (Verdict.NODE, CONFIRMED | {"other": Evidence.CONFIRMED})),
)
def test_verdict(changes, expected):
    history = changes["history"]
    left = [target.node for each in history if each.response is LEAVE for target in each.targets]
    unrelated = NodeFailure("elsewhere", DEVICE, NOW, Evidence.LEFT)
    status = close(
        occurrences=tuple(history),
        node_failures=(unrelated, *(replace(unrelated, node=node) for node in left)),
        earlier_recoveries=(recovery(DEVICE, incarnation=0), recovery(NAN, incarnation=5)),
        last_recovery=recovery(DEVICE, recover_seconds=1.0, obstacle=changes.get("obstacle")),
    )
    assert status.node_failures[0] == unrelated and not any(each.verdict for each in status.earlier_recoveries)
    assert (status.last_recovery.verdict, {each.node: each.evidence for each in status.node_failures[1:]}) == expected


@table(({"last": MOVE}, "a"), ({"last": ECC}, None))
def test_only_the_report_of_a_device_cannot_be_withdrawn(changes, expected):
    status = close(
        occurrences=(FIRST, changes["last"]), node_failures=(NodeFailure("node-1", DEVICE, NOW, Evidence.LEFT),)
    )
    assert [each.signature for each in status.node_failures] == [expected]


@table(({"symptom": Symptom.LONG_PAUSE}, [0, 2]), ({"symptom": Symptom.ERROR}, [0, 1, 2]))
def test_pause_that_new_pods_have_ended_is_no_longer_tolerated(changes, expected):
    kinds = FailureClass.HANG, FailureClass.HANG, SLOW
    tolerances = tuple(Tolerance(failure_class=kind, message="", step=step) for step, kind in enumerate(kinds))
    status = close(occurrences=(occurrence(FailureClass.HANG, **changes),), tolerances=tolerances)
    assert [each.step for each in status.tolerances] == expected


@table(
    ({}, True),
    ({"node": "node-1"}, False),
    ({"signature": "b"}, False),
    ({"at": later(-3599)}, True),
    ({"at": later(-3600)}, False),
    ({"at": later(-4000)}, False),
)
def test_verdict_is_withdrawn_if_the_fault_follows_the_job(changes, expected):
    entry = replace(NodeFailure("old", SIGNAL, NOW, Evidence.CONFIRMED, "a"), **changes)
    unrelated = NodeFailure("elsewhere", SIGNAL, NOW, Evidence.CONFIRMED, "c")
    blamed = recovery(node=entry.node, verdict=Verdict.NODE)
    others = replace(blamed, failure_class=NAN), replace(blamed, node="elsewhere"), replace(blamed, verdict=Verdict.POD)
    job = prepare({"node_failures": (entry, unrelated), "last_recovery": blamed, "earlier_recoveries": others})
    status = faults.start_experiment(*job, occurrence(), RESTART, NOW)
    assert (status.node_failures[1], status.earlier_recoveries) == (unrelated, others)
    assert (status.node_failures[0].evidence is Evidence.WITHDRAWN) is expected
    assert (status.last_recovery.verdict is Verdict.TRANSIENT) is expected
