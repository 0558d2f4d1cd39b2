"""Tests the conditions under which a source of state has failed, and a job goes back to an earlier one."""

from dataclasses import replace
from datetime import timedelta

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import (
    Progress,
    RecoveryMode,
    RecoveryReport,
    Restore,
    Training,
)
from disttrain_contract.rollback import IncompleteState, Repetition, Rollback
from disttrain_contract.stall import (
    Phase,
    Stall,
)
from disttrain_operator.core.conditions import ConditionType, JobWarning, WarningType
from disttrain_operator.core.diagnosis import (
    attempt,
    first_step,
    restart_safety,
    rollback,
    source,
)
from disttrain_operator.core.diagnosis.source import Source, SourceFault
from disttrain_operator.core.model import (
    SnapshotUse,
    Symptom,
    Tolerance,
    TorchrunFallback,
)
from support.decisions import LOOP, cause, observe, occurrence, recovery, table, worker
from support.snapshots import NOW, later, running

MEMORY, CHECKPOINT = RecoveryMode.MEMORY, RecoveryMode.CHECKPOINT
EXPECTED, RETRIED = SnapshotUse.EXPECTED, SnapshotUse.RETRIED
FROM_MEMORY, FROM_VOLUME = Restore(step=10, source="memory"), Restore(step=10, source="volume")
ENDED = recovery(recover_seconds=1.0)
LOADED = recovery(method=CHECKPOINT.value, restored_step=10)
PAUSE = Stall(step=10, phase=Phase.BETWEEN_STEPS, seconds=30, observed=True, location="a.py:1")
DEADLOCK = replace(PAUSE, in_collective=True)
ALLOWED = (Tolerance(failure_class=FailureClass.HANG, message=""),)
GIVEN_UP = TorchrunFallback(incarnation=2, step=10, cause="last: bad")
STATE = IncompleteState(call="0", step=1000, first_step=900, cause="a hook")
ROLLBACK = Rollback(call="0", step=1000, first_step=900, cause="a hook", incarnation=1)
REPETITION = Repetition(call="0", attempt="a", step=1, last_step=2, size=1.0, description="")


def recovering(*pods, **values):
    """Return a job of one worker that recovers from a failure."""
    observed = observe(*pods or [worker(0)], **{"last_recovery": recovery(), "instrumentation": LOOP} | values)
    return observed, observed.job.status


def first(**values):
    return [worker(0, **values)]


@table(
    recovery_waits_for_its_first_step=({}, (CHECKPOINT, True)),
    completed_recovery_waits_for_nothing=({"last_recovery": ENDED}, (None, False)),
    finished_worker_ends_the_wait=({"finished": (1,)}, (None, False)),
    recovery_goes_on_while_the_agent_is_away=({"pods": first(agent=None)}, (CHECKPOINT, True)),
    resized_job_is_trusted_after_an_operator_restart=(
        {"pods": first(agent=None), "last_recovery": None, "snapshot_use": EXPECTED},
        (None, False),
    ),
    resized_job_that_is_still_starting_is_watched=(
        {"pods": first(agent=None), "last_recovery": None, "snapshot_use": EXPECTED, "is_running": False},
        (MEMORY, False),
    ),
    resize_from_a_snapshot_is_watched=({"last_recovery": ENDED, "snapshot_use": EXPECTED}, (MEMORY, False)),
    dropped_snapshot_is_not_watched=({"last_recovery": ENDED, "snapshot_use": SnapshotUse.REJECTED}, (None, False)),
    steps_of_an_earlier_call_do_not_count=(
        {"pods": first(restore=replace(FROM_MEMORY, is_earlier_call=True), step=20)},
        (CHECKPOINT, True),
    ),
    restored_step_is_not_a_new_one=({"pods": first(restore=FROM_MEMORY, step=10)}, (MEMORY, True)),
    step_before_the_restore_is_not_a_new_one=({"pods": first(restore=FROM_MEMORY, step=9)}, (MEMORY, True)),
    first_new_step_completes_the_recovery=({"pods": first(restore=FROM_MEMORY, step=11)}, (None, False)),
    passed_checks_complete_the_recovery=(
        {"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=10))},
        (None, False),
    ),
    checks_of_an_older_state_do_not_count=(
        {"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=3))},
        (MEMORY, True),
    ),
    checks_of_a_newer_state_do_not_count=(
        {"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=30))},
        (MEMORY, True),
    ),
)
def test_pending_method(changes, expected):
    job = recovering(**changes)
    assert (attempt.find_pending_method(*job), attempt.has_open_method(*job)) == expected


@table(
    snapshot_counts_as_memory=({"restore": FROM_MEMORY}, MEMORY),
    volume_counts_as_a_checkpoint=({"restore": FROM_VOLUME}, CHECKPOINT),
    no_restore_counts_as_a_checkpoint=({}, CHECKPOINT),
    silent_agent_counts_as_a_checkpoint=({"agent": None}, CHECKPOINT),
)
def test_restored_method(changes, expected):
    assert attempt.find_restored_method(observe(worker(0, **changes))) is expected


UNREADABLE = cause(FailureClass.RECOVERY)
LENIENT = {"last_recovery": LOADED, "allows_incomplete": True}


@table(
    unreadable_checkpoint_is_retried_for_free=({"cause": UNREADABLE, "incarnation": 4}, CHECKPOINT),
    fifth_unreadable_checkpoint_counts_as_a_failure=({"cause": UNREADABLE, "incarnation": 5}, None),
    unreadable_snapshot_is_always_blamed=({"cause": UNREADABLE, "incarnation": 9, "snapshot_use": EXPECTED}, MEMORY),
    unreadable_state_that_began_the_recovery_counts=(
        {"cause": UNREADABLE, "last_recovery": recovery(FailureClass.RECOVERY)},
        None,
    ),
    error_after_a_load_is_blamed_on_our_additions=(LENIENT, CHECKPOINT),
    additions_are_blamed_without_a_report_too=(LENIENT | {"pods": first(agent=None)}, CHECKPOINT),
    lack_of_memory_is_not_the_checkpoints_fault=(LENIENT | {"cause": cause(FailureClass.OOM)}, None),
    plain_script_has_no_additions_to_blame=(LENIENT | {"instrumentation": None}, None),
    start_from_step_0_has_no_additions_to_blame=(LENIENT | {"last_recovery": replace(LOADED, restored_step=0)}, None),
    error_before_the_load_is_the_programs=(LENIENT | {"last_recovery": replace(LOADED, method=None)}, None),
    hang_after_a_restore_is_blamed_on_the_snapshot=(
        {"snapshot_use": EXPECTED, "cause": cause(FailureClass.HANG)},
        MEMORY,
    ),
    cut_link_is_not_the_snapshots_fault=(
        {"snapshot_use": EXPECTED, "cause": cause(FailureClass.HANG, symptom=Symptom.CUT_LINK)},
        None,
    ),
    storage_error_is_not_the_snapshots_fault=({"snapshot_use": EXPECTED, "cause": cause(FailureClass.STORAGE)}, None),
    error_in_the_second_set_up_is_the_programs=({"snapshot_use": RETRIED, "pods": first(agent=None)}, None),
)
def test_failed_method(changes, expected):
    values = dict(changes)
    error = values.pop("cause", cause())
    assert attempt.find_failed_method(*recovering(**values), error) is expected


@table(
    error_of_a_loop_may_come_from_its_position=({}, SourceFault.FAILS_TO_LOAD),
    error_outside_a_recovery_only_means_no_step=({"last_recovery": None}, SourceFault.NO_STEP),
    error_of_a_plain_script_only_means_no_step=({"instrumentation": None}, SourceFault.NO_STEP),
    error_of_a_trainer_only_means_no_step=(
        {"instrumentation": replace(LOOP, integration="Trainer")},
        SourceFault.NO_STEP,
    ),
    lack_of_memory_only_means_no_step=({"cause": cause(FailureClass.OOM)}, SourceFault.NO_STEP),
    unreadable_state_outside_a_recovery_is_a_suspect=({"cause": UNREADABLE, "method": None}, SourceFault.POSSIBLE),
    ordinary_error_says_nothing_about_the_state=({"method": None}, SourceFault.NONE),
)
def test_fault_of_the_source(changes, expected):
    values = dict(changes)
    error, method = values.pop("cause", cause()), values.pop("method", MEMORY)
    assert source.classify_fault(recovering(**values)[1], error, method, has_returned=False) is expected


@table(
    same_state_reopens_the_recovery=({"restore": FROM_MEMORY}, None),
    state_from_the_volume_leaves_it_complete=({"restore": FROM_VOLUME}, 1.0),
    state_of_another_step_leaves_it_complete=({"restore": replace(FROM_MEMORY, step=5)}, 1.0),
    no_restore_leaves_it_complete=({}, 1.0),
    silent_agent_leaves_it_complete=({"agent": None}, 1.0),
)
def test_differing_steps_reopen_only_their_own_recovery(changes, expected):
    job = recovering(worker(0, **changes), last_recovery=replace(ENDED, source="memory", restored_step=10))
    status = source.record_findings(*job, cause(repetition=REPETITION), Source.MEMORY)
    assert (status.repetition, status.last_recovery.recover_seconds) == (REPETITION, expected)


@table(
    failed_load_gives_up_an_exact_recovery=(
        {"fault": SourceFault.FAILS_TO_LOAD, "source": Source.INCOMPLETE},
        "an exact recovery is given up",
    ),
    lost_position_is_named=(
        {"fault": SourceFault.LOST_POSITION, "source": Source.INCOMPLETE},
        "the exact position is given up",
    ),
    incomplete_state_says_that_training_goes_back=(
        {"fault": SourceFault.INCOMPLETE, "source": Source.EARLIER},
        "training goes back",
    ),
    differing_steps_need_no_origin=({"fault": SourceFault.STEPS_DIFFER, "source": Source.MEMORY}, "bad"),
    checkpoint_names_the_failed_rank=(
        {"fault": SourceFault.FAILS_TO_LOAD, "source": Source.CHECKPOINT},
        "rank 1 on mnist-1: bad",
    ),
)
def test_description_of_a_change(changes, expected):
    assert source.describe_change(cause(rank=1), **changes).partition(",")[0] == expected


def test_stop_names_require_exact():
    choice = source.choose_after_failure(*recovering(require_exact=True), cause(), None, SourceFault.INCOMPLETE)
    assert choice.source is Source.STOP and "requireExact" in choice.why


def restored(**values):
    return first(**{"restore": FROM_MEMORY, "is_idle": True} | values)


def warn_of_bucket(reason, since=NOW):
    return (JobWarning(type=WarningType.REMOTE_COPY, reason=reason, message="", since=since),)


NO_STEP, NOT_RESTORED = "the ranks made no new step within", "the state was not restored within 120"


@table(
    slow_restore_times_out=({}, NOT_RESTORED),
    restore_may_take_119_seconds=({"now": 119}, None),
    restore_times_out_at_120_seconds=({"now": 120}, NOT_RESTORED),
    second_set_up_may_take_any_time=({"snapshot_use": RETRIED}, None),
    stall_after_the_second_load_times_out=({"snapshot_use": RETRIED, "pods": first(stall=PAUSE)}, NOT_RESTORED),
    idle_ranks_get_two_minutes=({"pods": restored()}, f"{NO_STEP} 120 "),
    busy_ranks_get_twenty_minutes=({"pods": restored(is_idle=False)}, f"{NO_STEP} 1200 "),
    busy_ranks_of_the_second_attempt_may_go_on=({"pods": restored(is_idle=False), "snapshot_use": RETRIED}, None),
    silent_worker_counts_as_busy=({"pods": [*restored(), worker(1, agent=None)], "workers": 2}, f"{NO_STEP} 1200 "),
    first_attempt_does_not_wait_for_a_pause=({"pods": restored(stall=PAUSE)}, f"{NO_STEP} 120 "),
    second_attempt_waits_out_a_pause=({"pods": restored(stall=PAUSE), "snapshot_use": RETRIED}, f"{NO_STEP} 1200 "),
    busy_stall_is_not_a_pause=(
        {"pods": restored(stall=replace(PAUSE, busy=True)), "snapshot_use": RETRIED},
        f"{NO_STEP} 120 ",
    ),
    users_timeout_also_ends_a_pause=(
        {"pods": restored(stall=PAUSE), "snapshot_use": RETRIED, "recovery_timeout": timedelta(seconds=9)},
        f"{NO_STEP} 9 ",
    ),
    tolerated_pause_is_not_the_snapshots_fault=({"pods": restored(stall=PAUSE), "tolerances": ALLOWED}, None),
    earlier_hang_clears_the_snapshot=(
        {"pods": restored(stall=PAUSE), "occurrences": (occurrence(FailureClass.HANG),)},
        None,
    ),
    earlier_crash_does_not_excuse_a_pause=({"pods": restored(stall=PAUSE), "occurrences": (occurrence(),)}, NO_STEP),
    tolerated_pause_does_not_excuse_idle_ranks=({"pods": restored(), "tolerances": ALLOWED}, NO_STEP),
    deadlock_ends_the_attempt_despite_a_tolerated_pause=(
        {"pods": restored(stall=DEADLOCK), "tolerances": ALLOWED},
        "no step for 30 s",
    ),
    absent_rank_ends_the_attempt=({"pods": restored(stall=replace(DEADLOCK, is_absent=True))}, "no step for 30 s"),
    absent_rank_that_has_paused_before_may_go_on=(
        {"pods": restored(stall=replace(DEADLOCK, is_absent=True)), "tolerances": ALLOWED},
        None,
    ),
    slow_bucket_is_no_excuse_with_a_volume=({"warnings": warn_of_bucket("RemoteSlow", later(4990))}, NOT_RESTORED),
    job_without_a_volume_waits_for_its_bucket=(
        {"warnings": warn_of_bucket("RemoteSlow"), "is_remote_only": True},
        None,
    ),
    slow_bucket_is_no_excuse_after_the_restore=(
        {"warnings": warn_of_bucket("RemoteSlow"), "is_remote_only": True, "pods": restored()},
        NO_STEP,
    ),
    refusal_of_the_bucket_is_no_outage=({"warnings": warn_of_bucket("Denied"), "is_remote_only": True}, NOT_RESTORED),
    refusal_of_the_bucket_restarts_the_timeout=(
        {"warnings": warn_of_bucket("Denied", later(4990)), "is_remote_only": True},
        None,
    ),
    healthy_bucket_is_no_excuse=({"is_remote_only": True}, NOT_RESTORED),
)
def test_obstacle_to_a_restore_from_memory(changes, expected):
    values = {"snapshot_use": EXPECTED} | changes
    now = later(values.pop("now", 5000))
    obstacle = attempt.describe_obstacle(*recovering(**values), now)
    assert obstacle is None if expected is None else obstacle.startswith(expected)


@table(
    pause_gets_more_time=({}, True),
    first_attempt_gets_no_more_time=({"snapshot_use": EXPECTED}, False),
    known_pause_needs_no_more_time=({"tolerances": ALLOWED}, False),
    deadlock_gets_no_more_time=({"pods": restored(stall=DEADLOCK)}, False),
    pause_before_the_restore_gets_no_more_time=({"pods": first(stall=PAUSE)}, False),
    silent_agent_gets_no_more_time=({"pods": first(agent=None)}, False),
    restore_from_the_volume_gets_no_more_time=({"pods": restored(stall=PAUSE, restore=FROM_VOLUME)}, False),
)
def test_second_attempt_waits_for_a_pause(changes, expected):
    job = recovering(*restored(stall=PAUSE), **{"snapshot_use": RETRIED} | changes)
    assert attempt.is_waiting_for_pause(*job) is expected


@table(
    first_check_is_at_the_timeout=({"now": 0}, later(120)),
    due_attempt_is_checked_again_soon=({"now": 120}, later(122)),
    overdue_attempt_is_checked_again_soon=({"now": 200}, later(202)),
    checkpoint_has_no_timeout=({"now": 0, "use": None}, None),
)
def test_next_timeout_check(changes, expected):
    job = recovering(snapshot_use=changes.get("use", EXPECTED))
    assert attempt.next_timeout_check(*job, later(changes["now"])) == expected


@table(
    job_has_gone_back_once=({}, Source.EARLIER),
    job_has_gone_back_to_the_programs_own_resume=({"rollbacks": (replace(ROLLBACK, first_step=1),)}, Source.OWN_RESUME),
    later_recovery_may_go_back_anew=({"recoveries": 1}, None),
    state_trained_since_may_go_back_anew=({"rollbacks": (replace(ROLLBACK, step=999),)}, None),
    older_state_belongs_to_the_same_rollback=({"rollbacks": (replace(ROLLBACK, step=1001),)}, Source.EARLIER),
    later_start_may_go_back_anew=({"incarnation": 3}, None),
    loss_that_began_earlier_continues_the_rollback=(
        {"incarnation": 3, "rollbacks": (replace(ROLLBACK, first_step=901),)},
        Source.EARLIER,
    ),
    loss_that_began_later_may_go_back_anew=(
        {"incarnation": 3, "rollbacks": (replace(ROLLBACK, first_step=899),)},
        None,
    ),
)
def test_earlier_source(changes, expected):
    assert (
        rollback.find_earlier_source(running(**{"incarnation": 2, "rollbacks": (ROLLBACK,)} | changes), STATE)
        is expected
    )


OTHER_CALL = replace(ROLLBACK, call="1", seconds=100.0)


@table(
    job_repeats_at_most_ten_minutes=({"step_seconds": 2.0}, 700),
    step_time_of_the_ranks_is_preferred=(
        {"step_seconds": 2.0, "progress": Progress(step=1, steps_per_second=1.0)},
        700,
    ),
    reported_speed_stands_in_for_the_step_time=({"progress": Progress(step=1, steps_per_second=0.5)}, 700),
    short_training_may_start_over=({"step_seconds": 0.5}, 0),
    unknown_speed_allows_no_way_back=({}, 1000),
    calls_of_one_recovery_share_the_limit=({"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "incarnation": 4}, 750),
    old_rollback_of_another_call_is_not_counted=(
        {"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "incarnation": 5},
        700,
    ),
    rollback_of_an_earlier_recovery_is_not_counted=(
        {"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "recoveries": 1},
        700,
    ),
    used_up_limit_allows_no_way_back=({"step_seconds": 2.0, "rollbacks": (replace(OTHER_CALL, seconds=900.0),)}, 1000),
)
def test_earliest_step_of_a_rollback(changes, expected):
    values = dict(changes)
    state = replace(STATE, step_seconds=values.pop("step_seconds", 0.0))
    assert rollback.record_rollback(running(**values), state, Source.EARLIER).rollbacks[-1].earliest_step == expected


@table(
    noisy_program_stays_known=({"is_noise": True}, True), untested_difference_is_forgotten=({"is_noise": False}, False)
)
def test_rollback_forgets_a_difference_unless_it_is_noise(changes, expected):
    status = running(repetition=replace(REPETITION, **changes))
    assert bool(rollback.record_rollback(status, STATE, Source.EARLIER).repetition) is expected


@table(
    script_that_fails_twice_gets_one=({}, True),
    task_gets_none=({"runs_task": True}, False),
    single_failure_gets_none=({"without_progress": 1}, False),
    third_failure_gets_one_too=({"without_progress": 3}, True),
    script_that_resumed_by_itself_gets_none=({"pods": first(restore=replace(FROM_MEMORY, source="script"))}, False),
    unreadable_state_gets_one=({"pods": first(), "cause": UNREADABLE}, True),
    restore_of_the_previous_attempt_counts=(
        {"pods": first(), "earlier_recoveries": (recovery(), recovery(source="volume"))},
        True,
    ),
    restore_of_an_older_attempt_does_not_count=(
        {"pods": first(), "earlier_recoveries": (recovery(source="volume"), recovery())},
        False,
    ),
    crash_gets_none=({"cause": cause(FailureClass.SIGNAL)}, False),
)
def test_start_without_a_restore_may_help(changes, expected):
    values = {"without_progress": 2} | changes
    error = values.pop("cause", cause())
    assert source.may_need_unprotected_start(*recovering(*restored(), **values), error) is expected


LONG = Progress(step=1000, steps_per_second=1.0)


@table(
    new_job_may_start_over=({}, True),
    work_of_an_earlier_job_is_kept=({"inherited_step": 5}, False),
    long_training_is_kept=({"progress": LONG}, False),
    ten_minutes_may_be_repeated=({"progress": replace(LONG, step=600)}, True),
    slow_steps_are_kept=({"progress": replace(LONG, step=400, steps_per_second=0.5)}, False),
    tenth_of_a_long_plan_may_be_repeated=(
        {"progress": replace(LONG, step=400, steps_per_second=0.5, total_steps=4000)},
        True,
    ),
    old_save_of_the_script_is_not_enough=(
        {"progress": LONG, "pods": first(instrumentation=replace(LOOP, own_resume_step=500))},
        False,
    ),
    recent_save_of_the_script_is_enough=(
        {"progress": LONG, "pods": first(instrumentation=replace(LOOP, own_resume_step=501))},
        True,
    ),
)
def test_start_without_a_restore_repeats_little(changes, expected):
    assert source.repeats_little(*recovering(**changes)) is expected


@table(
    step_of_the_error_must_be_passed=({"step": 9, "last": None}, 9),
    later_step_of_the_recorded_failure_must_be_passed=({"step": 9, "last": recovery(step=12)}, 12),
    any_step_counts_if_none_is_known=({"step": None, "last": recovery()}, 0),
)
def test_start_without_a_restore_must_pass_the_failures(changes, expected):
    status = running(last_recovery=changes["last"], charges=(NOW, later(1), later(2)))
    status = source.begin_unprotected_start(status, cause(step=changes["step"]), "")
    assert (status.torchrun_fallback.step, status.torchrun_fallback.incarnation) == (expected, 2)
    assert status.charges == (later(2),)


@table(
    same_error_fails_the_job=({}, "in the same way"),
    other_error_is_named_too=({"cause": cause(message="other", step=10)}, "too: other"),
    error_after_progress_is_restarted=({"cause": cause(step=11)}, None),
    crash_is_restarted=({"cause": cause(FailureClass.SIGNAL)}, None),
    error_of_a_later_start_is_restarted=({"incarnation": 3}, None),
    long_training_without_a_save_is_not_repeated=({"progress": replace(LONG, saved_step=0)}, "no save of its own"),
    script_with_a_save_is_judged_by_its_error=({"progress": replace(LONG, saved_step=5)}, "in the same way"),
    short_training_is_judged_by_its_error=({"progress": Progress(step=1, saved_step=0)}, "in the same way"),
)
def test_failure_of_a_start_without_a_restore(changes, expected):
    values = {"incarnation": 2, "torchrun_fallback": GIVEN_UP} | changes
    error = values.pop("cause", cause())
    message = source.describe_failed_start(running(**values), error)
    assert message is None if expected is None else message.endswith(expected)


LATER_TRAINING = replace(FROM_VOLUME, training=Training(script="a", key="b", index=1))


@table(
    busy_first_start_gets_twenty_minutes=({}, 1200),
    idle_ranks_get_two_minutes=({"pods": first(is_idle=True)}, 120),
    restart_that_has_not_restored_gets_two_minutes=({"progress": LONG}, 120),
    ranks_that_may_skip_data_get_twenty_minutes=({"progress": LONG, "pods": first(restore=FROM_VOLUME)}, 1200),
    finished_worker_prevents_the_warning=({"finished": (1,)}, None),
    worker_that_has_not_started_prevents_the_warning=({"pods": first(incarnation=0)}, None),
    disconnected_worker_prevents_the_warning=({"pods": first(connected=False)}, None),
    restored_step_is_not_a_first_step=({"pods": first(restore=FROM_VOLUME, step=10)}, 1200),
    earlier_step_prevents_the_warning=({"pods": first(restore=FROM_VOLUME, step=9)}, None),
    new_step_prevents_the_warning=({"pods": first(restore=FROM_VOLUME, step=11)}, None),
    passed_checks_prevent_the_warning=({"pods": first(restore=FROM_VOLUME, recovery=RecoveryReport(step=10))}, None),
    later_training_of_an_open_recovery_is_watched=({"pods": first(restore=LATER_TRAINING)}, 1200),
    later_training_of_a_resumed_job_is_not_watched=(
        {"pods": first(restore=LATER_TRAINING), "last_recovery": ENDED},
        None,
    ),
    first_training_of_a_resumed_job_is_watched=(
        {"pods": first(restore=replace(FROM_VOLUME, training=Training(script="a", key="b"))), "last_recovery": ENDED},
        1200,
    ),
)
def test_deadline_of_the_first_step(changes, expected):
    job = recovering(**changes)
    assert first_step.next_warning(*job, NOW) == (expected and later(expected))
    if expected is not None:
        assert first_step.describe_delay(*job, later(expected - 1)) is None
        assert f"within {expected} s" in first_step.describe_delay(*job, later(expected))
        assert first_step.next_warning(*job, later(expected)) is None


NOT_CARRIED = replace(running().conditions[0], type=ConditionType.RECOVERABLE, reason="StateNotCarried")


@table(
    protected_loop_may_be_restarted=({}, None),
    script_without_restores_is_left_running=({"torchrun_fallback": GIVEN_UP}, "restoring its state has been given up"),
    obstacle_of_any_worker_is_named=(
        {
            "pods": [
                worker(0, step=1, instrumentation=LOOP),
                worker(1, instrumentation=replace(LOOP, restart_obstacle="a queue")),
            ],
            "workers": 2,
        },
        "a queue",
    ),
    state_that_would_be_lost_is_named=(
        {"pods": first(step=1, instrumentation=replace(LOOP, not_recoverable=("a",)))},
        "a recovery would lose state (see Recoverable)",
    ),
    failed_test_of_the_state_is_named=({"conditions": (NOT_CARRIED,)}, "a recovery would lose state (see Recoverable)"),
    passed_test_of_the_state_allows_a_restart=({"conditions": (replace(NOT_CARRIED, reason="Tested"),)}, None),
    task_may_be_restarted=({"conditions": (NOT_CARRIED,), "runs_task": True, "instrumentation": None}, None),
    plain_script_is_left_running=({"instrumentation": None}, "the runtime keeps no state to return to"),
    given_up_restores_are_named_first=(
        {"instrumentation": None, "torchrun_fallback": GIVEN_UP},
        "restoring its state has been given up",
    ),
)
def test_obstacle_to_a_restart(changes, expected):
    safety = restart_safety.update_restart_safety(*recovering(worker(0, step=1), **changes)).restart_safety
    assert (safety.is_safe, safety.message) == (expected is None, expected)


def test_restart_safety_is_unknown_before_a_step():
    assert restart_safety.update_restart_safety(*recovering()).restart_safety is None
