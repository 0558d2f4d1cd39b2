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
    new_pod_gets_ten_minutes=({}, 600),
    refused_pod_gets_30_seconds=({"pod_create_error": "quota"}, 30),
    failing_pods_get_30_seconds=({"standby_failures": StandbyFailures(failures=2, failed_at=NOW, cause="")}, 30),
    back_off_comes_first=({"restart_after": later(5)}, 5),
    wait_begins_after_the_back_off=({"restart_after": later(5), "seconds": 5}, 605),
    unscheduled_pod_gets_30_seconds=({"pod": PENDING}, 30),
    wait_counts_from_the_pods_creation=({"pod": replace(PENDING, created=later(10))}, 40),
    pod_with_an_address_gets_ten_minutes=({"pod": replace(PENDING, ip="198.18.0.9")}, 600),
    deleted_pod_is_followed_by_another=({"pod": replace(PENDING, deleting=True)}, 600),
    exited_pod_is_followed_by_another=({"pod": replace(PENDING, exit=exited(1))}, 600),
    foreign_pod_with_its_name_gets_30_seconds=({"pod": new(foreign=True)}, 30),
    starting_pod_is_awaited_despite_a_refusal=({"pod": new(agent=None), "pod_create_error": "quota"}, 600),
    wait_counts_from_the_scheduling=({"pod": new(agent=None, scheduled_at=later(10))}, 610),
    failing_image_pull_gets_two_minutes=(
        {"pod": replace(new(agent=None), waiting=PodWait(reason="ErrImagePull", message=""))},
        120,
    ),
    whole_wait_is_limited=({"pod": new(agent=None, scheduled_at=later(2500))}, 2700),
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
    ready_successor_takes_over=({"pods": [FIRST, OLD, new()]}, TAKEN),
    vanished_pod_ends_the_request=({"pods": [FIRST, new(1, uid="other")]}, "the pods to replace are gone"),
    local_run_recreates_the_pod=({"pod_create_error": "quota", "is_local": True}, RECREATED),
    request_from_the_future_does_not_wait=({"replacement": replace(REQUEST, requested_at=later(9000))}, RECREATED),
    lost_successor_is_not_used=({"pods": [FIRST, OLD, new(lost="gone")]}, RECREATED),
    successor_with_a_hung_volume_is_not_used=({"pods": [FIRST, OLD, new(is_volume_hanging=True)]}, RECREATED),
    successor_with_other_ranks_is_not_used=({"pods": [FIRST, OLD, new(processes=8)]}, RECREATED),
    successor_on_an_excluded_node_is_not_used=(
        {"pods": [FIRST, OLD, new(node="node-1")], "replacement": replace(REQUEST, excluded_nodes=("node-1",))},
        RECREATED,
    ),
    standby_takes_over=({"pods": [FIRST, OLD, new()], "standby": 1}, TAKEN),
    successor_takes_over_despite_an_unshared_claim=(
        {"pods": [FIRST, OLD, new()], "claim": replace(CLAIM, access_modes=("ReadWriteOnce",))},
        TAKEN,
    ),
    successor_on_the_same_node_is_paired_with_its_pod=(
        {"pods": [FIRST, OLD, new(), new(3, node="node-1")], "replacement": replace(REQUEST, pods=("uid-0", "uid-1"))},
        "mnist-3 (node node-1) takes the place of mnist-1",
    ),
    successor_that_is_already_copying_is_preferred=(
        {"pods": [FIRST, OLD, new(), new(3, TransferState.RUNNING)], "standby": 1},
        "mnist-3 (node node-3) takes the place",
    ),
    successor_with_a_complete_copy_takes_over=({"pods": [FIRST, HOLDER, new(result=TransferState.COMPLETE)]}, TAKEN),
    dropped_snapshot_needs_no_copy=({"pods": [FIRST, HOLDER, new()], "snapshot_use": SnapshotUse.REJECTED}, TAKEN),
    failed_copy_keeps_the_pod=(UNCOPIED, "because a new pod could not copy the snapshot"),
    failed_copy_keeps_the_pod_outside_a_recovery=(UNCOPIED | {"last_recovery": None}, "the job keeps pod mnist-1"),
    pod_is_not_kept_twice_without_progress=(UNCOPIED | {"earlier_recoveries": (recovery(), KEPT)}, TAKEN),
    pod_may_be_kept_again_after_progress=(
        UNCOPIED | {"earlier_recoveries": (replace(KEPT, recover_seconds=1.0),)},
        "the job keeps",
    ),
    working_pod_may_always_be_kept=(
        UNCOPIED | {"earlier_recoveries": (KEPT,), "replacement": WORKING},
        "the job keeps",
    ),
    other_version_cannot_copy_the_snapshot=(
        {"pods": [FIRST, HOLDER, new(runtime_digest="other")]},
        "could not copy the snapshot",
    ),
    lack_of_a_successor_keeps_the_pod=(
        {"pods": [FIRST, HOLDER], "seconds": 3000},
        "because no suitable pod has become ready, and neither",
    ),
    refusal_of_the_new_pod_is_shown=(STALLED | {"pod_create_error": "quota"}, "a new pod was refused (quota)"),
    quota_of_kueue_is_named=(STALLED | {"queue": "a"}, "its quota in Kueue"),
    message_of_a_waiting_pod_is_shown=(
        STALLED | {"pods": [FIRST, OLD, replace(PENDING, waiting=PodWait(reason="A", message="b. "))]},
        "cannot start (b)",
    ),
    reason_of_a_waiting_pod_is_shown=(
        STALLED | {"pods": [FIRST, OLD, replace(PENDING, waiting=PodWait(reason="A", message=""))]},
        "cannot start (A)",
    ),
)
def test_end_of_a_replacement(changes, expected):
    assert expected in advance(**changes).reason


OFFER, COPY, STORE = TransferAction.OFFER, TransferAction.COPY, TransferAction.STORE
COPYING = 2700, {"uid-1": OFFER, "uid-2": COPY}


@table(
    old_pod_offers_it_early=({"pods": [FIRST, HOLDER]}, (600, {"uid-1": OFFER})),
    successor_copies_it=({"pods": [FIRST, HOLDER, new()]}, COPYING),
    successor_copies_it_despite_a_volume=({"pods": [FIRST, HOLDER, new()], "claim": CLAIM}, COPYING),
    running_copy_is_awaited=({"pods": [FIRST, HOLDER, new(result=TransferState.RUNNING)]}, COPYING),
    copy_from_an_earlier_start_is_made_again=(
        {"pods": [FIRST, HOLDER, new(result=TransferState.COMPLETE, key="0/uid-1")]},
        COPYING,
    ),
    pod_without_a_port_gets_30_seconds=({"pods": [FIRST, new(1, has_snapshot=True), new()]}, (30, {"uid-1": OFFER})),
    reconnected_pod_gets_its_time_anew=(
        {"pods": [FIRST, new(1, has_snapshot=True, known=5), new()], "seconds": 100},
        (125, {"uid-1": OFFER}),
    ),
    pod_that_has_not_reported_is_awaited=({"pods": [FIRST, new(1, agent=None, running_seconds=10.0), new()]}, (50, {})),
    failed_copy_goes_through_the_volume=(UNCOPIED | {"claim": CLAIM}, (2700, {"uid-1": STORE, "uid-2": COPY})),
    pod_without_room_for_a_successor_is_still_asked=(
        {"pods": [FIRST, new(1, has_snapshot=True)], "claim": CLAIM, "queue": "a"},
        (30, {"uid-1": OFFER}),
    ),
)
def test_transfer_of_the_snapshot(changes, expected):
    wait = advance(**changes)
    assert (wait.until, {uid: each.action for uid, each in wait.transfers.items()}) == (later(expected[0]), expected[1])
    assert all(each.host == HOLDER.ip for each in wait.transfers.values())


@table(
    pod_that_has_never_run_is_replaced_at_once=({"agent": None}, TAKEN),
    pod_that_reports_none_is_replaced_at_once=({"running_seconds": 10.0}, TAKEN),
)
def test_pod_without_a_snapshot_is_not_awaited(changes, expected):
    assert expected in advance(pods=[FIRST, new(1, **changes), new()]).reason


@table(
    one_pod_can_go=({"lost": (1,)}, "PodsReplaced"),
    two_distant_pods_can_go=({"lost": (1, 3)}, "PodsReplaced"),
    two_neighbors_are_kept=({"lost": (1, 2)}, "PodsKept"),
    pod_is_kept_if_its_left_neighbor_is_empty=({"lost": (1,), "empty": 0}, "PodsKept"),
    pod_is_kept_if_its_right_neighbor_is_empty=({"lost": (1,), "empty": 2}, "PodsKept"),
    distant_empty_pod_does_not_matter=({"lost": (1,), "empty": 4}, "PodsReplaced"),
)
def test_neighbors_hold_the_snapshot_of_a_replaced_pod(changes, expected):
    pods = [new(index, has_snapshot=index != changes.get("empty")) for index in range(6)]
    request = replace(REQUEST, pods=tuple(f"uid-{index}" for index in changes["lost"]))
    assert advance(pods=pods, workers=6, replacement=request, queue="a").events[0].reason == expected


@table(
    four_pods_are_all_named=({"count": 4}, "created again; the"),
    fifth_pod_is_only_counted=({"count": 5}, "created again (and 1 more); the"),
)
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
    job_without_a_volume_waits_for_the_upload=({}, True),
    job_with_a_volume_starts_at_once=({"is_remote_only": False}, False),
    pod_that_stays_is_not_awaited=({"replacing": ()}, False),
    exited_pod_is_not_awaited=({"pods": [new(1, exit=exited(0))]}, False),
    disconnected_pod_is_not_awaited=({"pods": [new(1, connected=False)]}, False),
    pod_whose_ranks_still_run_is_not_awaited=({"pods": [worker(1)]}, False),
)
def test_start_waits_for_the_files_of_a_replaced_pod(changes, expected):
    observed = replacing(**{"replacement": None, "is_remote_only": True, "replacing": ("uid-1",)} | changes)
    assert replacement.is_blocking_start(observed) is expected


@table(
    pod_pending_for_30_seconds_asks_the_autoscaler=({}, True),
    job_without_a_replacement_does_not_ask=({"replacement": None}, False),
    job_without_a_pending_pod_does_not_ask=({"pods": [OLD]}, False),
    pod_pending_for_less_does_not_ask=({"replacement": replace(REQUEST, requested_at=later(1))}, False),
    pod_pending_for_longer_asks=({"replacement": replace(REQUEST, requested_at=later(-1))}, True),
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
    node_that_was_left_is_barred=({}, ("bad",)),
    node_to_which_the_job_has_returned_is_allowed=({"pods": [worker(0, node="bad", created=later(1))]}, ()),
    pod_as_old_as_the_failure_does_not_lift_the_bar=({"pods": [worker(0, node="bad", created=NOW)]}, ("bad",)),
    older_pod_does_not_lift_the_bar=({"pods": [worker(0, node="bad", created=later(-1))]}, ("bad",)),
    leaving_pod_does_not_lift_the_bar=({"pods": [worker(0, node="bad", created=later(1), deleting=True)]}, ("bad",)),
    only_node_is_barred_after_a_fault=({"node_sizes": ({},)}, ("bad",)),
    only_node_is_allowed_after_its_loss=({"node_sizes": ({},), "node_failures": (LOST,)}, ()),
    lost_node_is_barred_if_there_is_another=({"node_sizes": ({}, {}), "node_failures": (LOST,)}, ("bad",)),
    waiver_allows_every_node=({"waiver": Waiver.ALL}, ()),
)
def test_barred_nodes_of_a_new_pod(changes, expected):
    (action,) = bar(worker(0, created=later(1)), actions=(CreatePod(1, 1, ("bad",)),), **changes).actions
    assert action.barred == expected


@table(
    barred_pod_is_overdue_after_30_seconds=({}, True),
    younger_pod_is_not=({"created": later(1)}, False),
    pod_of_unknown_age_is_not=({"created": None}, False),
    scheduled_pod_is_not=({"node": "a"}, False),
    foreign_pod_is_not=({"foreign": True}, False),
    deleted_pod_is_not=({"deleting": True}, False),
    pod_without_bars_is_not=({"barred_nodes": ()}, False),
    pod_that_the_scheduler_has_not_refused_is_not=({"waiting": None}, False),
    standby_is_not=({"index": 2}, False),
    pod_waits_longer_for_a_lost_node=({"failure": LOST}, False),
    wait_for_a_lost_node_ends_after_a_minute=({"failure": replace(LOST, at=later(-30))}, True),
    wait_for_a_lost_node_lasts_a_minute=({"failure": replace(LOST, at=later(-29))}, False),
    loss_dated_in_the_future_does_not_extend_the_wait=({"failure": replace(LOST, at=later(31))}, True),
    loss_of_another_node_does_not_extend_the_wait=({"failure": replace(LOST, node="other")}, True),
)
def test_overdue_member(changes, expected):
    values = dict(changes)
    failures = (values.pop("failure", LEFT),)
    observed = observe(worker(0), replace(BARRED, **values), node_failures=failures)
    assert avoidance.has_overdue_member(observed, later(30)) is expected


@table(
    member_is_checked_after_30_seconds=({}, 30),
    replacement_does_not_hurry_a_member=({"replacement": REQUEST}, 30),
    standby_is_checked_after_30_seconds=({"workers": 1, "standby": 1}, 30),
    successor_is_checked_after_15_seconds=({"workers": 1, "standby": 1, "replacement": REQUEST}, 15),
    due_standby_is_checked_again_later=({"workers": 1, "standby": 1, "seconds": 30}, 60),
    overdue_standby_is_checked_again_later=({"workers": 1, "standby": 1, "seconds": 40}, 70),
)
def test_next_check_of_a_barred_pod(changes, expected):
    assert bar(worker(0), BARRED, **changes).requeue_at == later(expected)


def test_pod_that_is_barred_from_too_much_is_deleted_once():
    deletion = DeletePod(BARRED.name, BARRED.uid)
    assert bar(worker(0), BARRED, node_failures=()).actions == (deletion,)
    assert bar(worker(0), BARRED, node_failures=(), actions=(deletion,)).actions == (deletion,)
    assert bar(worker(0), BARRED, workers=1).actions == ()


@table(
    running_job_ends_it=({}, None),
    starting_job_keeps_it=({"is_running": False}, Waiver.ALL),
    missing_pod_keeps_it=({"workers": 3}, Waiver.ALL),
    unscheduled_pod_keeps_it=({"pods": [worker(0), worker(1, node=None)]}, Waiver.ALL),
)
def test_waiver_ends_when_all_pods_run(changes, expected):
    assert bar(worker(0), worker(1), waiver=Waiver.ALL, **changes).status.waiver is expected


def test_new_failure_ends_a_waiver():
    observed = observe(worker(0), is_running=False, waiver=Waiver.ALL)
    assert (
        avoidance.bar_nodes(observed, Plan(status=replace(observed.job.status, recoveries=1)), NOW).status.waiver
        is None
    )
