"""Tests the conditions under which new pods take the place of old ones, and nodes are barred."""

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState, TransferAction, TransferResult, TransferState
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.actions import CreatePod, DeletePod, Plan
from disttrain_operator.core.model import (
    ClaimSpec,
    Evidence,
    NodeFailure,
    Replacement,
    SnapshotUse,
    StandbyFailures,
    Waiver,
)
from disttrain_operator.core.pod_problems import PodWait
from disttrain_operator.core.recovery import (
    avoidance,
    replacement,
)
from support.decisions import exited, observe, recovery, table, worker
from support.snapshots import NOW, later

IDLE = AgentState.IDLE
REQUEST = Replacement(pods=("uid-1",), failure_class=FailureClass.SIGNAL, reason="bad", requested_at=NOW)
FIRST, OLD = worker(0, state=IDLE), worker(1, state=IDLE)
HOLDER = worker(1, state=IDLE, has_snapshot=True, snapshot_port=9)
PENDING = worker(2, agent=None, node=None, ip=None)
CLAIM = ClaimSpec(name="a")


def new(index=2, result=None, key="1/uid-1", **values):
    transfer = result and TransferResult(key=key, state=result)
    return worker(index, state=IDLE, transfer=transfer, **values)


def replacing(**values):
    return observe(FIRST, OLD, **{"replacement": REQUEST, "is_running": False, "last_recovery": recovery()} | values)


def advance(seconds=0, **values):
    observed = replacing(**values)
    return replacement.advance(observed, observed.job.status, later(seconds))


@table(
    ({}, 600),
    ({"pod_create_error": "quota"}, 30),
    ({"standby_failures": StandbyFailures(failures=2, failed_at=NOW, cause="")}, 30),
    ({"restart_after": later(5)}, 5),
    ({"restart_after": later(5), "seconds": 5}, 605),
    ({"pod": PENDING}, 30),
    ({"pod": replace(PENDING, created=later(10))}, 40),
    ({"pod": replace(PENDING, ip="198.18.0.9")}, 600),
    ({"pod": replace(PENDING, deleting=True)}, 600),
    ({"pod": replace(PENDING, exit=exited(1))}, 600),
    ({"pod": new(foreign=True)}, 30),
    ({"pod": new(agent=None), "pod_create_error": "quota"}, 600),
    ({"pod": new(agent=None, scheduled_at=later(10))}, 610),
    ({"pod": replace(new(agent=None), waiting=PodWait(reason="ErrImagePull", message=""))}, 120),
    ({"pod": new(agent=None, scheduled_at=later(2500))}, 2700),
)
def test_wait_for_a_successor(changes, expected):
    values = dict(changes)
    pods = [FIRST, OLD, *filter(None, [values.pop("pod", None)])]
    assert advance(pods=pods, **values) == replacement.Wait(later(expected))


RECREATED, TAKEN = "pod mnist-1 is deleted and created again", "pod mnist-2 (node node-2) takes the place of mnist-1"
WORKING = replace(REQUEST, is_working=True)
UNCOPIED = {"pods": [FIRST, HOLDER, new(result=TransferState.FAILED)]}
KEPT = recovery(obstacle="no room")
STALLED = {"replacement": WORKING, "seconds": 3000}


@table(
    ({"pods": [FIRST, OLD, new()]}, TAKEN),
    ({"pods": [FIRST, new(1, uid="other")]}, "the pods to replace are gone"),
    ({"pod_create_error": "quota", "is_local": True}, RECREATED),
    ({"replacement": replace(REQUEST, requested_at=later(9000))}, RECREATED),
    ({"pods": [FIRST, OLD, new(lost="gone")]}, RECREATED),
    ({"pods": [FIRST, OLD, new(is_volume_hanging=True)]}, RECREATED),
    ({"pods": [FIRST, OLD, new(processes=8)]}, RECREATED),
    (
        {"pods": [FIRST, OLD, new(node="node-1")], "replacement": replace(REQUEST, excluded_nodes=("node-1",))},
        RECREATED,
    ),
    ({"pods": [FIRST, OLD, new()], "standby": 1}, TAKEN),
    ({"pods": [FIRST, OLD, new()], "claim": replace(CLAIM, access_modes=("ReadWriteOnce",))}, TAKEN),
    (
        {"pods": [FIRST, OLD, new(), new(3, node="node-1")], "replacement": replace(REQUEST, pods=("uid-0", "uid-1"))},
        "mnist-3 (node node-1) takes the place of mnist-1",
    ),
    (
        {"pods": [FIRST, OLD, new(), new(3, TransferState.RUNNING)], "standby": 1},
        "mnist-3 (node node-3) takes the place",
    ),
    ({"pods": [FIRST, HOLDER, new(result=TransferState.COMPLETE)]}, TAKEN),
    ({"pods": [FIRST, HOLDER, new()], "snapshot_use": SnapshotUse.REJECTED}, TAKEN),
    (UNCOPIED, "because a new pod could not copy the snapshot"),
    (UNCOPIED | {"last_recovery": None}, "the job keeps pod mnist-1"),
    (UNCOPIED | {"earlier_recoveries": (recovery(), KEPT)}, TAKEN),
    (UNCOPIED | {"earlier_recoveries": (replace(KEPT, recover_seconds=1.0),)}, "the job keeps"),
    (UNCOPIED | {"earlier_recoveries": (KEPT,), "replacement": WORKING}, "the job keeps"),
    ({"pods": [FIRST, HOLDER, new(runtime_digest="other")]}, "could not copy the snapshot"),
    ({"pods": [FIRST, HOLDER], "seconds": 3000}, "because no suitable pod has become ready, and neither"),
    (STALLED | {"pod_create_error": "quota"}, "a new pod was refused (quota)"),
    (STALLED | {"queue": "a"}, "its quota in Kueue"),
    (
        STALLED | {"pods": [FIRST, OLD, replace(PENDING, waiting=PodWait(reason="A", message="b. "))]},
        "cannot start (b)",
    ),
    (STALLED | {"pods": [FIRST, OLD, replace(PENDING, waiting=PodWait(reason="A", message=""))]}, "cannot start (A)"),
)
def test_end_of_a_replacement(changes, expected):
    assert expected in advance(**changes).reason


OFFER, COPY, STORE = TransferAction.OFFER, TransferAction.COPY, TransferAction.STORE
COPYING = 2700, {"uid-1": OFFER, "uid-2": COPY}


@table(
    ({"pods": [FIRST, HOLDER]}, (600, {"uid-1": OFFER})),
    ({"pods": [FIRST, HOLDER, new()]}, COPYING),
    ({"pods": [FIRST, HOLDER, new()], "claim": CLAIM}, COPYING),
    ({"pods": [FIRST, HOLDER, new(result=TransferState.RUNNING)]}, COPYING),
    ({"pods": [FIRST, HOLDER, new(result=TransferState.COMPLETE, key="0/uid-1")]}, COPYING),
    ({"pods": [FIRST, new(1, has_snapshot=True), new()]}, (30, {"uid-1": OFFER})),
    ({"pods": [FIRST, new(1, has_snapshot=True, known=5), new()], "seconds": 100}, (125, {"uid-1": OFFER})),
    ({"pods": [FIRST, new(1, agent=None, running_seconds=10.0), new()]}, (50, {})),
    (UNCOPIED | {"claim": CLAIM}, (2700, {"uid-1": STORE, "uid-2": COPY})),
    ({"pods": [FIRST, new(1, has_snapshot=True)], "claim": CLAIM, "queue": "a"}, (30, {"uid-1": OFFER})),
)
def test_transfer_of_the_snapshot(changes, expected):
    wait = advance(**changes)
    assert (wait.until, {uid: each.action for uid, each in wait.transfers.items()}) == (later(expected[0]), expected[1])
    assert all(each.host == HOLDER.ip for each in wait.transfers.values())


@table(({"agent": None}, TAKEN), ({"running_seconds": 10.0}, TAKEN))
def test_pod_without_a_snapshot_is_not_awaited(changes, expected):
    assert expected in advance(pods=[FIRST, new(1, **changes), new()]).reason


@table(
    ({"lost": (1,)}, "PodsReplaced"),
    ({"lost": (1, 3)}, "PodsReplaced"),
    ({"lost": (1, 2)}, "PodsKept"),
    ({"lost": (1,), "empty": 0}, "PodsKept"),
    ({"lost": (1,), "empty": 2}, "PodsKept"),
    ({"lost": (1,), "empty": 4}, "PodsReplaced"),
)
def test_neighbors_hold_the_snapshot_of_a_replaced_pod(changes, expected):
    pods = [new(index, has_snapshot=index != changes.get("empty")) for index in range(6)]
    request = replace(REQUEST, pods=tuple(f"uid-{index}" for index in changes["lost"]))
    assert advance(pods=pods, workers=6, replacement=request, queue="a").events[0].reason == expected


@table(({"count": 4}, "created again; the"), ({"count": 5}, "created again (and 1 more); the"))
def test_event_names_only_some_pods(changes, expected):
    pods = list(map(new, range(changes["count"])))
    request = replace(REQUEST, pods=tuple(pod.uid for pod in pods))
    decision = advance(pods=pods, workers=len(pods), replacement=request, queue="a", snapshot_use=SnapshotUse.REJECTED)
    assert expected in decision.reason and decision.status.snapshot_use is SnapshotUse.REJECTED


def test_transfers_go_only_to_ready_pods():
    wait = advance(pods=[FIRST, HOLDER, new()])
    actions = replacement.assign_transfers(replacing(pods=[FIRST, HOLDER, new(connected=False)]), wait, [])
    assert [(each.pod_uid, each.assignment.transfer.action) for each in actions] == [("uid-1", OFFER)]


@table(
    ({}, True),
    ({"is_remote_only": False}, False),
    ({"replacing": ()}, False),
    ({"pods": [new(1, exit=exited(0))]}, False),
    ({"pods": [new(1, connected=False)]}, False),
    ({"pods": [worker(1)]}, False),
)
def test_start_waits_for_the_files_of_a_replaced_pod(changes, expected):
    observed = replacing(**{"replacement": None, "is_remote_only": True, "replacing": ("uid-1",)} | changes)
    assert replacement.is_blocking_start(observed) is expected


@table(
    ({}, True),
    ({"replacement": None}, False),
    ({"pods": [OLD]}, False),
    ({"replacement": replace(REQUEST, requested_at=later(1))}, False),
    ({"replacement": replace(REQUEST, requested_at=later(-1))}, True),
)
def test_scale_ups_are_read_only_for_an_overdue_pod(changes, expected):
    assert replacement.needs_scale_ups(replacing(**{"pods": [OLD, PENDING]} | changes), later(30)) is expected


LEFT = NodeFailure("bad", FailureClass.SIGNAL, NOW, Evidence.LEFT)
LOST = replace(LEFT, failure_class=FailureClass.NODE)
BARRED = replace(
    worker(1, agent=None, node=None, created=NOW, barred_nodes=("bad",)),
    waiting=PodWait(reason="Unschedulable", message=""),
)


def bar(*pods, seconds=0, actions=(), **values):
    observed = observe(*pods, **{"node_failures": (LEFT,), "workers": 2} | values)
    return avoidance.bar_nodes(observed, Plan(status=replace(observed.job.status), actions=actions), later(seconds))


@table(
    ({}, ("bad",)),
    ({"pods": [worker(0, node="bad", created=later(1))]}, ()),
    ({"pods": [worker(0, node="bad", created=NOW)]}, ("bad",)),
    ({"pods": [worker(0, node="bad", created=later(-1))]}, ("bad",)),
    ({"pods": [worker(0, node="bad", created=later(1), deleting=True)]}, ("bad",)),
    ({"node_sizes": ({},)}, ("bad",)),
    ({"node_sizes": ({},), "node_failures": (LOST,)}, ()),
    ({"node_sizes": ({}, {}), "node_failures": (LOST,)}, ("bad",)),
    ({"waiver": Waiver.ALL}, ()),
)
def test_barred_nodes_of_a_new_pod(changes, expected):
    (action,) = bar(worker(0, created=later(1)), actions=(CreatePod(1, 1, ("bad",)),), **changes).actions
    assert action.barred == expected


@table(
    ({}, True),
    ({"created": later(1)}, False),
    ({"created": None}, False),
    ({"node": "a"}, False),
    ({"foreign": True}, False),
    ({"deleting": True}, False),
    ({"barred_nodes": ()}, False),
    ({"waiting": None}, False),
    ({"index": 2}, False),
    ({"failure": LOST}, False),
    ({"failure": replace(LOST, at=later(-30))}, True),
    ({"failure": replace(LOST, at=later(-29))}, False),
    ({"failure": replace(LOST, at=later(31))}, True),
    ({"failure": replace(LOST, node="other")}, True),
)
def test_overdue_member(changes, expected):
    values = dict(changes)
    failures = (values.pop("failure", LEFT),)
    observed = observe(worker(0), replace(BARRED, **values), node_failures=failures)
    assert avoidance.has_overdue_member(observed, later(30)) is expected


@table(
    ({}, 30),
    ({"replacement": REQUEST}, 30),
    ({"workers": 1, "standby": 1}, 30),
    ({"workers": 1, "standby": 1, "replacement": REQUEST}, 15),
    ({"workers": 1, "standby": 1, "seconds": 30}, 60),
    ({"workers": 1, "standby": 1, "seconds": 40}, 70),
)
def test_next_check_of_a_barred_pod(changes, expected):
    assert bar(worker(0), BARRED, **changes).requeue_at == later(expected)


def test_pod_that_is_barred_from_too_much_is_deleted_once():
    deletion = DeletePod(BARRED.name, BARRED.uid)
    assert bar(worker(0), BARRED, node_failures=()).actions == (deletion,)
    assert bar(worker(0), BARRED, node_failures=(), actions=(deletion,)).actions == (deletion,)
    assert bar(worker(0), BARRED, workers=1).actions == ()


@table(
    ({}, None),
    ({"is_running": False}, Waiver.ALL),
    ({"workers": 3}, Waiver.ALL),
    ({"pods": [worker(0), worker(1, node=None)]}, Waiver.ALL),
)
def test_waiver_ends_when_all_pods_run(changes, expected):
    assert bar(worker(0), worker(1), waiver=Waiver.ALL, **changes).status.waiver is expected


def test_new_failure_ends_a_waiver():
    observed = observe(worker(0), is_running=False, waiver=Waiver.ALL)
    assert (
        avoidance.bar_nodes(observed, Plan(status=replace(observed.job.status, recoveries=1)), NOW).status.waiver
        is None
    )
