"""The table of evidence: what the planner does about silent agents, failed probes and pending collectives."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import Report
from disttrain_contract.env import RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.stall import FailedProbe, PauseDiagnostics, PendingCollective, Phase, Severity, Stall
from disttrain_operator.core.actions import CreatePod, DeletePod, Plan
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import ClaimSpec, Evidence, Job, Pod, RestartSafety
from support.snapshots import (
    active,
    condition,
    get_assignments,
    idle,
    later,
    make_checkpoint,
    make_job,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
    warning,
)

PAUSE = Stall(step=40, phase=Phase.BACKWARD, seconds=3.0, severity=Severity.WARNING)
ALL_REDUCE = PendingCollective(operation="nccl:all_reduce", group="a", number=7, numel=10, location="train.py:20")
DOWN = {"not_ready_nodes": frozenset({"a"})}


def pausing(index: int, node: str, report: Report | None = None, **diagnostics: Any) -> Pod:
    fields = {"pause": replace(PAUSE, rank=index), "pause_diagnostics": PauseDiagnostics(**diagnostics)}
    return make_pod(index, replace(report or make_report(), **fields), node=node)


def list_created(decision: Plan) -> list[CreatePod]:
    return [action for action in decision.actions if isinstance(action, CreatePod)]


def continue_job(job: Job, decision: Plan) -> Job:
    return replace(job, status=decision.status)


# Silent agents

SILENT = active(0, connected=False, silent=55.0, node="a", running_seconds=100.0)


def test_only_node_is_given_up_once_a_successor_is_ready() -> None:
    job = make_job(workers=1, status=running())
    assert not list_created(run_plan(job, SILENT)), "the node is ready, so the worker probably trains"
    decision = run_plan(job, SILENT, **DOWN)
    assert [(pod.index, pod.excluded) for pod in list_created(decision)] == [(1, ("a",))]
    assert "Node a is not ready" in condition(decision, ConditionType.WORKERS_READY).message
    assert run_plan(job, SILENT, make_pod(1, node=None, ip=None), **DOWN).status.incarnation == 1

    status = run_plan(job, SILENT, idle(1, node="b"), **DOWN).status
    assert (status.incarnation, status.members, status.replacing, status.attempts) == (2, (1,), ("uid-0",), 0)
    assert [(each.node, each.evidence) for each in status.node_failures] == [("a", Evidence.CONFIRMED)]


def test_successor_is_deleted_when_the_node_returns() -> None:
    decision = run_plan(make_job(workers=1, status=running()), active(0, node="a"), idle(1, node="b"))
    assert DeletePod("mnist-1", "uid-1") in decision.actions and decision.status.incarnation == 1


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        ({"claim": ClaimSpec(name="data", access_modes=("ReadWriteOnce",))}, "claim data is not ReadWriteMany"),
        ({"queue": "team"}, "its quota in Kueue"),
    ],
)
def test_worker_is_kept_if_no_successor_can_start(spec: dict[str, Any], reason: str) -> None:
    decision = run_plan(make_job(workers=1, status=running(), **spec), SILENT, **DOWN)
    assert not list_created(decision) and decision.status.incarnation == 1
    assert reason in condition(decision, ConditionType.WORKERS_READY).message


@pytest.mark.parametrize("status", [running(), starting()], ids=["running", "starting"])
def test_partitioned_operator_replaces_nothing(status: Any) -> None:
    status = replace(status, checkpoint=make_checkpoint(5), restart_safety=RestartSafety(is_safe=True))
    pods = [active(n, connected=False, silent=900.0, node=node) for n, node in enumerate("abc")]
    decision = run_plan(make_job(status=status), *pods, reachable_seconds=0.0)
    assert (decision.status.incarnation, decision.status.replacing) == (1, ())
    assert [pod.index for pod in list_created(decision)] == [3], "one more pod tests the connection"


def test_control_plane_that_loses_all_nodes_deletes_no_snapshot() -> None:
    pods = [idle(n, 1, connected=False, silent=60.0, node="a") for n in range(3)]
    status = run_plan(make_job(status=starting()), *pods, reachable_seconds=0.0, **DOWN).status
    assert (status.incarnation, status.replacing) == (1, ())


def test_long_silence_ends_only_a_program_that_can_resume() -> None:
    silent = active(0, connected=False, silent=601.0, node="a")
    assert not list_created(run_plan(make_job(workers=1, status=running()), silent))


@pytest.mark.parametrize("waiting", [True, None])
@pytest.mark.parametrize("seconds", [31.0, 900.0])
def test_silent_pod_is_kept_while_its_peer_hears_from_it(waiting: bool | None, seconds: float) -> None:
    status = running(checkpoint=make_checkpoint(5), restart_safety=RestartSafety(is_safe=True))
    job = make_job(workers=3, status=status)
    silent = [active(index, connected=False, silent=seconds, node="a") for index in (0, 1)]

    def plan_with(*live_peers: str) -> Plan:
        return run_plan(job, *silent, make_pod(2, make_report(waiting=waiting, live_peers=live_peers), node="b"))

    decision = plan_with("uid-0")
    assert decision.status.incarnation == 1 and not list_created(decision) and not decision.status.node_failures
    assert plan_with().status.replacing == plan_with("uid-of-another-pod").status.replacing == ("uid-0", "uid-1")


def test_live_pod_does_not_hide_a_frozen_one() -> None:
    peer = make_pod(2, make_report(waiting=True, live_peers=("uid-0",)), node="c")
    silent = [active(index, connected=False, silent=9.0, node=node) for index, node in enumerate("ab")]
    assert run_plan(make_job(workers=3, status=running()), *silent, peer).status.replacing == ("uid-1",)


def test_silent_pod_is_kept_if_all_of_its_peers_are_cut_off() -> None:
    peer = make_pod(3, make_report(waiting=True, live_peers=("uid-0", "uid-2")), node="d")
    silent = [active(index, connected=False, silent=9.0, node=node) for index, node in enumerate("abc")]
    assert run_plan(make_job(workers=4, status=running()), *silent, peer).status.replacing == ()


def test_live_pod_does_not_hide_one_that_answers_no_probe() -> None:
    probes = (FailedProbe(address="198.18.0.2", failures=1),)
    peer = pausing(2, "c", make_report(waiting=True, live_peers=("uid-0",)), failed_probes=probes)
    silent = [active(index, connected=False, silent=9.0, node=node) for index, node in enumerate("ab")]
    assert run_plan(make_job(workers=3, status=running()), *silent, peer).status.replacing == ("uid-1",)


def test_pod_on_dead_node_is_replaced_before_it_starts() -> None:
    job = make_job(workers=1, status=starting())
    pod = make_pod(0, node="a", ip=None)
    decision = run_plan(continue_job(job, run_plan(job, pod, **DOWN)), pod, **DOWN)
    assert DeletePod("mnist-0", "uid-0", force=True) in decision.actions


@pytest.mark.parametrize(("neighbor", "barred"), [("b", ("a",)), ("a", ())])
def test_silent_pod_does_not_return_to_its_node(neighbor: str, barred: tuple[str, ...]) -> None:
    job = make_job(workers=2, status=running())
    job = continue_job(job, run_plan(job, SILENT, active(1, waiting=True, node=neighbor)))
    assert [pod.barred for pod in list_created(run_plan(job, idle(1, 2, node=neighbor)))] == [barred]


def test_failed_probe_confirms_silence() -> None:
    silent, job = active(0, connected=False, silent=8.0, node="a"), make_job(workers=2, status=running())
    assert run_plan(job, silent, pausing(1, "b")).status.incarnation == 1
    prober = pausing(1, "b", failed_probes=(FailedProbe(address=silent.ip, failures=1),))
    assert run_plan(job, silent, prober).status.last_recovery.failure_class is FailureClass.NODE


@pytest.mark.parametrize(("seconds", "reachable", "replacing"), [(119, 99, ()), (121, 0, ()), (121, 99, ("uid-0",))])
def test_pod_that_never_connects_is_replaced(seconds: int, reachable: int, replacing: tuple[str, ...]) -> None:
    pods = make_pod(0, node="a", running_seconds=seconds), make_pod(1, node="b", running_seconds=1.0)
    decision = run_plan(make_job(workers=2, status=starting()), *pods, reachable_seconds=reachable)
    assert decision.status.replacing == replacing
    assert "mnist-0 (node a)" in condition(decision, ConditionType.WORKERS_READY).message


def test_new_pod_waits_for_token_reviews() -> None:
    pods = make_pod(0, node="a", running_seconds=500.0), idle(1)
    decision = run_plan(make_job(workers=2, status=starting()), *pods, accepting_seconds=4.0)
    assert (decision.status.replacing, decision.status.node_failures) == ((), ())
    assert decision.requeue_at == later(6)


def test_hanging_volume_blames_no_node() -> None:
    job, hanging = make_job(workers=2, status=running()), make_report(is_volume_hanging=True)
    pods = [make_pod(n, hanging, node=node) for n, node in enumerate("ab")]
    job = continue_job(job, run_plan(job, *pods))
    status = run_plan(job, replace(pods[0], deleting=True, lost="not confirmed", node_at_fault=True), pods[1]).status
    assert (status.incarnation, status.node_failures) == (2, ())


# Links


def test_agents_probe_first_pod_and_neighbors() -> None:
    assignments = get_assignments(run_plan(make_job(workers=5, status=starting()), *map(idle, range(5))))
    assert assignments["uid-0"].peers == ("198.18.0.5", "198.18.0.2")
    assert assignments["uid-3"].peers == ("198.18.0.1", "198.18.0.3", "198.18.0.5")


def cut_links(nodes: str, links: str, failures: int = 3, **probe: Any) -> list[Pod]:
    """Return a pod on each of the nodes. "01 12" means that pods 0 and 1, and pods 1 and 2, cannot reach each other."""
    pods = []
    for index, node in enumerate(nodes):
        peers = [int(link.replace(str(index), "")) for link in links.split() if str(index) in link]
        probes = tuple(FailedProbe(address=make_pod(n).ip, failures=failures, **probe) for n in peers)
        pods.append(pausing(index, node, failed_probes=probes))
    return pods


@pytest.mark.parametrize(
    ("nodes", "links", "suspects", "replaced"),
    [
        ("abcd", "02 12 23", [2], [2]),
        ("abcd", "01 02 03", [0], [0]),
        ("ab", "01", [1, 0], [1]),
        ("aabbcc", "02 03 12 34", [3, 2], [2, 3]),
        ("aab", "02 12", [2, 1], [2]),
        ("abc", "01 02 12", [], []),
    ],
    ids=["one pod", "first pod", "two ends", "one node", "two nodes", "whole network"],
)
def test_common_end_is_replaced(nodes: str, links: str, suspects: list[int], replaced: list[int]) -> None:
    status = run_plan(make_job(workers=len(nodes), status=running()), *cut_links(nodes, links)).status
    assert (status.incarnation, status.attempts) == (2, 0)
    assert [suspect.group_rank for suspect in status.occurrences[0].suspects] == suspects
    assert list(status.replacement.pods if status.replacement else ()) == [f"uid-{n}" for n in replaced]
    assert "the network drops the packets from pod mnist-0 (node a)" in status.last_recovery.cause


@pytest.mark.parametrize("probe", [{"failures": 2}, {"has_worked": False}])
def test_weak_probes_are_no_evidence(probe: dict[str, Any]) -> None:
    assert run_plan(make_job(workers=2, status=running()), *cut_links("ab", "01", **probe)).status.incarnation == 1


def test_cut_link_only_warns_without_a_safe_restart() -> None:
    decision = run_plan(make_job(workers=2, status=running(), runs_task=False), *cut_links("ab", "01"))
    assert decision.status.incarnation == 1
    assert "the network drops the packets" in warning(decision, WarningType.STUCK).message


# Collectives


def call_collectives(seconds: float, incarnation: int = 1, **changes: Any) -> list[Pod]:
    second = replace(ALL_REDUCE, rank=1, location="train.py:30", **changes)
    report = make_report(incarnation)
    return [pausing(n, "ab"[n], report, seconds=seconds, collectives=(c,)) for n, c in enumerate((ALL_REDUCE, second))]


@pytest.mark.parametrize("changes", [{"operation": "nccl:broadcast", "numel": 0}, {"numel": 11}])
def test_different_collectives_get_one_restart(changes: dict[str, Any]) -> None:
    job = make_job(workers=2, status=running(), runs_task=False)
    assert run_plan(job, *call_collectives(12, **changes)).requeue_at == later(8)
    job = continue_job(job, run_plan(job, *call_collectives(20, **changes)))
    job = continue_job(job, run_plan(job, active(0, 2), active(1, 2)))
    failed = condition(run_plan(job, *call_collectives(20, 2, **changes)), ConditionType.FAILED)
    assert "rank 0 is in nccl:all_reduce of 10 elements at train.py:20, but rank 1 is in nccl:" in failed.message
    assert failed.message.endswith("at train.py:30")


@pytest.mark.parametrize(
    "changes", [{}, {"number": 8, "numel": 11}, {"group": "b", "numel": 11}, {"operation": "gloo:barrier"}]
)
def test_other_group_or_number_is_no_mismatch(changes: dict[str, Any]) -> None:
    assert run_plan(make_job(workers=2, status=running()), *call_collectives(99, **changes)).status.incarnation == 1


def test_independent_workers_are_not_compared() -> None:
    job = replace(make_job(workers=2, status=running()), run=RunConfig(independent_workers=True))
    assert run_plan(job, *call_collectives(99, numel=11)).status.incarnation == 1
    decision = run_plan(replace(job, status=starting()), idle(0), idle(1))
    assert [assignment.peers for assignment in get_assignments(decision).values()] == [(), ()]


def block(count: int, incarnation: int = 1, **diagnostics: Any) -> list[Pod]:
    diagnostics = {"seconds": 45.0, "is_blocked": True, "collectives": (ALL_REDUCE,), **diagnostics}
    return [pausing(n, f"node-{n}", make_report(incarnation), **diagnostics) for n in range(count)]


@pytest.mark.parametrize(
    ("diagnostics", "incarnation"),
    [({}, 2), ({"seconds": 44.0}, 1), ({"step_seconds": 16.0}, 1), ({"is_blocked": False}, 1)],
)
def test_deadlock_needs_all_ranks_and_three_steps(diagnostics: dict[str, Any], incarnation: int) -> None:
    pods = *block(2), block(3, **diagnostics)[2]
    assert run_plan(make_job(status=running()), *pods).status.incarnation == incarnation


def test_deadlock_that_returns_gets_the_preflight_check() -> None:
    job = make_job(workers=8, status=running())
    for incarnation in (1, 2):
        job = continue_job(job, run_plan(job, *(active(n, incarnation) for n in range(8))))
        job = continue_job(job, run_plan(job, *block(8, incarnation)))
    assert job.status.replacement is None
    assignments = get_assignments(run_plan(job, *(idle(n, 3) for n in range(8)), now=later(5))).values()
    assert [(each.preflight is not None, each.membership) for each in assignments] == [(True, None)] * 8


def test_spinning_rank_neither_delays_nor_takes_the_blame() -> None:
    asleep = Stall(step=40, phase=Phase.FORWARD, seconds=120.0, rank=1, message="asleep", needs_waiting_peer=True)
    waiting = Stall(step=40, phase=Phase.BACKWARD, seconds=120.0, rank=1, in_collective=True)
    spinning = make_pod(0, make_report(stall=replace(waiting, rank=0, step=39, needs_idle_peer=True)))
    job = make_job(workers=2, status=running())
    assert run_plan(job, spinning, make_pod(1, make_report(stall=asleep))).status.last_recovery.rank == 1
    assert run_plan(job, spinning, make_pod(1, make_report(stall=waiting))).status.incarnation == 1
