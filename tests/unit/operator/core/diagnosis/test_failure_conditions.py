"""Tests the conditions that turn the states of pods into failures, one at a time."""

from dataclasses import replace

from disttrain_contract import exits
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import (
    Phase,
    Stall,
)
from disttrain_operator.core.diagnosis import (
    failure,
    standby,
)
from disttrain_operator.core.model import (
    Rule,
    RuleAction,
    StandbyFailures,
)
from support.decisions import cause, exited, list_indices, observe, recovery, table, worker
from support.snapshots import NOW, failed, later

STALL = Stall(step=7, phase=Phase.FORWARD, seconds=30)
STOPPED = AgentState.STOPPED
ERROR = failed("own error", ago=2.0)
EVICTED = exited(137, exceeded_disk_limit=True)


@table(
    reason_of_the_kubelet_is_shown=({"exit": exited(1, reason="Error")}, (FailureClass.CODE, ": Error")),
    last_line_of_the_log_is_preferred=({"exit": exited(1, reason="Error", message="a\nb")}, (FailureClass.CODE, ": b")),
    bare_exit_shows_its_code=({"exit": exited(1)}, (FailureClass.CODE, "exit code 1")),
    exit_code_128_is_the_programs=({"exit": exited(128, message="a")}, (FailureClass.CODE, ": a")),
    exit_code_129_is_a_signal=({"exit": exited(129, message="a")}, (FailureClass.SIGNAL, ": a")),
    container_that_cannot_start_blames_the_image=(
        {"exit": exited(128, reason="StartError")},
        (FailureClass.IMAGE, ": StartError"),
    ),
    init_container_can_lack_memory=(
        {"exit": exited(137, reason="OOMKilled", init_container="i")},
        (FailureClass.OOM, ": OOMKilled"),
    ),
    signal_in_an_init_container_is_named=(
        {"exit": exited(129, message="a", init_container="i")},
        (FailureClass.SIGNAL, f"{exits.describe(129)}: a"),
    ),
    failed_init_container_shows_its_code=(
        {"exit": exited(128, init_container="i")},
        (FailureClass.CODE, "started: exit code 128"),
    ),
    init_container_cannot_report_a_user_error=(
        {"exit": exited(ExitCode.USER_ERROR, init_container="i")},
        (FailureClass.CODE, f"exit code {ExitCode.USER_ERROR:d}"),
    ),
    program_cannot_report_an_image_error=(
        {"exit": exited(ExitCode.IMAGE_ERROR, reason="Error")},
        (FailureClass.CODE, ": Error"),
    ),
    full_disk_advises_the_checkpoint_volume=({"exit": EVICTED}, (FailureClass.CODE, "to the checkpoint volume")),
    full_disk_without_a_volume_advises_fewer_checkpoints=(
        {"exit": EVICTED, "is_remote_only": True},
        (FailureClass.CODE, "fewer checkpoints"),
    ),
    eviction_for_disk_space_blames_the_node=(
        {"lost": "low on ephemeral-storage"},
        (FailureClass.NODE, "ephemeral-storage"),
    ),
    eviction_without_a_volume_advises_fewer_checkpoints=(
        {"lost": "low on ephemeral-storage", "is_remote_only": True},
        (FailureClass.NODE, "fewer checkpoints"),
    ),
    eviction_for_memory_gets_no_advice_on_disks=(
        {"lost": "low on memory", "is_remote_only": True},
        (FailureClass.NODE, "low on memory"),
    ),
)
def test_class_and_message_of_a_dead_pod(changes, expected):
    values = dict(changes)
    is_remote_only = values.pop("is_remote_only", False)
    kind, message = failure.classify_dead_pod(worker(0, **values), is_remote_only=is_remote_only)
    assert kind is expected[0] and message.endswith(expected[1])


@table(
    logged_error_is_conclusive=(
        {"exit": exited(1, message="a\nValueError")},
        {"is_inconclusive": False, "traceback": None, "exit_code": 1, "is_oom_kill": False, "is_before_trainer": False},
    ),
    exit_without_a_log_is_inconclusive=({"exit": exited(1, reason="Error")}, {"is_inconclusive": True}),
    traceback_of_the_log_is_kept=({"exit": exited(1, message='  File "a.py"')}, {"traceback": '  File "a.py"'}),
    full_volume_is_recognized=({"exit": exited(1, message="No space left")}, {"is_volume_full": True}),
    own_exit_does_not_blame_the_node=({"exit": exited(1), "node_at_fault": True}, {"node_at_fault": False}),
    start_error_precedes_the_program=({"exit": exited(128, reason="StartError")}, {"is_before_trainer": True}),
    oom_of_an_init_container_is_not_the_programs=(
        {"exit": exited(137, reason="OOMKilled", init_container="i")},
        {"exit_code": None, "is_oom_kill": False, "is_inconclusive": True, "is_before_trainer": True},
    ),
    deletion_during_an_init_container_is_no_failed_start=(
        {"exit": exited(137, init_container="i"), "deleting": True},
        {"is_before_trainer": False},
    ),
    step_of_a_killed_pod_is_approximate=({"exit": exited(143), "step": 5}, {"step": 5, "is_step_exact": False}),
    step_of_a_stopped_pod_is_exact=(
        {"exit": exited(143), "step": 5, "state": STOPPED},
        {"step": 5, "is_step_exact": True},
    ),
    stopped_pod_without_a_step_has_no_exact_one=({"exit": exited(143), "state": STOPPED}, {"is_step_exact": False}),
    error_reported_before_the_exit_is_shown=(
        {"exit": exited(1), "failure": ERROR, "exited_seconds": 5.0, "step": 5},
        {"message": "own error", "seconds_ago": 2, "step": 5},
    ),
    error_in_the_final_report_is_dated_from_the_exit=(
        {"exit": exited(1, report=worker(0, failure=ERROR, incarnation=2).report), "exited_seconds": 5.0},
        {"seconds_ago": 7},
    ),
    error_before_the_first_assignment_is_shown=(
        {"exit": exited(1), "failure": ERROR, "incarnation": 0},
        {"message": "own error"},
    ),
    error_of_an_earlier_start_is_ignored=({"exit": exited(1), "failure": ERROR, "incarnation": 1}, {"rank": None}),
    eviction_takes_precedence_over_the_error=({"exit": EVICTED, "failure": ERROR}, {"rank": None}),
)
def test_details_of_a_dead_pod(changes, expected):
    (found,) = failure.find_failures(observe(worker(0, **{"incarnation": 2} | changes), incarnation=2))
    assert {name: getattr(found, name) for name in expected} == expected


def test_failed_state_without_a_failure_is_ignored():
    assert failure.find_failures(observe(worker(0, state=AgentState.FAILED))) == ()


@table(
    same_failed_start_is_not_counted_again=({"code": 1}, 0),
    fatal_error_is_always_reported=({"code": ExitCode.USER_ERROR}, 1),
)
def test_failed_start_counts_once_unless_it_is_fatal(changes, expected):
    pod = worker(0, agent=None, exit=exited(changes["code"]))
    observed = observe(pod, is_running=False, incarnation=2, last_recovery=recovery(exit_code=changes["code"]))
    assert len(failure.find_failures(observed)) == expected


@table(
    pod_or_node_may_be_down=(
        {},
        ["no heartbeat from pod mnist-0 for 7 s: it is frozen, or node node-0 is down or unreachable"],
    ),
    node_that_is_not_ready_is_named=(
        {"not_ready_nodes": {"node-0"}},
        ["no heartbeat from pod mnist-0 for 7 s: node node-0 is not ready"],
    ),
    pod_without_a_node_is_frozen=(
        {"pods": [worker(0, connected=False, silent=7, node=None)]},
        ["no heartbeat from pod mnist-0 for 7 s: it is frozen"],
    ),
    pod_on_a_dead_node_cannot_start=(
        {"pods": [worker(0, agent=None)], "not_ready_nodes": {"node-0"}},
        ["pod mnist-0 cannot start: node node-0 is not ready"],
    ),
    short_silence_is_no_failure=({"pods": [worker(0, connected=False, silent=6)]}, []),
)
def test_message_of_a_silent_pod(changes, expected):
    observed = observe(worker(0, connected=False, silent=7), is_running=False, **changes)
    assert [each.message for each in failure.find_failures(observed)] == expected


@table(
    hardware_error_beats_an_older_error=(
        {"first": cause(seconds_ago=9), "second": cause(FailureClass.HARDWARE)},
        "second",
    ),
    older_hang_beats_an_error=(
        {"first": cause(FailureClass.HANG, stall=STALL, seconds_ago=9), "second": cause()},
        "first",
    ),
    error_beats_a_rank_that_only_waits=(
        {"first": cause(FailureClass.HANG, stall=replace(STALL, in_collective=True), seconds_ago=9), "second": cause()},
        "second",
    ),
)
def test_root_cause(changes, expected):
    assert failure.find_root_cause(tuple(changes.values())) is changes[expected]


def test_only_a_signal_is_an_external_kill():
    assert cause(FailureClass.SIGNAL, exit_code=137).is_external_kill
    assert not cause(FailureClass.OOM, exit_code=137).is_external_kill


@table(
    refused_source_in_the_bucket_is_retried=({}, RuleAction.RESTART_GROUP),
    missing_source_on_a_volume_fails_the_job=({"is_remote_only": False}, RuleAction.FAIL),
    missing_source_at_the_first_start_fails_the_job=({"first_run": None}, RuleAction.FAIL),
    failed_installation_fails_the_job=({"kind": FailureClass.PACKAGES}, RuleAction.FAIL),
    rule_that_only_warns_still_restarts_after_an_error=(
        {"kind": FailureClass.HANG, "rules": (Rule(action=RuleAction.WARN, reason=FailureClass.HANG),)},
        RuleAction.RESTART_GROUP,
    ),
)
def test_action(changes, expected):
    values = {"is_remote_only": True} | changes
    error = cause(values.pop("kind", FailureClass.SOURCE))
    assert failure.select_action(observe(**values).job, error) is expected


def test_members_that_may_be_gone_are_suspects():
    pods = worker(0), worker(1, deleting=True), worker(2, agent=None), worker(3, deleting=True, exit=exited(1))
    assert list_indices(failure.find_suspects(observe(*pods))) == [1, 2]


HOLDER, LEAVING = worker(0, has_snapshot=True), worker(1, deleting=True, state=STOPPED)


@table(
    elastic_job_goes_on_without_it=({}, [1]),
    job_at_its_minimum_waits=({"min_workers": 2}, []),
    larger_job_goes_on_without_it=({"pods": [HOLDER, LEAVING, worker(2)], "workers": 3}, [1]),
    job_without_a_ready_snapshot_waits=({"pods": [replace(HOLDER, ip=None), LEAVING]}, []),
    pod_that_is_not_deleted_stays=({"pods": [HOLDER, worker(1, state=STOPPED)]}, []),
    exited_pod_is_an_ordinary_failure=({"pods": [HOLDER, replace(LEAVING, exit=exited(143))]}, []),
)
def test_stopped_member_is_replaced_before_it_exits(changes, expected):
    observed = observe(HOLDER, LEAVING, **{"min_workers": 1} | changes)
    assert list_indices(failure.find_replaceable_terminating_members(observed)) == expected


@table(
    save_is_awaited_after_the_peer_has_exited=({"exit": exited(1)}, [0]),
    save_is_awaited_while_the_peer_is_silent=({"connected": False}, [0]),
    both_terminating_pods_are_awaited=({"deleting": True}, [0, 1]),
    nothing_is_awaited_once_a_leaving_peer_has_stopped=({"deleting": True, "state": STOPPED}, []),
    nothing_is_awaited_while_the_peer_trains=({}, []),
)
def test_last_saving_members(changes, expected):
    observed = observe(worker(0, deleting=True), worker(1, **changes))
    assert list_indices(failure.find_last_saving_members(observed)) == expected


@table(
    stopped_agent_counts=({"state": STOPPED}, True),
    lost_pod_does_not_count=({"state": STOPPED, "lost": "gone"}, False),
    deleted_pod_does_not_count=({"state": STOPPED, "deleting": True}, False),
    exit_on_sigterm_counts=({"exit": exited(143)}, True),
    kill_after_the_stop_does_not_count=({"exit": exited(137), "state": STOPPED}, False),
    other_exit_code_does_not_count=({"exit": exited(144)}, False),
    stopped_init_container_does_not_count=({"exit": exited(143, init_container="i")}, False),
)
def test_stopped_members(changes, expected):
    assert bool(failure.find_stopped_members(observe(worker(0, **changes)))) is expected


@table(
    killed_container_waits_for_the_kubelets_reason=({}, [1]),
    killed_rank_needs_no_explanation=({"rank": 1}, []),
    segfault_needs_no_explanation=({"exit_code": 139}, []),
    interrupt_needs_no_explanation=({"exit_code": 130}, []),
    known_oom_kill_needs_no_explanation=({"failure_class": FailureClass.OOM}, []),
)
def test_unexplained_kill(changes, expected):
    observed = observe(*(worker(index, outlives_trainer=True) for index in range(3)))
    error = cause(FailureClass.SIGNAL, **{"exit_code": 137} | changes)
    assert list_indices(failure.find_unexplained_kill(observed, error)) == expected


@table(
    deletion_is_named=({"deleting": True}, "pod mnist-1 was deleted"),
    loss_is_named=({"lost": "gone"}, "gone"),
    loss_takes_precedence_over_the_exit=({"lost": "gone", "exit": exited(0)}, "gone"),
    idle_exit_is_named=({"exit": exited(0)}, "pod mnist-1 exited while it was idle"),
)
def test_failure_of_a_standby(changes, expected):
    observed = observe(worker(0), worker(1, **changes), workers=1, standby=1)
    status = standby.record_failures(observed, observed.job.status, NOW)
    assert standby.describe_failures(status, NOW).endswith(f"once, which does not affect the workers: {expected}")
    assert "2 times in a row" in standby.describe_failures(standby.record_failures(observed, status, NOW), NOW)


@table(
    standby_returns_after_its_back_off=({}, later(10)),
    job_without_standbys_does_not_wait=({"standby": 0}, None),
    ended_back_off_needs_no_timer=(
        {"standby_failures": StandbyFailures(failures=2, failed_at=later(-10), cause="")},
        None,
    ),
)
def test_requeue_for_a_missing_standby(changes, expected):
    usual = {"standby": 1, "standby_failures": StandbyFailures(failures=2, failed_at=NOW, cause="")}
    observed = observe(worker(0), **usual | changes)
    assert standby.next_requeue(observed, observed.job.status, NOW) == expected
