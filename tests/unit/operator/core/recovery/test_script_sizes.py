"""Tests that an elastic script runs only at the sizes that keep its global batch."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.messages import Instrumentation, RecoveryMode
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.model import Job, Pod, Status
from disttrain_operator.core.recovery.elastic import GROW_PARTLY_AFTER
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.manifests.status import to_wire
from disttrain_operator.manifests.workload import build_request
from disttrain_operator.parsing import observe
from support.raw_objects import make_parsed_job, make_raw_job
from support.snapshots import (
    NOW,
    active,
    condition,
    dead,
    get_assignments,
    idle,
    make_pod,
    make_report,
    run_plan,
    running,
    starting,
)

ELASTIC = {"workers": 4, "elastic": {"minWorkers": 1, "maxWorkers": 4}}
WAITING = Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY, awaits_workers=True)
ALLOWED = {"recovery": {"allowBatchChange": True}}


def attach(*counts: int, limit: str = "") -> Instrumentation:
    return Instrumentation(integration="Trainer", recovery=RecoveryMode.MEMORY, worker_counts=counts, size_limit=limit)


def parse(status: Status, **spec: Any) -> Job:
    return make_parsed_job(status=to_wire(status), **ELASTIC | spec)


def report(index: int, attached: Instrumentation, incarnation: int = 1, step: int | None = None) -> Pod:
    return make_pod(index, replace(make_report(incarnation, AgentState.RUNNING, step), instrumentation=attached))


@pytest.mark.parametrize(
    ("counts", "spec", "members"),
    [
        ((1, 2, 4), {}, (0, 2)),
        ((1, 2, 3, 4, 6, 12), {}, (0, 2, 3)),
        ((1, 2, 4), {"elastic": {"minWorkers": 3, "maxWorkers": 4}}, (0, 1, 2, 3)),
        ((4,), {}, (0, 1, 2, 3)),
        ((), {}, (0, 1, 2, 3)),
        ((4,), ALLOWED, (0, 2, 3)),
        ((), {"command": None, "entrypoint": "digits.task:build"}, (0, 2, 3)),
    ],
)
def test_size_after_loss(counts: tuple[int, ...], spec: dict[str, Any], members: tuple[int, ...]) -> None:
    job = parse(running(instrumentation=attach(*counts)), **spec)
    status = run_plan(job, active(0), dead(1), active(2), active(3)).status
    assert (status.incarnation, status.members or (0, 1, 2, 3)) == (2, members)


@pytest.mark.parametrize(("ready", "members"), [(2, (0, 1)), (3, (0, 1)), (4, (0, 1, 2, 3))])
def test_growth_skips_other_sizes(ready: int, members: tuple[int, ...]) -> None:
    job = parse(running(2, members=(0,), instrumentation=attach(1, 2, 4)))
    pods = [active(0, 2, step=5), *map(idle, range(1, ready))]
    assert run_plan(job, *pods, now=NOW + 2 * GROW_PARTLY_AFTER).status.members == members


@pytest.mark.parametrize(("spec", "members"), [({}, (0, 1, 2, 3)), (ALLOWED, (0, 1))])
def test_first_start_needs_all_workers(spec: dict[str, Any], members: tuple[int, ...]) -> None:
    pods = idle(0), idle(1), make_pod(2), make_pod(3)
    status = run_plan(parse(starting(), **spec), *pods).status
    status = run_plan(parse(status, **spec), *pods, now=NOW + 2 * GROW_PARTLY_AFTER).status
    assert (status.members or (0, 1, 2, 3)) == members


def test_waiting_ranks_get_the_full_group() -> None:
    job = parse(running(2, members=(0, 2), instrumentation=attach(1, 2, 4)))
    assignments = get_assignments(run_plan(job, idle(0), idle(2))).values()
    assert {(each.membership.workers, each.membership.desired_workers) for each in assignments} == {(2, 4)}
    status = run_plan(job, report(0, WAITING, 2), report(2, WAITING, 2)).status
    assert (status.incarnation, status.members, status.attempts) == (3, (0, 2, 1, 3), 0)
    pods = idle(0), idle(2), make_pod(1), make_pod(3)
    status = run_plan(parse(status), *pods).status
    assert run_plan(parse(status), *pods, now=NOW + 2 * GROW_PARTLY_AFTER).status.incarnation == 3


def test_partial_group_names_the_next_size() -> None:
    job = parse(running(2, members=(0, 2), instrumentation=attach(1, 2, 4)))
    ready = condition(run_plan(job, active(0, 2), active(2, 2), idle(3)), ConditionType.WORKERS_READY)
    assert "2 of 4 workers until 4 are ready" in ready.message


def test_waiting_ranks_restart_after_an_edit() -> None:
    job = parse(running(2, members=(0, 2), instrumentation=attach(1, 2, 4)), workers=2)
    status = run_plan(job, report(0, WAITING, 2), report(2, WAITING, 2)).status
    assert (status.incarnation, status.members) == (3, (0, 2))


def test_early_edit_does_not_exceed_the_sizes() -> None:
    job = parse(running(2, members=(0, 1), instrumentation=attach(1, 2)))
    pods = active(0, 2, step=5), active(1, 2), idle(2), idle(3)
    assert run_plan(job, *pods, now=NOW + 2 * GROW_PARTLY_AFTER).status.incarnation == 2


def test_smaller_group_keeps_the_buddies() -> None:
    job = parse(running(instrumentation=attach(1, 2, 4, 8)), workers=8, elastic={"minWorkers": 1, "maxWorkers": 8})
    pods = [dead(index) if index in (2, 3) else active(index) for index in range(8)]
    assert run_plan(job, *pods).status.members == (0, 1, 4, 6)


def test_group_below_its_sizes_waits_for_more() -> None:
    job = parse(running(2, members=(2, 3), instrumentation=attach(4)))
    assert run_plan(job, active(2, 2), dead(3, 2)).status.members == (2, 3, 0, 1)


def test_unprotected_training_drops_the_sizes() -> None:
    script = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART, is_unprotected=True)
    job = parse(running(instrumentation=attach(1, 2, 4)))
    assert run_plan(job, *(report(i, script) for i in range(4))).status.instrumentation.worker_counts is None


def test_sizes_outlast_the_start_of_new_ranks() -> None:
    script = Instrumentation(integration="Script", recovery=RecoveryMode.RESTART)
    job = parse(running(instrumentation=attach(1, 2, 4)))
    assert run_plan(job, *(report(i, script) for i in range(4))).status.instrumentation.worker_counts == (1, 2, 4)


@pytest.mark.parametrize(
    ("attached", "step", "spec", "cause"),
    [
        (attach(4, limit="the data is a stream"), None, {}, "the data is a stream"),
        (attach(), 3, {}, "only in Hugging Face Trainer and Lightning"),
        (attach(), None, {}, None),
        (attach(4, limit="the data is a stream"), 3, ALLOWED, None),
        (attach(1, 2, 4, limit="no other number"), 3, {}, None),
    ],
)
def test_fixed_size_warning(attached: Instrumentation, step: int | None, spec: dict[str, Any], cause: str) -> None:
    pods = [report(index, attached, step=step) for index in range(4)]
    status = run_plan(parse(running(), **spec), *pods).status
    assert find_warning(status, WarningType.ELASTIC) is None, "the sizes have not been applied yet"
    warning = find_warning(run_plan(parse(status, **spec), *pods).status, WarningType.ELASTIC)
    assert cause in warning.message if cause else warning is None


def test_cached_job_follows_the_sizes() -> None:
    unknown = observe.parse_job(make_raw_job(**ELASTIC))
    known = observe.parse_job(
        make_raw_job(status=to_wire(running(instrumentation=attach(2, 4, 8))), **ELASTIC), unknown
    )
    assert (unknown.spec.sizes, known.spec.sizes, known.spec.min_workers) == ((4,), (2, 4), 2)


@pytest.mark.parametrize(("spec", "count"), [({}, None), (ALLOWED, 1)])
def test_kueue_admits_a_script_only_in_full(spec: dict[str, Any], count: int | None) -> None:
    job = parse(running(instrumentation=attach(1, 2, 3, 4)), **spec)
    assert build_request(job, "queue").min_count == count
