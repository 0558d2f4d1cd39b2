"""Tests for `explain`, which uses the operator's planner and the CRD's rules without a cluster."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from disttrain.cli.render import explanation
from disttrain_contract.strategy import ALL_REDUCE, METHODS, StrategyConfig, Synchronization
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


def test_created_objects(explained: Callable[..., str]) -> None:
    output = explained(checkpoint={"volume": {"size": "2Gi"}}, resources={"limits": {"cpu": 1, "memory": "4Gi"}})
    assert "Service mnist, headless" in output
    assert "PersistentVolumeClaim mnist-checkpoints: 2Gi, ReadWriteMany, the cluster's default StorageClass" in output
    assert "3 pods mnist-0 … mnist-2: trainer:dev, cpu 1, memory 4Gi, /dev/shm 2048Mi, 30 s grace period" in output


@pytest.mark.parametrize(
    ("parallelism", "more", "expected"),
    [
        ({"pipeline": {"stages": 3}}, {}, "data parallel × 3 stages (1f1b)"),
        ({"shard": "full"}, {}, "data parallel × parameters sharded (full)"),
        ({"tensor": 3}, {}, "data parallel × tensor parallel (3 ranks)"),
        ({"tensor": 3, "shard": "full"}, {}, "data parallel × tensor parallel (3 ranks) × parameters sharded (full)"),
        (
            {"pipeline": {"stages": 3}, "shard": "full"},
            {"compression": {"method": "bf16", "errorFeedback": False}},
            "data parallel × 3 stages (1f1b) × parameters sharded (full), gradients compressed with bf16",
        ),
        (
            {"tensor": 3},
            {"synchronization": {"method": "diLoCo"}, "compression": {"method": "bf16", "errorFeedback": False}},
            "tensor parallel (3 ranks), diLoCo: replicas train independently and exchange parameters at the "
            "default interval, deltas compressed with bf16",
        ),
    ],
)
def test_parallelism_description(
    cli: Cli, file: File, parallelism: dict[str, Any], more: dict[str, Any], expected: str
) -> None:
    raw = job(entrypoint="my.task:build", workers=6, strategy={"parallelism": parallelism, **more})
    del raw["spec"]["command"]
    assert expected in " ".join(cli("explain", "--offline", "-f", file(raw)).out.split())


@pytest.mark.parametrize(
    ("recovery", "expected"),
    [
        ({}, "else from in-memory copies (as often as possible within 3 % of the time), else from step 0"),
        ({"buddyEverySteps": 5}, "else from in-memory copies (every 5 steps), else from step 0"),
        ({"buddyEverySteps": 0}, "lost shards come from replicas, else from step 0"),
    ],
)
def test_sharded_recovery_sources(cli: Cli, file: File, recovery: dict[str, Any], expected: str) -> None:
    raw = job(entrypoint="my.task:build", strategy={"parallelism": {"shard": "full"}}, recovery=recovery)
    del raw["spec"]["command"]
    assert expected in " ".join(cli("explain", "--offline", "-f", file(raw)).out.split())


@pytest.mark.parametrize(
    ("spec", "expected"),
    [
        ({"recovery": {"buddyEverySteps": 5}}, "every rank already holds the full model"),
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


def test_command_rejects_strategy(cli: Cli, file: File) -> None:
    done = cli("explain", "-f", file(job(strategy={"parallelism": {"shard": "full"}})))
    assert done.code == 2
    assert "spec.strategy applies only to jobs with an entrypoint" in done.err


def test_standbys(explained: Callable[..., str]) -> None:
    output = explained(standby=2)
    assert "5 pods mnist-0 … mnist-4 (including 2 standbys)" in output
    assert "a pod or its node is lost: a standby replaces it, the group forms again" in output
    assert "the program fails: the group forms again" in output


def test_elastic_minimum(explained: Callable[..., str]) -> None:
    output = explained(elastic={"minWorkers": 2, "maxWorkers": 4})
    assert "the group continues with 2 workers (at least 2) and grows when the pods are replaced" in output
    rigid = explained(elastic={"minWorkers": 3, "maxWorkers": 4})
    assert "the group cannot shrink, because it needs at least 3 workers" in rigid


def test_existing_claim(explained: Callable[..., str]) -> None:
    output = explained(checkpoint={"volume": {"claimName": "disk"}})
    assert "disk must already exist" in output
    assert "PersistentVolumeClaim" not in output


def test_suspended_job_creates_nothing(explained: Callable[..., str]) -> None:
    output = explained(suspend=True)
    assert "nothing yet, because spec.suspend is true" in output
    assert "pods" not in output.split("runs")[0]


def test_rank_count(explained: Callable[..., str]) -> None:
    assert "3 workers × 2 processes = 6 ranks like torchrun" in explained(processesPerWorker=2)
    output = explained(workers=2, resources={"limits": {"nvidia.com/gpu": 4}})
    assert "2 workers × 4 processes = 8 ranks (auto: one per GPU, or one without GPU)" in output


@pytest.mark.parametrize(
    ("checkpoint", "expected"),
    [
        ({}, "every 1m, in the background, to /checkpoints/mnist/checkpoints; keeps the newest 3"),
        (
            {"everySteps": 50, "keep": 5},
            "every 50 steps, in the background, to /checkpoints/mnist/checkpoints; keeps the newest 5",
        ),
        ({"everySeconds": 90, "async": False}, "every 1m30s, blocking training"),
    ],
)
def test_checkpoint_schedule(cli: Cli, file: File, checkpoint: dict[str, Any], expected: str) -> None:
    raw = job(entrypoint="my.task:build", checkpoint={"volume": {"size": "1Gi"}, **checkpoint})
    del raw["spec"]["command"]
    assert expected in " ".join(cli("explain", "--offline", "-f", file(raw)).out.split())


def test_no_checkpoint_volume(explained: Callable[..., str]) -> None:
    assert (
        "nothing on a volume: there is no spec.checkpoint, so what the command writes in its pods is lost"
        in explained()
    )
    output = explained(**TASK)
    assert "nothing: there is no spec.checkpoint, so a failure that no rank survives restarts training from" in output
    assert "all ranks are lost: training resumes from step 0" in output


VOLUME = {"checkpoint": {"volume": {"size": "1Gi"}}}
STATE_TRANSFER = "the other ranks keep running and transfer their state, so no completed step is lost"


def test_task_recovers_from_survivors(explained: Callable[..., str]) -> None:
    output = explained(**TASK, **VOLUME)
    assert f"a pod or its node is lost: {STATE_TRANSFER}; does not count against the budget" in output
    assert f"the program fails: {STATE_TRANSFER}; counts against the budget" in output
    assert "all ranks are lost: training resumes from the newest checkpoint" in output


@pytest.mark.parametrize("method", sorted(set(METHODS) - {ALL_REDUCE}))
def test_other_methods_repeat_steps_since_sync_point(explained: Callable[..., str], method: str) -> None:
    for parallelism in ({}, {"tensor": 3}):
        output = explained(**TASK, strategy={"synchronization": {"method": method}, "parallelism": parallelism})
        assert "any steps since the last sync point are repeated" in output
        assert "no completed step is lost" not in output


def test_new_method_is_only_named() -> None:
    strategy = StrategyConfig(synchronization=Synchronization(method="oneMessage"))
    assert explanation._describe_strategy(strategy) == "data parallel, synchronized with oneMessage"


def test_each_kind_of_command_is_described(explained: Callable[..., str]) -> None:
    managed, output = "with Hugging Face Trainer, Lightning or TrainingContext:", explained(**VOLUME)
    assert f"{managed} every 1m" in output and f"{managed} the other ranks keep running" in output
    assert "an unchanged script hangs: a condition and an event report it" in output
    rules = [{"onReason": "NonFinite", "action": "Fail"}]
    output = explained(**VOLUME, recovery={"inProcess": False, "rules": rules})
    assert f"{managed} all ranks restart from the newest checkpoint" in output
    assert "an unchanged script has NaN weights: the job fails immediately" in output
    output = explained(**VOLUME, instrumentation="None")
    assert "Lightning" not in output and "are not observed" in output


def test_single_worker_recovers_from_checkpoint(explained: Callable[..., str]) -> None:
    output = explained(**TASK, **VOLUME, workers=1)
    for what in ("a pod or its node is lost", "the program fails"):
        assert f"{what}: no rank survives, so training resumes from the newest checkpoint; " in output
    two = explained(**TASK, **VOLUME, workers=1, resources={"limits": {"nvidia.com/gpu": 2}})
    assert "a pod or its node is lost: no rank survives" in two
    assert f"the program fails: {STATE_TRANSFER}" in two


def test_command_recovers_from_own_checkpoints(explained: Callable[..., str]) -> None:
    output = explained(**VOLUME, elastic={"minWorkers": 2, "maxWorkers": 3})
    restart = "all ranks restart, and the command resumes from its own checkpoints"
    assert f"any other program: {restart}" in output
    assert "the command must handle a different WORLD_SIZE" in output
    assert "strategy" not in output, "this applies only to tasks"


@pytest.mark.parametrize(("failures", "last"), [(0, 1), (5, 6), (20, 21), (500, 501)])
def test_failure_budget(explained: Callable[..., str], failures: int, last: int) -> None:
    output = explained(recovery={"budget": {"failures": failures}})
    if failures == 0:
        assert "the program fails: the job fails immediately" in output
    else:
        assert f"the job fails at failure {last} (spec.recovery.budget.failures: {failures})" in output
    assert "a pod or its node is lost: the group forms again" in output
    assert "does not count against the budget" in output


def test_recovery_rules(explained: Callable[..., str]) -> None:
    output = explained(
        recovery={"rules": [{"onReason": "CodeError", "action": "Ignore"}, {"onExitCodes": [3, 2], "action": "Fail"}]}
    )
    assert "the program fails: the group forms again; does not count against the budget" in output
    assert "rule: exit code 2, 3: the job fails immediately" in output


def test_deadlines_and_cleanup(explained: Callable[..., str]) -> None:
    output = explained(
        activeDeadlineSeconds=7200, startupDeadlineSeconds=60, ttlSecondsAfterFinished=86400, cleanPodPolicy="All"
    )
    for sentence in (
        "not running within 1m",
        "active for 2h",
        "deleted after 1d",
        "all pods are then deleted",
    ):
        assert sentence in output


GOOD = {"image": "x", "command": ["a"]}
TASK_ONLY_FIELDS: list[tuple[str, dict[str, Any]]] = [
    ("spec.strategy", {"strategy": {}}),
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
        ({"zzz": 3}, "spec.zzz: unknown field\n"),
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


def test_imports_no_heavy_modules() -> None:
    code = (
        "import sys; from disttrain.cli.main import run; "
        "run(['explain', '--offline', '-f', 'examples/digits/job.yaml']); "
        "print([m for m in ('torch', 'kopf', 'aiohttp') if m in sys.modules])"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, cwd=Path(__file__).parents[3]
    )
    assert done.stdout.splitlines()[-1] == "[]"


@pytest.mark.parametrize(("field", "spec"), TASK_ONLY_FIELDS)
def test_task_accepts_task_only_fields(explained: Callable[..., str], field: str, spec: dict[str, Any]) -> None:
    assert explained(**TASK, **spec), field


def test_command_accepts_volume_and_defaults(explained: Callable[..., str]) -> None:
    """Default values must be accepted too, because the API server fills them in."""
    output = explained(
        seed=0, checkpoint={"volume": {"size": "1Gi"}, "keep": 3, "async": True}, recovery={"hangTimeoutSeconds": 5}
    )
    assert "DISTTRAIN_JOB_DIR=/checkpoints/mnist" in output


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


def test_sidecars_and_permissions_are_named(explained: Callable[..., str]) -> None:
    sidecar = {"name": "proxy", "image": "proxy:1", "readinessProbe": {"httpGet": {"port": 80}}}
    output = explained(
        resources={"limits": {"cpu": 0.5}}, template={"spec": {"hostNetwork": True, "containers": [sidecar]}}
    )
    assert "each pod also runs proxy" in output and "the pods need hostNetwork" in output
    assert "checked on this machine only" in output
