"""A checkpoint's rank-local state, such as the moments of DiLoCo, is loaded only into the shard that it came from."""

from __future__ import annotations

from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.scenarios.meshes import MeshCase, resume_from_checkpoint

pytestmark = pytest.mark.torch


def make_case(**parallelism: Any) -> MeshCase:
    synchronization = Synchronization(method="diLoCo", every_steps=3)
    config = StrategyConfig(parallelism=Parallelism(**parallelism), synchronization=synchronization)
    return MeshCase(2, config, per_worker=2)


def test_other_plan_with_as_many_shards_starts_with_fresh_moments() -> None:
    results = run_on_ranks(2, resume_from_checkpoint, make_case(tensor=2), make_case(shard="hybrid"))
    assert [has_moments for has_moments, _ in results] == [False, False]


def test_pipeline_keeps_partition_and_moments_when_measurements_change() -> None:
    case = make_case(stages=2, microbatches=2)
    assert run_on_ranks(2, resume_from_checkpoint, case, case) == [(True, True)] * 2


def test_named_split_overrides_partition_of_checkpoint() -> None:
    before, after = make_case(stages=2, microbatches=2), make_case(stages=2, microbatches=2, split=("2",))
    assert run_on_ranks(2, resume_from_checkpoint, before, after) == [(False, False)] * 2
