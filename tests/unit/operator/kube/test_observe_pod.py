from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain_contract import labels
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import AgentState, encode_within
from disttrain_operator.core.failure import why_dead
from disttrain_operator.core.model import Pod
from disttrain_operator.kube.observe_pod import pod
from support.raw_objects import a_raw_pod, ended, waiting
from support.snapshots import a_report, ask, at_work, failed, make_job, running


def test_a_running_pod() -> None:
    seen = pod(a_raw_pod(2))
    assert (seen.name, seen.index, seen.incarnation, seen.ip, seen.node) == ("mnist-2", 2, 1, "198.18.0.3", "node-1")
    assert not seen.foreign and not seen.deleting and not seen.dead
    assert (seen.exit, seen.lost, seen.waiting) == (None, None, None)


def test_a_dead_container_speaks_its_last_words() -> None:
    report = a_report(3, AgentState.FAILED, failure=failed("ValueError: bad"))
    seen = pod(a_raw_pod(phase="Failed", container=ended(1, message=encode_within(report, 4096))))
    assert seen.exit is not None and seen.exit.report == report and seen.exit.message == ""


def test_words_that_are_no_report_are_kept_as_text() -> None:
    seen = pod(a_raw_pod(phase="Failed", container=ended(1, message='{"cut": "off')))
    assert seen.exit is not None and seen.exit.report is None and seen.exit.message == '{"cut": "off'


def test_an_oom_kill_is_said_as_such() -> None:
    seen = pod(a_raw_pod(phase="Failed", container=ended(137, "OOMKilled")))
    assert seen.exit is not None and (seen.exit.exit_code, seen.exit.reason) == (137, "OOMKilled")
    assert seen.lost is None and seen.dead


def test_an_ended_container_counts_before_the_phase_says_so() -> None:
    seen = pod(a_raw_pod(phase="Running", container=ended(0, "Completed")))
    assert seen.exit is not None and seen.exit.exit_code == 0 and not seen.dead


@pytest.mark.parametrize(
    "status",
    [
        pytest.param({"phase": "Failed", "reason": "Evicted", "message": "disk pressure"}, id="evicted"),
        pytest.param({"phase": "Failed", "reason": "Preempting"}, id="preempted by the kubelet"),
        pytest.param({"phase": "Failed", "reason": "NodeShutdown"}, id="its node is shut down"),
        pytest.param({"phase": "Unknown"}, id="its node does not answer"),
        pytest.param({"phase": "Running", "reason": "NodeLost"}, id="its node is lost"),
        pytest.param({"phase": "Failed", "reason": "OutOfcpu", "message": "no room"}, id="refused by its node"),
        pytest.param(
            {"phase": "Failed", "conditions": [{"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}]},
            id="preempted by the scheduler",
        ),
    ],
)  # fmt: skip
def test_a_pod_that_the_cluster_took_down_is_lost(status: dict[str, Any]) -> None:
    seen = pod(a_raw_pod(**status))
    assert seen.lost is not None and seen.dead
    assert seen.node_at_fault == ("does not answer" in seen.lost or "OutOfcpu" in seen.lost)
    assert (status.get("message") or "mnist-0") in seen.lost


@pytest.mark.parametrize("reason", ["UnexpectedAdmissionError", "TopologyAffinityError"])
def test_a_node_that_turns_pods_away_is_avoided(reason: str) -> None:
    """Its GPU plugin is broken, and the scheduler does not know it: without a mark every new pod may go there again."""
    refused = pod(a_raw_pod(phase="Failed", reason=reason, message="Pod was rejected: Allocate failed"))
    answer = ask(make_job(workers=2, status=running()), at_work(1), refused)
    assert [f.node for f in answer.status.node_failures] == ["node-1"] and answer.status.attempts == 0
    assert "NodeAvoided" in [e.reason for e in answer.events]


def test_a_pod_that_somebody_has_deleted_does_not_yet_speak_against_a_node_that_does_not_answer() -> None:
    assert pod(a_raw_pod(phase="Unknown")).node_at_fault
    assert not pod(a_raw_pod(phase="Unknown", deleting=True)).node_at_fault


def test_a_pod_whose_kubelet_has_stopped_is_not_lost() -> None:
    """Its node's controller takes its readiness away after 40 s, and nothing else: its ranks train, and its agent says so."""
    unready = {"type": "Ready", "status": "False", "reason": "NodeNotReady"}
    assert pod(a_raw_pod(phase="Running", conditions=[unready])) == pod(a_raw_pod(phase="Running"))


def test_a_pod_that_is_being_preempted_still_has_time_to_save() -> None:
    going = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}
    seen = pod(a_raw_pod(phase="Running", deleting=True, conditions=[going]))
    assert seen.deleting and seen.lost is None and seen.exit is None


def test_an_evicted_pod_is_lost_though_its_container_has_an_exit_code() -> None:
    seen = pod(a_raw_pod(phase="Failed", reason="Evicted", container=ended(137)))
    assert seen.lost is not None and seen.exit is not None


@pytest.mark.parametrize(
    "reason", ["ImagePullBackOff", "ErrImagePull", "InvalidImageName", "CreateContainerConfigError"]
)
def test_a_container_that_cannot_start_says_why(reason: str) -> None:
    assert pod(a_raw_pod(phase="Pending", container=waiting(reason, "because"))).waiting == (reason, "because")


@pytest.mark.parametrize("reason", ["ContainerCreating", "PodInitializing"])
def test_a_container_that_is_being_made_waits_for_nothing(reason: str) -> None:
    assert pod(a_raw_pod(phase="Pending", container=waiting(reason))).waiting is None


def init(state: dict[str, Any], name: str = "istio-init") -> dict[str, Any]:
    """What a webhook has put before the trainer, which waits for it."""
    return {"initContainerStatuses": [{"name": name, "state": state}], "container": waiting("PodInitializing")}


def test_an_init_container_that_fails_is_named_with_its_exit_code_and_charged() -> None:
    """The job's own fault or its cluster's, but not the node's: uncharged, it would be tried without end."""
    seen = pod(a_raw_pod(phase="Failed", **init(ended(1, message="iptables: no permission"))))
    assert seen.lost is None and seen.waiting is None and seen.exit is not None and seen.exit.exit_code == 1
    job = make_job(workers=2, status=running(incarnation=1))
    status = ask(job, at_work(1), seen).status
    assert status.last_recovery is not None and len(status.charges) == 1
    assert status.last_recovery.failure_class is FailureClass.CODE
    assert status.last_recovery.exit_code is None, "rules speak of the codes of ranks"
    assert status.last_recovery.cause == (
        "pod mnist-0: its init container istio-init failed, so training never began there: exit code 1: iptables: no permission"
    )


@pytest.mark.parametrize(
    ("state", "kind", "words"),
    [
        (ended(64), FailureClass.CODE, "exit code 64: Error"),
        (ended(137, "OOMKilled"), FailureClass.OOM, "exit code 137 (SIGKILL): OOMKilled"),
        (ended(128, "StartError", "no such file"), FailureClass.IMAGE, "exit code 128: no such file"),
    ],
)
def test_the_codes_of_an_init_container_mean_nothing_that_our_agents_mean(
    state: dict[str, Any], kind: FailureClass, words: str
) -> None:
    found, sentence = why_dead(pod(a_raw_pod(phase="Failed", **init(state))))
    assert found is kind and sentence.endswith(words)


def test_a_sidecar_that_ended_with_the_init_container_that_failed_is_not_to_blame() -> None:
    states = [("istio-proxy", ended(137), "12:00:05"), ("vault", ended(1), "12:00:01")]
    inits = [
        {"name": name, "state": {"terminated": how["terminated"] | {"finishedAt": f"2030-01-01T{at}Z"}}}
        for name, how, at in states
    ]
    seen = pod(a_raw_pod(phase="Failed", initContainerStatuses=inits, container=waiting("PodInitializing")))
    assert seen.exit is not None and (seen.exit.init, seen.exit.exit_code) == ("vault", 1)


def test_an_init_container_that_ended_with_its_pod_is_not_to_blame() -> None:
    seen = pod(a_raw_pod(phase="Failed", reason="Evicted", message="disk pressure", **init(ended(137))))
    assert seen.lost is not None and why_dead(seen)[0] is FailureClass.NODE


def test_an_init_container_that_cannot_start_says_why() -> None:
    seen = pod(a_raw_pod(phase="Pending", **init(waiting("ImagePullBackOff", "because"))))
    assert seen.waiting == ("ImagePullBackOff", "init container istio-init: because")
    assert pod(a_raw_pod(phase="Pending", **init(waiting("PodInitializing")))).waiting is None


def test_a_sidecar_that_crashes_is_the_kubelets_matter() -> None:
    """Since Kubernetes 1.29 one may be an init container that goes on beside the trainer."""
    crashing = init(waiting("CrashLoopBackOff", "back-off 10s"), "istio-proxy")
    assert pod(a_raw_pod(phase="Pending", **crashing)).waiting is not None, "the trainer waits for it"
    assert pod(a_raw_pod(**crashing | {"container": {"running": {}}})).waiting is None
    assert pod(a_raw_pod(phase="Pending", **init(ended(1), "istio-proxy"))).exit is None, "it is started again"


def test_a_pod_that_fits_nowhere_says_why() -> None:
    message = '0/1 nodes are available: persistentvolumeclaim "data" not found.'
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": message}
    assert pod(a_raw_pod(phase="Pending", conditions=[condition])).waiting == ("Unschedulable", message)


@pytest.mark.parametrize("index", ["x", "", "-1", "1" * 12, None, "²"])
def test_a_pod_without_a_worker_index_is_not_ours(index: Any) -> None:
    found = a_raw_pod()
    found["metadata"]["labels"][labels.WORKER_INDEX] = index
    assert pod(found).foreign


def test_a_pod_whose_name_is_not_its_workers_is_not_ours() -> None:
    found = a_raw_pod(1)
    found["metadata"]["name"] = "somebody"
    assert pod(found).foreign


JUNK = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4)
    | st.dictionaries(
        st.sampled_from(["state", "terminated", "waiting", "name", "exitCode", "message", "reason", "type", "status"]), inner, max_size=4
    ),
    max_leaves=12,
)  # fmt: skip
PARTS = st.sampled_from(
    ["phase", "reason", "conditions", "containerStatuses", "initContainerStatuses", "podIP", "message"]
)


@given(st.dictionaries(PARTS, JUNK, max_size=5), JUNK)
def test_whatever_the_server_sends_becomes_a_pod(status: dict[str, Any], meta: Any) -> None:
    assert isinstance(pod(a_raw_pod() | {"status": status}), Pod)
    assert isinstance(pod({"metadata": meta, "spec": meta, "status": status}), Pod)


OVER = "Pod ephemeral local storage usage exceeds the total limit of containers 10Gi. "


def test_a_pod_that_overran_its_own_disk_limit_has_failed_by_itself() -> None:
    """Whatever the code with which its container was ended."""
    seen = pod(a_raw_pod(phase="Failed", reason="Evicted", message=OVER, container=ended(143)))
    assert seen.lost is None and seen.exit is not None and seen.exit.exit_code == 1
    kind, sentence = why_dead(seen)
    assert kind is FailureClass.CODE and "raise spec.resources.limits.ephemeral-storage" in sentence
    short = {"type": "DisruptionTarget", "status": "True", "reason": "TerminationByKubelet"}
    seen = pod(a_raw_pod(phase="Failed", reason="Evicted", message=OVER, conditions=[short]))
    assert seen.lost is not None, "for want of room on the node"


def test_a_pod_in_which_somebody_elses_container_runs_on_lingers() -> None:
    assert pod(a_raw_pod(phase="Running", container=ended(0))).outlives_trainer
    assert not pod(a_raw_pod(phase="Succeeded", container=ended(0))).outlives_trainer
    assert not pod(a_raw_pod(phase="Running", container={"running": {}})).outlives_trainer
