"""Tests the parsing of pod statuses as the kubelet and the scheduler report them."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState
from disttrain_contract.failures import FailureClass
from disttrain_contract.truncation import encode_within
from disttrain_operator.core.diagnosis.failure import classify_dead_pod
from disttrain_operator.core.model import Evidence, Pod
from disttrain_operator.core.pod_problems import classify_wait
from disttrain_operator.parsing.observe_pod import parse_pod
from support.raw_objects import ended, make_raw_pod, waiting
from support.snapshots import active, failed, make_job, make_report, run_plan, running


def test_running_pod() -> None:
    parsed = parse_pod(make_raw_pod(2))
    assert (parsed.name, parsed.index, parsed.incarnation, parsed.ip, parsed.node) == (
        "mnist-2",
        2,
        1,
        "198.18.0.3",
        "node-1",
    )
    assert not parsed.foreign and not parsed.deleting and not parsed.is_dead
    assert (parsed.exit, parsed.lost, parsed.waiting) == (None, None, None)


def test_termination_message_is_decoded_as_report() -> None:
    report = make_report(3, AgentState.FAILED, failure=failed("ValueError: bad"))
    parsed = parse_pod(make_raw_pod(phase="Failed", container=ended(1, message=encode_within(report, 4096))))
    assert parsed.exit is not None and parsed.exit.report == report and parsed.exit.message == ""


def test_other_termination_message_is_kept_as_text() -> None:
    parsed = parse_pod(make_raw_pod(phase="Failed", container=ended(1, message='{"cut": "off')))
    assert parsed.exit is not None and parsed.exit.report is None and parsed.exit.message == '{"cut": "off'


def test_claim_template_is_pending_until_its_claim_exists() -> None:
    pod = make_raw_pod(phase="Pending")
    pod["spec"] = {"resourceClaims": [{"name": "gpu", "resourceClaimTemplateName": "one-gpu"}]}
    assert parse_pod(pod).pending_claim_template == "one-gpu"
    pod["status"]["resourceClaimStatuses"] = [{"name": "gpu", "resourceClaimName": "mnist-0-gpu-x7k2p"}]
    assert parse_pod(pod).pending_claim_template is None


def test_oom_kill() -> None:
    parsed = parse_pod(make_raw_pod(phase="Failed", container=ended(137, "OOMKilled")))
    assert parsed.exit is not None and (parsed.exit.exit_code, parsed.exit.reason) == (137, "OOMKilled")
    assert parsed.lost is None and parsed.is_dead


@pytest.mark.parametrize(("phase", "expected"), [("Pending", True), ("Running", True), ("Succeeded", False)])
def test_pod_with_sidecar_outlives_trainer(phase: str, expected: bool) -> None:
    """A pod stays Pending if its sidecar never starts."""
    assert parse_pod(make_raw_pod(phase=phase, container=ended(0, "Completed"))).outlives_trainer is expected


def test_container_exit_precedes_pod_phase() -> None:
    parsed = parse_pod(make_raw_pod(phase="Running", container=ended(0, "Completed")))
    assert parsed.exit is not None and parsed.exit.exit_code == 0 and not parsed.is_dead


@pytest.mark.parametrize(
    "status",
    [
        pytest.param({"phase": "Failed", "reason": "Evicted", "message": "disk pressure"}, id="evicted"),
        pytest.param({"phase": "Failed", "reason": "Preempting"}, id="preempted by the kubelet"),
        pytest.param({"phase": "Failed", "reason": "NodeShutdown"}, id="its node is shut down"),
        pytest.param({"phase": "Unknown"}, id="its node is unreachable"),
        pytest.param({"phase": "Running", "reason": "NodeLost"}, id="its node is lost"),
        pytest.param({"phase": "Failed", "reason": "OutOfcpu", "message": "no room"}, id="refused by its node"),
        pytest.param(
            {
                "phase": "Failed",
                "conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}],
            },
            id="preempted by the scheduler",
        ),
    ],
)
def test_pod_terminated_by_cluster_is_lost(status: dict[str, Any]) -> None:
    parsed = parse_pod(make_raw_pod(**status))
    assert parsed.lost is not None and parsed.is_dead
    assert parsed.node_at_fault == ("is unreachable" in parsed.lost or "OutOfcpu" in parsed.lost)
    assert (status.get("message") or "mnist-0") in parsed.lost


@pytest.mark.parametrize("reason", ["UnexpectedAdmissionError", "TopologyAffinityError"])
def test_node_that_rejects_pod_is_left(reason: str) -> None:
    """The scheduler could choose the node again. The cause may be the pod's requests, so other jobs may use it."""
    rejected = parse_pod(make_raw_pod(phase="Failed", reason=reason, message="Pod was rejected: Allocate failed"))
    decision = run_plan(make_job(workers=2, status=running()), active(1), rejected)
    assert [(f.node, f.evidence) for f in decision.status.node_failures] == [("node-1", Evidence.LEFT)]
    assert decision.status.attempts == 0 and "NodeAvoided" not in [e.reason for e in decision.events]


def test_unreachable_node_is_not_at_fault_for_deleted_pod() -> None:
    assert parse_pod(make_raw_pod(phase="Unknown")).node_at_fault
    assert not parse_pod(make_raw_pod(phase="Unknown", deleting=True)).node_at_fault


def test_pod_on_not_ready_node_is_not_lost() -> None:
    """If only the kubelet has stopped, the pod becomes unready after 40 s but its ranks keep training."""
    unready = {"type": "Ready", "status": "False", "reason": "NodeNotReady"}
    assert parse_pod(make_raw_pod(phase="Running", conditions=[unready])) == parse_pod(make_raw_pod(phase="Running"))


def test_pod_being_preempted_is_not_lost_yet() -> None:
    disruption = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}
    parsed = parse_pod(make_raw_pod(phase="Running", deleting=True, conditions=[disruption]))
    assert parsed.deleting and parsed.lost is None and parsed.exit is None


def test_evicted_pod_with_exit_code_is_lost() -> None:
    parsed = parse_pod(make_raw_pod(phase="Failed", reason="Evicted", container=ended(137)))
    assert parsed.lost is not None and parsed.exit is not None


@pytest.mark.parametrize(
    "reason", ["ImagePullBackOff", "ErrImagePull", "InvalidImageName", "CreateContainerConfigError"]
)
def test_waiting_reason_is_reported(reason: str) -> None:
    assert parse_pod(make_raw_pod(phase="Pending", container=waiting(reason, "because"))).waiting == classify_wait(
        reason, "because"
    )


@pytest.mark.parametrize("reason", ["ContainerCreating", "PodInitializing"])
def test_normal_start_has_no_waiting_reason(reason: str) -> None:
    assert parse_pod(make_raw_pod(phase="Pending", container=waiting(reason))).waiting is None


def init(state: dict[str, Any], name: str = "istio-init") -> dict[str, Any]:
    """Return the status of a pod whose trainer waits for an injected init container."""
    return {"initContainerStatuses": [{"name": name, "state": state}], "container": waiting("PodInitializing")}


def test_failed_init_container_is_reported_and_charged() -> None:
    """It is not the node's fault, and without a charge the job would retry forever."""
    parsed = parse_pod(make_raw_pod(phase="Failed", **init(ended(1, message="iptables: no permission"))))
    assert parsed.lost is None and parsed.waiting is None and parsed.exit is not None and parsed.exit.exit_code == 1
    job = make_job(workers=2, status=running(incarnation=1))
    status = run_plan(job, active(1), parsed).status
    assert status.last_recovery is not None and len(status.charges) == 1
    assert status.last_recovery.failure_class is FailureClass.CODE
    assert status.last_recovery.exit_code is None, "rules match only the exit codes of ranks"
    assert status.last_recovery.cause == (
        "pod mnist-0: init container istio-init failed before training started: exit code 1: iptables: no permission"
    )


@pytest.mark.parametrize(
    ("state", "kind", "suffix"),
    [
        (ended(64), FailureClass.CODE, "exit code 64: Error"),
        (ended(137, "OOMKilled"), FailureClass.OOM, "exit code 137 (SIGKILL): OOMKilled"),
        (ended(128, "StartError", "no such file"), FailureClass.IMAGE, "exit code 128: no such file"),
    ],
)
def test_init_container_exit_codes_have_no_agent_meaning(
    state: dict[str, Any], kind: FailureClass, suffix: str
) -> None:
    found, message = classify_dead_pod(parse_pod(make_raw_pod(phase="Failed", **init(state))))
    assert found is kind and message.endswith(suffix)


def test_first_failed_init_container_is_the_cause() -> None:
    states = [("istio-proxy", ended(137), "12:00:05"), ("vault", ended(1), "12:00:01")]
    inits = [
        {"name": name, "state": {"terminated": how["terminated"] | {"finishedAt": f"2030-01-01T{at}Z"}}}
        for name, how, at in states
    ]
    parsed = parse_pod(make_raw_pod(phase="Failed", initContainerStatuses=inits, container=waiting("PodInitializing")))
    assert parsed.exit is not None and (parsed.exit.init_container, parsed.exit.exit_code) == ("vault", 1)


def test_evicted_init_container_is_not_the_cause() -> None:
    parsed = parse_pod(make_raw_pod(phase="Failed", reason="Evicted", message="disk pressure", **init(ended(137))))
    assert parsed.lost is not None and classify_dead_pod(parsed)[0] is FailureClass.NODE


def test_init_container_waiting_reason_is_reported() -> None:
    parsed = parse_pod(make_raw_pod(phase="Pending", **init(waiting("ImagePullBackOff", "because"))))
    assert parsed.waiting == classify_wait("ImagePullBackOff", "init container istio-init: because")
    assert parse_pod(make_raw_pod(phase="Pending", **init(waiting("PodInitializing")))).waiting is None


def test_crashing_sidecar_does_not_fail_pod() -> None:
    """Since Kubernetes 1.29 an init container can keep running beside the trainer."""

    def parse(following: dict[str, Any], trainer: dict[str, Any]) -> Pod:
        proxy = {"name": "proxy", "state": waiting("CrashLoopBackOff"), "lastState": ended(3, message="no config")}
        statuses = [proxy, {"name": "fetch", "state": following}]
        found = make_raw_pod(phase="Pending", initContainerStatuses=statuses, container=trainer)
        return parse_pod(found | {"spec": {"initContainers": [{"name": "proxy", "restartPolicy": "Always"}]}})

    pending = waiting("PodInitializing")
    assert (wait := parse(pending, pending).waiting) is not None
    reason, message = wait.reason, wait.message
    assert reason == "CrashLoopBackOff" and message.endswith("exit code 3: no config")
    assert parse({"running": {}}, pending).waiting is None, "the pod does not wait for the sidecar"
    assert parse(ended(0), {"running": {}}).waiting is None
    assert parse_pod(make_raw_pod(phase="Pending", **init(ended(1), "istio-proxy"))).exit is None, (
        "the kubelet restarts it"
    )


def test_unschedulable_reason_is_reported() -> None:
    message = '0/1 nodes are available: persistentvolumeclaim "data" not found.'
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    assert parse_pod(make_raw_pod(phase="Pending", conditions=[condition])).waiting == classify_wait(
        "Unschedulable", message
    )


@pytest.mark.parametrize(("host", "is_refused"), [("local.invalid", True), ("registry.example.com", False)])
def test_image_of_a_reserved_domain_will_never_be_pulled(host: str, is_refused: bool) -> None:
    message = f'Head "https://{host}/v2/a/manifests/dev": dial tcp: lookup {host} on 10.0.0.1:53: no such host'
    assert classify_wait("ErrImagePull", message).is_image_refused == is_refused


@pytest.mark.parametrize("index", ["x", "", "-1", "1" * 12, None, "²"])
def test_pod_without_valid_index_is_foreign(index: Any) -> None:
    found = make_raw_pod()
    found["metadata"]["labels"][labels.WORKER_INDEX] = index
    assert parse_pod(found).foreign


def test_pod_with_wrong_name_is_foreign() -> None:
    found = make_raw_pod(1)
    found["metadata"]["name"] = "somebody"
    assert parse_pod(found).foreign


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(
            st.sampled_from(
                ["state", "terminated", "waiting", "name", "exitCode", "message", "reason", "type", "status"]
            ),
            inner,
            max_size=4,
        )
    ),
    max_leaves=12,
)
STATUS_FIELDS = st.sampled_from(
    ["phase", "reason", "conditions", "containerStatuses", "initContainerStatuses", "podIP", "message"]
)


@given(st.dictionaries(STATUS_FIELDS, JUNK, max_size=5), JUNK)
def test_arbitrary_input_does_not_raise(status: dict[str, Any], meta: Any) -> None:
    assert isinstance(parse_pod(make_raw_pod() | {"status": status}), Pod)
    assert isinstance(parse_pod({"metadata": meta, "spec": meta, "status": status}), Pod)


DISK_LIMIT_MESSAGE = "Pod ephemeral local storage usage exceeds the total limit of containers 10Gi. "


def test_disk_limit_eviction_is_a_code_failure() -> None:
    """The container's exit code does not matter."""
    parsed = parse_pod(make_raw_pod(phase="Failed", reason="Evicted", message=DISK_LIMIT_MESSAGE, container=ended(143)))
    assert parsed.lost is None and parsed.exit is not None and parsed.exit.exit_code == 1
    kind, message = classify_dead_pod(parsed)
    assert kind is FailureClass.CODE and "raise spec.resources.limits.ephemeral-storage" in message
    pressure = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
    parsed = parse_pod(
        make_raw_pod(phase="Failed", reason="Evicted", message=DISK_LIMIT_MESSAGE, conditions=[pressure])
    )
    assert parsed.lost is not None, "node pressure is not the pod's fault"


def test_pod_can_outlive_trainer_container() -> None:
    assert parse_pod(make_raw_pod(phase="Running", container=ended(0))).outlives_trainer
    assert not parse_pod(make_raw_pod(phase="Succeeded", container=ended(0))).outlives_trainer
    assert not parse_pod(make_raw_pod(phase="Running", container={"running": {}})).outlives_trainer


@pytest.mark.parametrize(
    ("device", "expected"),
    [
        ({"health": "Healthy"}, None),
        ({"health": "Unknown"}, None),
        ({"health": "Unhealthy"}, "Kubernetes reports device GPU-b (nvidia.com/gpu) as unhealthy"),
        (
            {"health": "Unhealthy", "message": "ECC"},
            "Kubernetes reports device GPU-b (nvidia.com/gpu) as unhealthy: ECC",
        ),
    ],
)
def test_device_health(device: dict[str, str], expected: str | None) -> None:
    pod = make_raw_pod()
    devices = [{"resourceID": "GPU-a", "health": "Healthy"}, {"resourceID": "GPU-b", **device}]
    allocated = [{"name": "nvidia.com/gpu", "resources": devices}]
    pod["status"]["containerStatuses"] = [{"name": "trainer", "allocatedResourcesStatus": allocated}]
    assert parse_pod(pod).device_fault == expected
