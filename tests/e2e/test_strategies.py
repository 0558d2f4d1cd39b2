"""Train a real job with each strategy, kill one rank, and check that the job recovers once and learns."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest

from support.cases import chosen
from support.harness.cluster import SLOW_HANG_DETECTION, Cluster, Wire, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

STEPS = 60
SAVED_EVERY = 20


@dataclass(frozen=True)
class Workload:
    """A small task, and the range in which its metric must end."""

    entrypoint: str
    args: tuple[str, ...]
    metric: str
    minimum: float
    maximum: float
    steps: int = STEPS


DIGITS = Workload("digits.task:build", ("--epochs", "4"), "accuracy", 0.4, 1.0)
"""Random guessing scores 0.1. All-reduce reaches 0.87, and PowerSGD of rank 2 reaches 0.5."""
PRIVATE_DIGITS = Workload("digits.task:build", ("--epochs", "8"), "accuracy", 0.3, 1.0, steps=2 * STEPS)
"""Noise costs accuracy, so this trains twice as long and reaches about 0.5."""
LANGUAGE = Workload(
    "language.task:build",
    ("--steps", str(STEPS), "--batch-size", "8", "--width", "32", "--heads", "2", "--layers", "2"),
    "evalLoss", 1.0, 3.3,
)  # fmt: skip
"""The loss is 4.3 nats for uniformly distributed characters, and 3.1 if their frequencies are known."""
SPEECH = Workload("speech.task:build", ("--epochs", "12", "--voices", "30"), "accuracy", 0.2, 1.0)
"""300 synthetic spoken words in batches of 64. Random guessing scores 0.1."""


@dataclass(frozen=True)
class Case:
    """One job. The test kills the last rank of the last worker."""

    strategy: Wire
    workers: int = 1
    processes: int = 2
    workload: Workload = DIGITS
    max_lost_steps: int = 1
    """Maximum number of completed steps that may be repeated."""
    metrics: tuple[str, ...] = ()
    """Metrics that the strategy must report in status.progress.metrics."""

    @property
    def victim(self) -> int:
        return self.workers * self.processes - 1


def method(name: str, max_lost_steps: int, *metrics: str, workers: int = 1, processes: int = 2, **fields: Any) -> Case:
    """Return a case for a synchronization method, which returns to its last sync point."""
    strategy = {"synchronization": {"method": name} | fields}
    return Case(strategy, workers, processes, max_lost_steps=max_lost_steps, metrics=metrics)


def compressed(name: str, **fields: Any) -> Case:
    return Case({"compression": {"method": name} | fields})


def with_strategy(case: Case, max_lost_steps: int = 1, **strategy: Any) -> Case:
    return replace(case, strategy=case.strategy | strategy, max_lost_steps=max_lost_steps)


def sharded(
    workers: int = 1,
    processes: int = 2,
    workload: Workload = DIGITS,
    **parallelism: Any,
) -> Case:
    """Return a case with a sharded model."""
    return Case({"parallelism": parallelism}, workers, processes, workload)


def stages(schedule: str) -> Wire:
    return {"stages": 2, "schedule": schedule, "microbatches": 4}


SAMPLE_PRIVACY = {"noiseMultiplier": 0.6, "maxGradNorm": 1.0, "delta": 1e-5}
WORKER_PRIVACY = {"unit": "worker", "noiseMultiplier": 0.01, "maxGradNorm": 4.0, "delta": 1e-5}
CASES = {
    "all-reduce": Case(
        {"synchronization": {"method": "allReduce", "staticGraph": True, "bucketMegabytes": 1}}, workers=2, processes=1
    ),
    "fp16-gradients": compressed("fp16"),
    "bf16-gradients": compressed("bf16"),
    "power-sgd": compressed("powerSGD", rank=2),
    "top-k": compressed("topK", ratio=0.05),
    "parameter-server": method("parameterServer", 16, workers=2, processes=1),
    "parameter-server-late": method("parameterServer", 16, "stalenessMean", "stalenessMax", servers=1, maxStaleness=2),
    "post-local-sgd": method("modelAveraging", 8, everySteps=8, synchronousSteps=30),
    "diloco": method("diLoCo", 10, everySteps=10, fragments=2),
    "round-robin": method("roundRobin", 4, everySteps=4),
    "async-ring": method("asyncRing", 10, "staleness", "maxStaleness", "waits", processes=3, globalSyncEverySteps=10),
    "gossip": method("gossip", 10, "replicaDistance", processes=3, globalSyncEverySteps=10),
    "private": Case(
        {"privacy": SAMPLE_PRIVACY},
        workload=PRIVATE_DIGITS,
        metrics=("epsilon",),
    ),
    "fp16-scaled": Case({"precision": "fp16"}),
    "bf16-accumulated": Case({"precision": "bf16", "accumulate": 2}),
    "recomputed": Case({"activationCheckpointing": True, "maxGradNorm": 1.0}, workers=2, processes=1),
    "speech": Case({"synchronization": {"method": "allReduce"}}, workers=2, processes=1, workload=SPEECH),
    "fsdp-full": sharded(shard="full"),
    "fsdp-hybrid": sharded(workers=2, shard="hybrid"),
    "fsdp-tensor": sharded(processes=4, workload=LANGUAGE, shard="full", tensor=2),
    "sequence": sharded(workload=LANGUAGE, tensor=2, sequence=True),
    "gpipe": sharded(pipeline=stages("gpipe") | {"split": ["5"]}),
    "interleaved-1f1b": sharded(pipeline=stages("interleaved1f1b")),
    "zero-bubble": sharded(pipeline=stages("zeroBubble")),
    "pipeline-shard": sharded(workers=2, pipeline=stages("1f1b"), shard="full"),
    "pipeline-tensor": sharded(processes=4, workload=LANGUAGE, pipeline=stages("1f1b"), tensor=2),
    "pipeline-tensor-data": sharded(workers=2, processes=4, workload=LANGUAGE, pipeline=stages("1f1b"), tensor=2),
    "pipeline-hybrid": sharded(workers=2, pipeline=stages("1f1b"), shard="hybrid"),
    "model-averaging-top-k": with_strategy(
        method("modelAveraging", 8), 8, compression={"method": "topK", "ratio": 0.1}
    ),
    "gossip-top-k": with_strategy(
        method("gossip", 10, globalSyncEverySteps=10), 10, compression={"method": "topK", "ratio": 0.1}
    ),
    "private-servers": replace(
        with_strategy(method("parameterServer", 16), 16, privacy=SAMPLE_PRIVACY, activationCheckpointing=True),
        workload=PRIVATE_DIGITS,
        metrics=("epsilon",),
    ),
    "servers-pipeline": replace(
        with_strategy(
            sharded(workers=2, pipeline=stages("1f1b")),
            16,
            synchronization={"method": "parameterServer", "maxStaleness": 1},
        ),
        metrics=("stalenessMax",),
    ),
    "servers-tensor-top-k": with_strategy(
        sharded(workers=2, workload=LANGUAGE, tensor=2),
        16,
        synchronization={"method": "parameterServer"},
        compression={"method": "topK", "ratio": 0.1},
    ),
    "diloco-top-k": with_strategy(
        method("diLoCo", 10, everySteps=10), 10, compression={"method": "topK", "ratio": 0.1}
    ),
    "diloco-tensor": with_strategy(
        sharded(workers=2, workload=LANGUAGE, tensor=2),
        10,
        synchronization={"method": "diLoCo", "everySteps": 10},
    ),
    "model-averaging-fsdp": with_strategy(
        sharded(workers=2, shard="hybrid"),
        8,
        synchronization={"method": "modelAveraging", "everySteps": 8},
    ),
    "gossip-tensor": replace(
        with_strategy(
            sharded(workers=2, workload=LANGUAGE, tensor=2),
            10,
            synchronization={"method": "gossip", "globalSyncEverySteps": 10},
        ),
        metrics=("replicaDistance",),
    ),
    "async-ring-pipeline": with_strategy(
        sharded(workers=2, pipeline=stages("1f1b")),
        10,
        synchronization={"method": "asyncRing", "globalSyncEverySteps": 10},
        compression={"method": "topK", "ratio": 0.1},
    ),
    "round-robin-fsdp": with_strategy(
        sharded(workers=2, shard="hybrid"),
        8,
        synchronization={"method": "roundRobin", "everySteps": 4},
    ),
    "pipeline-data-power-sgd": with_strategy(
        sharded(workers=2, pipeline=stages("1f1b")), compression={"method": "powerSGD", "rank": 2}
    ),
    "private-model-averaging": Case(
        {
            "synchronization": {"method": "modelAveraging", "everySteps": 8},
            "precision": "bf16",
            "privacy": {"noiseMultiplier": 0.2, "maxGradNorm": 1.0, "delta": 1e-5},  # Each replica adds the full noise.
        },
        workload=PRIVATE_DIGITS,
        max_lost_steps=8,
        metrics=("epsilon",),
    ),
    "servers-fp16-top-k": with_strategy(
        method("parameterServer", 16, servers=1), 16, precision="fp16", compression={"method": "topK", "ratio": 0.1}
    ),
    "async-ring-top-k": with_strategy(
        method("asyncRing", 10, processes=3, globalSyncEverySteps=10), 10, compression={"method": "topK", "ratio": 0.1}
    ),
    "fsdp-hybrid-power-sgd": with_strategy(
        sharded(workers=2, shard="hybrid"), compression={"method": "powerSGD", "rank": 2}
    ),
    "private-workers-fsdp": replace(
        with_strategy(
            sharded(workers=2, shard="hybrid"),
            10,
            synchronization={"method": "modelAveraging", "everySteps": 10},
            privacy=WORKER_PRIVACY,
        ),
        metrics=("epsilon",),
    ),
}

ALWAYS = ("fsdp-full",)
"""The cases that `make test-integration` runs."""


def train(cluster: Cluster, name: str, case: Case) -> Wire:
    """Run a job to completion, and kill a rank after the first checkpoint."""
    cluster.apply(
        job(
            name, entrypoint=case.workload.entrypoint, args=case.workload.args, strategy=case.strategy,
            workers=case.workers, processesPerWorker=case.processes,
            recovery=SLOW_HANG_DETECTION | {"snapshotEverySteps": 1},
            checkpoint={"volume": {"size": "64Mi"}, "everySteps": SAVED_EVERY},
        )
    )  # fmt: skip
    running = cluster.job(name)
    try:
        running.kill_rank(case.victim, worker=case.workers - 1)
        running.wait("Succeeded")
        return running.status
    except AssertionError as error:
        error.add_note(cluster.kubectl("get", "dtj", name, "-o", "jsonpath={.status}", check=False).stdout)
        error.add_note(cluster.kubectl("logs", f"{name}-{case.workers - 1}", "--tail=80", check=False).stdout)
        raise
    finally:
        cluster.kubectl("delete", "dtj", name, "--wait=false")  # A hung job would slow down the later tests.


@pytest.mark.parametrize("name", chosen(CASES, *ALWAYS))
def test_job_recovers_and_learns(cluster: Cluster, name: str) -> None:
    case, status = CASES[name], train(cluster, name, CASES[name])
    recovery, progress = status["recovery"], status["progress"]
    last = recovery["last"]
    assert recovery["count"] == 1 and status["incarnation"] == 2, last
    assert (last["class"], last["rank"]) == ("Signal", case.victim) and last["pod"].endswith(f"-{case.workers - 1}")
    assert last["source"] == "memory" and 0 < last["restoredStep"] < case.workload.steps
    assert last["lostSteps"] <= case.max_lost_steps
    assert progress["step"] == progress["totalSteps"] == case.workload.steps
    assert case.workload.minimum <= progress["metrics"][case.workload.metric] <= case.workload.maximum
    assert set(case.metrics) <= set(progress["metrics"])
