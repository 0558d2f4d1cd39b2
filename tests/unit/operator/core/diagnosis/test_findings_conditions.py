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
    nan_of_one_rank_blames_its_pod=(
        {},
        {"suspects": ("uid-1",), "rank": 1, "pod": "mnist-1", "is_ambiguous": False, "seconds_ago": 0},
    ),
    unknown_rank_blames_nobody=({"ranks": (9,)}, {"suspects": (), "rank": None, "pod": ""}),
    uncertain_rank_still_blames_its_pod=(
        {"is_ambiguous": True},
        {"suspects": ("uid-1",), "rank": None, "pod": "mnist-1", "is_ambiguous": False},
    ),
    two_ranks_blame_both_and_name_the_first=(
        {"ranks": (0, 1)},
        {"suspects": ALL[:2], "rank": 0, "pod": "mnist-0", "is_ambiguous": False},
    ),
    either_of_two_ranks_names_no_pod=(
        {"ranks": (0, 1), "is_ambiguous": True},
        {"suspects": ALL[:2], "pod": "", "is_ambiguous": True},
    ),
    either_of_two_ranks_on_one_node_blames_the_node=(
        {"ranks": (0, 1), "is_ambiguous": True, "nodes": ONE_NODE},
        {"suspects": ALL[:2], "is_ambiguous": False},
    ),
    either_of_two_ranks_on_unknown_nodes_stays_open=(
        {"ranks": (0, 1), "is_ambiguous": True, "nodes": (None,) * 3},
        {"is_ambiguous": True},
    ),
    nan_of_all_ranks_blames_nobody=({"ranks": (0, 1, 2)}, {"suspects": ()}),
    nan_on_a_single_node_blames_all_its_pods=({"ranks": (), "nodes": ONE_NODE}, {"suspects": ALL}),
    nan_on_unknown_nodes_blames_nobody=({"ranks": (), "nodes": (None,) * 3}, {"suspects": ()}),
    harmless_nan_blames_nobody=(
        {"ranks": (), "nodes": ONE_NODE, "may_be_harmless": True},
        {"suspects": (), "may_be_harmless": True},
    ),
    replicas_without_an_outlier_blame_nobody=(
        {"ranks": (), "nodes": ONE_NODE, "failure_class": DIFFERENT},
        {"suspects": ()},
    ),
    replicas_with_an_outlier_on_one_node_blame_all_its_pods=(
        {"ranks": (9,), "nodes": ONE_NODE, "failure_class": DIFFERENT},
        {"suspects": ALL},
    ),
    rule_makes_a_harmless_nan_a_failure=(
        {"may_be_harmless": True, "job": {"rules": rule(NAN)}},
        {"may_be_harmless": False, "symptom": None},
    ),
    # The first steps
    nan_in_the_first_steps_is_the_programs=({"step": 8}, {"suspects": ()}),
    nan_after_the_first_steps_blames_the_pod=({"step": 9}, {"suspects": ("uid-1",)}),
    early_difference_of_replicas_blames_the_pod=({"step": 1, "failure_class": DIFFERENT}, {"suspects": ("uid-1",)}),
    early_nan_of_a_task_blames_the_pod=({"step": 1, "job": {"runs_task": True}}, {"suspects": ("uid-1",)}),
    early_nan_under_a_rule_blames_the_pod=({"step": 1, "job": {"rules": rule(NAN)}}, {"suspects": ("uid-1",)}),
    early_nan_after_a_crash_is_the_programs=(
        {"step": 1, "job": {"occurrences": (occurrence(step=50),)}},
        {"suspects": ()},
    ),
    early_nan_after_a_later_one_blames_the_pod=(
        {"step": 1, "job": {"occurrences": (occurrence(NAN, step=50),)}},
        {"suspects": ("uid-1",)},
    ),
    # The age
    nan_without_a_check_is_dated_now=({"job": {"steps_per_second": 2.0}}, {"seconds_ago": 0}),
    nan_is_dated_back_by_two_steps=({"verified_step": 40, "job": {"steps_per_second": 4.0}}, {"seconds_ago": 0.5}),
    check_beyond_the_nan_dates_it_now=({"verified_step": 60, "job": {"steps_per_second": 2.0}}, {"seconds_ago": 0}),
    harmless_nan_is_dated_from_the_last_check=(
        {"verified_step": 40, "may_be_harmless": True, "job": {"steps_per_second": 2.0}},
        {"seconds_ago": 5},
    ),
    difference_is_dated_from_the_last_check=(
        {"verified_step": 20, "failure_class": DIFFERENT, "job": {"steps_per_second": 2.0}},
        {"seconds_ago": 15},
    ),
    # A loss that had been rising
    difference_after_a_rising_loss_is_acted_on=(
        {"follows_rising_loss": True, "failure_class": DIFFERENT},
        {"step": 50},
    ),
    second_nan_after_a_rising_loss_is_acted_on=(
        {"follows_rising_loss": True, "job": {"occurrences": (occurrence(NAN),)}},
        {"step": 50},
    ),
)
def test_failure_of_damaged_state(changes, expected):
    found = findings.find_failure(damaged(**changes), NOW)
    assert {name: getattr(found, name) for name in expected} == expected


HARMLESS = Tolerance(failure_class=NAN, message="harmless", location=HARMLESS_LOCATION)


@table(
    rank_pod_and_node_are_named=({}, "rank 1 on mnist-1 (node b): NaN"),
    uncertain_rank_is_not_named=({"is_ambiguous": True}, "NaN"),
    rule_leaves_no_reason_for_inaction=(
        {"job": {"checks": UNSAFE, "rules": rule(NAN)}},
        "rank 1 on mnist-1 (node b): NaN",
    ),
    tolerated_harmless_nan_does_not_excuse_a_real_one=({"ranks": (), "job": {"tolerances": (HARMLESS,)}}, "NaN"),
    tolerated_harmless_nan_says_why=(
        {"ranks": (), "may_be_harmless": True, "job": {"tolerances": (HARMLESS,)}},
        "NaN; harmless",
    ),
    general_tolerance_covers_a_harmless_nan=(
        {"ranks": (), "may_be_harmless": True, "job": {"tolerances": (Tolerance(failure_class=NAN, message="all"),)}},
        "NaN; all",
    ),
)
def test_description_of_damage(changes, expected):
    observed = damaged(**changes)
    assert findings.describe_damage(observed, observed.job.status, findings.find_reported_damage(observed)) == expected


@table(
    job_that_only_warns_continues=({}, ["uid-0"]),
    job_that_restarts_keeps_them_waiting=({"warn_only": False}, []),
    ranks_of_an_earlier_start_stay=({"incarnation": 2}, []),
    ranks_that_do_not_wait_need_nothing=({"pods": [worker(0, finding=replace(FINDING, is_waiting=False))]}, []),
)
def test_waiting_ranks_are_released(changes, expected):
    observed = observe(
        worker(0, finding=FINDING), worker(1, state=AgentState.FINISHED), **{"warn_only": True} | changes
    )
    assert [each.pod_uid for each in findings.release_ranks(observed)] == expected


def test_finding_of_an_earlier_start_is_ignored():
    assert findings.find_reported_damage(observe(worker(0, finding=FINDING), incarnation=2)) is None


@table(
    step_of_the_pause_is_recorded=({"step": 10, "progress": None}, 10),
    later_reported_step_is_preferred=({"step": 10, "progress": Progress(step=12)}, 12),
    pause_before_any_step_is_at_step_0=({"step": None, "progress": None}, 0),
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
    pause_of_a_script_is_restarted_once=({}, Symptom.PAUSE),
    job_that_only_warns_keeps_waiting=({"warn_only": True}, "nothing"),
    job_that_recovers_from_hangs_restarts=({"recovers_from_hangs": True}, None),
    rule_for_hangs_restarts=({"rules": rule(HANG)}, None),
    job_with_a_finished_worker_keeps_waiting=({"finished": (1,)}, "nothing"),
    script_without_a_snapshot_keeps_waiting=({"pods": paused(has_snapshot=False)}, "nothing"),
    task_needs_no_snapshot=({"pods": paused(has_snapshot=False), "runs_task": True}, Symptom.PAUSE),
    pause_is_kept_if_a_restart_is_unsafe=({"checks": UNSAFE, "runs_task": True}, "nothing"),
    hang_of_a_script_is_kept_if_a_restart_is_unsafe=({"checks": UNSAFE, "pods": paused(UNLOCATED)}, "nothing"),
    hang_of_a_task_restarts_even_if_unsafe=({"checks": UNSAFE, "pods": paused(UNLOCATED), "runs_task": True}, None),
    hang_within_a_recovery_restarts_even_if_unsafe=(
        {"checks": UNSAFE, "pods": paused(UNLOCATED), "last_recovery": recovery()},
        None,
    ),
    hang_after_a_new_step_is_kept_if_unsafe=(
        {"checks": UNSAFE, "pods": paused(UNLOCATED, step=10), "last_recovery": recovery()},
        "nothing",
    ),
    tolerated_pause_may_last_half_an_hour=(ALLOWED | {"now": 1799}, "nothing"),
    tolerated_pause_is_a_hang_after_half_an_hour=(ALLOWED | {"now": 1800}, Symptom.LONG_PAUSE),
    pause_that_has_never_ended_is_a_hang=(ALLOWED | {"now": 1900, "progress": Progress(step=10)}, Symptom.LONG_PAUSE),
    pause_that_has_ended_once_may_last=(ALLOWED | {"now": 1900, "progress": Progress(step=11)}, "nothing"),
)
def test_symptom_of_a_hang(changes, expected):
    values = dict(changes)
    now = later(values.pop("now", 0))
    found = findings.find_failure(observe(*paused(), instrumentation=LOOP, **values), now)
    assert (found.symptom if found else "nothing") == expected


EARLY = replace(PAUSE, severity=Severity.WARNING)


@table(
    early_warning_announces_it=({}, "; if this turns out to be a hang"),
    unsafe_restart_is_ruled_out=({"checks": UNSAFE}, "; the program will not be restarted"),
    due_restart_needs_no_announcement=({"pods": paused()}, ""),
    script_without_a_snapshot_gets_none=({"pods": paused(EARLY, has_snapshot=False)}, ""),
    tolerated_pause_gets_none=(ALLOWED, ""),
    tolerated_nan_does_not_prevent_it=({"tolerances": (HARMLESS,)}, "; if this turns out to be a hang"),
    job_with_a_finished_worker_gets_none=({"finished": (1,)}, ""),
    job_with_a_rule_gets_none=({"rules": rule(HANG)}, ""),
    job_that_only_warns_gets_none=({"warn_only": True}, ""),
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
    slow_pod_is_moved=({}, MOVED),
    job_with_a_finished_worker_keeps_it=({"finished": (2,)}, None),
    brief_slowness_is_ignored=({"pods": slow(is_persistent=False)}, None),
    unknown_rank_is_ignored=({"pods": slow(rank=9)}, None),
    job_that_only_warns_keeps_it=({"warn_only": True}, None),
    script_that_cannot_resume_keeps_it=({"instrumentation": None, "claim": ClaimSpec(name="a")}, None),
    job_that_avoids_no_nodes_keeps_it=({"avoid_unhealthy_nodes": False}, None),
    tolerated_slowness_may_grow_by_half=(
        {"tolerances": (Tolerance(failure_class=SLOW, message="", factor=2.0),)},
        None,
    ),
    tolerated_slowness_may_grow_a_little=(
        {"tolerances": (Tolerance(failure_class=SLOW, message="", factor=2.5),)},
        None,
    ),
    much_worse_slowness_moves_it_again=(
        {"tolerances": (Tolerance(failure_class=SLOW, message="", factor=1.9),)},
        MOVED,
    ),
    move_is_requested_only_once=({"replacement": REQUEST}, None),
    change_to_warnings_calls_the_move_off=({"replacement": REQUEST, "warn_only": True}, CALLED_OFF),
    recovered_rank_calls_the_move_off=({"replacement": REQUEST, "pods": slow(is_balanced=True)}, CALLED_OFF),
    move_for_another_fault_goes_on=(
        {"replacement": replace(REQUEST, failure_class=NAN), "pods": slow(is_balanced=True)},
        None,
    ),
    move_that_has_begun_goes_on=(
        {"replacement": REQUEST, "pods": [slow(is_balanced=True)[0], worker(1, deleting=True)]},
        None,
    ),
)
def test_response_to_a_straggler(changes, expected):
    decision = findings.respond_to_straggler(observe(*slow(), **PROTECTED | changes), NOW)
    assert (decision and decision.reason.rpartition("; ")[2]) == expected


def test_rule_fails_a_job_with_a_straggler():
    found = findings.respond_to_straggler(observe(*slow(), rules=rule(SLOW, RuleAction.FAIL)), NOW)
    assert (found.failure_class, found.rank) == (SLOW, 1)


@table(
    pod_that_moves_needs_no_reason=({}, ""),
    setting_that_keeps_it_is_named=(
        {"avoid_unhealthy_nodes": False},
        "; the worker is not moved, because spec.recovery.avoidUnhealthyNodes is false",
    ),
)
def test_reason_for_keeping_a_straggler(changes, expected):
    observed = observe(*slow(), **PROTECTED | changes)
    assert findings.explain_inaction(observed, observed.job.status, SLOW) == expected
    assert findings.explain_inaction(observed, observed.job.status, NAN) == ""


HOLDER, HANGING = worker(0, has_snapshot=True, incarnation=2), worker(1, is_volume_hanging=True, incarnation=2)
BLOCKING = worker(1, is_volume_hanging=True)
MOUNT = JobWarning(type=WarningType.VOLUME, reason="MountNotResponding", message="", since=NOW)


@table(
    pod_is_replaced_after_two_minutes=({}, True),
    pod_is_kept_for_two_minutes=({"seconds": 119}, False),
    pod_is_kept_while_a_worker_is_missing=({"workers": 3}, False),
    pod_is_kept_while_its_peer_is_not_ready=({"pods": [replace(HOLDER, ip=None), HANGING]}, False),
    exited_pod_needs_no_replacement=({"pods": [HOLDER, replace(HANGING, exit=exited(0))]}, False),
    disconnected_pod_is_not_judged=({"pods": [HOLDER, worker(1, is_volume_hanging=True, connected=False)]}, False),
    pod_is_kept_if_its_peer_has_no_snapshot=({"pods": [worker(0, incarnation=2), HANGING]}, False),
    pod_that_does_not_block_a_restart_is_kept=({"pods": [worker(0), HANGING]}, False),
    pod_that_blocks_a_restart_is_replaced=({"pods": [worker(0), BLOCKING]}, True),
    pod_with_the_only_snapshot_is_kept=(
        {"pods": [worker(0), worker(1, is_volume_hanging=True, has_snapshot=True)]},
        False,
    ),
    pod_is_kept_during_another_replacement=({"replacement": replace(REQUEST, failure_class=NAN)}, False),
    slow_saves_extend_the_wait=({"checkpoint": replace(make_checkpoint(1), seconds=10.0), "seconds": 139}, False),
    pod_is_replaced_after_the_extended_wait=(
        {"checkpoint": replace(make_checkpoint(1), seconds=10.0), "seconds": 140},
        True,
    ),
    wait_ends_after_ten_minutes=({"checkpoint": replace(make_checkpoint(1), seconds=999.0), "seconds": 600}, True),
    very_slow_saves_get_ten_minutes=({"checkpoint": replace(make_checkpoint(1), seconds=999.0), "seconds": 599}, False),
    earlier_crash_does_not_extend_the_wait=({"last_recovery": recovery()}, True),
    second_hung_mount_gets_ten_minutes=({"last_recovery": recovery(FailureClass.STORAGE), "seconds": 599}, False),
    second_hung_mount_is_replaced_after_ten_minutes=(
        {"last_recovery": recovery(FailureClass.STORAGE), "seconds": 600},
        True,
    ),
)
def test_hung_mount_is_replaced(changes, expected):
    values = dict(changes)
    now = later(values.pop("seconds", 120))
    found = volume_hang.find_hung_mount(observe(HOLDER, HANGING, incarnation=2, warnings=(MOUNT,), **values), now)
    assert (
        found is not None and found.message.startswith("the volume does not respond in pod mnist-1 on node node-1")
    ) is expected


@table(
    error_is_blamed_on_the_volume=({"failure_class": FailureClass.CODE}, True),
    lack_of_memory_is_not=({"failure_class": FailureClass.OOM}, False),
    hung_mount_is_a_fault_of_its_own=({"symptom": Symptom.HUNG_MOUNT}, False),
)
def test_hung_volume_may_cause_a_timeout(changes, expected):
    assert volume_hang.may_have_caused(observe(HOLDER, HANGING), cause(**changes)) is expected


@table(
    claim_and_pod_are_named=({}, "claim a has not responded for over 10 s in pod mnist-1. No checkpoint"),
    local_run_names_the_directory=({"is_local": True}, "the output directory has not"),
    blocked_restart_is_mentioned=({"pods": [HOLDER, BLOCKING]}, "mnist-1. The restart waits"),
    only_pod_is_not_named=({"pods": [HANGING], "members": (1,)}, "over 10 s. No checkpoint"),
    further_pods_are_counted=(
        {"pods": [HOLDER, HANGING, worker(2, is_volume_hanging=True)], "workers": 3},
        "in pod mnist-1 and 1 more. ",
    ),
    warning_stays_until_the_agent_reports=({"pods": [HOLDER, worker(1, agent=None, running_seconds=5.0)]}, "old"),
    responding_volume_clears_the_warning=({"pods": [HOLDER, worker(1, running_seconds=5.0)]}, None),
    pod_that_has_not_started_clears_the_warning=({"pods": [HOLDER, worker(1, agent=None)]}, None),
    exited_pod_clears_the_warning=(
        {"pods": [HOLDER, worker(1, agent=None, running_seconds=5.0, exit=exited(0), incarnation=2)]},
        None,
    ),
)
def test_warning_of_a_hung_volume(changes, expected):
    usual = {"incarnation": 2, "warnings": (replace(MOUNT, message="old"),), "claim": ClaimSpec(name="a")}
    observed = observe(HOLDER, HANGING, **usual | changes)
    warnings = volume_hang.update_warning(observed, observed.job.status, NOW).warnings
    assert warnings == () if expected is None else expected in warnings[0].message
