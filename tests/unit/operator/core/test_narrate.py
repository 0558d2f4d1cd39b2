"""What people read while a job waits for its volume."""

from __future__ import annotations

from dataclasses import replace

from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Claim, ClaimSpec, Pod
from support.snapshots import at_work, condition, later, make_job, make_pod, run_plan, running, starting

PENDING = Claim(name="data", phase="Pending")
JOB = make_job(workers=2, status=starting(), claim=ClaimSpec(name="data", size="1Gi"))


def unbound(index: int, **more: object) -> Pod:
    """The scheduler has a node for it, and waits for its volume without a word."""
    return make_pod(index, ip=None, node=None, **more)


def reason_after(seconds: float, *pods: Pod, claim: Claim = PENDING) -> str:
    """Of WorkersReady, so long after it was first False."""
    first = run_plan(JOB, *pods, claim=claim)
    return condition(
        run_plan(replace(JOB, status=first.status), *pods, claim=claim, now=later(seconds)), ConditionType.WORKERS_READY
    ).reason


def test_a_claim_that_is_being_made_is_shown_but_no_event() -> None:
    words = "0/1 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    answer = run_plan(JOB, make_pod(0, waiting=("Unschedulable", words)), claim=PENDING)
    assert answer.status.state == "WaitingForVolume" and "WaitingForVolume" not in [e.reason for e in answer.events]


def test_a_class_that_binds_late_and_cannot_is_named_after_a_while() -> None:
    assert reason_after(2, unbound(0), unbound(1)) == "WaitingForWorkers", "a volume takes a moment"
    assert reason_after(20, unbound(0), unbound(1)) == "WaitingForVolume"
    assert reason_after(20, unbound(0), unbound(1), claim=Claim(name="data")) == "WaitingForWorkers", "it has one"


def test_a_pod_that_must_go_where_the_volume_will_be_does_not_hide_it() -> None:
    beside = ("Unschedulable", "0/2 nodes are available: 1 node(s) didn't find available persistent volumes to bind.")
    assert reason_after(20, unbound(0, waiting=beside), unbound(1)) == "WaitingForVolume"


def test_the_scheduler_gives_up_after_ten_minutes_and_says_so() -> None:
    words = 'running PreBind plugin "VolumeBinding": binding volumes: context deadline exceeded'
    assert reason_after(600, unbound(0, waiting=("SchedulerError", words))) == "WaitingForVolume"


def test_a_late_claim_waits_for_a_pod_that_finds_no_room_and_not_the_other_way_round() -> None:
    full = ("Unschedulable", "0/2 nodes are available: 2 Insufficient cpu.")
    assert reason_after(600, unbound(0, waiting=full), unbound(1, waiting=full)) == "Unschedulable"


def test_a_claim_that_a_quota_forbids_is_said_in_the_quotas_words() -> None:
    answer = run_plan(JOB, unbound(0), claim_refused="exceeded quota: storage")
    ready = condition(answer, ConditionType.WORKERS_READY)
    assert (ready.reason, ready.message) == ("ClaimRefused", "exceeded quota: storage")


def test_an_agent_that_never_calls_is_named_after_a_while() -> None:
    """What is in its way keeps it from saying so itself."""
    job = make_job(workers=1, status=starting())
    young, old = (make_pod(0, running_seconds=seconds) for seconds in (5.0, 60.0))
    first = run_plan(job, young)
    assert condition(first, ConditionType.WORKERS_READY).reason == "WaitingForWorkers" and first.requeue_at == later(25)
    answer = run_plan(job, old)
    assert answer.status.state == "AgentUnheard" and "AgentUnheard" in [e.reason for e in answer.events]


def test_a_condition_that_still_holds_holds_for_the_edited_spec() -> None:
    """`kubectl wait` believes no other."""
    job = make_job(workers=1, status=running())
    answer = run_plan(replace(job, generation=7), at_work(0))
    assert {c.observed_generation for c in answer.status.conditions} == {7}


def test_a_pod_that_has_a_node_and_never_starts_is_named_after_minutes() -> None:
    """A Secret that is not there: the kubelet says ContainerCreating, and why only to the pod's events."""
    job, pod = make_job(workers=1, status=starting()), make_pod(0, scheduled_at=later(500))  # it has waited for room before
    assert condition(run_plan(job, pod, now=later(600)), ConditionType.WORKERS_READY).reason == "WaitingForWorkers"
    answer = run_plan(job, pod, now=later(900))
    assert answer.status.state == "PodNotStarted" and "PodNotStarted" in [e.reason for e in answer.events]
