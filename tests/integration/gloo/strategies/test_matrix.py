"""The strategy matrix: parallel plan × synchronizer × compressor.

Each section is one table of cases and one test:

1. A strategy trains the same weights as its reference, which is a plain single-process loop wherever the method is
   equivalent to one. A local SGD method is compared with the same method on unsharded replicas, which the method's own
   test file compares with its formula.
2. A whole job also ends with the same optimizer state, loss and evaluation metrics as a single process.
3. A job recovers when ranks are killed, and repeats the steps since its snapshot.
4. A job resumes from a checkpoint.

The tables cover combinations in pairs, because plans, synchronizers and compressors are separate components. Give a new
method one case under each plan, and use another compressor in each of them.
"""

from __future__ import annotations

import os
import shutil
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from torch import Tensor

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Progress, RecoveryReport
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from disttrain_runtime.task.strategies.sync.parameter_server.synchronizer import SYNC_EVERY_STEPS
from support.harness.gloo_group import run_on_shared_ranks
from support.harness.gloo_ranks import Ranks, StepGate, wait_for_checkpoint
from support.scenarios import local_sgd
from support.scenarios.jobs import (
    JOB,
    SNAPSHOT_JOB,
    STEPS,
    TRANSFORMER_JOB,
    TWO_PER_WORKER,
    assert_bitwise_equal,
    assert_state_close,
    kill_and_recover,
    list_restores,
    load_state,
    run_job,
    start_paused,
    with_args,
    with_gates,
    with_parallelism,
    with_pipeline,
    with_strategy,
)
from support.scenarios.meshes import (
    MeshCase,
    sample_cases,
    train_case,
    train_reference,
    train_round_robin_reference,
    train_stale_reference,
)
from support.scenarios.strategies import run_each

pytestmark = pytest.mark.torch

PIPELINE = Parallelism(stages=2, microbatches=4, split=("2",))
PLANS = {
    "replicated": Parallelism(),
    "tensor": Parallelism(tensor=2),
    "pipeline": PIPELINE,
    "pipeline2": replace(PIPELINE, microbatches=2),
    "zeroBubble": Parallelism(stages=2, microbatches=4, schedule="zeroBubble"),
    "full": Parallelism(shard="full"),
    "hybrid": Parallelism(shard="hybrid"),
    "pipeline+tensor": replace(PIPELINE, microbatches=2, tensor=2),
    "pipeline+full": replace(PIPELINE, shard="full"),
    "pipeline+hybrid": replace(PIPELINE, microbatches=2, shard="hybrid"),
}
SYNCHRONIZERS = {
    "allReduce": Synchronization(),
    "parameterServer": Synchronization(method="parameterServer"),
    "oneStaleServer": Synchronization(method="parameterServer", max_staleness=1, servers=1),
    "staleness1": Synchronization(method="parameterServer", max_staleness=1),
    "staleness2": Synchronization(method="parameterServer", max_staleness=2),
    "modelAveraging": Synchronization(method="modelAveraging", every_steps=3, synchronous_steps=1),
    "diLoCo": Synchronization(method="diLoCo", every_steps=3),
    "fragments": Synchronization(method="diLoCo", every_steps=6, fragments=2),
    "gossip": Synchronization(method="gossip", every_steps=1, global_sync_every_steps=6),
    "asyncRing": Synchronization(method="asyncRing", every_steps=1, max_staleness=2, global_sync_every_steps=6),
    "roundRobin": Synchronization(method="roundRobin", every_steps=3),
    "roundRobin2": Synchronization(method="roundRobin", every_steps=2),
}
COMPRESSORS = {
    "none": Compression(),
    # These drop nothing, so they differ from no compression only by rounding.
    "topK": Compression(method="topK", ratio=1.0),
    "powerSGD": Compression(method="powerSGD", rank=24),
    "fp16": Compression(method="fp16"),
    "bf16": Compression(method="bf16"),
    "fp16NoFeedback": Compression(method="fp16", error_feedback=False),
    "bf16NoFeedback": Compression(method="bf16", error_feedback=False),
    # These are lossy.
    "top10%": Compression(method="topK", ratio=0.1),
    "top20%": Compression(method="topK", ratio=0.2),
    "rank1": Compression(method="powerSGD", rank=1),
}


def compose(plan: str, sync: str = "allReduce", compressor: str = "none", **fields: Any) -> StrategyConfig:
    return StrategyConfig(
        parallelism=PLANS[plan], synchronization=SYNCHRONIZERS[sync], compression=COMPRESSORS[compressor], **fields
    )


# 1. Final weights

Reference = Callable[[MeshCase], dict[str, Any]]


@cache
def train(case: MeshCase) -> dict[str, Tensor]:
    weights, *others = run_on_shared_ranks(case.world, train_case, case)
    assert others == [None] * (case.world - 1), "only rank 0 gets the full state dict"
    return {name: torch.tensor(value) for name, value in weights.items()}


def single_process(case: MeshCase) -> dict[str, Tensor]:
    if staleness := case.config.synchronization.max_staleness:
        return train_stale_reference(case, staleness, SYNC_EVERY_STEPS)
    return train_reference(case)


def one_rank(case: MeshCase) -> dict[str, Tensor]:
    return train(replace(case, world=1, per_worker=1, config=replace(case.config, parallelism=Parallelism())))


def unsharded(case: MeshCase) -> dict[str, Tensor]:
    """Train two whole replicas without compression."""
    config = replace(case.config, parallelism=Parallelism(), compression=Compression())
    return train(replace(case, world=2, per_worker=1, config=config))


def uncompressed_fp32(case: MeshCase) -> dict[str, Tensor]:
    return train(replace(case, config=replace(case.config, compression=Compression(), precision="fp32")))


@dataclass(frozen=True)
class Expectation:
    reference: Reference
    rtol: float
    atol: float
    must_differ: bool = False
    """Whether rounding has to be visible, which shows that the setting had an effect."""


def make_case(names: str, expected: Expectation, strategy: dict[str, Any] | None = None, **fields: Any) -> Any:
    """Return a case for the names of a plan, a synchronizer and a compressor, by default on four ranks."""
    case = MeshCase(**{"world": 4, "per_worker": 2, **fields}, config=compose(*names.split(), **(strategy or {})))
    options = [f"{key}={value}" for key, value in (strategy or {}).items()]
    return pytest.param(case, expected, id="-".join([*names.split(), f"world={case.world}", *options]))


CLIPPED, TIGHTLY_CLIPPED, FP16 = {"max_grad_norm": 0.5}, {"max_grad_norm": 0.2}, {"precision": "fp16"}
UNEVEN: dict[str, Any] = {"samples": 33, "batch_size": 16}
"""The last batch of an epoch has one sample, which leaves a replica without any."""
EVEN: dict[str, Any] = {"samples": 24, "batch_size": 8}

MESHES_SEED = os.environ.get("DISTTRAIN_MESHES_SEED", "20261190")
MESHES_FACTOR = int(os.environ.get("DISTTRAIN_MESHES", "0"))
"""`make explore-meshes` samples more than one mesh of each size, with another seed."""
RANDOM_MESHES = [
    case
    for world, count in ((2, 6), (3, 6), (4, 10))
    for case in sample_cases(world, max(1, count * MESHES_FACTOR), MESHES_SEED)
]


def two_stages(schedule: str, microbatches: int, **fields: Any) -> StrategyConfig:
    parallelism = Parallelism(stages=2, schedule=schedule, microbatches=microbatches, **fields)
    return StrategyConfig(parallelism=parallelism, max_grad_norm=0.5)


def list_mesh_cases() -> Iterator[Any]:
    """All-reduce on any mesh equals one process, up to what the order of additions changes in 7 steps of AdamW."""
    cases = [
        MeshCase(3, StrategyConfig(parallelism=Parallelism(tensor=3), max_grad_norm=0.5)),
        MeshCase(4, StrategyConfig(parallelism=Parallelism(stages=4, schedule="gpipe")), **UNEVEN),
        MeshCase(8, replace(two_stages("1f1b", 4, tensor=2, shard="full"), activation_checkpointing=True)),
        # The last batch gives the replicas 3 and 2 samples, and so microbatches of different sizes.
        MeshCase(4, two_stages("1f1b", 2, shard="full")),
        MeshCase(4, two_stages("interleaved1f1b", 4)),
        MeshCase(4, two_stages("zeroBubble", 3, tensor=2)),
        MeshCase(4, two_stages("zeroBubble", 4, shard="full")),
        MeshCase(4, two_stages("zeroBubble", 4, tensor=2, sequence=True), sequences=True),
        MeshCase(4, compose("tensor", accumulate=3, max_grad_norm=0.5), **UNEVEN),
        MeshCase(4, two_stages("zeroBubble", 3, shard="hybrid"), per_worker=2),
    ]
    for case in (*cases, *RANDOM_MESHES):
        yield pytest.param(case, Expectation(single_process, 5e-4, 5e-5), id=f"mesh-{case.world}-{case}")


def list_precision_cases() -> Iterator[Any]:
    """SGD shows whether gradients are unscaled exactly once. fp16 has three digits, and weights move by 0.1 or more."""
    fp16, clipped = Expectation(one_rank, 2e-3, 2e-3), FP16 | {"max_grad_norm": 0.3}
    yield make_case("zeroBubble allReduce none", fp16, FP16, world=2)
    yield make_case("tensor allReduce none", fp16, FP16, world=2)
    yield make_case("pipeline+full allReduce none", fp16, clipped)
    yield make_case("full allReduce none", Expectation(one_rank, 5e-3, 5e-3), {"precision": "bf16"}, world=2)


def list_gradient_compression_cases() -> Iterator[Any]:
    """The tolerances follow from the 11 significant bits of fp16 and the 8 of bf16."""
    fine, coarse = Expectation(single_process, 1e-4, 1e-4), Expectation(single_process, 2e-3, 2e-3)
    yield make_case("full allReduce fp16NoFeedback", fine, CLIPPED)
    yield make_case("pipeline+full allReduce bf16NoFeedback", coarse, CLIPPED)
    yield make_case("tensor allReduce topK", fine, CLIPPED)
    yield make_case("pipeline allReduce fp16", fine, CLIPPED)
    yield make_case("hybrid allReduce powerSGD", fine, CLIPPED)
    yield make_case("hybrid allReduce bf16NoFeedback", coarse, CLIPPED)


def list_parameter_server_cases() -> Iterator[Any]:
    """A sharded model uses exactly `maxStaleness`, so it equals one process with gradients that are as stale."""
    exact = Expectation(single_process, 1e-4, 2e-5)
    long = UNEVEN | {"use_sgd": True, "steps": SYNC_EVERY_STEPS + 5}
    yield make_case("replicated parameterServer none", exact, TIGHTLY_CLIPPED, **long)
    yield make_case("tensor parameterServer none", exact, TIGHTLY_CLIPPED, **long)
    yield make_case("pipeline2 staleness2 none", exact, **long)
    yield make_case("hybrid oneStaleServer none", exact, TIGHTLY_CLIPPED | {"accumulate": 2}, **long)
    yield make_case("pipeline+tensor staleness1 none", exact, TIGHTLY_CLIPPED, **long)

    short, close = long | {"steps": 5}, Expectation(uncompressed_fp32, 0, 1e-4)
    rounded = Expectation(uncompressed_fp32, 0, 4e-3, must_differ=True)
    yield make_case("tensor staleness1 powerSGD", close, **short)
    yield make_case("hybrid staleness1 topK", close, **short)
    yield make_case("pipeline2 staleness1 bf16", rounded, **short)
    yield make_case("tensor staleness1 none", rounded, FP16, **short)


def list_local_sgd_cases() -> Iterator[Any]:
    """Seven steps move the weights by about 0.05. Adam turns the rounding error of a tiny gradient into a full step."""
    same = Expectation(unsharded, 5e-4, 5e-4)
    for names in (
        "replicated modelAveraging none",
        "replicated fragments none",
        "tensor modelAveraging none",
        "pipeline modelAveraging none",
        "hybrid modelAveraging none",
        "pipeline diLoCo none",
        "hybrid fragments none",
    ):
        yield make_case(names, same, CLIPPED, **UNEVEN)
    yield make_case("replicated modelAveraging none", Expectation(unsharded, 2e-3, 2e-3), FP16, use_sgd=True, **EVEN)
    # A single worker has nothing to average.
    yield make_case(
        "tensor modelAveraging none", Expectation(single_process, 5e-4, 5e-4), CLIPPED, per_worker=4, **UNEVEN
    )
    yield make_case("pipeline+hybrid gossip topK", same, CLIPPED, world=8, use_sgd=True, **EVEN)
    formula = Expectation(train_round_robin_reference, 5e-4, 5e-4)
    yield make_case("tensor roundRobin2 none", formula, world=6, **UNEVEN)

    # Each method meets each plan and each compressor once, and the rotation pairs each plan with each compressor.
    tolerances = deque([("topK", 5e-4), ("powerSGD", 5e-4), ("bf16", 4e-3)])
    # Even batches where a replica without samples sends nothing and would keep the steps of its momentum.
    for method, data in (("fragments", UNEVEN), ("asyncRing", EVEN), ("gossip", EVEN), ("roundRobin", EVEN)):
        for plan, (compressor, tolerance) in zip(("tensor", "pipeline", "hybrid"), tolerances, strict=True):
            yield make_case(f"{plan} {method} {compressor}", Expectation(unsharded, 0, tolerance), use_sgd=True, **data)
        tolerances.rotate()


@pytest.mark.parametrize(
    ("case", "expected"),
    [
        *list_precision_cases(),
        *list_mesh_cases(),
        *list_gradient_compression_cases(),
        *list_parameter_server_cases(),
        *list_local_sgd_cases(),
    ],
)
def test_weights_match_reference(case: MeshCase, expected: Expectation) -> None:
    actual, reference = train(case), expected.reference(case)
    assert list(actual) == list(reference)
    torch.testing.assert_close(actual, reference, rtol=expected.rtol, atol=expected.atol)
    assert not expected.must_differ or compute_distance(actual, reference) > 0


@pytest.mark.parametrize(("plan", "sync"), [("tensor", "roundRobin"), ("pipeline", "gossip"), ("hybrid", "asyncRing")])
def test_lossy_compression_stays_near_reference(plan: str, sync: str) -> None:
    """The error stays bounded, because a sync point sends everything that was dropped before it."""
    names = ("none", "topK", "top20%", "rank1")
    cases = {name: MeshCase(4, compose(plan, sync, name), per_worker=2, use_sgd=True, **EVEN) for name in names}
    weights, *_ = run_on_shared_ranks(4, run_each, cases, train_case)
    distance = {name: compute_distance(weights[name], weights["none"]) for name in names}
    assert all(10 * distance["topK"] < distance[name] < 0.1 for name in ("top20%", "rank1"))


def compute_distance(one: dict[str, Any], other: dict[str, Any]) -> float:
    return max(float((torch.as_tensor(one[name]) - torch.as_tensor(other[name])).abs().max()) for name in one)


# 2. Whole jobs


def name_cases(cases: dict[str, Any]) -> list[Any]:
    return [pytest.param(case, id=name) for name, case in cases.items()]


def checkpointed(config: RunConfig) -> RunConfig:
    return with_strategy(config, activation_checkpointing=True)


TENSOR_JOB = with_args(JOB, "--planned=true")
SEQUENCE: dict[str, Any] = {"tensor": 2, "sequence": True}
JOBS = {
    "gpipe-2-replicas": (4, with_pipeline(JOB, "gpipe")),
    "interleaved-3-stages": (3, with_pipeline(JOB, "interleaved1f1b", stages=3)),
    # 2 outputs cannot be sharded evenly over 3 ranks.
    "full-3-accumulate": (3, with_strategy(with_parallelism(JOB, shard="full"), accumulate=2)),
    "full-checkpointed": (2, checkpointed(with_parallelism(JOB, shard="full"))),
    "tensor-foreach": (2, with_args(with_parallelism(TENSOR_JOB, tensor=2), "--foreach=true")),
    "sequence-full": (4, with_strategy(with_parallelism(TRANSFORMER_JOB, **SEQUENCE, shard="full"), accumulate=2)),
    "sequence-checkpointed": (2, checkpointed(with_parallelism(TRANSFORMER_JOB, **SEQUENCE))),
}
SingleProcessJob = Callable[[str], tuple[dict[str, Tensor], Ranks]]


@pytest.fixture(scope="module")
def single_process_job(tmp_path_factory: pytest.TempPathFactory) -> SingleProcessJob:
    @cache
    def run(entrypoint: str) -> tuple[dict[str, Tensor], Ranks]:
        folder = tmp_path_factory.mktemp("single")
        ranks = run_job(folder, "job", replace(JOB, entrypoint=entrypoint), 1)
        return load_state(folder, "job"), ranks

    return run


@pytest.mark.parametrize("job", name_cases(JOBS))
def test_job_matches_single_process(
    tmp_path: Path, single_process_job: SingleProcessJob, job: tuple[int, RunConfig]
) -> None:
    """All jobs clip their gradients, and the last batch of an epoch has 5 samples."""
    world, config = job
    actual = run_job(tmp_path, "job", config, world, env=TWO_PER_WORKER).reports
    state, single = single_process_job(config.entrypoint)
    assert_state_close(load_state(tmp_path, "job"), state)
    metrics = single.reports.progress.metrics
    assert actual.progress.metrics["accuracy"] == metrics["accuracy"]
    assert actual.progress.metrics["evalLoss"] == pytest.approx(metrics["evalLoss"], rel=1e-4)
    assert actual.of(Progress)[0].loss == pytest.approx(single.reports.of(Progress)[0].loss, rel=1e-4)


LAYOUT_CHANGES = {
    "fsdp": [
        (2, with_parallelism(JOB, shard="full")),
        (3, with_parallelism(JOB, shard="full")),
        (4, with_parallelism(TENSOR_JOB, shard="full", tensor=2)),
        (1, JOB),
    ],
    "pipeline": [
        (1, JOB),
        (2, with_pipeline(JOB, split=("5",))),
        (4, with_pipeline(JOB, "interleaved1f1b", shard="full")),
        (2, JOB),
    ],
}


@pytest.mark.parametrize("layouts", name_cases(LAYOUT_CHANGES))
def test_checkpoint_loads_into_other_layouts(
    tmp_path: Path, single_process_job: SingleProcessJob, layouts: list[tuple[int, RunConfig]]
) -> None:
    for index, (world, config) in enumerate(layouts):
        ranks = run_job(tmp_path, "job", with_args(config, f"--until={3 * index + 3}"), world, incarnation=index + 1)
        assert list_restores(ranks)[-1] == (3 * index, "volume" if index else "none")
    assert_state_close(load_state(tmp_path, "job"), single_process_job(JOB.entrypoint)[0])


# 3. Recovery


@dataclass(frozen=True)
class Failure:
    """Ranks that are killed while the job waits before a call of the loss, and how the job must recover.

    Attributes:
        call: See `with_gates`.
        step: The step from which the job must continue.
        source: Where the state comes from.
        last_step: That of the checkpoint which must equal that of an undisturbed job bit for bit.
        gate_rank: The rank that waits. See `start_paused` for the default.
    """

    config: RunConfig
    world: int
    victims: tuple[int, ...]
    call: int
    step: int
    source: str = "memory"
    last_step: int = STEPS
    gate_rank: int | None = None
    env: dict[str, str] = field(default_factory=TWO_PER_WORKER.copy)


def snapshot_job(*names: str) -> RunConfig:
    return replace(SNAPSHOT_JOB, strategy=compose(*names))


def stale_server_job(plan: str, compressor: str = "none") -> RunConfig:
    """Return a job of 22 steps with AdamW that is checkpointed at its first sync point."""
    config = local_sgd.config("parameterServer", save=SYNC_EVERY_STEPS)
    return replace(config, strategy=compose(plan, "staleness2", compressor), snapshot_every_steps=5)


def server_job(compression: Compression = COMPRESSORS["none"], save: int = 100) -> RunConfig:
    """Return a job of 24 steps with an unsharded model, in which ranks 0 and 1 are servers."""
    synchronization = Synchronization(method="parameterServer", servers=2)
    return RunConfig(
        entrypoint="support.tasks.basic:build",
        args=("--steps=24", "--norm=false"),
        checkpoint=CheckpointConfig(every_steps=save, asynchronous=False),
        strategy=StrategyConfig(synchronization=synchronization, compression=compression),
        snapshot_every_steps=5,
    )


def from_snapshot(config: RunConfig, world: int, victim: int, call: int, **fields: Any) -> Failure:
    return Failure(config, world, (victim,), call, 6, **{"env": {}, **fields})


def from_sync_point(plan: str, sync: str, compressor: str = "none") -> Failure:
    return Failure(snapshot_job(plan, sync, compressor), 4, (1,), 7 * 4 if plan == "pipeline" else 7, 6)


def from_servers(victim: int, method: str = "none") -> Failure:
    config = server_job(Compression(method=method))
    return Failure(config, 3, (victim,), 20, SYNC_EVERY_STEPS, last_step=24, gate_rank=victim, env={})


FULL_JOB = with_parallelism(SNAPSHOT_JOB, shard="full")
DROPOUT_JOB = replace(with_args(JOB, "--dropout=0.2"), snapshot_every_steps=3)
FAILURES = {
    # No other rank has the lost shard, so it comes from a buddy.
    "full": from_snapshot(FULL_JOB, 3, 1, 7),
    "tensor": from_snapshot(with_parallelism(SNAPSHOT_JOB, tensor=2), 2, 1, 7),
    "full+tensor": from_snapshot(with_parallelism(SNAPSHOT_JOB, shard="full", tensor=2), 4, 2, 7),
    **{
        schedule: from_snapshot(with_pipeline(SNAPSHOT_JOB, schedule), 2, int(schedule == "zeroBubble"), 8 * 4)
        for schedule in ("1f1b", "zeroBubble")
    },
    "pipeline+hybrid": from_snapshot(
        with_pipeline(SNAPSHOT_JOB, microbatches=2, shard="hybrid"), 4, 1, 7 * 2 - 1, env=TWO_PER_WORKER
    ),
    # There is no complete snapshot, so all ranks load the checkpoint.
    "full-no-snapshots": Failure(
        replace(with_parallelism(DROPOUT_JOB, shard="full"), recovers_from_memory=False),
        3,
        (1,),
        8,
        5,
        "volume",
        gate_rank=1,
    ),
    "full-rank-and-buddies": Failure(FULL_JOB, 4, (0, 1, 2), 7, 5, "volume", env={}),
    # Another replica has the lost shard. A new rank 0 must keep the measured pipeline partition.
    "hybrid-worker": Failure(with_parallelism(SNAPSHOT_JOB, shard="hybrid"), 4, (2, 3), 7, 6),
    "pipeline-replica-rank-0": Failure(
        checkpointed(with_pipeline(DROPOUT_JOB)), 4, (0,), 8 * 4, 6, gate_rank=1, env={}
    ),
    "pipeline-topK": from_sync_point("pipeline", "allReduce", "top10%"),
    # All ranks return to a sync point, and exchanges that were in flight are discarded.
    "hybrid-asyncRing": from_sync_point("hybrid", "asyncRing"),
    "pipeline-roundRobin": from_sync_point("pipeline", "roundRobin"),
    "tensor-diLoCo-topK": from_sync_point("tensor", "diLoCo", "top10%"),
    "parameterServer-powerSGD": from_servers(2, "powerSGD"),
    "pipeline2-parameterServer": Failure(stale_server_job("pipeline2"), 4, (1,), 32, SYNC_EVERY_STEPS, last_step=22),
}


@pytest.mark.parametrize("failure", name_cases(FAILURES))
def test_job_recovers_from_killed_ranks(tmp_path: Path, failure: Failure) -> None:
    config, world, env = failure.config, failure.world, failure.env
    ranks, gate = start_paused(
        tmp_path,
        config,
        world,
        failure.call,
        rank=failure.gate_rank,
        env=env,
        snapshot_steps=config.snapshot_every_steps,
    )
    kill_and_recover(ranks, gate, *failure.victims)
    first, (step, source) = list_restores(ranks)
    assert first == (0, "none")
    assert (step, source) == (failure.step, failure.source)
    report = ranks.reports.of(RecoveryReport)[-1]
    assert not report.not_restored
    if config.strategy.synchronization.method != "asyncRing":  # Its result depends on timing.
        assert not (report.unchecked or report.difference or report.doubt), report
        run_job(tmp_path, "baseline", config, world, env=env)
        assert_bitwise_equal(tmp_path, failure.last_step)


OWN_STATES = {
    "topK": (snapshot_job("replicated", "allReduce", "top10%"), 2, 8, 6),
    "two-per-worker": (snapshot_job("replicated", "fragments", "rank1"), 4, 7, 6),
    "tensor-powerSGD": (snapshot_job("tensor", "allReduce", "rank1"), 4, 7, 6),
    "hybrid-gossip": (snapshot_job("hybrid", "gossip"), 4, 7, 6),
    "parameterServer-topK": (server_job(COMPRESSORS["top10%"]), 3, 20, SYNC_EVERY_STEPS),
}
"""Job whose ranks have their own residuals or moments, world size, the interrupted call, and the restored step."""


@pytest.mark.parametrize("job", name_cases(OWN_STATES))
def test_ranks_keep_their_own_state(tmp_path: Path, job: tuple[RunConfig, int, int, int]) -> None:
    """Rank 0 is lost together with its memory."""
    config, world, call, step = job
    env = TWO_PER_WORKER if world == 4 else {}
    last_step = run_job(tmp_path, "baseline", config, world, env=env).reports.progress.step
    ranks, gate = start_paused(
        tmp_path, config, world, call, rank=1, env=env, snapshot_steps=config.snapshot_every_steps
    )
    kill_and_recover(ranks, gate, 0)
    assert list_restores(ranks) == [(0, "none"), (step, "memory")]
    assert_bitwise_equal(tmp_path, last_step)


# 4. Resuming from a checkpoint


def diloco_job() -> RunConfig:
    config = local_sgd.config("diLoCo", "--optimizer=sgd", save=4, every_steps=4, fragments=2)
    return with_strategy(with_parallelism(config, tensor=2), compression=COMPRESSORS["top10%"])


RESUMES = {
    "full-fp16": (
        with_strategy(with_parallelism(JOB, shard="full"), precision="fp16", max_grad_norm=None),
        2,
        2,
        10,
        12,
    ),
    "hybrid-powerSGD": (snapshot_job("hybrid", "allReduce", "rank1"), 4, 2, 5, STEPS),
    "two-per-worker": (snapshot_job("replicated", "fragments", "top10%"), 4, 2, 6, STEPS),
    "parameterServer-topK": (server_job(COMPRESSORS["top10%"], SYNC_EVERY_STEPS), 3, 1, SYNC_EVERY_STEPS, 24),
}
"""Job, world size, ranks per worker, the step of the checkpoint to resume from, and the last step."""


@pytest.mark.parametrize("resume", name_cases(RESUMES))
def test_resumed_job_is_bitwise_equal(tmp_path: Path, resume: tuple[RunConfig, int, int, int, int]) -> None:
    """This requires the checkpoint to hold the loss scaler's state and the error-feedback residuals."""
    config, world, per_worker, step, last_step = resume
    env = {"LOCAL_WORLD_SIZE": str(per_worker)}
    run_job(tmp_path, "baseline", config, world, env=env)
    shutil.copytree(tmp_path / "baseline", tmp_path / "job")
    for checkpoint in (tmp_path / "job" / "checkpoints").glob("step-*"):
        if int(checkpoint.name.removeprefix("step-")) > step:
            shutil.rmtree(checkpoint)
    assert list_restores(run_job(tmp_path, "job", config, world, incarnation=2, env=env)) == [(step, "volume")]
    assert_bitwise_equal(tmp_path, last_step)


CRASHES = {
    "tensor-fragments-topK": (diloco_job(), 4, 13, 12),
    # With AdamW, so each replica needs its own moments.
    "tensor-roundRobin": (with_parallelism(local_sgd.config("roundRobin", save=4, every_steps=2), tensor=2), 4, 13, 12),
    # With 3 ranks, one has an empty shard of the last layer.
    "hybrid-parameterServer-topK": (stale_server_job("hybrid", "top20%"), 3, 20, SYNC_EVERY_STEPS),
}
"""Job of 22 steps, world size, the step in which it crashes, and the step of its last checkpoint."""


@pytest.mark.parametrize("crash", name_cases(CRASHES))
def test_restart_after_crash_is_bitwise_equal(tmp_path: Path, crash: tuple[RunConfig, int, int, int]) -> None:
    """This requires the checkpoint to hold the outer momentum, the unsynchronized fragments and the residuals."""
    config, world, call, step = crash
    env = {"LOCAL_WORLD_SIZE": str(world)} if config.strategy.parallelism.shard == "hybrid" else TWO_PER_WORKER
    run_job(tmp_path, "baseline", config, world, env=env)
    gate, gated = StepGate(tmp_path, call), with_gates(config, tmp_path, [call], 1)
    with Ranks(tmp_path / "logs", gated, world, job_dir=tmp_path / "job", env=env) as ranks:
        gate.wait_for_rank()
        wait_for_checkpoint(tmp_path / "job", step)
        ranks.kill(1)
        ranks.wait_for_exit()
    assert list_restores(run_job(tmp_path, "job", config, world, env=env, incarnation=2)) == [(step, "volume")]
    assert_bitwise_equal(tmp_path, 22)
