"""Train a real job with each strategy, kill one rank, and check that the job recovers once and learns."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

import pytest

from support.cases import chosen
from support.cluster import SLOW_HANG_DETECTION, Cluster, Wire, job

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

STEPS = 60
SAVED_EVERY = 20
BUDDY = ("buddy", "volume")
"""Where a part comes from that nobody else trains: from a copy in memory, or from the volume if that copy was still on its way."""
SURVIVOR = ("survivor",)


@dataclass(frozen=True)
class Learning:
    """A task, small enough, and what it should have learnt when it ends."""

    entrypoint: str
    args: tuple[str, ...]
    metric: str
    least: float
    most: float
    steps: int = STEPS


DIGITS = Learning("digits.task:build", ("--epochs", "4"), "accuracy", 0.4, 1.0)
"""Guessed at random: 0.1. All-reduce is at 0.87 by then, powerSGD of rank 2 at 0.5."""
PRIVATE_DIGITS = Learning("digits.task:build", ("--epochs", "8"), "accuracy", 0.3, 1.0, steps=2 * STEPS)
"""The noise costs accuracy, so it gets twice the steps: about 0.5."""
LANGUAGE = Learning(
    "language.task:build",
    ("--steps", str(STEPS), "--batch-size", "8", "--width", "32", "--heads", "2", "--layers", "2"),
    "evalLoss", 1.0, 3.3,
)  # fmt: skip
"""In nats: 4.3 if all of the book's characters were equally likely, 3.1 if their frequencies are known."""
SPEECH = Learning("speech.task:build", ("--epochs", "12", "--voices", "30"), "accuracy", 0.2, 1.0)
"""Sound (synthetic): 300 words in batches of 64. Guessed at random: 0.1."""


@dataclass(frozen=True)
class Case:
    """One job. The rank that dies is the last one, which is in the last worker."""

    strategy: Wire
    workers: int = 1
    processes: int = 2
    learning: Learning = DIGITS
    sources: tuple[str, ...] = SURVIVOR
    most_lost: int = 0
    """Finished steps that may be run again."""
    measures: tuple[str, ...] = ()
    """What the strategy says of itself in status.progress.metrics."""

    @property
    def victim(self) -> int:
        return self.workers * self.processes - 1


def method(name: str, most_lost: int, *measures: str, workers: int = 1, processes: int = 2, **more: Any) -> Case:
    """A way to stay in step. All go back to the last meeting."""
    strategy = {"synchronization": {"method": name} | more}
    return Case(strategy, workers, processes, most_lost=most_lost, measures=measures)


def compressed(name: str, **more: Any) -> Case:
    """Gradients that are made smaller."""
    return Case({"compression": {"method": name} | more})


def together(case: Case, most_lost: int = 0, **strategy: Any) -> Case:
    """The same with more in its strategy."""
    return replace(case, strategy=case.strategy | strategy, most_lost=most_lost)


def cut(
    workers: int = 1,
    processes: int = 2,
    learning: Learning = DIGITS,
    sources: tuple[str, ...] = BUDDY,
    **parallelism: Any,
) -> Case:
    """A model of which each rank has a part: who dies takes its part along."""
    lost = 0 if sources == SURVIVOR else SAVED_EVERY
    return Case({"parallelism": parallelism}, workers, processes, learning, sources, most_lost=lost)


def stages(schedule: str) -> Wire:
    return {"stages": 2, "schedule": schedule, "microbatches": 4}


SAMPLES_HIDE = {"noiseMultiplier": 0.6, "maxGradNorm": 1.0, "delta": 1e-5}
WORKERS_HIDE = {"unit": "worker", "noiseMultiplier": 0.01, "maxGradNorm": 4.0, "delta": 1e-5}
CASES = {
    "all-reduce": Case({"synchronization": {"method": "allReduce", "staticGraph": True, "bucketMegabytes": 1}}, workers=2, processes=1),
    "fp16-gradients": compressed("fp16"),
    "bf16-gradients": compressed("bf16"),
    "power-sgd": compressed("powerSGD", rank=2),
    "top-k": compressed("topK", ratio=0.05),
    "sign": compressed("sign"),
    "parameter-server": method("parameterServer", 15, workers=2, processes=1),
    "parameter-server-late": method("parameterServer", 15, "stalenessMean", "stalenessMax", servers=1, maxStaleness=2),
    "model-averaging": method("modelAveraging", 8, everySteps=8),
    "post-local-sgd": method("modelAveraging", 8, everySteps=8, synchronousSteps=30),
    "diloco": method("diLoCo", 10, everySteps=10, fragments=2),
    "round-robin": method("roundRobin", 4, everySteps=4),
    "async-ring": method("asyncRing", 10, "staleness", "maxStaleness", "waits", processes=3, meetEverySteps=10),
    "gossip": method("gossip", 10, "replicaDistance", processes=3, meetEverySteps=10),
    "private": Case(
        {"privacy": SAMPLES_HIDE},
        learning=PRIVATE_DIGITS, measures=("epsilon",),
    ),
    "private-workers": Case(
        {
            "synchronization": {"method": "modelAveraging", "everySteps": 10},
            "privacy": WORKERS_HIDE,
        },
        workers=2, processes=1, most_lost=10, measures=("epsilon",),
    ),
    "fp16-scaled": Case({"precision": "fp16"}),
    "bf16-accumulated": Case({"precision": "bf16", "accumulate": 2}),
    "recomputed": Case({"activationCheckpointing": True, "maxGradNorm": 1.0}, workers=2, processes=1),
    "speech": Case({"synchronization": {"method": "allReduce"}}, workers=2, processes=1, learning=SPEECH),
    "fsdp-full": cut(shard="full"),
    "fsdp-hybrid": cut(workers=2, sources=SURVIVOR, shard="hybrid"),
    "fsdp-tensor": cut(processes=4, learning=LANGUAGE, shard="full", tensor=2),
    "tensor": cut(learning=LANGUAGE, tensor=2),
    "sequence": cut(learning=LANGUAGE, tensor=2, sequence=True),
    "gpipe": cut(pipeline=stages("gpipe") | {"split": ["5"]}),
    "one-forward-one-backward": cut(pipeline=stages("1f1b")),
    "interleaved-1f1b": cut(pipeline=stages("interleaved1f1b")),
    "zero-bubble": cut(pipeline=stages("zeroBubble")),
    "pipeline-data": cut(workers=2, sources=SURVIVOR, pipeline=stages("1f1b")),
    "pipeline-shard": cut(workers=2, pipeline=stages("1f1b"), shard="full"),
    "transformer-pipeline-data": cut(processes=4, learning=LANGUAGE, sources=SURVIVOR, pipeline=stages("1f1b")),
    "pipeline-tensor": cut(processes=4, learning=LANGUAGE, pipeline=stages("1f1b"), tensor=2),
    "pipeline-tensor-data": cut(workers=2, processes=4, learning=LANGUAGE, sources=SURVIVOR, pipeline=stages("1f1b"), tensor=2),
    "pipeline-hybrid": cut(workers=2, pipeline=stages("1f1b"), shard="hybrid"),
    "model-averaging-top-k": together(method("modelAveraging", 8), 8, compression={"method": "topK", "ratio": 0.1}),
    "gossip-sign": together(method("gossip", 10, meetEverySteps=10), 10, compression={"method": "sign"}),
    "private-servers": replace(
        together(method("parameterServer", 15), 15, privacy=SAMPLES_HIDE, activationCheckpointing=True),
        learning=PRIVATE_DIGITS, measures=("epsilon",),
    ),
    "servers-pipeline": replace(
        together(
            cut(workers=2, sources=SURVIVOR, pipeline=stages("1f1b")), 15, synchronization={"method": "parameterServer", "maxStaleness": 1}
        ),
        measures=("stalenessMax",),
    ),
    "servers-tensor-top-k": together(
        cut(workers=2, learning=LANGUAGE, sources=SURVIVOR, tensor=2), 15,
        synchronization={"method": "parameterServer"}, compression={"method": "topK", "ratio": 0.1},
    ),
    "private-servers-fsdp": replace(
        together(
            cut(workers=2, sources=SURVIVOR, shard="hybrid"), 15,
            synchronization={"method": "parameterServer"}, privacy=SAMPLES_HIDE | {"noiseMultiplier": 0.1},
        ),
        measures=("epsilon",),
    ),
    "diloco-top-k": together(method("diLoCo", 10, everySteps=10), 10, compression={"method": "topK", "ratio": 0.1}),
    "diloco-tensor": together(
        cut(workers=2, learning=LANGUAGE, sources=SURVIVOR, tensor=2), 10, synchronization={"method": "diLoCo", "everySteps": 10}
    ),
    "model-averaging-fsdp": together(
        cut(workers=2, sources=SURVIVOR, shard="hybrid"), 8, synchronization={"method": "modelAveraging", "everySteps": 8}
    ),
    "gossip-tensor": replace(
        together(
            cut(workers=2, learning=LANGUAGE, sources=SURVIVOR, tensor=2), 10,
            synchronization={"method": "gossip", "meetEverySteps": 10},
        ),
        measures=("replicaDistance",),
    ),
    "async-ring-pipeline": together(
        cut(workers=2, sources=SURVIVOR, pipeline=stages("1f1b")), 10,
        synchronization={"method": "asyncRing", "meetEverySteps": 10}, compression={"method": "topK", "ratio": 0.1},
    ),
    "round-robin-fsdp": together(
        cut(workers=2, sources=SURVIVOR, shard="hybrid"), 8, synchronization={"method": "roundRobin", "everySteps": 4}
    ),
    "pipeline-data-power-sgd": together(
        cut(workers=2, sources=SURVIVOR, pipeline=stages("1f1b")), compression={"method": "powerSGD", "rank": 2}
    ),
    "private-alone": Case(
        {
            "synchronization": {"method": "modelAveraging", "everySteps": 8}, "precision": "bf16",
            "privacy": {"noiseMultiplier": 0.2, "maxGradNorm": 1.0, "delta": 1e-5},  # each rank adds all of it
        },
        learning=PRIVATE_DIGITS, most_lost=8, measures=("epsilon",),
    ),
    "servers-fp16-top-k": together(
        method("parameterServer", 15, servers=1), 15, precision="fp16", compression={"method": "topK", "ratio": 0.1}
    ),
    "async-ring-sign": together(
        method("asyncRing", 10, processes=3, meetEverySteps=10), 10, compression={"method": "sign"}
    ),
    "fsdp-hybrid-power-sgd": together(
        cut(workers=2, sources=SURVIVOR, shard="hybrid"), compression={"method": "powerSGD", "rank": 2}
    ),
    "private-fsdp": replace(
        together(cut(shard="full"), SAVED_EVERY, privacy=SAMPLES_HIDE | {"noiseMultiplier": 0.1}), measures=("epsilon",)
    ),
    "private-pipeline": replace(
        together(cut(pipeline=stages("1f1b")), SAVED_EVERY, privacy=SAMPLES_HIDE | {"noiseMultiplier": 0.1}),
        measures=("epsilon",),
    ),
    "private-workers-fsdp": together(
        cut(workers=2, sources=SURVIVOR, shard="hybrid"), 10,
        synchronization={"method": "modelAveraging", "everySteps": 10}, privacy=WORKERS_HIDE,
    ),
}  # fmt: skip

ALWAYS = ("all-reduce", "diloco", "private", "fsdp-full", "zero-bubble")
"""The cases that `make test` runs."""


def train(cluster: Cluster, name: str, case: Case) -> Wire:
    """From `apply` to the end, with the death of a rank behind the first checkpoint."""
    cluster.apply(
        job(
            name, entrypoint=case.learning.entrypoint, args=case.learning.args, strategy=case.strategy,
            workers=case.workers, processesPerWorker=case.processes, recovery=SLOW_HANG_DETECTION,
            checkpoint={"volume": {"size": "64Mi"}, "everySteps": SAVED_EVERY},
        )
    )  # fmt: skip
    running = cluster.job(name)
    try:
        running.kill_rank(case.victim, worker=case.workers - 1)
        running.wait("Succeeded", timeout=180)
        return running.status
    except AssertionError as error:
        error.add_note(cluster.kubectl("get", "dtj", name, "-o", "jsonpath={.status}", check=False).stdout)
        error.add_note(cluster.kubectl("logs", f"{name}-{case.workers - 1}", "--tail=80", check=False).stdout)
        raise
    finally:
        cluster.kubectl("delete", "dtj", name, "--wait=false")  # one that hangs would slow down all behind it


@pytest.mark.parametrize("name", chosen(CASES, *ALWAYS))
def test_a_job_that_loses_a_rank_ends_and_has_learnt(cluster: Cluster, name: str) -> None:
    case, status = CASES[name], train(cluster, name, CASES[name])
    recovery, progress = status["recovery"], status["progress"]
    last = recovery["last"]
    assert recovery["count"] == 1 and status["incarnation"] == 2, last
    assert (last["class"], last["rank"]) == ("Signal", case.victim) and last["pod"].endswith(f"-{case.workers - 1}")
    assert last["source"] in case.sources and 0 < last["restoredStep"] < case.learning.steps
    assert last["lostSteps"] <= case.most_lost
    assert progress["step"] == progress["totalSteps"] == case.learning.steps
    assert case.learning.least <= progress["metrics"][case.learning.metric] <= case.learning.most
    assert set(case.measures) <= set(progress["metrics"])
