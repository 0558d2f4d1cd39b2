"""Tests the operator's part of `spec.inputs` and `spec.outputs`: their rules, their pods and the upload phase."""

from __future__ import annotations

from dataclasses import replace
from datetime import timedelta

import pytest

from disttrain.sdk.check import check
from disttrain_contract import labels
from disttrain_contract.agent_protocol import AgentState, Preparation
from disttrain_contract.artifacts import Artifact, InputVersion
from disttrain_contract.env import RunConfig
from disttrain_contract.names import UPLOAD_INDEX
from disttrain_operator.core.actions import CreatePod, DeletePod
from disttrain_operator.core.conditions import ConditionType, WarningType
from disttrain_operator.core.lifecycle.queueing import list_changes
from disttrain_operator.core.model import CleanPodPolicy, ObservedJob, OutputState
from disttrain_operator.core.warnings import set_warning
from disttrain_operator.core.workload import FinishWorkload, Placement, QueueState, Request, Workload
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.manifests.status import from_wire, to_wire
from support.raw_objects import make_parsed_job
from support.snapshots import NOW, condition, dead, done, idle, make_job, make_pod, make_report, run_plan, running

URI = "s3://bucket/model"
INPUT = {"name": "base", "storageUri": "hf://team/model"}
OUTPUT = {"name": "model", "storageUri": URI, "path": "out"}
WORKERS = done(0), done(1)


@pytest.mark.parametrize(
    ("spec", "message"),
    [
        ({"inputs": [INPUT | {"revision": "v1"}, {"name": "data", "storageUri": URI}], "outputs": [OUTPUT]}, None),
        ({"inputs": [INPUT], "checkpoint": None}, "need a volume or a bucket"),
        ({"outputs": [OUTPUT], "checkpoint": None}, "need a volume or a bucket"),
        ({"inputs": [INPUT, INPUT]}, "the same name"),
        ({"inputs": [INPUT | {"storageUri": URI, "revision": "v1"}]}, "revision applies only"),
        ({"inputs": [INPUT | {"storageUri": "s3://key:secret@bucket"}]}, ""),
        ({"inputs": [INPUT | {"storageUri": "team/model"}]}, ""),
        ({"outputs": [OUTPUT, OUTPUT | {"name": "logs", "storageUri": f"{URI}/logs"}]}, "or below it"),
        ({"outputs": [OUTPUT | {"storageUri": "file:///tmp/model"}]}, "must name a bucket"),
        ({"outputs": [OUTPUT | {"path": "../other-job"}]}, "inside the job's directory"),
        ({"outputs": [OUTPUT | {"path": "$(DISTTRAIN_JOB_DIR)/out"}]}, "inside the job's directory"),
        ({"outputs": [{"name": "model", "storageUri": URI}]}, "exactly one of path"),
        ({"outputs": [{"name": "model", "storageUri": URI, "exportModel": True}]}, "applies only to a job with"),
    ],
)
def test_validation(spec, message):
    spec = {"image": "image", "command": ["python", "train.py"], "checkpoint": {"volume": {"size": "1Gi"}}} | spec
    errors = check({"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "a"}, "spec": spec})
    assert [message in error.message for error in errors] == ([] if message is None else [True])


@pytest.mark.parametrize(
    "checkpoint", [{"volume": {"claimName": "team"}}, {"volume": {"size": "1Gi"}}, {"remote": URI}]
)
def test_pod_gets_the_shared_copies_and_the_clients(checkpoint):
    job = make_parsed_job(inputs=[INPUT | {"secretRef": {"name": "hub"}}], outputs=[OUTPUT], checkpoint=checkpoint)
    spec = build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]
    (installer,), (trainer,) = spec["initContainers"], spec["containers"]
    assert {"/opt/bundle/hub", "/opt/bundle/remote", "/checkpoints/.disttrain-inputs"} <= set(installer["command"])
    assert [mount["mountPath"] for mount in installer["volumeMounts"]] == ["/disttrain", "/checkpoints"]
    copies = [m.get("readOnly", False) for m in trainer["volumeMounts"] if m.get("subPath") == ".disttrain-inputs"]
    assert copies == [False, True]
    assert {"secretName": "hub", "optional": True} in [volume.get("secret") for volume in spec["volumes"]]


def test_upload_pod_has_no_devices_and_runs_no_set_up():
    proxy = {"name": "proxy", "image": "proxy", "restartPolicy": "Always"}
    template = {"initContainers": [{"name": "download", "image": "tool"}, proxy], "serviceAccountName": "writer"}
    job = make_parsed_job(
        outputs=[OUTPUT], checkpoint={"remote": URI}, template={"spec": template},
        resources={"limits": {"nvidia.com/gpu": 8, "memory": "900Gi", "cpu": "50m"}},
    )  # fmt: skip
    pod = build_pod(job, UPLOAD_INDEX, 1, AgentEndpoint(url=""))
    assert (pod["metadata"]["name"], pod["spec"]["serviceAccountName"]) == ("mnist-upload", "writer")
    assert [each["name"] for each in pod["spec"]["initContainers"]] == ["install-disttrain", "proxy"]
    assert pod["spec"]["tolerations"] == [{"key": "nvidia.com/gpu", "operator": "Exists", "effect": "NoSchedule"}]
    expected = {"limits": {"memory": "900Gi", "cpu": "50m"}, "requests": {"memory": "512Mi", "cpu": "50m"}}
    assert pod["spec"]["containers"][0]["resources"] == pod["spec"]["initContainers"][0]["resources"] == expected


def test_version_of_inputs_is_recorded():
    inputs = (InputVersion(name="base", digest="ab", commit="cd", files=2, bytes=10),)
    decision = run_plan(
        make_job(workers=1, status=running()), make_pod(0, make_report(1, AgentState.RUNNING, inputs=inputs))
    )
    assert from_wire(to_wire(decision.status)).inputs == inputs


def plan(status, *pods, local=False, kueue=None, **spec):
    run = RunConfig(outputs=(Artifact(name="model", uri=URI, path="out"),))
    job = replace(make_job(workers=2, status=from_wire(to_wire(status)), **spec), run=run)
    return run_plan(job, *pods, is_local=local, queue=kueue)


def uploader(activity="", *, is_blocked=False, **fields):
    report = make_report(0, AgentState.IDLE, preparation=Preparation(activity=activity, is_blocked=is_blocked))
    return make_pod(UPLOAD_INDEX, report, **fields)


@pytest.fixture
def uploading():
    decision = plan(running(), *WORKERS)
    assert (decision.status.state, decision.actions) == ("Uploading", ())
    return decision.status


def test_job_succeeds_only_when_its_outputs_are_stored(uploading):
    actions = plan(uploading, *WORKERS, idle(2)).actions
    assert actions == (DeletePod("mnist-2", "uid-2"), CreatePod(UPLOAD_INDEX, 1, preferred="node-1"))
    blocked = plan(uploading, uploader("the bucket is full", is_blocked=True))
    assert (blocked.status.state, blocked.actions) == ("UploadBlocked", ())
    assert ["the bucket is full" in event.message for event in blocked.events if event.warning] == [True]
    status = plan(blocked.status, dead(UPLOAD_INDEX, 0, "Completed")).status
    assert (status.state, status.outputs) == ("Succeeded", (OutputState("model", URI, stored=True),))
    assert [each.reason for each in status.conditions if each.type == ConditionType.WORKERS_READY] == ["Finished"]


def test_diverged_model_is_not_published():
    status = plan(set_warning(running(), WarningType.LEARNING, "NonFiniteWeights", "NaN", NOW), *WORKERS).status
    assert (status.state, status.outputs) == ("Failed", ())


@pytest.mark.parametrize(
    ("pod", "is_replaced"),
    [
        (uploader(), False),
        (uploader(lost="its node is gone"), True),
        (dead(UPLOAD_INDEX), False),
        (dead(UPLOAD_INDEX, exited_seconds=30.0), True),
    ],
)
def test_lost_upload_pod_is_replaced_without_a_failure(uploading, pod, is_replaced):
    decision = plan(uploading, *WORKERS, pod)
    assert [action.uid for action in decision.actions] == [pod.uid] * is_replaced
    assert (decision.status.recoveries, decision.status.incarnation, decision.status.completion_time) == (0, 1, None)


def test_resumed_job_uploads_again_and_does_not_train(uploading):
    old = dead(UPLOAD_INDEX, 0, "Completed")  # It may have had other outputs.
    resumed = plan(plan(uploading, old, suspend=True).status, old).status
    outdated = plan(resumed, old)
    assert (outdated.status.state, [type(action) for action in outdated.actions]) == ("Uploading", [DeletePod])
    decision = plan(resumed)
    assert (decision.actions, decision.status.finished) == ((CreatePod(UPLOAD_INDEX, 1),), (0, 1))


@pytest.mark.parametrize(("seconds", "state"), [(10.0, "Uploading"), (180.0, "UploadBlocked")])
def test_pod_that_cannot_start_blocks_the_upload(uploading, seconds, state):
    pod = make_pod(UPLOAD_INDEX, waiting=("Unschedulable", "no node"), waiting_seconds=seconds)
    assert plan(uploading, pod).status.state == state


def test_job_that_has_failed_publishes_nothing_more(uploading):
    spec = {"active_deadline": timedelta(0), "clean_pod_policy": CleanPodPolicy.NONE}
    failed = plan(uploading, pod := uploader(), **spec).status
    assert (failed.state, plan(failed, pod, **spec).actions) == ("Failed", (DeletePod(pod.name, pod.uid),))


def test_local_run_does_not_wait_for_a_fix(uploading):
    assert condition(plan(uploading, dead(UPLOAD_INDEX), local=True), ConditionType.FAILED).reason == "OutputError"


def test_upload_returns_the_quota_and_needs_none(uploading):
    request = Request(queue="team", count=2)
    workload = Workload(name="mnist", request=request, has_quota=True, is_admitted=True, granted=2)
    observed = ObservedJob(
        job=make_job(workers=2, status=uploading), queue=QueueState(workloads=(workload,), request=request)
    )
    assert list_changes(observed) == (FinishWorkload(workload, "Succeeded"),)
    returned = QueueState(workloads=(replace(workload, finished="Succeeded"),), request=request)
    assert plan(uploading, kueue=returned).actions == (CreatePod(UPLOAD_INDEX, 1),)


@pytest.mark.parametrize("finished", [None, "Succeeded"])
def test_upload_pod_gets_only_the_tolerations_of_its_flavor(uploading, finished):
    """Every node that can mount the volume may have the flavor's taint. Nobody would lift a scheduling gate."""
    request, tolerations = Request(queue="team", count=2), ({"key": "reserved", "operator": "Exists"},)
    placement = Placement(node_selector={"pool": "gpu"}, tolerations=tolerations, has_topology=True)
    workload = Workload(
        name="mnist", request=request, has_quota=True, is_admitted=True, granted=2, placement=placement,
        finished=finished,
    )  # fmt: skip
    (action,) = plan(uploading, kueue=QueueState(workloads=(workload,), request=request)).actions
    assert action.placement == Placement(tolerations=tolerations)
