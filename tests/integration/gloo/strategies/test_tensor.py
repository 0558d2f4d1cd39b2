"""Behavior specific to tensor and sequence parallelism. test_matrix.py compares their results with one process."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.strategy import Compression, Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import JOB, assert_state_close, load_state, run_job, with_args, with_parallelism
from support.scenarios.meshes import MeshCase, get_unsharded_parameters
from support.scenarios.strategies import run_each
from support.scenarios.unusual_models import train_after_restart

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("by", ["row", "column"])
def test_sharded_embedding_matches_single_process(tmp_path: Path, by: str) -> None:
    config = with_args(replace(JOB, entrypoint="support.tasks.parallel:build_words"), f"--by={by}", "--sgd=0.5")
    run_job(tmp_path, "baseline", config, 1)
    run_job(tmp_path, "job", with_parallelism(config, tensor=2), 2)
    assert_state_close(load_state(tmp_path, "job"), load_state(tmp_path, "baseline"))


@pytest.mark.parametrize(
    ("builder", "argument", "message"),
    [
        ("build_sequences", "--length=3", "sequences of length 3, which cannot be sharded over 2 ranks"),
        ("build", "--planned=true", "block '1' gets (2, 16)"),
    ],
)
def test_unsupported_sequence_input_fails_job(tmp_path: Path, builder: str, argument: str, message: str) -> None:
    config = with_args(replace(JOB, entrypoint=f"support.tasks.parallel:{builder}"), argument)
    config = with_parallelism(config, tensor=2, sequence=True)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
    assert ranks.reports.all_failed_with(message)


def test_wrong_plan_fails_job(tmp_path: Path) -> None:
    config = with_parallelism(RunConfig(entrypoint="support.tasks.linear_pairs:build_wrong_plan"), tensor=2)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
    assert ranks.reports.all_failed_with("tensor_plan changes what the model computes")


# The ranks of a tensor-parallel group each hold a copy of the unsharded parameters. These copies must stay identical.


def two_replicas(compression: Compression, steps: int = 7, **synchronization: Any) -> MeshCase:
    config = StrategyConfig(
        parallelism=Parallelism(tensor=2), synchronization=Synchronization(**synchronization), compression=compression
    )
    return MeshCase(4, config, 33, 16, per_worker=2, steps=steps)


def test_compression_keeps_unsharded_parameters_identical() -> None:
    """Each rank compresses independently, and could drop different values of a norm or bias."""
    results = run_on_ranks(4, get_unsharded_parameters, two_replicas(Compression(method="topK", ratio=0.1)), 5)
    assert results[0] == results[1] and results[2] == results[3]


@pytest.mark.parametrize("compression", [Compression(), Compression(method="topK", ratio=0.2)], ids=["none", "topK"])
def test_async_ring_keeps_unsharded_parameters_identical(compression: Compression) -> None:
    """A round completes at a different time on each rank, but the ranks of a replica must apply it in the same step."""
    case = two_replicas(compression, method="asyncRing", every_steps=1, max_staleness=2, global_sync_every_steps=6)
    results = run_on_ranks(4, get_unsharded_parameters, case, 4)
    assert results[0] == results[1] and results[2] == results[3]
    assert results[0] != results[2], "replicas differ between sync points"


def test_parameter_server_keeps_unsharded_parameters_identical() -> None:
    compressions = (Compression(), Compression(method="topK", ratio=0.1))
    cases = {c.method: two_replicas(c, 21, method="parameterServer", max_staleness=2) for c in compressions}
    first, *others = run_on_ranks(4, run_each, cases, get_unsharded_parameters, 4)
    assert all(result == first for result in others)


def test_restart_keeps_unsharded_parameters_identical() -> None:
    case = two_replicas(Compression(), method="diLoCo", every_steps=3)
    results = run_on_ranks(4, train_after_restart, case)
    for one, other in (results[:2], results[2:]):
        assert one == other
        assert one[1], "averaging changed a mask of -inf"
