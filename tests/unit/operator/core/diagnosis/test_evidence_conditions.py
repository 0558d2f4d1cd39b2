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
    ranks_that_all_wait_are_deadlocked=({}, Indication.DEADLOCK),
    deadlock_is_due_at_the_users_timeout=({"hang_timeout_seconds": 100.0}, Indication.DEADLOCK),
    users_longer_timeout_is_respected=({"hang_timeout_seconds": 101.0}, None),
    starting_job_has_no_deadlock=({"is_running": False}, None),
    wait_for_a_finished_worker_is_a_deadlock=(
        {"pods": [blocked(0), worker(1, state=AgentState.FINISHED)]},
        Indication.DEADLOCK,
    ),
    disconnected_worker_prevents_a_deadlock=({"pods": [blocked(0), blocked(1, connected=False)]}, None),
    idle_worker_prevents_a_deadlock=({"pods": [blocked(0), blocked(1, state=AgentState.IDLE)]}, None),
    ranks_that_wait_for_the_operator_are_not_deadlocked=({"pods": [blocked(0), blocked(1, finding=FINDING)]}, None),
    finding_that_stops_nobody_does_not_excuse_a_deadlock=(
        {"pods": [blocked(0), blocked(1, finding=replace(FINDING, is_waiting=False))]},
        Indication.DEADLOCK,
    ),
    different_collectives_are_a_mismatch=({"pods": [calling(0, CALL), calling(1, OTHER_CALL)]}, Indication.MISMATCH),
    mismatch_is_due_after_20_seconds=({"pods": [calling(0, CALL, 20), calling(1, OTHER_CALL)]}, Indication.MISMATCH),
    mismatch_is_not_due_before=({"pods": [calling(0, CALL, 19), calling(1, OTHER_CALL)]}, None),
    collectives_of_unknown_groups_are_not_compared=(
        {"pods": [calling(0, replace(CALL, group="")), calling(1, replace(OTHER_CALL, group=""))]},
        None,
    ),
    hung_rank_is_named_while_its_peer_is_briefly_silent=(
        {"pods": [worker(0, stall=HUNG), silent(1, 1, waiting=True)]},
        Indication.HUNG_RANK,
    ),
    waiting_rank_is_not_blamed_for_a_short_pause=(
        {"pods": pair(replace(WAITING, severity=Severity.HUNG), replace(PAUSED, severity=Severity.WARNING))},
        None,
    ),
    busy_rank_of_a_task_is_overdue=({"pods": pair(WAITING, replace(PAUSED, busy=True))}, Indication.OVERDUE),
    busy_rank_of_a_script_may_go_on=({"pods": pair(WAITING, replace(SCRIPT, busy=True))}, None),
    stalled_start_with_a_healthy_bucket_is_overdue=(
        {"pods": pair(STARTING, STARTING), "is_remote_only": True},
        Indication.OVERDUE,
    ),
    start_waits_for_an_unreachable_bucket=(
        {"pods": [worker(0, stall=STARTING, remote_copy=OUTAGE)], "workers": 1, "is_remote_only": True},
        None,
    ),
    unreachable_bucket_does_not_excuse_a_stalled_step=(
        {"pods": [worker(0, stall=WAITING, remote_copy=OUTAGE)], "workers": 1, "is_remote_only": True},
        Indication.OVERDUE,
    ),
    # Links
    three_lost_probes_are_a_cut_link=({"pods": [probing(0, 1), worker(1)]}, Indication.CUT_LINK),
    two_lost_probes_are_not_enough=({"pods": [probing(0, 1, failures=2), worker(1)]}, None),
    probes_of_a_former_member_are_ignored=({"pods": [probing(0, 5), worker(1)]}, None),
    lost_probes_during_training_are_ignored=({"pods": [probing(0, 1, pause=None), worker(1)]}, None),
    lost_probes_during_a_ranks_own_pause_are_ignored=({"pods": [probing(0, 1, pause=PAUSED), worker(1)]}, None),
    lost_probes_during_a_collective_are_a_cut_link=(
        {"pods": [probing(0, 1, pause=None, calls=(CALL,)), worker(1)]},
        Indication.CUT_LINK,
    ),
    probe_that_has_never_worked_may_be_blocked_by_policy=(
        {"pods": [probing(0, 1, has_worked=False), worker(1)], "occurrences": (occurrence(),)},
        None,
    ),
    link_that_was_cut_before_needs_no_working_probe=(
        {"pods": [probing(0, 1, has_worked=False), worker(1)], "occurrences": (occurrence(symptom=Symptom.CUT_LINK),)},
        Indication.CUT_LINK,
    ),
    reverse_probes_get_time_to_fail_too=({"pods": [probing(0, 1), probing(1, 0, failures=1)]}, None),
    reverse_probes_are_awaited_only_briefly=(
        {"pods": [probing(0, 1, failures=4), probing(1, 0, failures=1)]},
        Indication.CUT_LINK,
    ),
    # Silence
    silent_pod_that_ignores_a_probe_is_lost=({"pods": [probing(0, 1, failures=1), silent(1, 7)]}, Indication.LOST_PODS),
    pod_may_be_silent_for_six_seconds=({"pods": [probing(0, 1, failures=1), silent(1, 6)]}, None),
    probe_of_a_disconnected_pod_is_no_evidence=({"pods": [probing(0, 1, connected=False), silent(1)]}, None),
    probe_of_an_idle_pod_is_no_evidence=({"pods": [probing(0, 1, state=AgentState.IDLE), silent(1)]}, None),
    silent_pod_is_lost_if_its_peers_wait=({"pods": [worker(0, waiting=True), silent(1)]}, Indication.LOST_PODS),
    terminating_peer_is_no_witness=({"pods": [worker(0, waiting=True, deleting=True), silent(1)]}, None),
    silent_pod_on_a_dead_node_is_lost_at_a_start=(
        {"pods": [worker(0), silent(1, 1)], "is_running": False, "not_ready_nodes": DOWN},
        Indication.LOST_PODS,
    ),
    lost_pod_is_not_diagnosed_again=(
        {"pods": [worker(0), silent(1, 1, lost="gone")], "is_running": False, "not_ready_nodes": DOWN},
        None,
    ),
    exited_pod_is_not_diagnosed_again=(
        {"pods": [worker(0), silent(1, 1, exit=exited(1))], "is_running": False, "not_ready_nodes": DOWN},
        None,
    ),
    connected_pod_outlives_its_nodes_condition=(
        {"pods": [worker(0), worker(1)], "is_running": False, "not_ready_nodes": DOWN},
        None,
    ),
    elastic_job_drops_a_pod_on_a_dead_node=(
        {"pods": [worker(0), silent(1)], "not_ready_nodes": DOWN, "min_workers": 1},
        Indication.LOST_PODS,
    ),
    job_at_its_minimum_waits_for_evidence=(
        {"pods": [worker(0), silent(1)], "not_ready_nodes": DOWN, "min_workers": 2},
        None,
    ),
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
    one_link_blames_either_end=({"pods": [probing(0, 1), worker(1)]}, ((1, 0), True)),
    one_link_within_a_node_blames_either_end=({"pods": [probing(0, 1, node="a"), worker(1, node="a")]}, ((1, 0), True)),
    pod_that_reaches_nobody_is_blamed=({"pods": [probing(0, 1, 2), worker(1), worker(2)]}, ((0,), False)),
    pod_that_cannot_reach_its_own_node_is_blamed=(
        {"pods": [probing(0, 1, 2, node="a"), worker(1, node="a"), worker(2)]},
        ((0,), False),
    ),
    links_between_two_nodes_blame_either_node=(
        {"pods": [probing(0, 1, 2), worker(1, node="a"), worker(2, node="a")]},
        ((0, 2), True),
    ),
    node_that_reaches_nobody_is_blamed=(
        {"pods": [probing(0, 2, node="a"), probing(1, 3, node="a"), worker(2), worker(3)]},
        ((1, 0), False),
    ),
    unrelated_links_blame_nobody=(
        {"pods": [probing(0, 2, node=None), probing(1, 3, node=None), worker(2), worker(3)]},
        ((), False),
    ),
)
def test_suspects_of_cut_links(changes, expected):
    hang = hangs.find_hang(observe(**changes))
    assert (hang.suspects or (), hang.is_ambiguous) == (tuple(f"uid-{each}" for each in expected[0]), expected[1])


CONNECTING = replace(WAITING, phase=Phase.RENDEZVOUS, is_absent=True)


@table(
    many_connecting_ranks_blame_the_waiting_one=({"stalls": [WAITING, CONNECTING, CONNECTING]}, 0),
    one_connecting_rank_of_two_is_blamed=({"stalls": [WAITING, CONNECTING]}, 1),
    connecting_rank_in_the_middle_is_blamed=({"stalls": [WAITING, CONNECTING, WAITING]}, 1),
    connecting_rank_at_the_end_is_blamed=({"stalls": [WAITING, WAITING, CONNECTING]}, 2),
    first_absent_rank_is_blamed=({"stalls": [WAITING, *[replace(WAITING, is_absent=True)] * 2]}, 1),
    hung_rank_beats_a_paused_one=({"stalls": [replace(PAUSED, step=1), HUNG]}, 1),
    paused_rank_beats_a_waiting_one=({"stalls": [PAUSED, replace(WAITING, severity=Severity.HUNG)]}, 0),
)
def test_likely_cause(changes, expected):
    entries = [(worker(index), stall) for index, stall in enumerate(changes["stalls"])]
    assert evidence.select_cause(entries)[0].index == expected


IN_CALL = replace(SCRIPT, in_collective=True, rank=0)
WARNING = Severity.WARNING


@table(
    ranks_in_collectives_wait_for_each_other=(
        {"pods": pair(IN_CALL, IN_CALL)},
        "no step for 30 s after step 7; all ranks wait for each other",
    ),
    rank_outside_a_collective_is_no_deadlock=({"pods": pair(IN_CALL, SCRIPT)}, "no step for 30 s after step 7"),
    busy_rank_is_no_deadlock=({"pods": pair(IN_CALL, replace(IN_CALL, busy=True))}, "no step for 30 s after step 7"),
    message_of_the_paused_rank_is_shown=({"pods": pair(WAITING, PAUSED)}, "paused"),
    early_warning_shows_the_message_too=({"pods": pair(WAITING, replace(PAUSED, severity=WARNING))}, "paused"),
    awaited_rank_and_collective_are_named=(
        {"pods": pair(replace(WAITING, collective="x"), replace(PAUSED, is_absent=True))},
        "paused; the other ranks wait for rank 1 in x",
    ),
    pause_of_one_script_is_shown=({"pods": pair(None, SCRIPT)}, "no step for 30 s after step 7"),
    hung_collective_of_one_pod_is_shown=(
        {"pods": pair(None, replace(IN_CALL, severity=Severity.HUNG))},
        "no step for 30 s after step 7",
    ),
    busy_script_is_not_stalled=({"pods": pair(None, replace(SCRIPT, busy=True))}, None),
    one_waiting_pod_is_not_stalled=({"pods": pair(None, IN_CALL)}, None),
    wait_for_a_finished_worker_is_a_deadlock=(
        {"pods": [worker(0, state=AgentState.FINISHED), worker(1, stall=IN_CALL)]},
        "no step for 30 s after step 7; all ranks wait for each other",
    ),
    wait_for_the_operator_is_no_stall=({"pods": [worker(0), worker(1, stall=SCRIPT, finding=FINDING)]}, None),
    finding_that_stops_nobody_does_not_hide_a_stall=(
        {"pods": [worker(0), worker(1, stall=SCRIPT, finding=replace(FINDING, is_waiting=False))]},
        "no step for 30 s after step 7",
    ),
    stall_of_an_earlier_start_is_ignored=({"pods": [worker(0), worker(1, stall=SCRIPT, incarnation=0)]}, None),
    short_pause_is_no_stall=({"pods": [worker(0), worker(1, pause=SCRIPT)]}, None),
    wait_for_a_silent_pod_is_no_stall=({"pods": [worker(0, stall=WAITING, waiting=True), silent(1)]}, None),
    blocked_pods_wait_for_each_other=(
        {"pods": [blocked(0, pause=SCRIPT), blocked(1)]},
        "no step for 30 s after step 7; all ranks wait for each other",
    ),
    different_collectives_are_both_named=(
        {"pods": [calling(0, CALL), calling(1, OTHER_CALL)]},
        "the ranks have called different collectives after step 7: rank 0 is in gloo:barrier at an unknown line, but "
        "rank 1 is in gloo:all_reduce of 8 elements at an unknown line",
    ),
    cut_link_names_both_pods=(
        {"pods": [probing(0, 1), probing(1, 0)]},
        "the network drops the packets from pod mnist-0 (node node-0) to pod mnist-1 (node node-1); no step for 30 s "
        "after step 7",
    ),
    further_cut_links_are_counted=(
        {"pods": [probing(0, 1, 2), worker(1), worker(2)]},
        "the network drops the packets from pod mnist-0 (node node-0) to pod mnist-1 (node node-1), and between 1 more "
        "pair of pods; no step for 30 s after step 7",
    ),
    failed_rendezvous_blames_the_network=(
        {"pods": pair(CONNECTING, CONNECTING)},
        "the ranks cannot connect to each other, and mnist-0 has been in its rendezvous phase for 30 s: the network "
        "between the workers is dropping packets",
    ),
)
def test_description_of_a_stall(changes, expected):
    found = hangs.find_stall(observe(**changes))
    assert (found and found.message) == expected


@table(
    pause_of_a_script_has_its_line=({"stall": replace(SCRIPT, location="a.py:1")}, ("a.py:1", False, False)),
    unknown_line_is_left_out=({"stall": SCRIPT}, (None, False, False)),
    wait_in_a_collective_is_no_pause=({"stall": replace(IN_CALL, location="a.py:1")}, (None, False, False)),
    rank_that_misses_a_collective_has_its_line=(
        {"stall": replace(IN_CALL, location="a.py:1", is_absent=True)},
        ("a.py:1", False, False),
    ),
    slow_task_is_told_how_to_allow_more_time=({"stall": PAUSED}, (None, True, True)),
    hung_task_is_only_pointed_to_its_stacks=({"stall": HUNG}, (None, True, False)),
)
def test_location_and_advice_of_a_hang(changes, expected):
    hang = hangs.find_hang(observe(worker(0, **changes)))
    assert (hang.pause_location, "the stacks" in hang.message, HANG_TIMEOUT_HINT in hang.message) == expected


@table(
    stall_gives_its_own_duration=({}, 30),
    longer_pause_is_preferred=({"pause_diagnostics": PauseDiagnostics(seconds=50)}, 50),
    open_stall_counts_from_its_start=(
        {"activity": Activity(seconds=100, stalls=(Interval(start=1, end=2), Interval(start=40)))},
        60,
    ),
    ended_stall_is_not_counted=({"activity": Activity(seconds=100, stalls=(Interval(start=40, end=50),))}, 30),
)
def test_duration_of_a_hang(changes, expected):
    assert hangs.find_hang(observe(worker(0, stall=HUNG, **changes))).age_seconds == expected


@table(
    hang_before_the_first_step_has_none=({"step": 0}, (None, False)),
    hang_after_a_step_has_that_step=({"step": 1}, (1, True)),
)
def test_step_of_a_hang(changes, expected):
    hang = hangs.find_hang(observe(worker(0, stall=replace(HUNG, **changes))))
    assert (hang.step, hang.is_step_exact) == expected


TIMEOUT = failed("Timed out", FailureClass.NETWORK)
RESET = failed("Connection reset", FailureClass.NETWORK)
OUTSIDE = replace(SCRIPT, seconds=5)
HANG, TIMED, UNCHANGED = (FailureClass.HANG, 0), (FailureClass.NETWORK, 30), (FailureClass.NETWORK, 0)


@table(
    timeout_becomes_a_hang_of_the_absent_rank=({}, HANG),
    reset_stays_a_network_error=({"failure": RESET}, TIMED),
    unreported_failure_stays_as_it_is=({"failure": None}, UNCHANGED),
    timeout_after_a_rank_has_ended_is_no_hang=({"failure": replace(TIMEOUT, ended_rank=1)}, TIMED),
    timeout_after_a_worker_has_finished_is_no_hang=({"finished": (2,)}, TIMED),
    reset_during_a_long_stall_becomes_a_hang=({"failure": RESET, "peer": worker(1, stall=PAUSED)}, HANG),
    pause_of_an_earlier_start_is_not_blamed=({"peer": worker(1, pause=OUTSIDE, incarnation=0)}, TIMED),
    peer_that_has_failed_is_not_blamed=({"peer": worker(1, pause=OUTSIDE, failure=replace(RESET, rank=1))}, TIMED),
    peer_in_a_collective_is_not_blamed=({"peer": worker(1, pause=replace(IN_CALL, rank=1, step=6))}, TIMED),
    peer_that_misses_the_collective_is_blamed=(
        {"peer": worker(1, pause=replace(IN_CALL, rank=1, is_absent=True))},
        HANG,
    ),
    timeout_of_the_program_stays_its_error=({"failure": failed("read timed out")}, (FailureClass.CODE, 30)),
    other_error_stays_as_it_is=({"failure": failed("bad")}, (FailureClass.CODE, 0)),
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
    deadlock_is_explained_by_them=({"cause": cause(FailureClass.HANG), "pause_diagnostics": BLOCKED}, True),
    hung_rank_is_not=({"cause": cause(FailureClass.HANG), "stall": HUNG}, False),
    undiagnosed_hang_is_not=({"cause": cause(FailureClass.HANG)}, False),
    reset_at_an_unknown_step_is_not=({"cause": cause(FailureClass.NETWORK)}, False),
    reset_before_the_last_common_step_is=({"cause": cause(FailureClass.NETWORK, step=6)}, True),
    reset_at_the_last_common_step_is=({"cause": cause(FailureClass.NETWORK, step=7)}, True),
    reset_after_a_further_step_is_not=({"cause": cause(FailureClass.NETWORK, step=8)}, False),
    error_of_the_program_is_not=({"cause": cause(FailureClass.CODE, step=7)}, False),
)
def test_failure_that_follows_from_uneven_steps(changes, expected):
    values = dict(changes)
    error = values.pop("cause")
    assert bool(uneven_steps.explain(observe(worker(0, instrumentation=UNEVEN, **values)), error)) is expected
