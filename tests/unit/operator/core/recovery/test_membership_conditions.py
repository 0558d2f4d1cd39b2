"""Tests the conditions under which the group changes its members or its size, one at a time."""

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import CheckpointProblem, Progress
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import (
    ClaimSpec,
    NodeProblem,
    Replacement,
)
from disttrain_operator.core.recovery import (
    elastic,
    membership,
    upgrade,
)
from support.decisions import LOOP, exited, observe, recovery, table, worker
from support.snapshots import NOW, later, make_checkpoint, running

IDLE = AgentState.IDLE
TRAINING = worker(0, step=5)
SMALL = {"workers": 3, "min_workers": 1, "members": (0, 1)}
NOT_READY = replace(running().conditions[0], type=ConditionType.WORKERS_READY, status="False")
RESTARTING = replace(NOT_READY, type=ConditionType.RUNNING, reason="Restarting")
REQUEST = Replacement(pods=("uid-1",), failure_class=FailureClass.SIGNAL, reason="", requested_at=NOW)


def propose(*pods, new=None, **values):
    """Return the proposed members and the seconds until then. `new` has what the reports have changed in the status."""
    observed = observe(*pods, **values)
    resize = elastic.propose_resize(observed, replace(observed.job.status, **new or {}), later(100))
    return resize and (resize.members, (resize.at - later(100)).total_seconds())


GROWN = (0, 1, 2), 0
STEP, SAVED = Progress(step=5), make_checkpoint(5)


@table(
    ready_pod_joins=({}, GROWN),
    job_with_a_finished_worker_stays=({"finished": (1,)}, None),
    replacement_comes_first=({"replacement": REQUEST}, None),
    missing_member_comes_first=({"pods": [TRAINING, worker(2)]}, None),
    disconnected_member_comes_first=({"pods": [TRAINING, worker(1, connected=False), worker(2)]}, None),
    incomplete_state_prevents_it=(
        {"pods": [TRAINING, worker(1, instrumentation=replace(LOOP, is_incomplete=True)), worker(2)]},
        None,
    ),
    new_pod_must_be_stable_for_ten_seconds=(
        {"pods": [TRAINING, worker(1, known=0), worker(2, known=4)]},
        ((0, 1, 2), 6),
    ),
    import_in_a_member_does_not_delay_it=(
        {"pods": [TRAINING, worker(1, is_importing=True), worker(2, known=20)]},
        GROWN,
    ),
    import_in_the_new_pod_delays_it=(
        {"pods": [TRAINING, worker(1), worker(2, known=20, is_importing=True)]},
        ((0, 1, 2), 40),
    ),
    further_pods_are_awaited=({"pods": [TRAINING, worker(1), worker(2, known=20)], "workers": 4}, ((0, 1, 2), 40)),
    periodic_sync_waits_for_progress=({"syncs_periodically": True}, None),
    periodic_sync_grows_at_a_new_step=({"syncs_periodically": True, "new": {"progress": STEP}}, GROWN),
    periodic_sync_ignores_an_old_step=({"syncs_periodically": True, "progress": STEP}, None),
    periodic_sync_grows_at_any_changed_step=(
        {"syncs_periodically": True, "progress": STEP, "new": {"progress": Progress(step=1)}},
        GROWN,
    ),
    resize_by_checkpoint_waits_for_one=({"resize_needs_checkpoint": True}, None),
    old_checkpoint_is_not_enough=({"resize_needs_checkpoint": True, "checkpoint": SAVED}, None),
    new_checkpoint_lets_it_grow=(
        {"resize_needs_checkpoint": True, "checkpoint": SAVED, "new": {"checkpoint": make_checkpoint(1)}},
        GROWN,
    ),
)
def test_growth(changes, expected):
    assert propose(TRAINING, worker(1), worker(2), **SMALL | changes) == expected


SHRUNK = (0, 1), 0


@table(
    surplus_pod_leaves_at_once=({}, SHRUNK),
    resize_by_checkpoint_waits_for_one=({"resize_needs_checkpoint": True}, None),
    starting_job_needs_no_checkpoint=({"resize_needs_checkpoint": True, "is_running": False}, SHRUNK),
    failing_checkpoints_are_not_awaited=(
        {
            "resize_needs_checkpoint": True,
            "pods": [worker(0, checkpoint_problem=CheckpointProblem(step=1, reason="a", message=""))],
        },
        SHRUNK,
    ),
    running_loop_waits_until_it_takes_snapshots=({"instrumentation": LOOP}, None),
    starting_loop_shrinks_at_once=({"instrumentation": LOOP, "is_running": False}, SHRUNK),
    periodic_sync_waits_for_progress=({"syncs_periodically": True}, None),
    starting_job_needs_no_sync=({"syncs_periodically": True, "is_running": False}, SHRUNK),
    missing_pod_is_the_one_to_go=({"pods": [worker(1), worker(2)]}, ((1, 2), 0)),
)
def test_shrinking(changes, expected):
    assert propose(worker(0), worker(1), worker(2), workers=2, members=(0, 1, 2), **changes) == expected


def leaving(**values):
    return [worker(0, known=2), worker(1, deleting=True, **values)]


ALONE = (0,), -90
"""The job has waited for its workers for 100 s, of which 10 were needed."""


@table(
    restart_goes_on_without_the_missing_pod=({}, ALONE),
    first_start_waits_for_agents_to_connect=({"first_run": None}, ((0,), 8)),
    resumed_job_waits_for_agents_to_connect=(
        {"conditions": (NOT_READY, replace(RESTARTING, reason="Starting"))},
        ((0,), 8),
    ),
    job_that_has_run_goes_on_without_it=({"conditions": (NOT_READY,)}, ALONE),
    wait_has_not_begun=({"conditions": (RESTARTING,)}, None),
    too_few_pods_cannot_start=({"min_workers": 2}, None),
    fixed_size_cannot_start=({"min_workers": None}, None),
    pod_that_may_still_save_is_awaited=({"pods": leaving()}, None),
    exited_pod_is_not_awaited=({"pods": leaving(exit=exited(143))}, ALONE),
    disconnected_pod_is_not_awaited=({"pods": leaving(connected=False)}, ALONE),
    stopped_pod_is_not_awaited=({"pods": leaving(state=AgentState.STOPPED)}, ALONE),
    wait_counts_from_the_first_agent_that_stays=(
        {
            "pods": [worker(0, known=58), worker(1, known=0), worker(2, deleting=True, state=IDLE, known=99)],
            "workers": 3,
            "first_run": None,
        },
        ((0, 1), 2),
    ),
)
def test_partial_start(changes, expected):
    usual = {"workers": 2, "min_workers": 1, "conditions": (NOT_READY, RESTARTING)}
    assert propose(worker(0, known=2), **usual | changes) == expected


@table(
    short_silence_is_forgiven=({}, True),
    seven_seconds_are_too_long=({"silent": 7}, False),
    nine_seconds_are_too_long=({"silent": 9}, False),
    exited_pod_cannot=({"exit": exited(1)}, False),
    deleted_pod_cannot=({"deleting": True}, False),
    agent_that_has_never_connected_cannot=({"agent": None}, False),
)
def test_agent_may_reconnect(changes, expected):
    assert membership.may_reconnect(worker(0, connected=False, **changes)) is expected


@table(
    healthy_group_stays=({}, (0, 1, 2)),
    fixed_group_keeps_a_pod_that_is_starting=(
        {"pods": [worker(0), worker(1, agent=None), worker(2), worker(3)], "standby": 1},
        (0, 1, 2),
    ),
    elastic_group_drops_a_pod_that_is_not_ready=(
        {"pods": [worker(0), worker(1, agent=None), worker(2)], "min_workers": 1},
        (0, 2),
    ),
    connected_pod_stays=({"pods": [worker(0), worker(1, silent=9), worker(2)], "min_workers": 1}, (0, 1, 2)),
    group_without_pods_keeps_its_size=({"pods": [], "min_workers": 1}, (0, 1, 2)),
    ready_pods_come_first_in_an_allowed_size=(
        {"pods": [worker(0), worker(2)], "members": (0,), "min_workers": 3, "sizes": (3,)},
        (0, 2, 1),
    ),
    missing_pod_fills_an_allowed_size=(
        {"pods": [worker(0), worker(1)], "members": (0,), "min_workers": 3, "sizes": (3,)},
        (0, 1, 2),
    ),
    group_below_its_minimum_stays_as_it_is=({"pods": [worker(0)], "members": (0,), "min_workers": 3}, (0,)),
)
def test_next_members(changes, expected):
    assert membership.choose_members(observe(worker(0), worker(1), worker(2), **changes), ()) == expected


@table(
    intact_replica_is_preferred=({"candidates": (0, 2, 3)}, (2, 3)),
    first_pods_form_a_replica_if_none_is_intact=({"candidates": (0, 4, 5)}, (0, 4)),
    foreign_pod_does_not_change_the_size=(
        {"candidates": (0, 1, 2), "pods": [worker(0), worker(9, processes=2, foreign=True)]},
        (0, 1),
    ),
    pods_that_hold_a_whole_replica_all_stay=({"candidates": (0, 1, 2), "pods": [worker(0, processes=2)]}, (0, 1, 2)),
    replica_of_the_failed_pod_goes_last=(
        {"candidates": (0, 1, 2, 3, 4), "last_recovery": recovery(pod="mnist-1")},
        (2, 3, 0, 1),
    ),
    order_stays_after_the_restore=(
        {"candidates": (0, 1, 2, 3, 4), "last_recovery": recovery(pod="mnist-1", restored_step=1)},
        (0, 1, 2, 3),
    ),
    order_stays_if_the_failed_pod_has_its_snapshot=(
        {
            "candidates": (0, 1, 2, 3, 4),
            "last_recovery": recovery(pod="mnist-1"),
            "pods": [worker(1, has_snapshot=True)],
        },
        (0, 1, 2, 3),
    ),
)
def test_whole_replicas_are_kept(changes, expected):
    values = dict(changes)
    candidates = values.pop("candidates")
    observed = observe(*map(worker, range(4)), ranks_per_replica=2, **values)
    assert membership.trim_to_usable_size(observed, candidates) == expected


@table(
    lowest_index_goes_first=({}, [1, 2]),
    importing_standby_goes_last=({"is_importing": True}, [2, 1]),
    new_standby_goes_last=({"known": 9}, [2, 1]),
    standby_is_stable_after_ten_seconds=({"known": 10}, [1, 2]),
    standby_with_other_ranks_is_left_out=({"processes": 2}, [2]),
)
def test_order_of_standbys(changes, expected):
    observed = observe(worker(0), worker(1, **changes), worker(2), workers=1, standby=2)
    assert membership.list_compatible_standbys(observed, [worker(0)]) == expected


def protected(index, **values):
    return worker(index, **{"instrumentation": LOOP, "step": 5} | values)


UNHEALTHY = {"unhealthy_nodes": {"node-1": NodeProblem(description="a taint")}}
PROTECTED = {"workers": 2, "members": (0, 1), "instrumentation": LOOP}


@table(
    pod_leaves_an_unhealthy_node=({}, 1),
    healthy_nodes_move_nothing=({"unhealthy_nodes": {}, "standby": 1}, None),
    unshared_claim_prevents_the_move=(
        {"standby": 1, "claim": ClaimSpec(name="a", access_modes=("ReadWriteOnce",))},
        None,
    ),
    open_recovery_comes_first=({"last_recovery": recovery()}, None),
    job_without_a_step_stays=(
        {"pods": [worker(0, instrumentation=LOOP), worker(1, instrumentation=LOOP), worker(2)]},
        None,
    ),
    idle_member_delays_the_move=({"pods": [protected(0, state=IDLE), protected(1), worker(2)]}, None),
    disconnected_member_delays_the_move=({"pods": [protected(0, connected=False), protected(1), worker(2)]}, None),
    importing_standby_delays_the_move=({"pods": [protected(0), protected(1), worker(2, is_importing=True)]}, None),
)
def test_member_to_move(changes, expected):
    observed = observe(protected(0), protected(1), worker(2), **PROTECTED | UNHEALTHY | changes)
    pod = membership.find_member_to_move(observed, observed.job.status)
    assert (pod and pod.index) == expected


EVICTED = protected(1, deleting=True, disrupted="evicted", holds_sigterm=True, grace_seconds=30.0)


@table(
    evicted_pod_trains_until_its_successor_is_ready=({}, ["hand over"]),
    open_recovery_does_not_prevent_that=({"last_recovery": recovery()}, ["hand over"]),
    refused_successor_stops_it_at_once=({"pod_create_error": "quota"}, ["stop"]),
    idle_peer_stops_it_at_once=({"pods": [protected(0, state=IDLE), EVICTED]}, ["stop"]),
    terminating_standby_stops_it_at_once=({"pods": [protected(0), EVICTED, worker(2, deleting=True)]}, ["stop"]),
    standby_that_is_being_replaced_does_not_matter=(
        {"pods": [protected(0), EVICTED, worker(2, deleting=True)], "replacing": ("uid-2",)},
        ["hand over"],
    ),
    answer_waits_until_the_deletion_is_visible=({"pods": [protected(0), replace(EVICTED, deleting=False)]}, []),
    local_run_stops_it_at_once=({"pods": [protected(0), replace(EVICTED, deleting=False)], "is_local": True}, ["stop"]),
)
def test_answer_to_a_sigterm(changes, expected):
    observed = observe(protected(0), EVICTED, **PROTECTED | changes)
    answers = membership.answer_sigterms(observed, observed.job.status)
    assert ["stop" if each.assignment.stop else "hand over" for each in answers] == expected


def test_unusable_pods_that_leave_the_group_are_replaced():
    observed = observe(worker(0, exit=exited(1)), worker(1), worker(2, exit=exited(1)), worker(3, connected=False))
    assert membership.extend_replacing(observed, (0,)) == ("uid-2", "uid-3")


def built(index, digest, seconds, **values):
    return worker(index, state=IDLE, runtime_digest=digest, created=later(seconds), **values)


@table(
    older_pod_is_replaced=({}, ("uid-0",)),
    pod_created_at_the_restart_stays=({"pods": [built(0, "old", 0), built(1, "new", 5)]}, None),
    pod_created_after_the_restart_stays=({"pods": [built(0, "old", 1), built(1, "new", 5)]}, None),
    pod_from_an_older_image_is_always_replaced=(
        {"pods": [built(0, "old", 1, runtime_image="old"), built(1, "new", 5)]},
        ("uid-0",),
    ),
    age_decides_and_not_the_index=({"pods": [built(0, "new", 5), built(1, "old", -5)]}, ("uid-1",)),
    pod_of_a_first_start_stays=({"conditions": ()}, None),
)
def test_pods_of_an_older_version_are_replaced(changes, expected):
    observed = observe(built(0, "old", -5), built(1, "new", 5), **{"conditions": (RESTARTING,)} | changes)
    decision = upgrade.replace_older_pods(observed, later(9))
    assert (decision and decision.status.replacing) == expected
