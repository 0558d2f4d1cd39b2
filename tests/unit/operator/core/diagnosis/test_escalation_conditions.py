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
    twice_suspected_node_is_left_at_once=({"suspicions": 2}, Experiment(LEAVE, (B,))),
    once_suspected_node_gets_a_restart=({"suspicions": 1}, RESTART),
    node_that_cannot_be_left_gets_a_restart=({"suspicions": 2, "can_leave_node": False}, RESTART),
    # Which earlier faults count
    third_link_fault_replaces_all_pods=(
        {"history": [LINK, LINK], "current": replace(UNLOCATED, signature="b")},
        Experiment(REPLACE),
    ),
    located_link_faults_do_not_count_for_a_new_one=(
        {"history": [replace(LINK, is_ambiguous=False)] * 2, "current": replace(UNLOCATED, signature="b")},
        RESTART,
    ),
    crashes_do_not_count_for_a_link_fault=(
        {"history": [occurrence(is_ambiguous=True)] * 2, "current": UNLOCATED},
        RESTART,
    ),
    link_faults_do_not_count_for_a_crash=(
        {"history": [LINK, LINK], "current": occurrence(suspects=(), is_ambiguous=True)},
        RESTART,
    ),
    link_faults_do_not_count_for_a_hang_of_a_rank=(
        {"history": [LINK, LINK], "current": occurrence(FailureClass.HANG, suspects=())},
        RESTART,
    ),
    ambiguous_crash_of_one_end_replaces_the_other=(
        {"history": [occurrence(is_ambiguous=True)], "current": LINK},
        Experiment(REPLACE, (A,)),
    ),
    hang_of_one_end_replaces_the_other=(
        {"history": [occurrence(FailureClass.HANG)], "current": LINK},
        Experiment(REPLACE, (A,)),
    ),
    hang_of_a_third_pod_does_not_count_for_a_link=(
        {"history": [occurrence(FailureClass.HANG, suspects=(suspect(2),))], "current": LINK},
        RESTART,
    ),
    located_crash_does_not_count_for_a_link=({"history": [occurrence()], "current": LINK}, RESTART),
    # The stages of a located fault
    second_crash_replaces_the_pod_that_it_singles_out=(
        {"history": [occurrence(suspects=(A, B), is_ambiguous=True)]},
        Experiment(REPLACE, (B,)),
    ),
    crash_that_loses_its_suspect_is_retried=(
        {"history": [occurrence()], "current": occurrence(suspects=())},
        Conclusion.RETRY,
    ),
    crash_in_new_pods_leaves_the_node=({"history": [occurrence(response=REPLACE)]}, Experiment(LEAVE, (B,))),
    crash_that_survives_a_move_is_retried=({"history": [NEW_POD, tried(NEW_POD, LEAVE, B)]}, Conclusion.RETRY),
    # The candidates of a link
    second_unlocated_link_fault_only_restarts=({"history": [UNLOCATED], "current": UNLOCATED}, RESTART),
    all_pods_are_replaced_if_one_has_not_helped=(
        {"history": [UNLOCATED, tried(LINK, REPLACE, A)], "current": UNLOCATED},
        Experiment(REPLACE),
    ),
    link_fault_that_survives_new_pods_is_retried=(
        {"history": [UNLOCATED, tried(UNLOCATED, REPLACE)], "current": UNLOCATED},
        Conclusion.RETRY,
    ),
    other_end_of_a_link_moves_next=(
        {"history": [tried(LINK, REPLACE, A)] * 2, "current": LINK},
        Experiment(LEAVE, (B,)),
    ),
    link_fault_is_retried_after_three_attempts=(
        {"history": [tried(LINK, REPLACE, A)] * 3, "current": LINK},
        Conclusion.RETRY,
    ),
    second_end_moves_after_the_first_has=(
        {"history": [tried(LINK, REPLACE, B), tried(LINK, LEAVE, suspect(0, "old"))], "current": LINK},
        Experiment(LEAVE, (B,)),
    ),
    move_of_a_neighbor_counts_for_its_node=(
        {"history": [tried(LINK, REPLACE, B), tried(LINK, LEAVE, suspect(2, "node-0"))], "current": LINK},
        Experiment(LEAVE, (B,)),
    ),
    # The conclusions
    same_exception_twice_fails_the_job=({"history": [BUG], "current": BUG}, Conclusion.FAIL),
    exception_in_between_prevents_the_failure=(
        {"history": [BUG, replace(BUG, signature="b")], "current": BUG},
        Conclusion.RETRY,
    ),
    error_that_may_pass_is_retried=(
        {"history": [BUG], "current": replace(BUG, symptom=Symptom.ERROR)},
        Conclusion.RETRY,
    ),
    exception_at_an_earlier_step_is_retried=({"history": [BUG], "current": replace(BUG, step=4)}, Conclusion.RETRY),
    exception_at_a_later_step_is_retried=({"history": [BUG], "current": replace(BUG, step=6)}, Conclusion.RETRY),
    nan_that_recurs_is_tolerated=({"history": [DAMAGE], "current": DAMAGE}, Conclusion.TOLERATE),
    nan_after_a_clean_check_gets_a_restart=({"history": [DAMAGE], "current": NEW_DAMAGE}, RESTART),
    nan_after_a_clean_first_step_gets_a_restart=(
        {"history": [replace(DAMAGE, step=1)], "current": NEW_DAMAGE},
        RESTART,
    ),
    nan_after_one_at_an_unknown_step_is_tolerated=(
        {"history": [replace(DAMAGE, step=None)], "current": NEW_DAMAGE},
        Conclusion.TOLERATE,
    ),
    only_the_last_nan_needs_a_clean_check=(
        {"history": [replace(DAMAGE, step=20), DAMAGE], "current": NEW_DAMAGE},
        RESTART,
    ),
    fourth_nan_is_tolerated=({"history": [DAMAGE] * 3, "current": NEW_DAMAGE}, Conclusion.TOLERATE),
    nan_without_a_clean_check_is_tolerated=(
        {"history": [DAMAGE], "current": replace(NEW_DAMAGE, verified_step=9)},
        Conclusion.TOLERATE,
    ),
    nan_at_the_checked_step_is_tolerated=(
        {"history": [DAMAGE], "current": replace(NEW_DAMAGE, verified_step=30)},
        Conclusion.TOLERATE,
    ),
    nan_after_another_fault_gets_its_restart=(
        {"history": [NEW_POD], "current": replace(DAMAGE, signature="b", suspects=(B,)), "can_leave_node": False},
        RESTART,
    ),
)
def test_response(changes, expected):
    arguments = {"history": [], "current": occurrence(), "can_leave_node": True} | changes
    assert escalation.choose_response(**arguments) == expected


@table(
    third_move_is_allowed=({"count": 2}, False),
    three_moves_are_the_limit=({"count": 3}, True),
    more_moves_stay_refused=({"count": 4}, True),
)
def test_hardware_moves_are_limited(changes, expected):
    history = [occurrence(), *[occurrence(symptom=Symptom.HARDWARE)] * changes["count"]]
    assert escalation.has_exhausted_moves(history) is expected


def test_incomplete_state_is_not_loaded_again():
    assert choose_source(SourceHistory(allows_incomplete=True), SourceFault.INCOMPLETE) is Source.EARLIER


@table(
    second_attempt_takes_no_shortcut=({}, SnapshotUse.RETRIED),
    pods_without_a_snapshot_expect_none=({"use": None}, None),
    stored_snapshot_gets_a_second_attempt=({"use": None, "failed_method": RecoveryMode.MEMORY}, SnapshotUse.RETRIED),
    ordinary_restart_does_not_count_as_an_attempt=(
        {"use": None, "failed_method": RecoveryMode.MEMORY, "source": Source.MEMORY},
        None,
    ),
    ordinary_restart_takes_the_shortcut=({"source": Source.MEMORY}, SnapshotUse.EXPECTED),
    incomplete_start_keeps_the_snapshot=({"source": Source.INCOMPLETE}, SnapshotUse.RETRIED),
    incomplete_checkpoint_drops_the_snapshot=(
        {"source": Source.INCOMPLETE, "failed_method": RecoveryMode.CHECKPOINT},
        SnapshotUse.REJECTED,
    ),
    going_back_keeps_the_snapshot_unused=({"source": Source.EARLIER}, None),
    start_as_under_torchrun_keeps_the_snapshot_unused=({"source": Source.UNPROTECTED}, None),
)
def test_use_of_the_snapshot(changes, expected):
    arguments = {"source": Source.MEMORY_AGAIN, "use": SnapshotUse.EXPECTED} | changes
    assert record_source(running(), **arguments).snapshot_use is expected
