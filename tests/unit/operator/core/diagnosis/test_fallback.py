"""Tests when the next group expects a snapshot, and the fallback to the other methods."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Instrumentation, RecoveryMode, RecoveryReport, Restore
from disttrain_contract.state_source import StateSource
from disttrain_operator.core.actions import Assign, DeletePod
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import ClaimSpec, Pod, Rule, RuleAction, SnapshotUse
from support.snapshots import (
    CommandJob,
    condition,
    crashed,
    dead,
    failed,
    get_assignments,
    idle,
    later,
    make_checkpoint,
    make_pod,
    make_report,
)

LOOP = Instrumentation(integration="Loop", recovery=RecoveryMode.MEMORY)
OUTSIDE_TRAINING = replace(LOOP, recovery=RecoveryMode.CHECKPOINT)
SCRIPT = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
KILLED = failed("killed by SIGKILL", FailureClass.SIGNAL, 137, rank=1)
FROM_MEMORY = Restore(step=25, source="memory")


def training(index: int, incarnation: int = 1, state: AgentState = AgentState.RUNNING, **fields: Any) -> Pod:
    fields = {"instrumentation": LOOP, "has_snapshot": True, **fields}
    return make_pod(index, make_report(incarnation, state, **fields))


def replacement(index: int, incarnation: int = 2) -> Pod:
    """Return a pod whose rank runs the part of the script that precedes training."""
    return make_pod(index, make_report(incarnation, instrumentation=SCRIPT))


def fail_rank_one(**spec: Any) -> CommandJob:
    """Return a job that took 10 s to its first step, and whose rank 1 was killed after step 25."""
    job = CommandJob(**spec)
    others = [training(index) for index in range(2, job.job.spec.workers)]
    job.plan(10, training(0, step=25), training(1), *others)
    job.plan(20, training(0, step=25), crashed(1, failure=KILLED), *others)
    return job


def start_restoring(**spec: Any) -> CommandJob:
    job = fail_rank_one(**spec)
    others = [training(index, 2) for index in range(2, job.job.spec.workers)]
    job.plan(21, training(0, 2), replacement(1), *others)
    return job


def assert_fallback(job: CommandJob, why: str) -> None:
    status = job.status
    assert (status.incarnation, status.snapshot_use) == (3, SnapshotUse.RETRIED)
    assert (status.recoveries, status.attempts, job.recovery.failure_class) == (1, 1, FailureClass.SIGNAL)
    assert why in (job.recovery.fallback or "")
    assert job.events[-1].reason == "RecoveryFailed" and why in job.events[-1].message


def test_next_group_expects_snapshot() -> None:
    job = fail_rank_one()
    assignments = get_assignments(job.plan(20, training(0), crashed(1, failure=KILLED))).values()
    assert [a.membership and a.membership.source for a in assignments] == [StateSource.MEMORY] * 2
    assert condition(job.plan(21, training(0, 2), replacement(1)), ConditionType.RUNNING).reason == "Restoring"
    assert job.status.state == "Restarting"
    assert job.status.instrumentation == LOOP, "a starting replacement does not change it"
    decision = job.plan(22, training(0, 2, step=26, restore=FROM_MEMORY), training(1, 2))
    assert job.status.state == "Running" and [event.reason for event in decision.events] == ["FromMemory"]
    assert (job.recovery.source, job.recovery.lost_steps, job.recovery.recover_seconds) == ("memory", 0, 2.0)


@pytest.mark.parametrize("attached", [OUTSIDE_TRAINING, SCRIPT, None])
def test_other_modes_expect_no_snapshot(attached: Instrumentation | None) -> None:
    job, pods = CommandJob(), (make_pod(0, make_report(instrumentation=attached)), crashed(1, failure=KILLED))
    job.plan(10, *pods)
    assert (job.status.incarnation, job.status.snapshot_use) == (2, None)


def test_terminating_pod_keeps_no_snapshot() -> None:
    job = CommandJob(workers=3)
    job.plan(10, replace(training(0), deleting=True), crashed(1, failure=KILLED), dead(2))
    assert (job.status.incarnation, job.status.snapshot_use) == (2, None)


def test_second_failure_keeps_the_snapshot() -> None:
    job = start_restoring(workers=3)
    job.plan(22, training(0, 2), replacement(1), crashed(2, 2, replace(KILLED, rank=2)))
    assert (job.status.incarnation, job.status.snapshot_use, job.status.recoveries) == (3, SnapshotUse.EXPECTED, 2)


def test_no_snapshot_is_expected_if_no_pod_has_one() -> None:
    job = start_restoring()
    job.plan(22, crashed(0, 2, replace(KILLED, rank=0)), replacement(1))
    assert (job.status.incarnation, job.status.snapshot_use, job.status.recoveries) == (3, None, 2)


@pytest.mark.parametrize(("spec", "seconds"), [({}, 140), ({"recovery_timeout": timedelta(seconds=5)}, 5)])
def test_fallback_after_timeout(spec: dict[str, Any], seconds: int) -> None:
    job, pods = start_restoring(**spec), (training(0, 2), replacement(1))
    assert job.plan(22, *pods).requeue_at == later(21 + seconds)
    job.plan(21 + seconds, *pods)
    assert_fallback(job, f"within {seconds} s")
    job.plan(201, idle(0, 3), idle(1, 3))
    restored = make_report(3, step=26, restore=Restore(step=20, source="volume"), instrumentation=LOOP)
    job.plan(220, make_pod(0, restored), training(1, 3))
    assert (job.recovery.source, job.recovery.lost_steps, job.recovery.recover_seconds) == ("volume", 5, 200.0)


def test_error_while_restoring_later_call_is_not_charged() -> None:
    job = start_restoring()
    restored = training(0, 2, restore=Restore(step=20, source="volume", call=2))
    job.plan(25, restored, crashed(1, 2, failed("it differs", FailureClass.CODE, rank=1, ago=2.0)))
    assert_fallback(job, "rank 1 on mnist-1: it differs")


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE, FailureClass.HANG, FailureClass.NETWORK])
def test_error_while_restoring_is_not_charged(kind: FailureClass) -> None:
    job = start_restoring(max_failures=1, rules=(Rule(action=RuleAction.FAIL, reason=FailureClass.CODE),))
    job.plan(25, training(0, 2), crashed(1, 2, failed("it differs", kind, rank=1, ago=2.0)))
    assert_fallback(job, "rank 1 on mnist-1: it differs")


def test_error_after_fallback_is_charged() -> None:
    job = start_restoring()
    job.plan(22, training(0, 2), crashed(1, 2))
    job.plan(23, replacement(0, 3), replacement(1, 3))
    job.plan(24, replacement(0, 3), crashed(1, 3))
    assert (job.status.attempts, job.recovery.failure_class) == (2, FailureClass.CODE)


def test_error_after_new_step_is_charged() -> None:
    job = start_restoring()
    job.plan(22, training(0, 2, restore=FROM_MEMORY, recovery=RecoveryReport(step=25)), crashed(1, 2))
    assert (job.status.attempts, job.status.snapshot_use) == (2, SnapshotUse.EXPECTED)


def test_no_timeout_while_ranks_compute() -> None:
    job = start_restoring()
    job.plan(1000, training(0, 2, restore=FROM_MEMORY), training(1, 2))
    unconnected = make_pod(0, make_report(0, AgentState.IDLE), connected=False, silent=1.0)
    job.plan(2000, unconnected, training(1, 2))
    assert job.status.incarnation == 2


@pytest.mark.parametrize(("is_idle", "seconds"), [(True, 140), (False, 1400)])
def test_fallback_without_new_step(is_idle: bool, seconds: int) -> None:
    job = start_restoring()
    pods = training(0, 2, restore=FROM_MEMORY, is_idle=is_idle), training(1, 2, is_idle=True)
    assert job.plan(20 + seconds, *pods).requeue_at is not None and job.status.incarnation == 2
    job.plan(21 + seconds, *pods)
    assert_fallback(job, f"no new step within {seconds} s")


def test_busy_task_has_no_timeout() -> None:
    """Its first sync point may be many steps away."""
    job = start_restoring(runs_task=True)
    job.plan(5000, training(0, 2, restore=FROM_MEMORY), training(1, 2))
    assert job.status.incarnation == 2


def test_transfer_with_progress_extends_timeout() -> None:
    job = start_restoring()
    pods = training(0, 2, transfer_seconds=1000), replacement(1)
    job.plan(1160, *pods)
    assert job.status.incarnation == 2
    job.plan(1161, *pods)
    assert_fallback(job, "the state was not restored")


def test_no_timeout_while_volume_hangs() -> None:
    job = start_restoring(claim=ClaimSpec(name="results"))
    job.plan(9000, training(0, 2, is_volume_hanging=True, transfer_seconds=8990), replacement(1))
    (warning,) = job.status.warnings
    assert warning.reason == "VolumeNotResponding" and "claim results" in warning.message
    assert "in pod mnist-0." in warning.message
    job.plan(9001, training(0, 2, transfer_seconds=8990), replacement(1))
    assert (job.status.incarnation, job.status.warnings) == (2, ())


@pytest.mark.parametrize("kind", [FailureClass.NETWORK, FailureClass.HANG, FailureClass.SIGNAL, FailureClass.CODE])
def test_timeouts_of_peers_are_free_while_volume_hangs(kind: FailureClass) -> None:
    job = start_restoring(max_failures=1)
    before = job.status
    for number in range(2, 12):
        timed_out = crashed(1, number, failed("timed out", kind, 134, rank=1, ago=2.0))
        job.plan(100 * number, training(0, number, is_volume_hanging=True), timed_out)
        status = job.status
        assert (status.incarnation, status.snapshot_use, status.replacing) == (number + 1, SnapshotUse.EXPECTED, ())
        assert (status.charges, status.node_failures) == (before.charges, before.node_failures)


@pytest.mark.parametrize("has_old_ranks", [True, False])
def test_group_waits_for_ranks_that_the_volume_blocks(has_old_ranks: bool) -> None:
    job = fail_rank_one()
    state = (1, AgentState.RUNNING) if has_old_ranks else (2, AgentState.IDLE)
    actions = job.plan(21, training(0, *state, is_volume_hanging=True), idle(1, 2)).actions
    assert [a.assignment.membership is None for a in actions if isinstance(a, Assign)] == [has_old_ranks] * 2


@pytest.mark.parametrize(("other_node", "replaced"), [("second", ("uid-0",)), ("first", ())])
def test_pod_is_replaced_if_only_its_node_hangs(other_node: str, replaced: tuple[str, ...]) -> None:
    def report(at: float, *, is_outage: bool = False) -> tuple[str, ...]:
        first = training(0, 1, step=20, is_volume_hanging=True, has_snapshot=True)
        second = training(1, 1, is_volume_hanging=is_outage, has_snapshot=True)
        job.plan(at, replace(first, node="first"), replace(second, node=other_node))
        return job.status.replacement.pods if job.status.replacement else ()

    job = CommandJob(workers=2)
    assert report(10, is_outage=True) == report(5000, is_outage=True) == report(5001) == report(5120) == ()
    assert report(5122) == replaced and not job.status.charges and not job.status.node_failures


def test_downloads_of_one_pod_after_another_extend_timeout() -> None:
    job = start_restoring()
    second = replacement(1)
    second = replace(second, agent=replace(second.agent, report=replace(second.report, transfer_seconds=900)))
    pods = training(0, 2, transfer_seconds=1000), second
    job.plan(2060, *pods)
    assert job.status.incarnation == 2
    job.plan(2061, *pods)
    assert_fallback(job, "the state was not restored")


def test_step_after_start_at_zero_completes_recovery() -> None:
    job = start_restoring()
    job.plan(5000, training(0, 2, step=1, restore=Restore(step=0, source="none")), training(1, 2))
    assert job.status.incarnation == 2


@pytest.mark.parametrize("kind", [FailureClass.RECOVERY, FailureClass.CODE])
@pytest.mark.parametrize("message", ["it fails", "attempt {} fails"])
def test_persistent_error_fails_the_job(kind: FailureClass, message: str) -> None:
    job = start_restoring()
    for attempt in range(1, 26):
        number = job.status.incarnation
        error = replace(failed(message.format(attempt), kind, ago=2.0), step=25)
        job.plan(
            1000 * attempt,
            training(0, number),
            replace(crashed(1, number, error), uid=f"new-{attempt}", incarnation=number),
        )
    assert job.status.state == "Failed"


def test_finished_call_does_not_complete_recovery() -> None:
    job = CommandJob(workers=1, claim=ClaimSpec(name="claim"))
    saved = replace(make_checkpoint(7), path="/checkpoints/mnist/checkpoints/call-0002/step-00000007")
    job.plan(10, training(0, step=7, checkpoint=saved))
    job.plan(11, crashed(0))
    job.plan(12, training(0, 2, step=40, restore=Restore(step=40, source="volume", call=1)))
    job.plan(13, training(0, 2, step=8, restore=Restore(step=7, source="volume", call=2)))
    assert (job.recovery.method, job.recovery.restored_step) == ("Checkpoint", 7)


def test_failed_recovery_is_not_the_root_cause() -> None:
    job = CommandJob()
    job.plan(10, crashed(0, failure=failed("cannot", FailureClass.RECOVERY, ago=1.0)), crashed(1, failure=KILLED))
    assert (job.recovery.failure_class, job.status.snapshot_use) == (FailureClass.SIGNAL, None)


@pytest.mark.parametrize("can_resize", [True, False])
def test_smaller_group_expects_only_a_resizable_snapshot(can_resize: bool) -> None:
    job, pod = CommandJob(min_workers=1), training(0, instrumentation=replace(LOOP, can_resize=can_resize))
    job.plan(10, pod, dead(1))
    (assignment,) = get_assignments(job.plan(10, pod)).values()
    assert job.status.members == (0,)
    assert assignment.membership is not None and (assignment.membership.source is StateSource.MEMORY) == can_resize


def test_status_keeps_the_mode_of_training() -> None:
    job, limited = CommandJob(workers=1), replace(OUTSIDE_TRAINING, message="FSDP shards the state")
    for reported, expected in (
        (SCRIPT, SCRIPT), (LOOP, LOOP), (OUTSIDE_TRAINING, LOOP), (limited, limited),
        (OUTSIDE_TRAINING, limited), (SCRIPT, limited), (LOOP, LOOP),
    ):  # fmt: skip
        job.plan(10, make_pod(0, make_report(instrumentation=reported)))
        assert job.status.instrumentation == expected


def test_torn_checkpoint_causes_a_warning() -> None:
    job = CommandJob(workers=1)
    job.plan(10, crashed(0))
    restore = Restore(step=10, source="volume", digest="sha256:ab", skipped=("step-20: a file is missing",))
    job.plan(11, training(0, 2, restore=restore))
    (event,) = (event for event in job.events if event.reason == "SkippedCorrupt")
    assert event.warning and "step-20: a file is missing" in event.message


def test_failure_between_two_training_calls_loses_nothing() -> None:
    job = CommandJob(workers=1, claim=ClaimSpec(name="claim"))
    result = replace(make_checkpoint(40), path="/checkpoints/mnist/checkpoints/call-0001/step-00000040")
    job.plan(10, training(0, step=40, checkpoint=result))
    job.plan(11, crashed(0))
    job.plan(12, training(0, 2, step=1, restore=Restore(step=0, source="none", call=2)))
    assert (job.recovery.lost_steps, job.recovery.recover_seconds) == (0, 1.0)
    assert [event.reason for event in job.events if event.warning] == ["CodeError"]


@pytest.mark.parametrize("expected", [True, False])
def test_oom_kill_is_passed_to_later_groups(expected: bool) -> None:
    job = CommandJob(claim=ClaimSpec(name="claim"))
    job.plan(10, training(0, step=25), training(1))
    job.plan(
        20,
        training(0, step=25),
        crashed(1, failure=replace(failed("no memory", FailureClass.OOM), is_oom_kill=expected)),
    )
    job.plan(100, training(0, 2, step=30, restore=FROM_MEMORY), training(1, 2))
    job.plan(110, training(0, 2, step=30, restore=FROM_MEMORY), crashed(1, 2, KILLED))
    assignments = get_assignments(job.plan(200, training(0, 3, AgentState.IDLE), idle(1, 3))).values()
    assert [a.membership and a.membership.was_oom_killed for a in assignments] == [expected] * 2


@pytest.mark.parametrize(
    ("state", "use"), [(AgentState.IDLE, SnapshotUse.REJECTED), (AgentState.RUNNING, SnapshotUse.EXPECTED)]
)
def test_rejection_lasts_until_the_ranks_start(state: AgentState, use: SnapshotUse) -> None:
    job = fail_rank_one()
    for number in (2, 3):
        job.plan(20 + number, training(0, number), crashed(1, number, failed("a check failed", FailureClass.RECOVERY)))
    job.plan(30, training(0, 4, state), replace(idle(1, 4), lost="the node is gone"))
    assert (job.status.incarnation, job.status.snapshot_use) == (5, use)


def test_stored_snapshot_gets_two_exact_attempts() -> None:
    job = CommandJob(workers=1, allows_incomplete=True)
    stored = Restore(step=25, source="volume", is_stored_snapshot=True)
    job.plan(10, training(0, step=25))
    job.plan(20, crashed(0, failure=KILLED))
    for number, use in ((2, SnapshotUse.RETRIED), (3, SnapshotUse.RETRIED), (4, SnapshotUse.REJECTED)):
        job.plan(20 + number, training(0, number, AgentState.FAILED, restore=stored, failure=failed("transient")))
        assert job.status.snapshot_use is use and job.recovery.uses_plain_resume == (number > 2)


def test_shrink_deletes_a_pod_after_its_ranks_exit() -> None:
    job, pods = CommandJob(min_workers=1), (training(0, step=25), training(1))
    job.plan(10, *pods)
    status = replace(job.status, members=(0, 1))
    job.job = replace(job.job, spec=replace(job.job.spec, workers=1), status=status)
    job.plan(11, *pods)
    decision, deletion = job.plan(12, *pods), DeletePod(pods[1].name, pods[1].uid)
    assert deletion not in decision.actions and get_assignments(decision)[pods[1].uid].planned
    assert deletion in job.plan(13, idle(0, 2), idle(1, 2)).actions
