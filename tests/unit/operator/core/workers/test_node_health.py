"""Tests node failure scores: what is recorded, how it decays, and how it steers new pods."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime, timedelta

import pytest

from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import Phase, Stall
from disttrain_operator.core.actions import CreatePod, Plan
from disttrain_operator.core.model import (
    Evidence,
    Job,
    NodeFailure,
    NodeHistory,
    NodeRecord,
    ObservedJob,
    Pod,
    Rule,
    RuleAction,
)
from disttrain_operator.core.workers import node_health
from support.snapshots import NOW, active, crashed, dead, failed, idle, later, make_job, run_plan, running, starting

HOUR = timedelta(hours=1)


LOST = NodeFailure("bad", FailureClass.NODE, NOW, Evidence.CONFIRMED)
FAULT = NodeFailure("bad", FailureClass.HARDWARE, NOW, Evidence.CONFIRMED)
CRASH = NodeFailure("bad", FailureClass.SIGNAL, NOW)
OWN = make_job().namespace


def record(*failures: NodeFailure, namespaces: tuple[str, ...] = (OWN,)) -> NodeHistory:
    """Return a history in which each namespace has had these failures, a moment apart."""
    spread = [replace(f, at=f.at + timedelta(milliseconds=n)) for n, f in enumerate(failures)]
    return node_health.add_records(NodeHistory(), [NodeRecord(name, f) for name in namespaces for f in spread], NOW)


def find_avoided(history: NodeHistory, now: datetime = NOW, job: Job | None = None) -> tuple[str, ...]:
    return node_health.find_nodes_to_avoid(ObservedJob(job=job or make_job(), node_history=history), now)


def recorded_failures(decision: Plan) -> list[tuple[str, str]]:
    return [(f.node, str(f.failure_class)) for f in decision.status.node_failures]


def avoided_nodes(decision: Plan) -> set[tuple[str, ...]]:
    return {a.avoid for a in decision.actions if isinstance(a, CreatePod)}


# Scores
@pytest.mark.parametrize(("count", "hours"), [(1, 1), (2, 2), (4, 3)])
def test_confirmed_failures_are_avoided_for_hours(count: int, hours: int) -> None:
    history = record(*[FAULT] * count)
    assert node_health.score_nodes(history, NOW)[0].avoided_for == hours * HOUR
    assert find_avoided(history, NOW + (hours - 0.01) * HOUR) == ("bad",)
    assert find_avoided(history, NOW + (hours + 0.01) * HOUR) == ()


def test_suspicions_do_not_count_for_other_jobs() -> None:
    assert not node_health.list_records(OWN, running(node_failures=(CRASH, CRASH)))
    assert not find_avoided(record(*[CRASH] * 9))


def test_silent_pod_counts_once_its_node_is_not_ready() -> None:
    status = running(node_failures=(replace(LOST, evidence=Evidence.LEFT),))
    history = node_health.add_records(NodeHistory(), node_health.list_records(OWN, status), NOW)
    assert not find_avoided(history)
    assert find_avoided(node_health.corroborate_losses(history, {"bad"}, later(50))) == ("bad",)


def test_withdrawal_cancels_the_stored_record() -> None:
    status = running(node_failures=(replace(FAULT, evidence=Evidence.WITHDRAWN),))
    withdrawn = node_health.add_records(record(FAULT), node_health.list_records(OWN, status), NOW)
    assert not find_avoided(withdrawn)
    assert not find_avoided(node_health.add_records(record(FAULT), withdrawn.records, NOW))


def test_left_node_affects_only_its_own_job() -> None:
    job = make_job(status=running(node_failures=(replace(FAULT, evidence=Evidence.LEFT),)))
    assert not node_health.list_records(OWN, job.status)
    assert find_avoided(NodeHistory(), job=job) == ("bad",)


def test_one_tenant_takes_no_node_from_others() -> None:
    history = record(*[FAULT, LOST, CRASH] * 100, namespaces=("liar",))
    assert not find_avoided(history)
    assert not find_avoided(node_health.add_records(history, [NodeRecord("honest", CRASH)], NOW))


def test_agreeing_namespaces_take_few_nodes_from_others() -> None:
    faults = [replace(FAULT, node=f"n{n}") for n in range(9)]
    assert len(find_avoided(record(*faults, namespaces=("a", "b", "c")))) == node_health.MAX_AGREED_NODES
    assert len(find_avoided(record(*faults))) == 9


def test_loss_that_kubernetes_reports_counts_for_all() -> None:
    history = record(LOST, replace(LOST, node="ready"), namespaces=("other",))
    corroborated = node_health.corroborate_losses(history, {"bad"}, later(50))
    assert find_avoided(node_health.add_records(corroborated, history.records, NOW)) == ("bad",)


def test_one_tenant_displaces_no_records_of_others() -> None:
    flood = [NodeRecord("liar", replace(FAULT, at=later(n))) for n in range(1000)]
    history = node_health.add_records(record(FAULT), flood, NOW)
    assert len(history.records) == node_health.MAX_RECORDS and find_avoided(history) == ("bad",)
    assert node_health.add_records(history, flood, NOW) == history


@pytest.mark.parametrize(("node", "remaining"), [("bad", ("worse",)), ("*", ())])
def test_cleared_record_does_not_return_from_status(node: str, remaining: tuple[str, ...]) -> None:
    history = node_health.clear_node(record(FAULT, replace(FAULT, node="worse")), node, later(-60))
    assert find_avoided(history, later(1), make_job(status=running(node_failures=(FAULT,)))) == remaining
    again = make_job(status=running(node_failures=(replace(FAULT, at=later(9)),)))
    assert "bad" in find_avoided(history, later(9), again)


def test_failures_expire_after_eight_hours() -> None:
    history = node_health.clear_node(record(LOST), "other", NOW)
    assert node_health.add_records(history, (), NOW + 8 * HOUR) == NodeHistory()
    new = replace(CRASH, at=NOW + 8 * HOUR)
    assert node_health.record_failure((LOST,), new, new.at) == (new,)


def test_recorded_failures_are_bounded() -> None:
    failures: tuple[NodeFailure, ...] = ()
    for n in range(100):
        failures = node_health.record_failure(failures, replace(CRASH, node=f"n{n}"), NOW)
    assert len(failures) == node_health.MAX_RECORDED and failures[-1].node == "n99"


def test_job_records_two_failures_of_a_kind() -> None:
    crashes = [replace(CRASH, at=NOW + n * HOUR / 60) for n in range(31)]
    failures: tuple[NodeFailure, ...] = (LOST,)
    for crash in crashes:
        failures = node_health.record_failure(failures, crash, crash.at)
    assert failures == (LOST, *crashes[-2:])


def test_future_failure_has_full_weight() -> None:
    assert node_health.score_nodes(record(LOST), NOW - HOUR)[0].score == 1.0


@pytest.mark.parametrize(("trusted", "count"), [("bad", 0), ("*", 0), ("other", 1)])
def test_trusted_nodes_have_no_score(trusted: str, count: int) -> None:
    assert len(node_health.score_nodes(record(LOST), NOW, {trusted})) == count


# Recorded failures
def plan_with_pod(broken: Pod, job: Job | None = None) -> Plan:
    """Plan for a failure, and for the new step that follows the restart."""
    job = job or make_job(status=running())
    status = run_plan(job, broken, active(1), active(2)).status
    return run_plan(replace(job, status=status), active(0, 2, step=9, node="bad"), active(1, 2), active(2, 2))


@pytest.mark.parametrize("kind", [FailureClass.SIGNAL, FailureClass.HANG, FailureClass.STORAGE, FailureClass.DEVICE])
def test_suspicious_failure_is_recorded(kind: FailureClass) -> None:
    decision = plan_with_pod(crashed(0, failure=failed(kind=kind, code=139, ago=1.0), node="bad"))
    assert recorded_failures(decision) == [("bad", str(kind))]


@pytest.mark.parametrize("kind", [FailureClass.CODE, FailureClass.ENTRYPOINT, FailureClass.OOM, FailureClass.IMAGE])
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
    decision = run_plan(make_job(status=starting()), idle(0), node_history=record(LOST))
    assert avoided_nodes(decision) == {("bad",)}


def test_avoided_nodes_are_sorted_and_bounded() -> None:
    many = tuple(replace(LOST, node=f"n{n:02}") for n in range(40))
    (named,) = avoided_nodes(run_plan(make_job(status=starting()), node_history=record(*many, LOST, LOST)))
    assert named[0] == "bad" and len(named) == node_health.MAX_AVOIDED


def test_job_and_administrator_can_disable_avoidance() -> None:
    assert avoided_nodes(
        run_plan(make_job(status=starting(), avoid_unhealthy_nodes=False), node_history=record(LOST))
    ) == {()}
    assert avoided_nodes(
        run_plan(make_job(status=starting()), node_history=record(LOST), trusted_nodes=frozenset({"bad"}))
    ) == {()}


@pytest.mark.parametrize(
    ("earlier", "jobs"), [((), [f"namespace {OWN}"]), ((OWN,), []), (("other",), ["all namespaces"])]
)
def test_event_names_the_scope_of_avoidance(earlier: tuple[str, ...], jobs: list[str]) -> None:
    observed = ObservedJob(job=make_job(status=running()), node_history=record(FAULT, namespaces=earlier))
    events = node_health.list_events(observed, running(node_failures=(replace(FAULT, at=later(1)),)), NOW)
    assert [event.message for event in events] == [
        f"node bad has had failures (Hardware): for the next 60 min, new worker pods in {each} use other nodes "
        "if they can"
        for each in jobs
    ]


def test_scores_do_not_disturb_running_job() -> None:
    job = make_job(status=running(node_failures=(LOST,)))
    first = run_plan(job, *(active(n, step=1, node="bad") for n in range(3)), node_history=record(LOST, LOST))
    again = run_plan(
        replace(job, status=first.status), *(active(n, step=1, node="bad") for n in range(3)), now=later(7200)
    )
    assert (again.actions, again.requeue_at) == ((), None) and again.status == first.status
