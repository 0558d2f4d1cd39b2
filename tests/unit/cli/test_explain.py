"""Tests for `explain`, which applies the CRD's rules and the operator's checks without a cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from support.api_objects import job
from support.cli import Cli

File = Callable[[dict[str, Any]], str]
TASK = {"entrypoint": "my.task:build"}


@pytest.fixture
def explained(cli: Cli, file: File, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str]:
    """Return a function that explains a spec and returns the output with whitespace normalized."""
    monkeypatch.setenv("KUBECONFIG", "/nowhere")

    def explain(**spec: Any) -> str:
        raw = job(**spec)
        if "entrypoint" in spec:
            del raw["spec"]["command"]
        done = cli("explain", "-f", file(raw))
        assert done.code == 0, done.err
        return " ".join(done.out.split())

    return explain


VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}
BF16 = {"method": "bf16", "errorFeedback": False}


@pytest.mark.parametrize(
    "spec",
    [
        {"strategy": {"parallelism": {"pipeline": {"stages": 3}, "shard": "full"}, "compression": BF16}, **TASK},
        {"strategy": {"parallelism": {"tensor": 3, "shard": "full"}}, "recovery": {"snapshotEverySteps": 5}, **TASK},
        {"strategy": {"parallelism": {"tensor": 3}, "synchronization": {"method": "diLoCo"}}, **TASK},
        {"elastic": {"minWorkers": 2, "maxWorkers": 6}, **VOLUME},
        {"standby": 2, "suspend": True},
        {"checkpoint": {"volume": {"claimName": "disk"}}},
        {
            "recovery": {
                "rules": [{"onReason": "CodeError", "action": "Ignore"}, {"onExitCodes": [3], "action": "Fail"}]
            }
        },
    ],
)
def test_valid_spec_has_no_warning(explained: Callable[..., str], spec: dict[str, Any]) -> None:
    assert explained(workers=6, **spec).startswith("mnist in namespace default is valid checked on this machine only")


@pytest.mark.parametrize(
    ("checkpoint", "expected"),
    [
        ({"volume": {"size": "1Gi", "accessModes": ["ReadWriteOnce"]}}, "warning all pods run on one node"),
        ({"remote": "s3://bucket/prefix"}, "warning the job has only a bucket"),
    ],
)
def test_storage_warning(explained: Callable[..., str], checkpoint: dict[str, Any], expected: str) -> None:
    assert expected in explained(checkpoint=checkpoint)


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"recovery": {"snapshotEverySteps": 5, "fromMemory": False}}, "turns snapshots off"),
        (
            {"strategy": {"parallelism": {"pipeline": {"stages": 3}, "shard": "hybrid"}}, "workers": 2},
            "pipeline.stages must divide workers",
        ),
        (
            {"strategy": {"parallelism": {"pipeline": {"stages": 3, "split": ["1"]}}}},
            "pipeline.split must name the first layer",
        ),
        (
            {"strategy": {"parallelism": {"shard": "hybrid"}}, "processesPerWorker": 1},
            "Set processesPerWorker to at least 2",
        ),
        (
            {"strategy": {"parallelism": {"shard": "hybrid", "tensor": 3}}, "processesPerWorker": 2},
            "tensor must divide processesPerWorker",
        ),
        ({"strategy": {"parallelism": {"pipeline": {"stages": 3, "microbatches": 2}}}}, "to at least pipeline.stages"),
        ({"strategy": {"parallelism": {"pipeline": {"stages": 3}}, "accumulate": 2}}, "Set pipeline.microbatches"),
        ({"activeDeadlineSeconds": 10**14}, "less than or equal to 2147483647"),
        (
            {"volumeMounts": [{"name": "nvme", "mountPath": "/scratch"}]},
            "Choose another mountPath",
        ),
        ({"volumeMounts": [{"name": n, "mountPath": "/a"} for n in "ab"]}, "duplicate mountPath"),
        (
            {"strategy": {"parallelism": {"tensor": 2}}, "processesPerWorker": 1},
            "must divide workers × processesPerWorker",
        ),
        ({"strategy": {"parallelism": {"tensor": 2}}}, "auto is one per nvidia.com/gpu in resources.limits"),
        (
            {"strategy": {"parallelism": {"shard": "full"}}, "elastic": {"minWorkers": 2, "maxWorkers": 4}},
            "Set spec.checkpoint",
        ),
    ],
)
def test_invalid_spec_for_task(cli: Cli, file: File, spec: dict[str, Any], expected: str) -> None:
    raw = job(entrypoint="my.task:build", **spec)
    del raw["spec"]["command"]
    done = cli("explain", "-f", file(raw))
    assert done.code == 2
    assert expected in done.err


def test_command_rejects_parallelism(cli: Cli, file: File) -> None:
    done = cli("explain", "-f", file(job(strategy={"parallelism": {"shard": "full"}})))
    assert done.code == 2
    assert "strategy.parallelism needs spec.entrypoint" in done.err


GOOD = {"image": "x", "command": ["a"]}
TASK_ONLY_FIELDS: list[tuple[str, dict[str, Any]]] = [
    ("spec.seed", {"seed": 7}),
    ("spec.evaluation", {"evaluation": {}}),
]
"""Fields that only entrypoint jobs support. A command job must reject them rather than ignore them."""


def synchronized(**how: Any) -> dict[str, Any]:
    return {"strategy": {"synchronization": how}}


@pytest.mark.parametrize(
    "how",
    [
        {"method": "modelAveraging", "everySteps": 4, "synchronousSteps": 100},
        {"method": "diLoCo", "everySteps": 20, "outerLearningRate": 0.5, "outerMomentum": 0, "fragments": 4},
        {"method": "roundRobin"},
        {"method": "asyncRing", "everySteps": 2, "maxStaleness": 0, "globalSyncEverySteps": 40},
        {"method": "gossip", "globalSyncEverySteps": 10},
        {"staticGraph": True, "bucketMegabytes": 50},
        {"method": "gossip", "staticGraph": False},
    ],
)
def test_valid_synchronization_settings(cli: Cli, file: File, how: dict[str, Any]) -> None:
    task = {name: value for name, value in GOOD.items() if name != "command"} | {"entrypoint": "digits.task:build"}
    assert cli("explain", "--offline", "-f", file(job() | {"spec": task | synchronized(**how)})).code == 0


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"wrkers": 3}, "spec.wrkers: unknown field, did you mean spec.workers?"),
        (
            {"checkpoint": {"volume": {"siz": "1Gi"}}},
            "spec.checkpoint.volume.siz: unknown field, did you mean spec.checkpoint.volume.size?",
        ),
        ({"zzz": 3}, "spec.zzz: unknown field; delete it"),
        ({"strategy": {}, "independentWorkers": True}, "spec.strategy needs the instrumentation Full"),
        ({"workers": "three"}, "spec.workers: must be a valid integer, not 'three'"),
        ({"workers": "3"}, "spec.workers: must be a valid integer, not '3'"),
        ({"workers": 0}, "spec.workers: must be greater than or equal to 1, not 0"),
        (
            {"processesPerWorker": "many"},
            "spec.processesPerWorker: must be a valid integer or must be 'auto', not 'many'",
        ),
        ({"processesPerWorker": 99}, "spec.processesPerWorker must be auto or a number from 1 to 64"),
        ({"volumeMounts": [{"name": "x"}]}, "spec.volumeMounts[0].mountPath: is missing"),
        (
            {"volumes": [{"name": "token", "mountPath": "/x", "emptyDir": {}}]},
            "spec.volumes[0].mountPath: unknown field",
        ),
        ({"command": []}, "spec: set exactly one of entrypoint"),
        ({"entrypoint": "a:b"}, "spec: set exactly one of entrypoint"),
        ({"env": [{"name": "RANK", "value": "1"}]}, "spec.env sets a name that is reserved for the runtime"),
        ({"elastic": {"minWorkers": 4, "maxWorkers": 5}}, "spec.workers must be between spec.elastic.minWorkers and"),
        (synchronized(method="gossip", maxStaleness=2), "maxStaleness is for parameterServer and asyncRing"),
        (synchronized(method="allReduce", everySteps=2), "everySteps is for methods that exchange parameters"),
        (synchronized(method="diLoCo", globalSyncEverySteps=9), "globalSyncEverySteps is for asyncRing and gossip"),
        (synchronized(method="diLoCo", synchronousSteps=9), "synchronousSteps is for modelAveraging"),
        (synchronized(method="parameterServer", staticGraph=True), "staticGraph and bucketMegabytes are for allReduce"),
        (synchronized(method="gossip", bucketMegabytes=50), "staticGraph and bucketMegabytes are for allReduce"),
        (
            {"strategy": {"synchronization": {"staticGraph": True}, "parallelism": {"shard": "full"}}},
            "need the whole model on every rank",
        ),
        (
            {"strategy": {"synchronization": {"bucketMegabytes": 50}, "compression": {"method": "powerSGD"}}},
            "send all gradients in one message",
        ),
        (synchronized(bucketMegabytes=0), "spec.strategy.synchronization.bucketMegabytes: must be greater than or"),
        (synchronized(method="diLoCo", everySteps=3, fragments=4), "fragments must not exceed everySteps"),
        (
            synchronized(method="gossip", outerMomentum=0.5),
            "outerLearningRate, outerMomentum and fragments are for diLoCo",
        ),
        (
            {"strategy": {"synchronization": {"method": "roundRobin"}, "parallelism": {"shard": "full"}}},
            "no other replica to synchronize with",
        ),
        ({"checkpoint": {"volume": {"size": "1Gi", "claimName": "x"}}}, "set exactly one of claimName"),
        *((ignored, f"{field} appl") for field, ignored in TASK_ONLY_FIELDS),
    ],
)
def test_invalid_spec(cli: Cli, file: File, spec: dict[str, Any], expected: str) -> None:
    done = cli("explain", "-f", file(job() | {"spec": GOOD | spec}))
    assert done.code == 2
    assert expected in done.err
    assert "would be rejected" in done.err


@pytest.mark.parametrize(
    ("name", "expected"), [("x" * 53, "must have at most 52 characters"), ("Mnist", "must start with a letter")]
)
def test_invalid_name(cli: Cli, file: File, name: str, expected: str) -> None:
    assert f"metadata.name {expected}" in cli("explain", "-f", file(job(name))).err


@pytest.mark.parametrize(("field", "spec"), TASK_ONLY_FIELDS)
def test_task_accepts_task_only_fields(explained: Callable[..., str], field: str, spec: dict[str, Any]) -> None:
    assert explained(**TASK, **spec), field


def test_command_accepts_volume_and_defaults(explained: Callable[..., str]) -> None:
    """Default values must be accepted too, because the API server fills them in."""
    output = explained(
        seed=0, checkpoint={"volume": {"size": "1Gi"}, "keep": 3, "async": True}, recovery={"hangTimeoutSeconds": 5}
    )
    assert "is valid" in output


@pytest.mark.parametrize(
    ("pod", "expected"),
    [
        ({"hostNetwrk": True}, "spec.hostNetwrk: unknown field"),
        ({"nodeSelector": {"a": 1}}, "spec.nodeSelector.a: must be a string"),
        ({"containers": [{"name": "trainer", "resources": {"limits": {"memory": "4GB"}}}]}, "must be a quantity"),
        ({"containers": [{"name": "trainer", "volumeMounts": [{"name": "a", "mountPath": "/a"}]}]}, "no volume 'a'"),
    ],
)
def test_invalid_template_is_found_offline(cli: Cli, file: File, pod: dict[str, Any], expected: str) -> None:
    done = cli("explain", "--offline", "-f", file(job(template={"spec": pod})))
    assert done.code == 2 and expected in done.err


def test_permission_warning(explained: Callable[..., str]) -> None:
    sidecar = {"name": "proxy", "image": "proxy:1", "readinessProbe": {"httpGet": {"port": 80}}}
    output = explained(
        resources={"limits": {"cpu": 0.5}}, template={"spec": {"hostNetwork": True, "containers": [sidecar]}}
    )
    assert "warning the pods need hostNetwork" in output
    assert "checked on this machine only" in output
