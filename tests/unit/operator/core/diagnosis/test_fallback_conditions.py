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
    ({}, (CHECKPOINT, True)),
    ({"last_recovery": ENDED}, (None, False)),
    ({"finished": (1,)}, (None, False)),
    ({"pods": first(agent=None)}, (CHECKPOINT, True)),
    ({"pods": first(agent=None), "last_recovery": None, "snapshot_use": EXPECTED}, (None, False)),
    (
        {"pods": first(agent=None), "last_recovery": None, "snapshot_use": EXPECTED, "is_running": False},
        (MEMORY, False),
    ),
    ({"last_recovery": ENDED, "snapshot_use": EXPECTED}, (MEMORY, False)),
    ({"last_recovery": ENDED, "snapshot_use": SnapshotUse.REJECTED}, (None, False)),
    ({"pods": first(restore=replace(FROM_MEMORY, is_earlier_call=True), step=20)}, (CHECKPOINT, True)),
    ({"pods": first(restore=FROM_MEMORY, step=10)}, (MEMORY, True)),
    ({"pods": first(restore=FROM_MEMORY, step=9)}, (MEMORY, True)),
    ({"pods": first(restore=FROM_MEMORY, step=11)}, (None, False)),
    ({"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=10))}, (None, False)),
    ({"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=3))}, (MEMORY, True)),
    ({"pods": first(restore=FROM_MEMORY, recovery=RecoveryReport(step=30))}, (MEMORY, True)),
)
def test_pending_method(changes, expected):
    job = recovering(**changes)
    assert (attempt.find_pending_method(*job), attempt.has_open_method(*job)) == expected


@table(
    ({"restore": FROM_MEMORY}, MEMORY),
    ({"restore": FROM_VOLUME}, CHECKPOINT),
    ({}, CHECKPOINT),
    ({"agent": None}, CHECKPOINT),
)
def test_restored_method(changes, expected):
    assert attempt.find_restored_method(observe(worker(0, **changes))) is expected


UNREADABLE = cause(FailureClass.RECOVERY)
LENIENT = {"last_recovery": LOADED, "allows_incomplete": True}


@table(
    ({"cause": UNREADABLE, "incarnation": 4}, CHECKPOINT),
    ({"cause": UNREADABLE, "incarnation": 5}, None),
    ({"cause": UNREADABLE, "incarnation": 9, "snapshot_use": EXPECTED}, MEMORY),
    ({"cause": UNREADABLE, "last_recovery": recovery(FailureClass.RECOVERY)}, None),
    (LENIENT, CHECKPOINT),
    (LENIENT | {"pods": first(agent=None)}, CHECKPOINT),
    (LENIENT | {"cause": cause(FailureClass.OOM)}, None),
    (LENIENT | {"instrumentation": None}, None),
    (LENIENT | {"last_recovery": replace(LOADED, restored_step=0)}, None),
    (LENIENT | {"last_recovery": replace(LOADED, method=None)}, None),
    ({"snapshot_use": EXPECTED, "cause": cause(FailureClass.HANG)}, MEMORY),
    ({"snapshot_use": EXPECTED, "cause": cause(FailureClass.HANG, symptom=Symptom.CUT_LINK)}, None),
    ({"snapshot_use": EXPECTED, "cause": cause(FailureClass.STORAGE)}, None),
    ({"snapshot_use": RETRIED, "pods": first(agent=None)}, None),
)
def test_failed_method(changes, expected):
    values = dict(changes)
    error = values.pop("cause", cause())
    assert attempt.find_failed_method(*recovering(**values), error) is expected


@table(
    ({}, SourceFault.FAILS_TO_LOAD),
    ({"last_recovery": None}, SourceFault.NO_STEP),
    ({"instrumentation": None}, SourceFault.NO_STEP),
    ({"instrumentation": replace(LOOP, integration="Trainer")}, SourceFault.NO_STEP),
    ({"cause": cause(FailureClass.OOM)}, SourceFault.NO_STEP),
    ({"cause": UNREADABLE, "method": None}, SourceFault.POSSIBLE),
    ({"method": None}, SourceFault.NONE),
)
def test_fault_of_the_source(changes, expected):
    values = dict(changes)
    error, method = values.pop("cause", cause()), values.pop("method", MEMORY)
    assert source.classify_fault(recovering(**values)[1], error, method, has_returned=False) is expected


@table(
    ({"restore": FROM_MEMORY}, None),
    ({"restore": FROM_VOLUME}, 1.0),
    ({"restore": replace(FROM_MEMORY, step=5)}, 1.0),
    ({}, 1.0),
    ({"agent": None}, 1.0),
)
def test_differing_steps_reopen_only_their_own_recovery(changes, expected):
    job = recovering(worker(0, **changes), last_recovery=replace(ENDED, source="memory", restored_step=10))
    status = source.record_findings(*job, cause(repetition=REPETITION), Source.MEMORY)
    assert (status.repetition, status.last_recovery.recover_seconds) == (REPETITION, expected)


@table(
    ({"fault": SourceFault.FAILS_TO_LOAD, "source": Source.INCOMPLETE}, "an exact recovery is given up"),
    ({"fault": SourceFault.LOST_POSITION, "source": Source.INCOMPLETE}, "the exact position is given up"),
    ({"fault": SourceFault.INCOMPLETE, "source": Source.EARLIER}, "training goes back"),
    ({"fault": SourceFault.STEPS_DIFFER, "source": Source.MEMORY}, "bad"),
    ({"fault": SourceFault.FAILS_TO_LOAD, "source": Source.CHECKPOINT}, "rank 1 on mnist-1: bad"),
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
    ({}, NOT_RESTORED),
    ({"now": 119}, None),
    ({"now": 120}, NOT_RESTORED),
    ({"snapshot_use": RETRIED}, None),
    ({"snapshot_use": RETRIED, "pods": first(stall=PAUSE)}, NOT_RESTORED),
    ({"pods": restored()}, f"{NO_STEP} 120 "),
    ({"pods": restored(is_idle=False)}, f"{NO_STEP} 1200 "),
    ({"pods": restored(is_idle=False), "snapshot_use": RETRIED}, None),
    ({"pods": [*restored(), worker(1, agent=None)], "workers": 2}, f"{NO_STEP} 1200 "),
    ({"pods": restored(stall=PAUSE)}, f"{NO_STEP} 120 "),
    ({"pods": restored(stall=PAUSE), "snapshot_use": RETRIED}, f"{NO_STEP} 1200 "),
    ({"pods": restored(stall=replace(PAUSE, busy=True)), "snapshot_use": RETRIED}, f"{NO_STEP} 120 "),
    (
        {"pods": restored(stall=PAUSE), "snapshot_use": RETRIED, "recovery_timeout": timedelta(seconds=9)},
        f"{NO_STEP} 9 ",
    ),
    ({"pods": restored(stall=PAUSE), "tolerances": ALLOWED}, None),
    ({"pods": restored(stall=PAUSE), "occurrences": (occurrence(FailureClass.HANG),)}, None),
    ({"pods": restored(stall=PAUSE), "occurrences": (occurrence(),)}, NO_STEP),
    ({"pods": restored(), "tolerances": ALLOWED}, NO_STEP),
    ({"pods": restored(stall=DEADLOCK), "tolerances": ALLOWED}, "no step for 30 s"),
    ({"pods": restored(stall=replace(DEADLOCK, is_absent=True))}, "no step for 30 s"),
    ({"pods": restored(stall=replace(DEADLOCK, is_absent=True)), "tolerances": ALLOWED}, None),
    ({"warnings": warn_of_bucket("RemoteSlow", later(4990))}, NOT_RESTORED),
    ({"warnings": warn_of_bucket("RemoteSlow"), "is_remote_only": True}, None),
    ({"warnings": warn_of_bucket("RemoteSlow"), "is_remote_only": True, "pods": restored()}, NO_STEP),
    ({"warnings": warn_of_bucket("Denied"), "is_remote_only": True}, NOT_RESTORED),
    ({"warnings": warn_of_bucket("Denied", later(4990)), "is_remote_only": True}, None),
    ({"is_remote_only": True}, NOT_RESTORED),
)
def test_obstacle_to_a_restore_from_memory(changes, expected):
    values = {"snapshot_use": EXPECTED} | changes
    now = later(values.pop("now", 5000))
    obstacle = attempt.describe_obstacle(*recovering(**values), now)
    assert obstacle is None if expected is None else obstacle.startswith(expected)


@table(
    ({}, True),
    ({"snapshot_use": EXPECTED}, False),
    ({"tolerances": ALLOWED}, False),
    ({"pods": restored(stall=DEADLOCK)}, False),
    ({"pods": first(stall=PAUSE)}, False),
    ({"pods": first(agent=None)}, False),
    ({"pods": restored(stall=PAUSE, restore=FROM_VOLUME)}, False),
)
def test_second_attempt_waits_for_a_pause(changes, expected):
    job = recovering(*restored(stall=PAUSE), **{"snapshot_use": RETRIED} | changes)
    assert attempt.is_waiting_for_pause(*job) is expected


@table(
    ({"now": 0}, later(120)), ({"now": 120}, later(122)), ({"now": 200}, later(202)), ({"now": 0, "use": None}, None)
)
def test_next_timeout_check(changes, expected):
    job = recovering(snapshot_use=changes.get("use", EXPECTED))
    assert attempt.next_timeout_check(*job, later(changes["now"])) == expected


@table(
    ({}, Source.EARLIER),
    ({"rollbacks": (replace(ROLLBACK, first_step=1),)}, Source.OWN_RESUME),
    ({"recoveries": 1}, None),
    ({"rollbacks": (replace(ROLLBACK, step=999),)}, None),
    ({"rollbacks": (replace(ROLLBACK, step=1001),)}, Source.EARLIER),
    ({"incarnation": 3}, None),
    ({"incarnation": 3, "rollbacks": (replace(ROLLBACK, first_step=901),)}, Source.EARLIER),
    ({"incarnation": 3, "rollbacks": (replace(ROLLBACK, first_step=899),)}, None),
)
def test_earlier_source(changes, expected):
    assert (
        rollback.find_earlier_source(running(**{"incarnation": 2, "rollbacks": (ROLLBACK,)} | changes), STATE)
        is expected
    )


OTHER_CALL = replace(ROLLBACK, call="1", seconds=100.0)


@table(
    ({"step_seconds": 2.0}, 700),
    ({"step_seconds": 2.0, "progress": Progress(step=1, steps_per_second=1.0)}, 700),
    ({"progress": Progress(step=1, steps_per_second=0.5)}, 700),
    ({"step_seconds": 0.5}, 0),
    ({}, 1000),
    ({"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "incarnation": 4}, 750),
    ({"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "incarnation": 5}, 700),
    ({"step_seconds": 2.0, "rollbacks": (OTHER_CALL,), "recoveries": 1}, 700),
    ({"step_seconds": 2.0, "rollbacks": (replace(OTHER_CALL, seconds=900.0),)}, 1000),
)
def test_earliest_step_of_a_rollback(changes, expected):
    values = dict(changes)
    state = replace(STATE, step_seconds=values.pop("step_seconds", 0.0))
    assert rollback.record_rollback(running(**values), state, Source.EARLIER).rollbacks[-1].earliest_step == expected


@table(({"is_noise": True}, True), ({"is_noise": False}, False))
def test_rollback_forgets_a_difference_unless_it_is_noise(changes, expected):
    status = running(repetition=replace(REPETITION, **changes))
    assert bool(rollback.record_rollback(status, STATE, Source.EARLIER).repetition) is expected


@table(
    ({}, True),
    ({"runs_task": True}, False),
    ({"without_progress": 1}, False),
    ({"without_progress": 3}, True),
    ({"pods": first(restore=replace(FROM_MEMORY, source="script"))}, False),
    ({"pods": first(), "cause": UNREADABLE}, True),
    ({"pods": first(), "earlier_recoveries": (recovery(), recovery(source="volume"))}, True),
    ({"pods": first(), "earlier_recoveries": (recovery(source="volume"), recovery())}, False),
    ({"cause": cause(FailureClass.SIGNAL)}, False),
)
def test_start_without_a_restore_may_help(changes, expected):
    values = {"without_progress": 2} | changes
    error = values.pop("cause", cause())
    assert source.may_need_unprotected_start(*recovering(*restored(), **values), error) is expected


LONG = Progress(step=1000, steps_per_second=1.0)


@table(
    ({}, True),
    ({"inherited_step": 5}, False),
    ({"progress": LONG}, False),
    ({"progress": replace(LONG, step=600)}, True),
    ({"progress": replace(LONG, step=400, steps_per_second=0.5)}, False),
    ({"progress": replace(LONG, step=400, steps_per_second=0.5, total_steps=4000)}, True),
    ({"progress": LONG, "pods": first(instrumentation=replace(LOOP, own_resume_step=500))}, False),
    ({"progress": LONG, "pods": first(instrumentation=replace(LOOP, own_resume_step=501))}, True),
)
def test_start_without_a_restore_repeats_little(changes, expected):
    assert source.repeats_little(*recovering(**changes)) is expected


@table(
    ({"step": 9, "last": None}, 9),
    ({"step": 9, "last": recovery(step=12)}, 12),
    ({"step": None, "last": recovery()}, 0),
)
def test_start_without_a_restore_must_pass_the_failures(changes, expected):
    status = running(last_recovery=changes["last"], charges=(NOW, later(1), later(2)))
    status = source.begin_unprotected_start(status, cause(step=changes["step"]), "")
    assert (status.torchrun_fallback.step, status.torchrun_fallback.incarnation) == (expected, 2)
    assert status.charges == (later(2),)


@table(
    ({}, "in the same way"),
    ({"cause": cause(message="other", step=10)}, "too: other"),
    ({"cause": cause(step=11)}, None),
    ({"cause": cause(FailureClass.SIGNAL)}, None),
    ({"incarnation": 3}, None),
    ({"progress": replace(LONG, saved_step=0)}, "no save of its own"),
    ({"progress": replace(LONG, saved_step=5)}, "in the same way"),
    ({"progress": Progress(step=1, saved_step=0)}, "in the same way"),
)
def test_failure_of_a_start_without_a_restore(changes, expected):
    values = {"incarnation": 2, "torchrun_fallback": GIVEN_UP} | changes
    error = values.pop("cause", cause())
    message = source.describe_failed_start(running(**values), error)
    assert message is None if expected is None else message.endswith(expected)


LATER_TRAINING = replace(FROM_VOLUME, training=Training(script="a", key="b", index=1))


@table(
    ({}, 1200),
    ({"pods": first(is_idle=True)}, 120),
    ({"progress": LONG}, 120),
    ({"progress": LONG, "pods": first(restore=FROM_VOLUME)}, 1200),
    ({"finished": (1,)}, None),
    ({"pods": first(incarnation=0)}, None),
    ({"pods": first(connected=False)}, None),
    ({"pods": first(restore=FROM_VOLUME, step=10)}, 1200),
    ({"pods": first(restore=FROM_VOLUME, step=9)}, None),
    ({"pods": first(restore=FROM_VOLUME, step=11)}, None),
    ({"pods": first(restore=FROM_VOLUME, recovery=RecoveryReport(step=10))}, None),
    ({"pods": first(restore=LATER_TRAINING)}, 1200),
    ({"pods": first(restore=LATER_TRAINING), "last_recovery": ENDED}, None),
    (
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
    ({}, None),
    ({"torchrun_fallback": GIVEN_UP}, "restoring its state has been given up"),
    (
        {
            "pods": [
                worker(0, step=1, instrumentation=LOOP),
                worker(1, instrumentation=replace(LOOP, restart_obstacle="a queue")),
            ],
            "workers": 2,
        },
        "a queue",
    ),
    (
        {"pods": first(step=1, instrumentation=replace(LOOP, not_recoverable=("a",)))},
        "a recovery would lose state (see Recoverable)",
    ),
    ({"conditions": (NOT_CARRIED,)}, "a recovery would lose state (see Recoverable)"),
    ({"conditions": (replace(NOT_CARRIED, reason="Tested"),)}, None),
    ({"conditions": (NOT_CARRIED,), "runs_task": True, "instrumentation": None}, None),
    ({"instrumentation": None}, "the runtime keeps no state to return to"),
    ({"instrumentation": None, "torchrun_fallback": GIVEN_UP}, "restoring its state has been given up"),
)
def test_obstacle_to_a_restart(changes, expected):
    safety = restart_safety.update_restart_safety(*recovering(worker(0, step=1), **changes)).restart_safety
    assert (safety.is_safe, safety.message) == (expected is None, expected)


def test_restart_safety_is_unknown_before_a_step():
    assert restart_safety.update_restart_safety(*recovering()).restart_safety is None
