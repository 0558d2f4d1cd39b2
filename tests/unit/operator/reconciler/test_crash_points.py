"""Injects each kind of fault into each write of a job's life, and checks that the outcome stays the same.

In the scenario a rank fails, a pod is deleted, and the job is suspended, resumed, finished and deleted after its TTL.
Each write is disturbed alone, and then in random groups of four.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from functools import cache

import pytest

from disttrain_operator.core.conditions import ConditionType, is_true
from disttrain_operator.core.model import Status
from disttrain_operator.kube.errors import ClusterError, Conflict
from disttrain_operator.kube.kinds import CLAIMS, JOBS, PODS, Raw
from support.cases import slow_after_first
from support.fakes.kube import Fault, Write, crash_after, crash_before, done_but_failed, not_arrived, reply_lost
from support.harness.cluster_simulator import STEPS, ClusterSimulator, delete_pod_fault, fail_rank_fault

Do = Callable[[], Raw | None]


def suspend(sim: ClusterSimulator) -> None:
    sim.kube.change(
        JOBS, "team", "mnist", lambda j: (j["spec"].update(suspend=True), j["metadata"].update(generation=2))
    )


def resume(sim: ClusterSimulator) -> None:
    sim.kube.change(
        JOBS, "team", "mnist", lambda j: (j["spec"].update(suspend=False), j["metadata"].update(generation=3))
    )


def make_scenario() -> ClusterSimulator:
    faults = {3: fail_rank_fault(1), 6: delete_pod_fault(0), 9: suspend}
    return ClusterSimulator(workers=2, faults=faults, ttlSecondsAfterFinished=3)


async def run_to_deletion(sim: ClusterSimulator) -> Status:
    """Run the job until it is deleted, and return its last status."""
    last = sim.status
    for _ in range(200):
        if "mnist" not in sim.kube.named(JOBS):
            return last
        if is_true(last.conditions, ConditionType.SUSPENDED) and sim.kube.named(JOBS)["mnist"]["spec"]["suspend"]:
            resume(sim)
        await sim.round()
        last = sim.status if "mnist" in sim.kube.named(JOBS) else last
    raise AssertionError(f"no end: {last.state} in incarnation {last.incarnation}; {sim.agents}")


def run_with_faults(
    at: frozenset[int], make_fault: Callable[[ClusterSimulator], Fault]
) -> tuple[ClusterSimulator, Status]:
    sim = make_scenario()
    fault = make_fault(sim)

    def once(number: int, write: Write, do: Do) -> Raw | None:
        return fault(number, write, do) if number in at else do()

    sim.kube.fault = once
    return sim, asyncio.run(run_to_deletion(sim))


@cache
def run_without_faults() -> tuple[ClusterSimulator, Status]:
    return run_with_faults(frozenset(), lambda sim: reply_lost)


def conflicts(sim: ClusterSimulator) -> Fault:
    """Fail an update with a conflict, and any other write with 500."""

    def fault(number: int, write: Write, do: Do) -> Raw | None:
        if write.verb == "update":
            sim.kube.change(JOBS, "team", "mnist", lambda j: j["metadata"].setdefault("annotations", {}).update(a="b"))
            raise Conflict("modified", code=409)
        raise ClusterError("500", code=500)

    return fault


def stall_watch(sim: ClusterSimulator) -> Fault:
    """Apply the write and stall the watch for a while."""

    def fault(number: int, write: Write, do: Do) -> Raw | None:
        sim.stalled_watch_rounds = 4
        return do()

    return fault


def crash_and_stall_watch(sim: ClusterSimulator) -> Fault:
    """Apply the write, crash the operator, and stall its successor's watch."""

    def fault(number: int, write: Write, do: Do) -> Raw | None:
        sim.stalled_watch_rounds = 2
        return crash_after(number, write, do)

    return fault


FAULTS: dict[str, Callable[[ClusterSimulator], Fault]] = {
    "crash before": lambda sim: crash_before,
    "crash after": lambda sim: crash_after,
    "reply lost": lambda sim: reply_lost,
    "done but 500": lambda sim: done_but_failed,
    "not arrived": lambda sim: not_arrived,
    "conflict": conflicts,
    "stalled watch": stall_watch,
    "crash and stalled watch": crash_and_stall_watch,
}


def check(sim: ClusterSimulator, last: Status) -> None:
    expected = run_without_faults()[1]
    assert is_true(last.conditions, ConditionType.SUCCEEDED), last
    assert (last.incarnation, last.attempts, last.recoveries) == (
        expected.incarnation,
        expected.attempts,
        expected.recoveries,
    )
    history = sim.training.history
    assert history[-1][1] == STEPS and [n for n, _ in history] == sorted(n for n, _ in history)
    assert not sim.kube.named(PODS)
    assert "mnist-checkpoints" in sim.kube.named(CLAIMS), "the claim outlives the job"
    events = Counter((e["reason"], e["message"]) for e in sim.kube.events)
    creations = Counter(w.name for w in sim.kube.writes if (w.verb, w.kind) == ("create", "pods"))
    for index, needed in enumerate((3, 2)):  # Each refused creation of a pod may have an event of its own.
        refusals = events.pop(("PodRefused", f"cannot create worker {index}: 500"), 0)
        assert refusals <= max(1, creations[f"mnist-{index}"] - needed)
    assert max(events.values()) == 1, f"duplicate events: {events}"


def test_scenario_without_faults() -> None:
    sim, last = run_without_faults()
    check(sim, last)
    assert (last.incarnation, last.attempts, last.recoveries) == (4, 1, 2)
    verbs = Counter((w.verb, w.kind) for w in sim.kube.writes)
    assert verbs["create", "pods"] == 5 and verbs["delete", "disttrainjobs"] == 1
    assert verbs["update", "disttrainjobs"] <= 20


@pytest.mark.parametrize("fault_name", slow_after_first(FAULTS), ids=FAULTS)
def test_fault_in_each_write(fault_name: str) -> None:
    for number in range(len(run_without_faults()[0].kube.writes)):
        sim, last = run_with_faults(frozenset({number}), FAULTS[fault_name])
        try:
            check(sim, last)
        except AssertionError as error:
            raise AssertionError(f"write {number}, {sim.kube.writes[number]}: {error}") from error


@pytest.mark.parametrize("fault_name", slow_after_first(FAULTS), ids=FAULTS)
def test_faults_in_several_writes(fault_name: str) -> None:
    rng = random.Random(fault_name)
    for _ in range(15):
        at = frozenset(rng.sample(range(len(run_without_faults()[0].kube.writes)), 4))
        sim, last = run_with_faults(at, FAULTS[fault_name])
        try:
            check(sim, last)
        except AssertionError as error:
            raise AssertionError(f"writes {sorted(at)}: {error}") from error
