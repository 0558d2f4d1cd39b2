"""How a runtime is merged into a job, and which overrides it allows."""

from __future__ import annotations

from typing import Any

import pytest

from disttrain_operator.core.model import Job, Runtime, RuntimeProblem
from disttrain_operator.manifests import runtime
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe import parse_job
from support.raw_objects import make_raw_job
from support.runtimes import make_runtime

Raw = dict[str, Any]
DEBUG = {"name": "NCCL_DEBUG", "value": "INFO"}


def parse_with(obj: Raw, previous: Job | None = None, **spec: Any) -> Job:
    parsed = runtime.parse_runtime(obj)
    assert isinstance(parsed, Runtime)
    fields = {"image": None, "runtimeRef": {"name": "gpu"}} | spec
    return parse_job(make_raw_job(status={"runtime": runtime.to_wire(parsed)}, **fields), previous)


def set_pod(**fields: Any) -> Raw:
    return {"template": {"spec": fields}}


def set_trainer(**fields: Any) -> Raw:
    return set_pod(containers=[{"name": "trainer", **fields}])


def test_pod_has_the_runtime_and_the_overrides() -> None:
    job = parse_with(make_runtime("env", "resources"), env=[DEBUG], resources={"limits": {"memory": "2Gi"}})
    pod = build_pod(job, 0, 1, AgentEndpoint(url=""))["spec"]
    (trainer,) = pod["containers"]
    assert (job.invalid, trainer["image"], pod["nodeSelector"]) == (None, "runtime:1", {"pool": "gpu"})
    assert trainer["resources"]["limits"] == {"nvidia.com/gpu": 2, "memory": "2Gi"}
    assert {"NCCL_IB_HCA", "NCCL_DEBUG"} <= {variable["name"] for variable in trainer["env"]}


@pytest.mark.parametrize(
    ("spec", "setting", "entry"),
    [
        ({"image": "mine"}, "image", "image"),
        (set_trainer(image="mine"), "image", "image"),
        ({"image": "mine"}, "image", "template"),
        ({"env": [DEBUG]}, "env.NCCL_DEBUG", "env.NCCL_DEBUG"),
        ({"env": [{"name": "NCCL_IB_HCA"}]}, "env.NCCL_IB_HCA", "env"),
        ({"env": [{"name": "NCCL_IB_HCA", "value": v} for v in ("mlx5", "x")]}, "env.NCCL_IB_HCA", "env"),
        ({"envFrom": [{"secretRef": {"name": "a"}}]}, "envFrom", "envFrom"),
        ({"resources": {"limits": {"nvidia.com/gpu": 1}}}, "resources.limits.nvidia.com/gpu", "resources.limits"),
        ({"nodeSelector": {"pool": "cpu"}}, "nodeSelector.pool", "nodeSelector"),
        ({"tolerations": [{"operator": "Exists"}]}, "tolerations", "tolerations"),
        ({"sharedMemory": "1Gi"}, "sharedMemory", "sharedMemory"),
        ({"volumes": [{"name": "a", "emptyDir": {}}]}, "volumes.a", "volumes"),
        ({"volumeMounts": [{"name": "scratch", "mountPath": "/a"}]}, "volumeMounts.scratch", "volumes"),
        (set_pod(hostNetwork=True), "template.spec.hostNetwork", "template.spec.hostNetwork"),
        (
            set_pod(initContainers=[{"name": "a"}]),
            "template.spec.initContainers.a.name",
            "template.spec.initContainers",
        ),
        ({"template": {"metadata": {"labels": {"a": "b"}}}}, "template.metadata.labels.a", "template.metadata"),
    ],
)
def test_override_needs_an_entry(spec: Raw, setting: str, entry: str) -> None:
    refused = parse_with(make_runtime("priorityClassName", "env.NCCL", "resources.limits.memory"), **spec)
    assert f"ClusterTrainRuntime gpu does not allow a job to set {setting}. It allows env.NCCL" in str(refused.invalid)
    assert parse_with(make_runtime(entry), **spec).invalid is None


def test_equal_values_are_not_overrides() -> None:
    spec = {"image": "runtime:1", "resources": {"limits": {"nvidia.com/gpu": "2"}}, "env": [], "tolerations": []}
    assert parse_with(make_runtime(), **spec).invalid is None


def test_job_may_supply_a_missing_image() -> None:
    assert parse_with(make_runtime(image=None), image="mine").invalid is None
    assert "spec.image: is missing" in str(parse_with(make_runtime(image=None)).invalid)


def test_corrected_list_is_noticed() -> None:
    refused = parse_with(make_runtime(), env=[DEBUG])
    assert refused.invalid and parse_with(make_runtime("env"), refused, env=[DEBUG]).invalid is None


def nest(depth: int) -> Raw:
    return {"a": nest(depth - 1)} if depth else {}


@pytest.mark.parametrize(
    ("trainer", "problem"),
    [({"env": "a"}, "env: must be a list"), ({"image": "a" * 33_000}, "32 KiB"), (nest(500), "nested too deeply")],
)
def test_unusable_runtime(trainer: Raw, problem: str) -> None:
    parsed = runtime.parse_runtime(make_runtime(**trainer))
    assert isinstance(parsed, RuntimeProblem) and problem in parsed.message
