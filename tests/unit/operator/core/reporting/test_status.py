"""Tests the conditions and events of a job whose pods or volume are not ready."""

from __future__ import annotations

from dataclasses import replace

from disttrain_operator.core.conditions import ConditionType
from disttrain_operator.core.model import Claim, ClaimSpec, Pod
from support.snapshots import (
    CommandJob,
    active,
    condition,
    later,
    make_job,
    make_pod,
    run_plan,
    running,
    starting,
)

PENDING = Claim(name="data", phase="Pending")
JOB = make_job(workers=2, status=starting(), claim=ClaimSpec(name="data", size="1Gi"))


def unbound(index: int, **more: object) -> Pod:
    """Return a pod for which the scheduler is waiting on volume binding, which shows no reason."""
    return make_pod(index, ip=None, node=None, **more)


def reason_after(seconds: float, *pods: Pod, claim: Claim = PENDING) -> str:
    """Return the reason of WorkersReady `seconds` after it first became False."""
    first = run_plan(JOB, *pods, claim=claim)
    return condition(
        run_plan(replace(JOB, status=first.status), *pods, claim=claim, now=later(seconds)), ConditionType.WORKERS_READY
    ).reason


def test_new_claim_is_part_of_normal_start() -> None:
    message = "0/1 nodes are available: pod has unbound immediate PersistentVolumeClaims."
    pod = make_pod(0, waiting=("Unschedulable", message))
    decision = run_plan(JOB, pod, claim=PENDING)
    assert decision.status.state == "Starting" and not any(event.warning for event in decision.events)
    assert decision.requeue_at == later(30)
    assert reason_after(30, pod) == "WaitingForVolume"


def test_binding_conflict_is_part_of_normal_start() -> None:
    message = 'running PreBind plugin "VolumeBinding": Operation cannot be fulfilled on persistentvolumeclaims "data"'
    assert reason_after(2, unbound(0, waiting=("SchedulerError", message))) == "WaitingForWorkers"


def test_local_agent_advice_has_no_kubectl() -> None:
    decision = run_plan(make_job(workers=1, status=starting()), make_pod(0, running_seconds=60.0), is_local=True)
    ready = condition(decision, ConditionType.WORKERS_READY)
    assert ready.reason == "AgentNotConnected" and "kubectl" not in ready.message


def test_slow_provisioning_is_reported_after_delay() -> None:
    assert reason_after(2, unbound(0), unbound(1)) == "WaitingForWorkers", "provisioning takes a moment"
    assert reason_after(40, unbound(0), unbound(1)) == "WaitingForVolume"
    assert reason_after(40, unbound(0), unbound(1), claim=Claim(name="data")) == "WaitingForWorkers", (
        "the claim is bound"
    )


def test_volume_wait_causes_no_event() -> None:
    first = run_plan(JOB, unbound(0), unbound(1), claim=PENDING)
    decision = run_plan(replace(JOB, status=first.status), unbound(0), unbound(1), claim=PENDING, now=later(40))
    assert (decision.status.state, decision.events) == ("WaitingForVolume", ())


def test_unschedulable_peer_does_not_hide_volume_wait() -> None:
    no_volume = (
        "Unschedulable",
        "0/2 nodes are available: 1 node(s) didn't find available persistent volumes to bind.",
    )
    assert reason_after(40, unbound(0, waiting=no_volume), unbound(1)) == "WaitingForVolume"


def test_missing_device_claim_is_reported_after_delay() -> None:
    pod = unbound(0, pending_claim_template="one-gpu")
    assert reason_after(5, pod) == "WaitingForWorkers"
    assert reason_after(40, pod) == "WaitingForResourceClaim"


def test_binding_timeout_is_reported_as_volume_wait() -> None:
    message = 'running PreBind plugin "VolumeBinding": binding volumes: context deadline exceeded'
    assert reason_after(600, unbound(0, waiting=("SchedulerError", message))) == "WaitingForVolume"


def test_unschedulable_pods_take_precedence_over_pending_claim() -> None:
    full = ("Unschedulable", "0/2 nodes are available: 2 Insufficient cpu.")
    assert reason_after(600, unbound(0, waiting=full), unbound(1, waiting=full)) == "Unschedulable"


def test_rejected_claim_shows_server_message() -> None:
    decision = run_plan(JOB, unbound(0), claim_create_error="exceeded quota: storage")
    ready = condition(decision, ConditionType.WORKERS_READY)
    assert (ready.reason, ready.message) == ("ClaimRefused", "exceeded quota: storage")


def test_unconnected_agent_is_reported_after_delay() -> None:
    job = make_job(workers=1, status=starting())
    young, old = (make_pod(0, running_seconds=seconds) for seconds in (5.0, 60.0))
    first = run_plan(job, young)
    assert condition(first, ConditionType.WORKERS_READY).reason == "WaitingForWorkers" and first.requeue_at == later(25)
    decision = run_plan(job, old)
    assert decision.status.state == "AgentNotConnected" and "AgentNotConnected" in [e.reason for e in decision.events]


def test_conditions_follow_spec_generation() -> None:
    """`kubectl wait` ignores a condition with an older observedGeneration."""
    job = make_job(workers=1, status=running())
    decision = run_plan(replace(job, generation=7), active(0))
    assert {c.observed_generation for c in decision.status.conditions} == {7}


def test_pod_stuck_in_creation_is_reported_after_delay() -> None:
    """With a missing Secret the kubelet reports only ContainerCreating."""
    # The pod was unschedulable until then.
    job, pod = make_job(workers=1, status=starting()), make_pod(0, scheduled_at=later(500))
    assert condition(run_plan(job, pod, now=later(600)), ConditionType.WORKERS_READY).reason == "WaitingForWorkers"
    decision = run_plan(job, pod, now=later(900))
    assert decision.status.state == "PodNotStarted" and "PodNotStarted" in [e.reason for e in decision.events]


def test_silent_workers_make_status_stale() -> None:
    job = CommandJob(workers=1)
    assert job.plan(10, active(0, connected=False, silent=10, running_seconds=99)).requeue_at == later(30)
    assert job.status.state == "Running"
    job.plan(30, active(0, connected=False, silent=30, running_seconds=119))
    job.plan(40, make_pod(0, running_seconds=0))  # The operator has restarted.
    assert job.status.state == "StatusStale" and [e.reason for e in job.events if e.warning] == ["StatusStale"]
    assert job.plan(50, active(0, running_seconds=10)).status.state == "Running"
