"""Tests node failure scores: what is recorded, how it decays, and how it steers new pods."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core import node_health
from disttrain_operator.core.actions import CreatePod, Plan
from disttrain_operator.core.model import Job, NodeFailure, Pod, Rule, RuleAction
from support.snapshots import NOW, active, crashed, dead, failed, idle, later, make_job, run_plan, running, starting

HOUR = timedelta(hours=1)


def failure(node: str, kind: FailureClass = FailureClass.SIGNAL, at: datetime = NOW) -> NodeFailure:
    return NodeFailure(node, kind, at)


LOST = failure("bad", FailureClass.NODE)
CRASH = failure("bad")


def score(*jobs: tuple[NodeFailure, ...], now: datetime = NOW, node: str = "bad") -> float:
    return next((m.score for m in node_health.score_nodes(jobs, now) if m.node == node), 0.0)


def recorded_failures(decision: Plan) -> list[tuple[str, str]]:
    return [(f.node, str(f.failure_class)) for f in decision.status.node_failures]


def avoided_nodes(decision: Plan) -> set[tuple[str, ...]]:
    return {a.avoid for a in decision.actions if isinstance(a, CreatePod)}


# Scores
def test_lost_node_is_avoided_for_an_hour() -> None:
    assert node_health.score_nodes([(LOST,)], NOW)[0].avoided_for == HOUR
    assert node_health.score_nodes([(LOST,)], NOW + 0.99 * HOUR)[0].is_avoided
    assert not node_health.score_nodes([(LOST,)], NOW + 1.01 * HOUR)[0].is_avoided


def test_two_recent_suspicious_failures_reach_threshold() -> None:
    assert not node_health.score_nodes([(CRASH,)], NOW)[0].is_avoided
    assert node_health.score_nodes([(CRASH,), (CRASH,)], NOW)[0].is_avoided, "from two jobs"
    assert node_health.score_nodes([(CRASH, CRASH)], NOW)[0].is_avoided, "from one job"
    assert not node_health.score_nodes([(CRASH, failure("bad", at=NOW + 3 * HOUR))], NOW + 3 * HOUR)[0].is_avoided


def test_twice_the_failures_add_one_hour() -> None:
    two, four = (node_health.score_nodes([(LOST,)] * n, NOW)[0] for n in (2, 4))
    assert four.avoided_for - two.avoided_for == HOUR


def test_program_that_fails_everywhere_scores_no_node() -> None:
    everywhere = tuple(failure(node) for node in ("bad", "worse", "good") * 3)
    assert node_health.score_nodes([everywhere], NOW) == []
    assert score((*everywhere, CRASH, CRASH)) == pytest.approx(0.8), "only the excess over other nodes counts"


def test_code_errors_affect_only_their_own_job() -> None:
    twice = (failure("bad", FailureClass.CODE), failure("bad", FailureClass.CODE))
    assert node_health.score_nodes([twice], NOW) == []
    assert [m.node for m in node_health.score_nodes([], NOW, own_failures=twice) if m.is_avoided] == ["bad"]


def test_node_loss_counts_despite_failures_elsewhere() -> None:
    assert score((LOST, failure("worse"), CRASH)) == pytest.approx(1.0)


def test_failures_expire_after_eight_hours() -> None:
    assert node_health.score_nodes([(LOST,)], NOW + 8 * HOUR) == []
    assert node_health.record_failure((LOST,), failure("x", at=NOW + 8 * HOUR), NOW + 8 * HOUR) == (
        failure("x", at=NOW + 8 * HOUR),
    )


def test_recorded_failures_are_bounded() -> None:
    failures: tuple[NodeFailure, ...] = ()
    for n in range(100):
        failures = node_health.record_failure(failures, failure(f"n{n}"), NOW)
    assert len(failures) == node_health.MAX_RECORDED and failures[-1].node == "n99"


def test_future_failure_has_full_weight() -> None:
    assert score((failure("bad", FailureClass.NODE, NOW + HOUR),)) == 1.0


def test_trusted_nodes_have_no_score() -> None:
    assert (
        node_health.score_nodes([(LOST,)], NOW, frozenset({"bad"}))
        == node_health.score_nodes([(LOST,)], NOW, frozenset({"*"}))
        == []
    )
    assert node_health.score_nodes([(LOST,)], NOW, frozenset({"other"}))


# Recorded failures
def plan_with_pod(broken: Pod, job: Job | None = None) -> Plan:
    return run_plan(job or make_job(status=running()), broken, active(1), active(2))


@pytest.mark.parametrize(
    "kind", [FailureClass.SIGNAL, FailureClass.HANG, FailureClass.STORAGE, FailureClass.DIVERGENCE]
)
def test_suspicious_failure_is_recorded(kind: FailureClass) -> None:
    decision = plan_with_pod(crashed(0, failure=failed(kind=kind, code=139), node="bad"))
    assert recorded_failures(decision) == [("bad", str(kind))]


@pytest.mark.parametrize(
    "kind", [FailureClass.CODE, FailureClass.ENTRYPOINT, FailureClass.OOM, FailureClass.NON_FINITE, FailureClass.IMAGE]
)
def test_program_failure_is_not_recorded(kind: FailureClass) -> None:
    assert recorded_failures(plan_with_pod(crashed(0, failure=failed(kind=kind), node="bad"))) == []


def test_silent_node_is_recorded() -> None:
    silent = active(0, connected=False, silent=11.0, node="bad")
    victims = [crashed(n, failure=failed(kind=FailureClass.NETWORK, rank=n, ago=12.0)) for n in (1, 2)]
    assert recorded_failures(run_plan(make_job(status=running()), silent, *victims)) == [("bad", "Node")]


def test_unreachable_node_is_recorded_but_drained_node_is_not() -> None:
    gone = dead(0, node="bad", lost="its node is unreachable", node_at_fault=True)
    evicted = dead(0, node="bad", lost="pod mnist-0 was terminated by the cluster: EvictionByEvictionAPI")
    assert recorded_failures(plan_with_pod(gone)) == [("bad", "Node")]
    assert recorded_failures(plan_with_pod(evicted)) == []
    assert recorded_failures(plan_with_pod(replace(gone, deleting=True))) == [("bad", "Node")], (
        "the node did not complete a deletion"
    )


def test_deadlock_is_not_recorded() -> None:
    stall = Stall(step=7, phase=Phase.BACKWARD, seconds=99.0)
    pods = [active(n, node="bad") for n in range(3)]
    stuck = [replace(p, agent=replace(p.agent, report=replace(p.report, stall=stall))) for p in pods]
    decision = run_plan(make_job(status=running()), *stuck)
    assert (
        decision.status.last_recovery is not None and decision.status.last_recovery.failure_class is FailureClass.HANG
    )
    assert recorded_failures(decision) == []


def test_ignored_failure_is_not_recorded() -> None:
    broken = crashed(0, failure=failed(kind=FailureClass.SIGNAL, code=139), node="bad")
    ignore = Rule(action=RuleAction.IGNORE, exit_codes=frozenset({139}))
    assert recorded_failures(plan_with_pod(broken, make_job(status=running(), rules=(ignore,)))) == []


# Effects
def test_new_pods_avoid_node_lost_by_another_job() -> None:
    decision = run_plan(make_job(status=starting()), idle(0), other_node_failures=((LOST,),))
    assert avoided_nodes(decision) == {("bad",)}


def test_avoided_nodes_are_sorted_and_bounded() -> None:
    many = tuple(failure(f"n{n:02}", FailureClass.NODE) for n in range(40))
    (named,) = avoided_nodes(
        run_plan(make_job(status=starting()), other_node_failures=(many[:20], many[20:], (LOST, LOST)))
    )
    assert named[0] == "bad" and len(named) == node_health.MAX_AVOIDED


def test_job_and_administrator_can_disable_avoidance() -> None:
    assert avoided_nodes(
        run_plan(make_job(status=starting(), avoid_unhealthy_nodes=False), other_node_failures=((LOST,),))
    ) == {()}
    assert avoided_nodes(
        run_plan(make_job(status=starting()), other_node_failures=((LOST,),), trusted_nodes=frozenset({"bad"}))
    ) == {()}


def test_event_is_recorded_once_at_threshold() -> None:
    broken = crashed(0, failure=failed(kind=FailureClass.SIGNAL, code=139), node="bad")
    first = plan_with_pod(broken)
    assert "NodeAvoided" not in [e.reason for e in first.events]
    known = running(node_failures=first.status.node_failures)
    second = plan_with_pod(broken, make_job(status=known))
    events = [e for e in second.events if e.reason == "NodeAvoided"]
    assert [e.message for e in events] == [
        "2 recent failures on node bad, counting all jobs: for the next 41 min new worker pods prefer other nodes"
    ] and events[0].warning
    third = plan_with_pod(broken, make_job(status=replace(known, node_failures=second.status.node_failures)))
    assert "NodeAvoided" not in [e.reason for e in third.events] and len(third.status.node_failures) == 3


def test_failures_of_two_jobs_add_up() -> None:
    broken = crashed(0, failure=failed(kind=FailureClass.HANG, code=137), node="bad")
    decision = run_plan(make_job(status=running()), broken, active(1), active(2), other_node_failures=((CRASH,),))
    assert [e.reason for e in decision.events].count("NodeAvoided") == 1


def test_scores_do_not_disturb_running_job() -> None:
    job = make_job(status=running(node_failures=(LOST,)))
    first = run_plan(job, *(active(n, step=1, node="bad") for n in range(3)), other_node_failures=((LOST, LOST),))
    again = run_plan(
        replace(job, status=first.status), *(active(n, step=1, node="bad") for n in range(3)), now=later(7200)
    )
    assert (again.actions, again.requeue_at) == ((), None) and again.status == first.status
