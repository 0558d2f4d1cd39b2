"""Each rank writes its own shard of a checkpoint in the background, and one rank commits when all are written."""

from __future__ import annotations

import time
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file

from disttrain_contract.env import EvaluationConfig, RunConfig
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_files
from support.scenarios.jobs import (
    SNAPSHOT_JOB,
    STEPS,
    assert_bitwise_equal,
    assert_succeeds,
    kill_and_recover,
    list_restores,
    open_for_good,
    run_job,
    start_paused,
    with_args,
    with_parallelism,
)
from support.tasks.parallel import build

pytestmark = pytest.mark.torch

ASYNCHRONOUS = replace(SNAPSHOT_JOB, checkpoint=replace(SNAPSHOT_JOB.checkpoint, asynchronous=True))
FULL = with_parallelism(ASYNCHRONOUS, shard="full")


def with_slow_write(config: RunConfig, folder: Path) -> tuple[RunConfig, StepGate]:
    """Make rank 1 wait at a gate before it writes its shard of step 5."""
    config = replace(config, entrypoint="support.tasks.parallel:build_with_slow_write")
    return with_args(config, f"--write_gate={folder / 'write'}"), StepGate(folder / "write", 5)


def list_file_stems(job_dir: Path) -> set[str]:
    return {name.partition(".")[0] for name in checkpoint_files(job_dir, 5)}


def test_each_rank_writes_its_shard_and_final_model_is_full(tmp_path: Path) -> None:
    run_job(tmp_path, "job", FULL, 3)
    assert list_file_stems(tmp_path / "job") == {f"{kind}_{r}" for r in range(3) for kind in ("structure", "part")}
    assert checkpoint_files(tmp_path / "job", STEPS).keys() == checkpoint_files(tmp_path / "job", 5).keys()
    result = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    assert {name: value.shape for name, value in result.items()} == {
        name: value.shape for name, value in build(planned=True).model.state_dict().items()
    }


def test_only_first_replica_writes(tmp_path: Path) -> None:
    run_job(tmp_path, "job", with_parallelism(ASYNCHRONOUS, tensor=2), 4)
    assert list_file_stems(tmp_path / "job") == {"structure_0", "structure_1", "part_0", "part_1"}


def test_checkpoint_from_snapshot_equals_one_from_live_tensors(tmp_path: Path) -> None:
    """Training goes on while rank 1 has not written its files of step 5, and a snapshot follows step 6."""
    run_job(tmp_path, "baseline", replace(FULL, recovers_from_memory=False), 2)
    config, write_gate = with_slow_write(FULL, tmp_path)
    ranks, gate = start_paused(tmp_path, config, 2, 7, snapshot_steps=3)
    with ranks:
        write_gate.wait_for_rank()
        open_for_good(write_gate)
        open_for_good(gate)
        assert_succeeds(ranks)
    assert_bitwise_equal(tmp_path, 5)
    assert_bitwise_equal(tmp_path)


def test_failure_during_shard_write_loses_only_that_checkpoint(tmp_path: Path) -> None:
    """Rank 1 hangs in the save of step 5 while training continues, and dies in step 8. The new group saves at once."""
    run_job(tmp_path, "baseline", FULL, 3)
    config, _ = with_slow_write(FULL, tmp_path)
    ranks, gate = start_paused(tmp_path, config, 3, 7, snapshot_steps=3)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks) == [(0, "none"), (6, "memory")]  # Files this small do not delay a snapshot.
    assert [commit.step for commit in ranks.reports.checkpoints] == [7, 10, STEPS]
    assert_bitwise_equal(tmp_path)


def test_best_checkpoint_waits_for_slow_shard(tmp_path: Path) -> None:
    """The first evaluation, after step 6, is the best so far."""
    evaluation = EvaluationConfig(every_steps=6, metric="evalLoss")
    config, write_gate = with_slow_write(replace(FULL, evaluation=evaluation), tmp_path)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", supervised=True, snapshot_steps=3) as ranks:
        write_gate.wait_for_rank()
        time.sleep(2)  # Without the wait, the job would pass step 6 in this time.
        open_for_good(write_gate)
        assert_succeeds(ranks)
    assert [commit.step for commit in ranks.reports.checkpoints][:2] == [5, 6]
