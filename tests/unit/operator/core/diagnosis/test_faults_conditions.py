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
    crash_beside_a_healthy_node_blames_its_pod=(
        {},
        {"has_control": True, "may_be_mount": False, "suspects": (B,), "symptom": Symptom.ERROR},
    ),
    rank_0_has_no_control_because_it_does_other_work=({"cause": cause(SIGNAL, 0)}, {"has_control": False}),
    single_node_has_no_control=({"pods": on_nodes("a", "a", "a")}, {"has_control": False}),
    pods_on_unknown_nodes_control_each_other=({"pods": on_nodes(None, None, None)}, {"has_control": True}),
    two_suspects_have_no_control=({"cause": replace(CRASH, suspects=("uid-1", "uid-2"))}, {"has_control": False}),
    ambiguous_suspect_has_no_control=(
        {"cause": replace(CRASH, suspects=("uid-1",), is_ambiguous=True)},
        {"has_control": False},
    ),
    withdrawn_verdict_spoils_the_control=({"node_failures": (WITHDRAWN,)}, {"has_control": False}),
    withdrawn_verdict_on_another_fault_does_not=(
        {"node_failures": (replace(WITHDRAWN, failure_class=NAN),)},
        {"has_control": True},
    ),
    node_that_was_left_does_not_spoil_the_control=(
        {"node_failures": (replace(WITHDRAWN, evidence=Evidence.LEFT),)},
        {"has_control": True},
    ),
    waiting_peer_is_a_control_for_an_error=({"cause": cause(), "pods": beside(pause=WAITING)}, {"has_control": True}),
    outage_has_no_control=(
        {"cause": cause(FailureClass.OUTAGE), "pods": beside(pause=WAITING)},
        {"has_control": False},
    ),
    peer_of_an_earlier_start_is_no_control=(
        {"cause": cause(), "pods": beside(pause=WAITING, incarnation=0)},
        {"has_control": False},
    ),
    busy_peer_may_still_meet_the_error=(
        {"cause": cause(), "pods": beside(pause=replace(WAITING, busy=True))},
        {"has_control": False},
    ),
    silent_peer_is_no_control=({"cause": cause(), "pods": beside(agent=None)}, {"has_control": False}),
    peer_that_only_lost_its_connection_is_a_control=(
        {"cause": cause(), "pods": beside(failure=failed(kind=FailureClass.NETWORK))},
        {"has_control": True},
    ),
    peer_with_its_own_error_is_no_control=(
        {"cause": cause(), "pods": beside(failure=failed(kind=FailureClass.OOM))},
        {"has_control": False},
    ),
    # Mounts
    io_error_during_training_may_be_a_mount=(
        {"cause": cause(message="[Errno 5]"), "progress": Progress(step=1)},
        {"may_be_mount": True},
    ),
    io_error_before_training_is_no_mount=({"cause": cause(message="[Errno 5]")}, {"may_be_mount": False}),
    other_error_is_no_mount=({"cause": cause(), "progress": Progress(step=1)}, {"may_be_mount": False}),
    connection_reset_is_no_mount=(
        {"cause": replace(RESET, message="[Errno 104]"), "progress": Progress(step=1)},
        {"may_be_mount": False},
    ),
    pause_on_one_line_may_be_a_mount=(
        {"cause": cause(FailureClass.HANG, pause_location="a.py:1")},
        {"may_be_mount": True},
    ),
    # Symptoms
    error_without_progress_would_recur=(
        {"cause": cause(), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    bare_exit_code_may_pass=(
        {"cause": cause(is_inconclusive=True), "last_recovery": recovery()},
        {"symptom": Symptom.ERROR},
    ),
    exit_at_a_known_step_would_recur=(
        {"cause": cause(is_inconclusive=True, step=1), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    exit_with_a_traceback_would_recur=(
        {"cause": cause(is_inconclusive=True, traceback="a"), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    lack_of_memory_would_recur=(
        {"cause": cause(FailureClass.OOM, is_inconclusive=True), "last_recovery": recovery()},
        {"symptom": Symptom.EXCEPTION},
    ),
    first_nan_may_pass=({"cause": cause(NAN)}, {"symptom": Symptom.ERROR}),
    nan_after_a_crash_may_pass=({"cause": cause(NAN), "occurrences": (occurrence(),)}, {"symptom": Symptom.ERROR}),
    error_after_a_crash_may_pass=({"cause": cause(), "occurrences": (occurrence(),)}, {"symptom": Symptom.ERROR}),
    second_nan_would_recur=({"cause": cause(NAN), "occurrences": (occurrence(NAN),)}, {"symptom": Symptom.EXCEPTION}),
    # Suspects
    early_end_of_a_peer_blames_no_pod=({"cause": cause(has_peer_ended=True)}, {"suspects": (), "is_ambiguous": False}),
    full_volume_blames_no_pod=({"cause": cause(is_volume_full=True)}, {"suspects": ()}),
    failed_init_container_blames_no_pod=({"cause": cause(is_before_trainer=True)}, {"suspects": ()}),
    failed_restore_blames_no_pod=({"cause": cause(FailureClass.RECOVERY)}, {"suspects": (), "is_ambiguous": False}),
    pod_failure_blames_that_pod=({"cause": cause(FailureClass.POD), "pods": PODS[:2]}, {"suspects": (B,)}),
    reset_among_three_nodes_blames_nobody_yet=({"cause": RESET}, {"suspects": (), "is_ambiguous": True}),
    reset_of_the_only_pod_blames_it=(
        {"cause": RESET, "pods": PODS[1:2], "workers": 2},
        {"suspects": (B,), "is_ambiguous": False},
    ),
    reset_between_two_pods_blames_either=(
        {"cause": RESET, "pods": PODS[:2], "workers": 2},
        {"suspects": (B, A), "is_ambiguous": True},
    ),
    reset_between_two_nodes_blames_either=(
        {"cause": RESET, "pods": on_nodes("node-0", "node-1", "node-1")},
        {"suspects": (B, A)},
    ),
    reset_among_unknown_nodes_blames_nobody=(
        {"cause": RESET, "pods": on_nodes("node-0", None, None)},
        {"suspects": ()},
    ),
    reset_within_one_node_blames_nobody=({"cause": RESET, "pods": on_nodes("a", "a", "a")}, {"suspects": ()}),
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
    hardware_error_leaves_the_node=({"cause": HARDWARE}, Experiment(LEAVE, (B,))),
    trust_in_another_node_does_not_hold_it_back=(
        {"cause": HARDWARE, "trusted_nodes": frozenset({"node-0"})},
        Experiment(LEAVE, (B,)),
    ),
    trust_in_all_nodes_only_replaces_the_pod=(
        {"cause": HARDWARE, "trusted_nodes": frozenset({"*"})},
        Experiment(REPLACE, (B,)),
    ),
    trusted_node_only_gets_a_new_pod=(
        {"cause": HARDWARE, "trusted_nodes": frozenset({"node-1"})},
        Experiment(REPLACE, (B,)),
    ),
    node_among_the_trusted_only_gets_a_new_pod=(
        {"cause": HARDWARE, "trusted_nodes": frozenset({"node-0", "node-1"})},
        Experiment(REPLACE, (B,)),
    ),
    local_run_only_replaces_the_pod=({"cause": HARDWARE, "is_local": True}, Experiment(REPLACE, (B,))),
    cluster_of_one_node_only_replaces_the_pod=({"cause": HARDWARE, "node_sizes": ({},)}, Experiment(REPLACE, (B,))),
    cluster_of_two_nodes_allows_the_move=({"cause": HARDWARE, "node_sizes": ({}, {})}, Experiment(LEAVE, (B,))),
    unknown_node_only_replaces_the_pod=(
        {"cause": HARDWARE, "pods": on_nodes(None, None, None)},
        Experiment(REPLACE, (suspect(1, None),)),
    ),
    third_crash_on_a_node_leaves_it=({"node_failures": SUSPICIONS}, Experiment(LEAVE, (B,))),
    kill_from_outside_only_restarts=({"node_failures": SUSPICIONS, "cause": replace(CRASH, exit_code=137)}, RESTART),
    ambiguous_crash_only_restarts=(
        {"node_failures": SUSPICIONS, "cause": replace(CRASH, suspects=("uid-1",), is_ambiguous=True)},
        RESTART,
    ),
    other_kind_of_fault_only_restarts=({"node_failures": SUSPICIONS, "cause": cause(STORAGE)}, RESTART),
    crashes_on_other_nodes_too_only_restart=(
        {"node_failures": (*SUSPICIONS, NodeFailure("node-0", SIGNAL, NOW))},
        RESTART,
    ),
    withdrawn_suspicion_does_not_count=(
        {"node_failures": (SUSPICIONS[0], replace(SUSPICIONS[0], evidence=Evidence.WITHDRAWN))},
        RESTART,
    ),
    crash_of_two_pods_only_restarts=(
        {
            "node_failures": (SUSPICIONS[0], NodeFailure("node-0", SIGNAL, NOW)),
            "cause": replace(CRASH, suspects=("uid-0", "uid-1")),
        },
        RESTART,
    ),
    second_pause_on_a_line_is_tolerated=({"cause": PAUSE, "last_recovery": PAUSED}, Conclusion.TOLERATE),
    pause_of_a_task_is_restarted=({"cause": PAUSE, "last_recovery": PAUSED, "runs_task": True}, RESTART),
    pause_that_has_needed_two_restarts_is_a_hang=(
        {"cause": PAUSE, "last_recovery": PAUSED, "earlier_recoveries": (PAUSED,)},
        RESTART,
    ),
    kept_pod_with_a_bad_mount_is_replaced_after_all=(MOVED | {"last_recovery": KEPT}, Experiment(REPLACE, (B,))),
    storage_error_after_a_move_is_retried=(MOVED | {"last_recovery": recovery(STORAGE)}, Conclusion.RETRY),
    storage_error_after_a_move_without_a_record_is_retried=(MOVED, Conclusion.RETRY),
    crash_in_a_kept_pod_is_retried=(MOVED | {"last_recovery": KEPT, "cause": CRASH}, Conclusion.RETRY),
    storage_error_of_another_pod_only_restarts=(MOVED | {"last_recovery": KEPT, "cause": cause(STORAGE, 2)}, RESTART),
)
def test_response(changes, expected):
    assert faults.choose_response(*prepare(changes), NOW)[1] == expected


@table(
    reset_after_a_hang_checks_all_pods=({}, True),
    hang_of_a_known_rank_needs_no_check=({"cause": cause(FailureClass.HANG)}, False),
    failed_restore_needs_no_check=({"cause": cause(FailureClass.RECOVERY)}, False),
    diagnosed_link_needs_no_check=({"cause": replace(RESET, suspects=())}, False),
    reset_after_a_crash_needs_no_check=({"occurrences": (occurrence(),)}, False),
)
def test_repeated_link_failure_needs_the_preflight_check(changes, expected):
    _, status, error = prepare({"occurrences": (occurrence(FailureClass.HANG),)} | changes, RESET)
    assert faults.needs_preflight(status, error) is expected


@table(
    last_second_of_the_hour_is_free=({"seconds": 3599}, 2),
    outage_counts_after_an_hour=({"seconds": 3600}, None),
    longer_outage_counts_too=({"seconds": 4000}, None),
)
def test_outage_is_free_for_an_hour(changes, expected):
    cut = occurrence(FailureClass.HANG, symptom=Symptom.CUT_LINK, at=NOW)
    status = running(occurrences=(occurrence(at=later(-9000)), occurrence(FailureClass.OUTAGE), cut))
    assert faults.count_outage_retries(status, cut, later(changes["seconds"])) == expected


SHARED, UNSHARED = ClaimSpec(name="a"), ClaimSpec(name="a", access_modes=("ReadWriteOnce",))
NAN_AGAIN = {"current": occurrence(NAN, symptom=Symptom.WRONG_STATE), "occurrences": (occurrence(NAN),)}


@table(
    first_crash_moves_as_a_precaution=({}, (True, None)),
    second_crash_must_move=({"occurrences": (occurrence(),)}, (False, None)),
    hardware_error_must_move=({"current": occurrence(FailureClass.HARDWARE, symptom=Symptom.HARDWARE)}, (False, None)),
    slow_rank_keeps_working_until_it_moves=(
        {"current": occurrence(SLOW, symptom=Symptom.SLOWNESS), "occurrences": (occurrence(SLOW),), "claim": UNSHARED},
        (True, 1),
    ),
    repeated_nan_keeps_working_until_it_moves=(NAN_AGAIN, (True, None)),
    shared_claim_lets_the_old_pod_keep_working=(NAN_AGAIN | {"claim": SHARED}, (True, None)),
    quota_leaves_no_room_for_both_pods=(NAN_AGAIN | {"claim": SHARED, "queue": "a"}, (False, None)),
    unshared_claim_cannot_serve_two_nodes=(NAN_AGAIN | {"claim": UNSHARED}, (False, None)),
    unshared_claim_can_serve_a_new_pod_on_its_node=(NAN_AGAIN | {"claim": UNSHARED, "response": REPLACE}, (True, None)),
    first_nan_moves_as_a_precaution=(NAN_AGAIN | {"claim": UNSHARED, "occurrences": ()}, (True, None)),
    exited_pod_needs_no_request=({"pods": [worker(1, exit=exited(1))]}, None),
    lost_pod_needs_no_request=({"pods": [worker(1, lost="gone")]}, None),
    deleted_pod_needs_no_request=({"pods": [worker(1, deleting=True)]}, None),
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
    lack_of_room_is_recorded=({}, "no other node had room"),
    later_recovery_is_left_alone=({"incarnation": 2}, None),
    earlier_recovery_is_left_alone=({"incarnation": 0}, None),
    known_obstacle_is_kept=({"obstacle": "quota"}, "quota"),
)
def test_return_to_a_node_is_a_failed_move(changes, expected):
    history = occurrence(incarnation=0), occurrence(response=LEAVE, targets=(B,))
    status = running(occurrences=history, last_recovery=recovery(**changes))
    assert faults.record_failed_move(status, occurrence()).last_recovery.obstacle == expected


@table(
    plain_restart_adds_nothing=({"response": Response.RESTART_RANKS}, ""),
    all_pods_are_counted=({"response": REPLACE}, "; 3 pods are replaced"),
    single_pod_is_named=({"response": REPLACE, "targets": (B,)}, "; pod mnist-1 is replaced"),
    move_names_the_node=({"response": LEAVE, "targets": (B,)}, "; 2 pods are moved off node node-1"),
    pod_without_a_node_is_only_replaced=(
        {"response": LEAVE, "targets": (suspect(0, None),)},
        "; pod mnist-0 is replaced",
    ),
)
def test_description_of_an_experiment(changes, expected):
    assert faults.describe_experiment(observe(*on_nodes(None, "node-1", "node-1")), Experiment(**changes)) == expected


@table(
    plain_repetition_names_no_place=({}, "repeated, so"),
    new_pod_is_mentioned=({"response": REPLACE}, "repeated in a new pod, so"),
    other_node_is_mentioned=({"response": LEAVE}, "repeated on another node, so"),
    move_for_another_fault_is_not_mentioned=({"response": LEAVE, "incarnation": 7}, "repeated, so"),
    failed_move_keeps_the_node_a_suspect=(
        {"response": LEAVE, "obstacle": "no room"},
        "repeated, and the node may be the cause",
    ),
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
    training_beyond_the_fault_ends_it=({}, True),
    fault_of_this_start_stays_open=({"last_recovery": recovery(incarnation=9, recover_seconds=1.0)}, False),
    step_of_the_fault_is_not_enough=({"pods": reporting(50)}, False),
    failure_in_the_next_step_keeps_it_open=({"pods": reporting(50), "step": 51}, False),
    failure_two_steps_later_ends_it=({"pods": reporting(50), "step": 52}, True),
    progress_after_its_own_recovery_ends_it=({"pods": reporting(45)}, True),
    progress_after_a_later_failure_keeps_it_open=({"pods": reporting(45), "last_recovery": LOST_SINCE}, False),
    step_of_the_later_failure_keeps_it_open=({"pods": reporting(40), "last_recovery": LOST_SINCE}, False),
    step_before_the_later_failure_ends_it=({"pods": reporting(39), "last_recovery": LOST_SINCE}, True),
    step_after_the_fault_ends_it_despite_a_later_failure=({"pods": reporting(51), "last_recovery": LOST_SINCE}, True),
    failure_at_the_same_step_keeps_it_open=({"pods": reporting(45), "last_recovery": LOST_SINCE, "step": 50}, False),
    failure_beyond_it_ends_it_after_a_later_failure=(
        {"pods": reporting(45), "last_recovery": LOST_SINCE, "step": 51},
        True,
    ),
    finding_at_a_later_step_ends_it=({"pods": found(51, 0)}, True),
    nan_stays_open_until_a_later_check=(DAMAGE | {"pods": reporting(verified_step=10)}, False),
    later_check_ends_a_nan=(DAMAGE | {"pods": reporting(verified_step=11)}, True),
    later_check_ends_a_nan_during_another_recovery=(
        DAMAGE | {"pods": reporting(verified_step=11), "last_recovery": recovery(incarnation=2)},
        True,
    ),
    nan_stays_open_for_three_snapshot_intervals=(
        DAMAGE | {"pods": reporting(verified_step=40), "snapshot": replace(SNAPSHOT, every_steps=10)},
        False,
    ),
    nan_ends_after_three_snapshot_intervals=(
        DAMAGE | {"pods": reporting(verified_step=41), "snapshot": replace(SNAPSHOT, every_steps=10)},
        True,
    ),
    nan_ends_at_once_without_an_interval=(
        DAMAGE | {"pods": reporting(verified_step=11), "snapshot": SNAPSHOT, "steps_per_second": 2.0},
        True,
    ),
    nan_stays_open_for_three_timed_intervals=(
        DAMAGE
        | {
            "pods": reporting(verified_step=40),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "steps_per_second": 2.0,
        },
        False,
    ),
    nan_ends_after_three_timed_intervals=(
        DAMAGE
        | {
            "pods": reporting(verified_step=41),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "steps_per_second": 2.0,
        },
        True,
    ),
    timed_intervals_use_the_reported_speed=(
        DAMAGE
        | {
            "pods": reporting(verified_step=40),
            "snapshot": replace(SNAPSHOT, every_seconds=5.0),
            "progress": Progress(step=1, steps_per_second=2.0),
        },
        False,
    ),
    later_nan_after_a_clean_check_is_a_new_fault=(DAMAGE | {"pods": found(11, 10)}, True),
    nan_at_the_same_step_is_the_same_fault=(DAMAGE | {"pods": found(10, 10)}, False),
    nan_without_a_clean_check_is_the_same_fault=(DAMAGE | {"pods": found(20, 9)}, False),
    balanced_ranks_end_the_slowness=(SLOWNESS | {"pods": reporting(is_balanced=True)}, True),
    slowness_stays_open_during_its_move=(
        SLOWNESS | {"pods": reporting(is_balanced=True), "replacement": REQUEST},
        False,
    ),
    moved_rank_at_normal_speed_ends_the_slowness=(SLOWNESS | {"pods": timed(1.0, 1.2, 2.0)}, True),
    moved_rank_that_is_still_slow_keeps_it_open=(SLOWNESS | {"pods": timed(1.0, 1.25, 2.0)}, False),
    move_that_was_called_off_ends_the_slowness=(SLOWNESS | {"pods": [worker(1, uid="old")]}, True),
    other_replacement_does_not_keep_the_slowness_open=(
        SLOWNESS | {"pods": [worker(1, uid="old")], "replacement": replace(REQUEST, failure_class=SIGNAL)},
        True,
    ),
    slowness_stays_open_while_its_pod_leaves=(SLOWNESS | {"pods": [worker(1, uid="old", deleting=True)]}, False),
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
    fault_that_a_restart_healed_leaves_a_suspicion=({"history": [FIRST]}, (Verdict.TRANSIENT, SUSPECTED)),
    pause_leaves_no_suspicion=({"history": [replace(FIRST, symptom=Symptom.PAUSE)]}, (Verdict.TRANSIENT, {})),
    ambiguous_fault_leaves_no_suspicion=({"history": [replace(FIRST, is_ambiguous=True)]}, (Verdict.TRANSIENT, {})),
    fault_of_two_pods_leaves_no_suspicion=({"history": [replace(FIRST, suspects=(A, B))]}, (Verdict.TRANSIENT, {})),
    new_pod_on_another_node_confirms_the_old_node=({"history": [FIRST, NEW_POD]}, (Verdict.NODE, CONFIRMED)),
    pod_that_was_kept_proves_nothing=(
        {"history": [FIRST, NEW_POD], "obstacle": "no room"},
        (Verdict.TRANSIENT, SUSPECTED),
    ),
    without_a_control_only_the_pod_is_blamed=(
        {"history": [FIRST, replace(NEW_POD, has_control=False)]},
        (Verdict.POD, SUSPECTED),
    ),
    control_must_come_from_the_last_failure=(
        {"history": [replace(FIRST, has_control=True), replace(NEW_POD, has_control=False)]},
        (Verdict.POD, SUSPECTED),
    ),
    possible_mount_blames_only_the_pod=(
        {"history": [FIRST, replace(NEW_POD, may_be_mount=True)]},
        (Verdict.POD, SUSPECTED),
    ),
    crash_blames_only_the_pod=({"history": [FIRST, replace(NEW_POD, failure_class=SIGNAL)]}, (Verdict.POD, SUSPECTED)),
    pod_on_an_unknown_node_blames_only_the_pod=(
        {"history": [FIRST, replace(NEW_POD, targets=(suspect(1, None),))]},
        (Verdict.POD, SUSPECTED),
    ),
    two_replaced_pods_blame_no_node=(
        {"history": [FIRST, replace(NEW_POD, targets=(B, OTHER))]},
        (Verdict.POD, SUSPECTED),
    ),
    new_pod_on_the_same_node_clears_the_node=(
        {"history": [replace(FIRST, suspects=(A,)), replace(NEW_POD, suspects=(A,), targets=(A,))]},
        (Verdict.POD, {}),
    ),
    successful_move_confirms_the_node=({"history": [FIRST, MOVE]}, (Verdict.NODE, CONFIRMED)),
    move_after_another_fault_proves_nothing_to_others=(
        {"history": [replace(FIRST, signature="b"), MOVE]},
        (Verdict.NODE, LEFT),
    ),
    move_after_another_pods_fault_proves_nothing_to_others=(
        {"history": [replace(FIRST, suspects=(A,)), MOVE]},
        (Verdict.NODE, LEFT),
    ),
    move_after_an_ambiguous_fault_proves_nothing_to_others=(
        {"history": [FIRST, replace(MOVE, is_ambiguous=True)]},
        (Verdict.NODE, LEFT),
    ),
    only_the_last_node_that_was_left_is_confirmed=(
        {"history": [replace(MOVE, targets=(OTHER,)), MOVE]},
        (Verdict.NODE, CONFIRMED),
    ),
    each_node_with_a_hardware_error_is_confirmed=(
        {"history": [replace(ECC, targets=(OTHER,)), ECC]},
        (Verdict.NODE, CONFIRMED | {"other": Evidence.CONFIRMED}),
    ),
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


@table(
    verdict_from_a_move_can_be_withdrawn=({"last": MOVE}, "a"),
    verdict_from_a_hardware_error_stays=({"last": ECC}, None),
)
def test_only_the_report_of_a_device_cannot_be_withdrawn(changes, expected):
    status = close(
        occurrences=(FIRST, changes["last"]), node_failures=(NodeFailure("node-1", DEVICE, NOW, Evidence.LEFT),)
    )
    assert [each.signature for each in status.node_failures] == [expected]


@table(
    healed_pause_is_a_hang_again=({"symptom": Symptom.LONG_PAUSE}, [0, 2]),
    healed_error_leaves_the_pauses_tolerated=({"symptom": Symptom.ERROR}, [0, 1, 2]),
)
def test_pause_that_new_pods_have_ended_is_no_longer_tolerated(changes, expected):
    kinds = FailureClass.HANG, FailureClass.HANG, SLOW
    tolerances = tuple(Tolerance(failure_class=kind, message="", step=step) for step, kind in enumerate(kinds))
    status = close(occurrences=(occurrence(FailureClass.HANG, **changes),), tolerances=tolerances)
    assert [each.step for each in status.tolerances] == expected


@table(
    same_fault_elsewhere_clears_the_node=({}, True),
    same_fault_on_the_node_keeps_the_verdict=({"node": "node-1"}, False),
    other_fault_keeps_the_verdict=({"signature": "b"}, False),
    verdict_under_an_hour_old_is_withdrawn=({"at": later(-3599)}, True),
    verdict_of_an_hour_ago_stays=({"at": later(-3600)}, False),
    older_verdict_stays=({"at": later(-4000)}, False),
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
