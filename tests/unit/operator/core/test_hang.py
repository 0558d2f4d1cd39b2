"""Tests which rank the planner blames for a hang, and the detection of deadlocks."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase, Severity, Stall
from disttrain_operator.core.diagnosis import hangs
from disttrain_operator.core.model import ClaimSpec, ObservedJob
from support.snapshots import (
    NOW,
    active,
    crashed,
    failed,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
)


def hung(rank: int, phase: Phase, *, stopped: bool = False):
    stall = Stall(step=40, phase=phase, seconds=2.0, stopped=stopped, severity=Severity.HUNG, rank=rank, message="hung")
    return make_pod(rank, make_report(1, stall=stall))


def blamed(*pods):
    last = run_plan(make_job(status=running()), *pods).status.last_recovery
    return None if last is None else (last.failure_class, last.rank)


def waiting(index: int, phase: Phase = Phase.BACKWARD, step: int = 40, *, incarnation: int = 1):
    stall = Stall(step=step, phase=phase, seconds=2.0)
    return make_pod(index, make_report(incarnation, AgentState.RUNNING, stall=stall))


def test_hung_rank_is_blamed_not_waiting_peers() -> None:
    pods = [hung(i, Phase.FORWARD if i == 1 else Phase.BACKWARD) for i in range(3)]
    assert blamed(*pods) == (FailureClass.HANG, 1)


def test_stall_and_silence_count_as_detection_time() -> None:
    stopped = run_plan(make_job(status=running()), hung(1, Phase.FORWARD), active(0), active(2))
    last = stopped.status.last_recovery
    assert last is not None and (last.detect_seconds, NOW - last.failed_at) == (2.0, timedelta(seconds=2.0))
    peer = failed("Connection closed by peer", FailureClass.NETWORK, ago=5.0)
    silent = active(2, connected=False, silent=11.0)
    last = run_plan(make_job(status=running()), crashed(0, failure=peer), active(1), silent).status.last_recovery
    assert last is not None and (last.failure_class, last.detect_seconds) == (FailureClass.NODE, 11.0)


def test_stopped_rank_is_blamed_before_hung_rank() -> None:
    first = hung(0, Phase.FORWARD)
    assert blamed(first, hung(1, Phase.COORDINATING, stopped=True), active(2)) == (
        FailureClass.HANG,
        1,
    )


def test_dead_rank_is_blamed_before_hung_rank() -> None:
    stuck = hung(0, Phase.FORWARD)
    died = crashed(1, failure=failed("ValueError: no", rank=1))
    assert blamed(stuck, died, active(2)) == (FailureClass.CODE, 1)


def test_deadlock_restarts_group() -> None:
    behind = Stall(step=40, phase=Phase.SYNCHRONIZING, seconds=2.0, rank=1, traceback="in forward")
    pods = waiting(0), make_pod(1, make_report(1, AgentState.RUNNING, stall=behind)), waiting(2)
    decision = run_plan(make_job(status=running()), *pods)
    last = decision.status.last_recovery
    assert decision.status.incarnation == 2
    assert (last.failure_class, last.pod, last.step) == (FailureClass.HANG, "mnist-1", 40)
    assert "all ranks wait for each other after step 40, mnist-1 in its synchronizing phase" in last.cause
    assert (last.rank, last.traceback) == (1, "in forward")
    assert "; the stacks of all ranks are in the logs of their pods; if this duration is normal, set" in last.cause
    cause = run_plan(make_job(status=running(), claim=ClaimSpec(name="data")), *pods).status.last_recovery.cause
    assert "the stacks of all ranks are in /checkpoints/mnist/logs/start-0001/stacks-*.txt and" in cause
    local = run_plan(make_job(status=running(), claim=ClaimSpec(name="data")), *pods, is_local=True)
    assert "are in logs/start-0001/stacks-*.txt in the output directory" in local.status.last_recovery.cause
    assert [event.reason for event in decision.events] == ["Hang"]


def test_deadlock_is_found_after_a_standby_has_joined() -> None:
    job = make_job(status=running(members=(0, 3, 2)))
    last = run_plan(job, waiting(0), waiting(2), waiting(3, Phase.SYNCHRONIZING)).status.last_recovery
    assert (last.failure_class, last.pod) == (FailureClass.HANG, "mnist-3")


@pytest.mark.parametrize("phase", [Phase.RENDEZVOUS, Phase.STATE_TRANSFER])
def test_deadlock_during_startup_restarts_group(phase: Phase) -> None:
    decision = run_plan(make_job(status=running()), waiting(0, phase), waiting(1, phase), waiting(2, phase))
    assert decision.status.incarnation == 2
    assert f"in its {phase.label} phase" in decision.status.last_recovery.cause


def test_no_deadlock_while_one_rank_starts() -> None:
    decision = run_plan(
        make_job(status=running()), waiting(0, Phase.RENDEZVOUS), waiting(1, Phase.RENDEZVOUS), active(2)
    )
    assert decision.status.incarnation == 1 and decision.status.last_recovery is None


def test_no_deadlock_while_one_rank_works() -> None:
    for third in (active(2), waiting(2, incarnation=0)):
        decision = run_plan(make_job(status=running()), waiting(0), waiting(1), third)
        assert decision.status.incarnation == 1 and decision.status.last_recovery is None


@pytest.mark.parametrize(("absent", "is_named"), [({2}, True), ({1, 2}, False), (set(), False)])
def test_rank_missing_from_collective_is_named(absent: set[int], is_named: bool) -> None:
    stall = Stall(step=40, phase=Phase.BACKWARD, seconds=2.0, collective="nccl:all_reduce")
    stalls = [replace(stall, collective="", is_absent=True) if i in absent else stall for i in range(3)]
    pods = [make_pod(i, make_report(1, stall=replace(stalls[i], rank=i))) for i in range(3)]
    status = run_plan(make_job(status=running()), *pods).status
    assert ("wait for rank 2 in nccl:all_reduce" in status.last_recovery.cause) == is_named
    assert ([suspect.uid for suspect in status.occurrences[-1].suspects] == [pods[2].uid]) == is_named


STUCK = Stall(step=40, phase=Phase.BETWEEN_STEPS, seconds=120.0, observed=True, location="train.py:7")
WAITS = replace(STUCK, in_collective=True, collective="gloo:all_reduce")


def find_hang(*stalls: Stall | None):
    pods = [make_pod(i, make_report(1, stall=stall and replace(stall, rank=i))) for i, stall in enumerate(stalls)]
    return hangs.find_hang(ObservedJob(job=make_job(status=running()), pods=tuple(pods)))


def test_script_hangs_when_all_pods_are_overdue() -> None:
    assert find_hang(WAITS, STUCK, None) is None
    assert find_hang(WAITS, STUCK, replace(WAITS, severity=Severity.WARNING)) is None
    hang = find_hang(WAITS, STUCK, WAITS)
    assert (hang.rank, hang.step, hang.is_step_exact, hang.pause_location) == (1, 40, True, "train.py:7")


def test_mutual_wait_is_secondary_and_no_pause() -> None:
    hang = find_hang(WAITS, WAITS, WAITS)
    assert hang.is_secondary and hang.pause_location is None


@pytest.mark.parametrize(("connecting", "rank"), [({2}, 2), ({1, 2}, 0)])
def test_pod_without_connection_is_named(connecting: set[int], rank: int) -> None:
    hang = find_hang(*(Stall(step=0, phase=Phase.RENDEZVOUS, seconds=30, is_absent=i in connecting) for i in range(3)))
    assert (hang.rank, hang.step, hang.is_secondary, hang.pause_location) == (rank, None, True, None)


@pytest.mark.parametrize(("pause", "expected"), [(STUCK, (FailureClass.HANG, 1)), (WAITS, (FailureClass.NETWORK, 0))])
def test_timeout_includes_wait_and_names_absent_rank(pause: Stall, expected: tuple[FailureClass, int]) -> None:
    timeout = failed("Timed out waiting 20000ms for recv operation", FailureClass.NETWORK, rank=0, ago=1.0)
    first = make_pod(0, make_report(1, AgentState.FAILED, failure=timeout, pause=replace(WAITS, rank=0, seconds=20.0)))
    second = make_pod(1, make_report(1, pause=replace(pause, rank=1, seconds=3.0)))
    last = run_plan(make_job(status=running()), first, second, active(2)).status.last_recovery
    assert (last.failure_class, last.rank, last.detect_seconds) == (*expected, 21.0)
