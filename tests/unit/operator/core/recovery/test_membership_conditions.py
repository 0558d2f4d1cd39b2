"""Tests the conditions under which the group changes its members or its size, one at a time."""

from dataclasses import replace

from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import CheckpointProblem, Progress
from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import (
    ClaimSpec,
    NodeProblem,
    Replacement,
)
from disttrain_operator.core.recovery import (
    elastic,
    membership,
    upgrade,
)
from support.decisions import LOOP, exited, observe, recovery, table, worker
from support.snapshots import NOW, later, make_checkpoint, running

IDLE = AgentState.IDLE
TRAINING = worker(0, step=5)
SMALL = {"workers": 3, "min_workers": 1, "members": (0, 1)}
NOT_READY = replace(running().conditions[0], type=ConditionType.WORKERS_READY, status="False")
RESTARTING = replace(NOT_READY, type=ConditionType.RUNNING, reason="Restarting")
REQUEST = Replacement(pods=("uid-1",), failure_class=FailureClass.SIGNAL, reason="", requested_at=NOW)


def propose(*pods, new=None, **values):
    """Return the proposed members and the seconds until then. `new` has what the reports have changed in the status."""
    observed = observe(*pods, **values)
    resize = elastic.propose_resize(observed, replace(observed.job.status, **new or {}), later(100))
    return resize and (resize.members, (resize.at - later(100)).total_seconds())


GROWN = (0, 1, 2), 0
STEP, SAVED = Progress(step=5), make_checkpoint(5)


@table(
    ({}, GROWN),
    ({"finished": (1,)}, None),
    ({"replacement": REQUEST}, None),
    ({"pods": [TRAINING, worker(2)]}, None),
    ({"pods": [TRAINING, worker(1, connected=False), worker(2)]}, None),
    ({"pods": [TRAINING, worker(1, instrumentation=replace(LOOP, is_incomplete=True)), worker(2)]}, None),
    ({"pods": [TRAINING, worker(1, known=0), worker(2, known=4)]}, ((0, 1, 2), 6)),
    ({"pods": [TRAINING, worker(1, is_importing=True), worker(2, known=20)]}, GROWN),
    ({"pods": [TRAINING, worker(1), worker(2, known=20, is_importing=True)]}, ((0, 1, 2), 40)),
    ({"pods": [TRAINING, worker(1), worker(2, known=20)], "workers": 4}, ((0, 1, 2), 40)),
    ({"syncs_periodically": True}, None),
    ({"syncs_periodically": True, "new": {"progress": STEP}}, GROWN),
    ({"syncs_periodically": True, "progress": STEP}, None),
    ({"syncs_periodically": True, "progress": STEP, "new": {"progress": Progress(step=1)}}, GROWN),
    ({"resize_needs_checkpoint": True}, None),
    ({"resize_needs_checkpoint": True, "checkpoint": SAVED}, None),
    ({"resize_needs_checkpoint": True, "checkpoint": SAVED, "new": {"checkpoint": make_checkpoint(1)}}, GROWN),
)
def test_growth(changes, expected):
    assert propose(TRAINING, worker(1), worker(2), **SMALL | changes) == expected


SHRUNK = (0, 1), 0


@table(
    ({}, SHRUNK),
    ({"resize_needs_checkpoint": True}, None),
    ({"resize_needs_checkpoint": True, "is_running": False}, SHRUNK),
    (
        {
            "resize_needs_checkpoint": True,
            "pods": [worker(0, checkpoint_problem=CheckpointProblem(step=1, reason="a", message=""))],
        },
        SHRUNK,
    ),
    ({"instrumentation": LOOP}, None),
    ({"instrumentation": LOOP, "is_running": False}, SHRUNK),
    ({"syncs_periodically": True}, None),
    ({"syncs_periodically": True, "is_running": False}, SHRUNK),
    ({"pods": [worker(1), worker(2)]}, ((1, 2), 0)),
)
def test_shrinking(changes, expected):
    assert propose(worker(0), worker(1), worker(2), workers=2, members=(0, 1, 2), **changes) == expected


def leaving(**values):
    return [worker(0, known=2), worker(1, deleting=True, **values)]


ALONE = (0,), -90
"""The job has waited for its workers for 100 s, of which 10 were needed."""


@table(
    ({}, ALONE),
    ({"first_run": None}, ((0,), 8)),
    ({"conditions": (NOT_READY, replace(RESTARTING, reason="Starting"))}, ((0,), 8)),
    ({"conditions": (NOT_READY,)}, ALONE),
    ({"conditions": (RESTARTING,)}, None),
    ({"min_workers": 2}, None),
    ({"min_workers": None}, None),
    ({"pods": leaving()}, None),
    ({"pods": leaving(exit=exited(143))}, ALONE),
    ({"pods": leaving(connected=False)}, ALONE),
    ({"pods": leaving(state=AgentState.STOPPED)}, ALONE),
    (
        {
            "pods": [worker(0, known=58), worker(1, known=0), worker(2, deleting=True, state=IDLE, known=99)],
            "workers": 3,
            "first_run": None,
        },
        ((0, 1), 2),
    ),
)
def test_partial_start(changes, expected):
    usual = {"workers": 2, "min_workers": 1, "conditions": (NOT_READY, RESTARTING)}
    assert propose(worker(0, known=2), **usual | changes) == expected


@table(
    ({}, True),
    ({"silent": 7}, False),
    ({"silent": 9}, False),
    ({"exit": exited(1)}, False),
    ({"deleting": True}, False),
    ({"agent": None}, False),
)
def test_agent_may_reconnect(changes, expected):
    assert membership.may_reconnect(worker(0, connected=False, **changes)) is expected


@table(
    ({}, (0, 1, 2)),
    ({"pods": [worker(0), worker(1, agent=None), worker(2), worker(3)], "standby": 1}, (0, 1, 2)),
    ({"pods": [worker(0), worker(1, agent=None), worker(2)], "min_workers": 1}, (0, 2)),
    ({"pods": [worker(0), worker(1, silent=9), worker(2)], "min_workers": 1}, (0, 1, 2)),
    ({"pods": [], "min_workers": 1}, (0, 1, 2)),
    ({"pods": [worker(0), worker(2)], "members": (0,), "min_workers": 3, "sizes": (3,)}, (0, 2, 1)),
    ({"pods": [worker(0), worker(1)], "members": (0,), "min_workers": 3, "sizes": (3,)}, (0, 1, 2)),
    ({"pods": [worker(0)], "members": (0,), "min_workers": 3}, (0,)),
)
def test_next_members(changes, expected):
    assert membership.choose_members(observe(worker(0), worker(1), worker(2), **changes), ()) == expected


@table(
    ({"candidates": (0, 2, 3)}, (2, 3)),
    ({"candidates": (0, 4, 5)}, (0, 4)),
    ({"candidates": (0, 1, 2), "pods": [worker(0), worker(9, processes=2, foreign=True)]}, (0, 1)),
    ({"candidates": (0, 1, 2), "pods": [worker(0, processes=2)]}, (0, 1, 2)),
    ({"candidates": (0, 1, 2, 3, 4), "last_recovery": recovery(pod="mnist-1")}, (2, 3, 0, 1)),
    ({"candidates": (0, 1, 2, 3, 4), "last_recovery": recovery(pod="mnist-1", restored_step=1)}, (0, 1, 2, 3)),
    (
        {
            "candidates": (0, 1, 2, 3, 4),
            "last_recovery": recovery(pod="mnist-1"),
            "pods": [worker(1, has_snapshot=True)],
        },
        (0, 1, 2, 3),
    ),
)
def test_whole_replicas_are_kept(changes, expected):
    values = dict(changes)
    candidates = values.pop("candidates")
    observed = observe(*map(worker, range(4)), ranks_per_replica=2, **values)
    assert membership.trim_to_usable_size(observed, candidates) == expected


@table(
    ({}, [1, 2]),
    ({"is_importing": True}, [2, 1]),
    ({"known": 9}, [2, 1]),
    ({"known": 10}, [1, 2]),
    ({"processes": 2}, [2]),
)
def test_order_of_standbys(changes, expected):
    observed = observe(worker(0), worker(1, **changes), worker(2), workers=1, standby=2)
    assert membership.list_compatible_standbys(observed, [worker(0)]) == expected


def protected(index, **values):
    return worker(index, **{"instrumentation": LOOP, "step": 5} | values)


UNHEALTHY = {"unhealthy_nodes": {"node-1": NodeProblem(description="a taint")}}
PROTECTED = {"workers": 2, "members": (0, 1), "instrumentation": LOOP}


@table(
    ({}, 1),
    ({"unhealthy_nodes": {}, "standby": 1}, None),
    ({"standby": 1, "claim": ClaimSpec(name="a", access_modes=("ReadWriteOnce",))}, None),
    ({"last_recovery": recovery()}, None),
    ({"pods": [worker(0, instrumentation=LOOP), worker(1, instrumentation=LOOP), worker(2)]}, None),
    ({"pods": [protected(0, state=IDLE), protected(1), worker(2)]}, None),
    ({"pods": [protected(0, connected=False), protected(1), worker(2)]}, None),
    ({"pods": [protected(0), protected(1), worker(2, is_importing=True)]}, None),
)
def test_member_to_move(changes, expected):
    observed = observe(protected(0), protected(1), worker(2), **PROTECTED | UNHEALTHY | changes)
    pod = membership.find_member_to_move(observed, observed.job.status)
    assert (pod and pod.index) == expected


EVICTED = protected(1, deleting=True, disrupted="evicted", holds_sigterm=True, grace_seconds=30.0)


@table(
    ({}, ["hand over"]),
    ({"last_recovery": recovery()}, ["hand over"]),
    ({"pod_create_error": "quota"}, ["stop"]),
    ({"pods": [protected(0, state=IDLE), EVICTED]}, ["stop"]),
    ({"pods": [protected(0), EVICTED, worker(2, deleting=True)]}, ["stop"]),
    ({"pods": [protected(0), EVICTED, worker(2, deleting=True)], "replacing": ("uid-2",)}, ["hand over"]),
    ({"pods": [protected(0), replace(EVICTED, deleting=False)]}, []),
    ({"pods": [protected(0), replace(EVICTED, deleting=False)], "is_local": True}, ["stop"]),
)
def test_answer_to_a_sigterm(changes, expected):
    observed = observe(protected(0), EVICTED, **PROTECTED | changes)
    answers = membership.answer_sigterms(observed, observed.job.status)
    assert ["stop" if each.assignment.stop else "hand over" for each in answers] == expected


def test_unusable_pods_that_leave_the_group_are_replaced():
    observed = observe(worker(0, exit=exited(1)), worker(1), worker(2, exit=exited(1)), worker(3, connected=False))
    assert membership.extend_replacing(observed, (0,)) == ("uid-2", "uid-3")


def built(index, digest, seconds, **values):
    return worker(index, state=IDLE, runtime_digest=digest, created=later(seconds), **values)


@table(
    ({}, ("uid-0",)),
    ({"pods": [built(0, "old", 0), built(1, "new", 5)]}, None),
    ({"pods": [built(0, "old", 1), built(1, "new", 5)]}, None),
    ({"pods": [built(0, "old", 1, runtime_image="old"), built(1, "new", 5)]}, ("uid-0",)),
    ({"pods": [built(0, "new", 5), built(1, "old", -5)]}, ("uid-1",)),
    ({"conditions": ()}, None),
)
def test_pods_of_an_older_version_are_replaced(changes, expected):
    observed = observe(built(0, "old", -5), built(1, "new", 5), **{"conditions": (RESTARTING,)} | changes)
    decision = upgrade.replace_older_pods(observed, later(9))
    assert (decision and decision.status.replacing) == expected
