"""Tests the choice of the state from which the next incarnation starts, and how far a job goes back."""

from dataclasses import replace

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, Progress, RecoveryMode, RecoveryReport, Restore
from disttrain_contract.rollback import IncompleteState, Repetition
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.diagnosis import rollback
from disttrain_operator.core.diagnosis.source import Source, SourceFault, SourceHistory, choose_source
from disttrain_operator.core.model import SnapshotUse, Status
from disttrain_operator.core.workers.group import _build_restore_rules
from support.snapshots import CommandJob, crashed, failed, get_assignments, idle, make_pod, make_report

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
HOOK = IncompleteState(call="1", step=45, first_step=21, cause="a hook", step_seconds=1.0)
REPETITION = Repetition(call="1", attempt="a", step=46, last_step=53, size=0.5, description="step 46 differs")


@pytest.mark.parametrize(
    ("fault", "history", "source"),
    [
        (SourceFault.NONE, {"requires_exact": True}, Source.MEMORY),
        (SourceFault.STEPS_DIFFER, {"is_first_snapshot_attempt": True}, Source.MEMORY),
        (SourceFault.POSSIBLE, {}, Source.MEMORY_AGAIN),
        (SourceFault.NO_STEP, {"is_first_snapshot_attempt": True}, Source.MEMORY_AGAIN),
        (SourceFault.NO_STEP, {"allows_incomplete": True}, Source.CHECKPOINT),
        (SourceFault.FAILS_TO_LOAD, {}, Source.CHECKPOINT),
        (SourceFault.FAILS_TO_LOAD, {"allows_incomplete": True}, Source.INCOMPLETE),
        (SourceFault.LOST_POSITION, {"is_first_snapshot_attempt": True}, Source.MEMORY_AGAIN),
        (SourceFault.LOST_POSITION, {}, Source.EARLIER),
        (SourceFault.LOST_POSITION, {"allows_incomplete": True}, Source.INCOMPLETE),
        (SourceFault.LOST_POSITION, {"allows_incomplete": True, "requires_exact": True}, Source.STOP),
        (SourceFault.INCOMPLETE, {"is_first_snapshot_attempt": True}, Source.EARLIER),
        (SourceFault.INCOMPLETE, {"earlier": Source.EARLIER}, Source.OWN_RESUME),
        (SourceFault.INCOMPLETE, {"earlier": Source.OWN_RESUME}, Source.STOP),
        (SourceFault.INCOMPLETE, {"can_go_back": False}, Source.STOP),
        (SourceFault.KEEPS_FAILING, {"repeats_little": True}, Source.UNPROTECTED),
        (SourceFault.KEEPS_FAILING, {"repeats_little": True, "requires_exact": True}, Source.STOP),
        (SourceFault.KEEPS_FAILING, {}, Source.STOP),
    ],
)
def test_table(fault, history, source):
    assert choose_source(SourceHistory(**history), fault) is source


@pytest.mark.parametrize(
    ("state", "speed", "earliest"),
    [
        ({"step": 500}, None, 0),
        ({"step": 5000}, None, 4400),
        ({"step": 5000, "total_steps": 20_000}, None, 3000),
        ({"step": 100_000}, None, 90_000),
        ({"step": 5000, "step_seconds": 0.0}, 5.0, 2000),
        ({"step": 5000, "step_seconds": 0.0}, None, 5000),
    ],
)
def test_limit_is_ten_minutes_or_a_tenth(state, speed, earliest):
    status = Status(incarnation=2, progress=Progress(step=1, steps_per_second=speed))
    (recorded,) = rollback.record_rollback(status, replace(HOOK, **state), Source.EARLIER).rollbacks
    assert recorded.earliest_step == earliest


def test_calls_of_one_recovery_share_the_limit():
    status = rollback.record_rollback(Status(incarnation=2), replace(HOOK, step=400), Source.EARLIER)
    second = replace(HOOK, call="2", step=400)
    first, later = rollback.record_rollback(replace(status, incarnation=3), second, Source.EARLIER).rollbacks
    assert (first.incarnation, later.earliest_step) == (3, 200)
    next_recovery = replace(status, incarnation=5, recoveries=1)
    first, later = rollback.record_rollback(next_recovery, second, Source.EARLIER).rollbacks
    assert (first.incarnation, later.earliest_step) == (2, 0)


@pytest.mark.parametrize(("step", "first_step", "earliest"), [(90_000, 89_990, 81_000), (40, 21, 0)])
def test_state_that_training_has_made_since_gets_its_own_rollback(step, first_step, earliest):
    resumed = replace(rollback.record_rollback(Status(incarnation=2), HOOK, Source.EARLIER), incarnation=4)
    state = replace(HOOK, step=step, first_step=first_step)
    assert rollback.find_earlier_source(resumed, state) is None
    (recorded,) = rollback.record_rollback(resumed, state, Source.EARLIER).rollbacks
    assert (recorded.first_step, recorded.earliest_step) == (first_step, earliest)


def test_explained_difference_does_not_end_the_tests():
    job = kill_once()
    report = RecoveryReport(step=45, difference="after an edit")
    job.plan(100, train(2, restore=Restore(step=45, source="memory"), step=54, recovery=report), train(2))
    assert job.status.checks.difference and not _build_restore_rules(job.job).tolerates_differences


def train(incarnation, **fields):
    return make_pod(0, make_report(incarnation, instrumentation=LOOP, has_snapshot=True, **fields))


def kill_once(**spec):
    job = CommandJob(**spec)
    job.plan(10, train(1, step=47), crashed(1, failure=replace(failed("killed", FailureClass.SIGNAL, 137), step=47)))
    return job


def give_up(job, source="memory", step=45, reached=None, **fields):
    number = job.status.incarnation
    failure = replace(failed("it lacks a hook", FailureClass.RECOVERY, ago=2.0), step=step, **fields)
    restored = train(number, restore=Restore(step=step, source=source), step=reached)
    job.plan(100 * number, restored, crashed(1, number, failure))


def read_rules(job):
    number = job.status.incarnation
    pods = [replace(idle(index, number), uid=f"new-{index}", incarnation=number) for index in range(2)]
    membership = next(iter(get_assignments(job.plan(100 * number - 50, *pods)).values())).membership
    assert membership.source in (StateSource.NEWEST, StateSource.MEMORY)
    return membership.rules


def test_incomplete_states_lead_back_and_are_not_charged():
    job = kill_once()
    give_up(job, incomplete=HOOK)
    (first,) = read_rules(job).rollbacks
    assert [first.rejects(*state) for state in [(20, 1), (21, 1), (45, 0), (45, 3)]] == [False, True, True, False]
    assert "training goes back" in job.recovery.fallback

    give_up(job, "volume", 20, incomplete=replace(HOOK, step=20, first_step=20))
    (second,) = read_rules(job).rollbacks
    assert (second.step, second.first_step) == (45, 1)
    assert (job.status.attempts, job.status.recoveries, job.recovery.cause) == (1, 1, "killed")

    give_up(job, "volume", 10, incomplete=replace(HOOK, step=10, first_step=10))
    failure = find(job.status.conditions, ConditionType.FAILED)
    assert failure.reason == "InexactRecovery" and "spec.recovery.allowIncomplete" in failure.message


def test_lost_position_goes_back_after_second_attempt():
    job = kill_once()
    give_up(job, incomplete=HOOK, has_lost_position=True)
    assert (job.status.snapshot_use, job.status.rollbacks) == (SnapshotUse.RETRIED, ())
    give_up(job, incomplete=HOOK, has_lost_position=True)
    assert len(read_rules(job).rollbacks) == 1


def test_noisy_job_repeats_its_steps_once():
    job = kill_once()
    give_up(job, reached=53, repetition=REPETITION)
    assert job.recovery.recover_seconds is None and job.status.attempts == 1
    assert any("the snapshot is repeated as a check" in event.message for event in job.events)
    rules = read_rules(job)
    assert (rules.repetition, rules.tolerates_differences) == (REPETITION, False)

    report = RecoveryReport(step=45, difference="noise", is_noisy=True)
    job.plan(400, train(3, restore=Restore(step=45, source="memory"), step=54, recovery=report), train(3))
    assert job.status.repetition.is_noise
    job.plan(410, train(3, step=60), crashed(1, 3, failed("killed", FailureClass.SIGNAL, 137)))
    rules = _build_restore_rules(job.job)
    assert job.status.incarnation == 4 and rules.repetition.is_noise and not rules.tolerates_differences


def test_checks_of_abandoned_state_are_dropped():
    job = kill_once()
    report = RecoveryReport(step=45, checked=("weights and buffers",), is_comparing=True)
    restored = train(2, restore=Restore(step=45, source="memory"), step=46, recovery=report)
    job.plan(100, restored, make_pod(1, make_report(2)))
    give_up(job, incomplete=HOOK)
    job.plan(300, train(3, restore=Restore(step=0, source="none"), step=50), make_pod(1, make_report(3)))
    assert (job.status.checks.checked, job.recovery.source, job.recovery.lost_steps) == ((), "none", 47)


def test_faulty_hardware_explains_differences():
    job = CommandJob()
    job.plan(10, train(1, step=47), crashed(1, failure=failed("ECC error", FailureClass.HARDWARE)))
    assert _build_restore_rules(job.job).tolerates_differences
