"""Tests the conversion of the spec into the configuration of the ranks."""

from __future__ import annotations

import pytest

from disttrain_contract.strategy import Compression, Parallelism, Privacy, StrategyConfig, Synchronization
from disttrain_operator.manifests.errors import SpecError
from disttrain_operator.manifests.pod import AgentEndpoint, build_pod
from disttrain_operator.parsing.observe_spec import parse_strategy
from support.raw_objects import make_parsed_job


def test_empty_spec_gives_defaults() -> None:
    assert parse_strategy({}) == StrategyConfig()


def test_all_fields_are_converted() -> None:
    spec = {
        "parallelism": {
            "tensor": 2,
            "sequence": True,
            "pipeline": {"stages": 3, "schedule": "gpipe", "microbatches": 6, "split": ["a", "b"]},
            "shard": "hybrid",
        },
        "synchronization": {
            "method": "diLoCo", "everySteps": 20, "outerLearningRate": 0.5, "outerMomentum": 0.8, "fragments": 2,
        },
        "compression": {"method": "powerSGD", "rank": 4, "errorFeedback": False},
        "privacy": {"unit": "worker", "noiseMultiplier": 1, "maxGradNorm": 0.5, "delta": 1e-5, "targetEpsilon": 8},
        "precision": "bf16", "accumulate": 2, "maxGradNorm": 1.5,
    }  # fmt: skip
    assert parse_strategy(spec) == StrategyConfig(
        parallelism=Parallelism(
            tensor=2, sequence=True, stages=3, schedule="gpipe", microbatches=6, split=("a", "b"), shard="hybrid"
        ),
        synchronization=Synchronization(
            method="diLoCo", every_steps=20, outer_learning_rate=0.5, outer_momentum=0.8, fragments=2
        ),
        compression=Compression(method="powerSGD", rank=4, error_feedback=False),
        privacy=Privacy(unit="worker", noise_multiplier=1.0, max_grad_norm=0.5, delta=1e-5, target_epsilon=8),
        precision="bf16",
        accumulate=2,
        max_grad_norm=1.5,
    )


def test_ddp_options_are_converted() -> None:
    config = parse_strategy({"synchronization": {"staticGraph": True, "bucketMegabytes": 50}})
    assert config.synchronization == Synchronization(static_graph=True, bucket_megabytes=50)


def test_incomplete_privacy_gets_no_pod() -> None:
    job = make_parsed_job(strategy={"privacy": {"noiseMultiplier": 1}})
    with pytest.raises(SpecError, match="maxGradNorm"):
        build_pod(job, 0, 1, AgentEndpoint(url=""))


def test_whole_number_stays_an_integer() -> None:
    assert repr(make_parsed_job(strategy={"maxGradNorm": 1}).run.strategy.max_grad_norm) == "1"


def test_invalid_job_keeps_values_of_a_newer_version() -> None:
    job = make_parsed_job(
        args=["", "x" * 5000], strategy={"precision": "fp8", "new": 1}, checkpoint={"volume": {"size": 5}}
    )
    assert job.invalid is not None
    assert (job.run.args, job.run.strategy.precision) == (("", "x" * 5000), "fp8")
    assert job.spec.claim is not None and job.spec.claim.size == "5"
