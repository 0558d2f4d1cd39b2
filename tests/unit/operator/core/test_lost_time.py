"""Tests that time without training counts as lost, and time with training does not, while the operator is down.

Each job starts its ranks at 0 s and makes one step per second. The operator is down from 10 s until 1000 s.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import Activity, AgentState, Interval
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Progress, Restore
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.model import AgentView, Pod
from disttrain_operator.core.reporting.goodput import switch_bucket
from support.snapshots import CommandJob, dead, failed, later, make_pod, make_report, run_plan

STUCK = Stall(step=400, phase=Phase.BETWEEN_STEPS, seconds=30.0, observed=True, rank=0)
PEER_GONE = failed("Connection closed by peer", FailureClass.NETWORK, ago=599)


def report(index: int, seconds: float, step: int | None = None, incarnation: int = 1, **fields: Any) -> Pod:
    """Return a pod whose ranks started `seconds` ago, and whose agent has just connected."""
    times = {"first_step": 1 if step else None, "last_step": step, **fields.pop("times", {})}
    state = AgentState.FAILED if "failure" in fields else fields.pop("state", AgentState.RUNNING)
    progress = Progress(step=step, steps_per_second=1) if step and index == 0 else None
    sent = make_report(incarnation, state, activity=Activity(seconds=seconds, **times), **fields)
    return make_pod(index, agent=AgentView(report=replace(sent, progress=progress), connected=True, known_seconds=1))


def start(*, has_steps: bool = True, **spec: Any) -> CommandJob:
    job = CommandJob(**spec)
    job.plan(0, report(0, 0, int(has_steps), times={"first_step": 0}), report(1, 0))
    job.plan(10, report(0, 10, 10 * has_steps), report(1, 10))
    return job


def count_seconds(job: CommandJob, until: float = 1000) -> dict[str, float]:
    ledger = switch_bucket(job.status.goodput, None, later(until))
    return {bucket.value: round(seconds) for bucket, seconds in ledger.seconds.items() if round(seconds)}


def lose_all_pods(job: CommandJob) -> None:
    job.job = replace(job.job, status=run_plan(job.job, now=later(1000), never_seen=frozenset({0, 1})).status)


SILENT = make_pod(1, make_report(0, AgentState.IDLE), connected=False, silent=8)
STOPPED = report(0, 402, 400, state=AgentState.STOPPED).report


@pytest.mark.parametrize(
    ("pods", "detect_seconds"),
    [
        ([report(0, 1000, 400, failure=failed(ago=599)), report(1, 1000)], 599),
        ([report(0, 1000, 400, stall=STUCK), report(1, 1000, 400, stall=STUCK)], 600),
        ([report(0, 1000, 400, failure=PEER_GONE)], 600),
        ([report(1, 1000, 400, failure=PEER_GONE), dead(0)], 600),
        ([report(0, 1000, 400, waiting=True), SILENT], 600),
        ([dead(0, 143, report=STOPPED, lost="evicted"), dead(1, lost="evicted")], 600),
    ],
    ids=["crash", "hang", "deleted pod", "killed pod", "lost node", "all evicted"],
)
def test_failure_counts_from_the_last_step(pods: list[Pod], detect_seconds: float) -> None:
    job = start(recovers_from_hangs=True)
    job.plan(1000, *pods)
    assert count_seconds(job) == {"productive": 400, "detecting": 600}
    assert job.recovery.detect_seconds == detect_seconds


def test_training_loses_nothing() -> None:
    job = start()
    job.plan(1000, report(0, 1000, 1000), report(1, 1000))
    assert count_seconds(job) == {"productive": 1000}


def test_old_report_of_a_disconnected_pod_does_not_date_a_failure() -> None:
    job = start()
    old = make_pod(0, report(0, 1000, 10).report, connected=False, silent=990)
    job.plan(1000, old, report(1, 1000, 1000, failure=failed()))
    assert count_seconds(job) == {"productive": 1000}


def test_loss_of_all_pods_counts_from_the_last_step_that_is_restored() -> None:
    job = start()
    lose_all_pods(job)
    assert count_seconds(job) == {"productive": 10, "detecting": 990}
    job.plan(1005, report(0, 5, 401, 2, restore=Restore(step=400, source="script"), times={"first_step": 5}))
    assert count_seconds(job, 1005) == {"productive": 400, "detecting": 600, "recovering": 5}
    assert (job.recovery.failed_at, job.recovery.detect_seconds) == (later(400), 600)
    assert job.status.goodput.timeline[1] == ("detecting", later(400))


def test_observed_loss_of_all_pods_is_not_dated_earlier() -> None:
    job = start()
    job.plan(1000)
    assert job.recovery.detect_seconds == 0


@pytest.mark.parametrize(("end", "stalled"), [(None, 600), (700, 300)])
@pytest.mark.parametrize("was_seen", [False, True])
def test_stall_counts_for_as_long_as_it_lasted(end: float | None, stalled: float, was_seen: bool) -> None:
    def list_pods(seconds: float, end: float | None) -> list[Pod]:
        times = {"stalls": (Interval(start=400, end=end),)}
        return [report(i, seconds, 400, times=times, stall=None if end else STUCK) for i in (0, 1)]

    job = start()
    if was_seen:
        job.plan(430, *list_pods(430, None))
    job.plan(1000, *list_pods(1000, end))
    assert count_seconds(job) == {"productive": 1000 - stalled, "stalled": stalled}
    before = job.status
    job.plan(1001, *list_pods(1000.99, end))
    assert job.status == before, "nothing is left to write"


def test_wait_for_a_working_pod_is_no_stall() -> None:
    job = start()
    job.plan(1000, report(0, 1000, 700, times={"stalls": (Interval(start=400, end=700),)}), report(1, 1000))
    assert count_seconds(job) == {"productive": 1000}


@pytest.mark.parametrize("fails_again", [False, True])
def test_recovery_ends_when_the_steps_resume(fails_again: bool) -> None:
    """The ranks restart at 20 s from step 10, make a step at 30 s, and pass the failed step at 40 s."""
    job = start()
    job.plan(20, report(0, 20, 20, failure=failed()), report(1, 20))
    fields = {"failure": failed(ago=100)} if fails_again else {}
    times = {"first_step": 10, "last_step": 880}
    restore = Restore(step=10, source="script")
    job.plan(1000, report(0, 980, 881, 2, restore=restore, times=times, **fields), report(1, 980, None, 2))
    rest = {"productive": 880, "detecting": 100} if fails_again else {"productive": 980}
    assert count_seconds(job) == {"recovering": 10, "recomputing": 10, **rest}
    assert (*job.status.earlier_recoveries, job.recovery)[0].recover_seconds == 10


def test_start_ends_with_the_first_step() -> None:
    job = start(has_steps=False)
    job.plan(1000, report(0, 1000, 900, times={"first_step": 100}), report(1, 1000))
    assert count_seconds(job) == {"starting": 100, "productive": 900}


def test_command_without_steps_stands_still_from_the_first_error() -> None:
    job = start(has_steps=False)
    job.plan(1000, report(0, 1000, failure=PEER_GONE))
    assert count_seconds(job) == {"productive": 401, "detecting": 599}
    job.plan(2000, report(0, 990, None, 2), report(1, 995, None, 2))
    assert count_seconds(job, 2000) == {"productive": 401 + 990, "detecting": 599, "recovering": 10}


def test_time_after_the_end_is_not_productive() -> None:
    job = start()
    job.plan(1000, *(dead(i, 0, report=report(i, 420, 400, state=AgentState.FINISHED).report) for i in (0, 1)))
    assert (job.status.state, count_seconds(job)) == ("Succeeded", {"productive": 420, "detecting": 580})


def test_suspension_does_not_hide_a_standstill() -> None:
    job = start()
    job.job = replace(job.job, spec=replace(job.job.spec, suspend=True))
    job.plan(1000, report(0, 1000, 400, failure=PEER_GONE))
    assert count_seconds(job) == {"productive": 400, "detecting": 600}


@pytest.mark.parametrize("value", [-1e300, 1e300])
def test_wrong_times_add_no_time(value: float) -> None:
    job = start()
    times = {"first_step": -value, "last_step": -value, "stalls": (Interval(start=-value, end=value),)}
    job.plan(1000, report(0, value, 400, failure=failed(), times=times), report(1, value, times=times))
    assert sum(count_seconds(job).values()) == 1000
