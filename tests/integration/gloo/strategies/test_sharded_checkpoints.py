"""Each rank writes its own shard of a checkpoint in the background, and one rank commits when all are written."""

from __future__ import annotations

import os
import signal
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, EvaluationConfig
from disttrain_contract.messages import CheckpointProblem
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import DEADLINE, Ranks, StepGate, checkpoint_files, wait_for_checkpoint, wait_for_writer
from support.scenarios.jobs import (
    BUDDY_JOB,
    JOB,
    STEPS,
    assert_bitwise_equal,
    assert_succeeds,
    kill_ranks,
    list_restores,
    run_job,
    start_paused,
    with_gates,
    with_parallelism,
    with_pipeline,
)
from support.scenarios.parallel import save_best_during_slow_write
from support.tasks.parallel import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

ASYNCHRONOUS = replace(BUDDY_JOB, checkpoint=replace(BUDDY_JOB.checkpoint, asynchronous=True))
FULL = with_parallelism(ASYNCHRONOUS, shard="full")


def wait_for_shards(checkpoints: Path, count: int) -> None:
    """Wait until all shards of step 5 are written, whether or not they have been committed."""
    deadline = time.monotonic() + DEADLINE
    while time.monotonic() < deadline:
        with suppress(FileNotFoundError):  # The commit renames the directory.
            markers = list(checkpoints.glob(".writing-*/written_*"))
            if len(markers) == count or (checkpoints / "step-00000005").exists():
                return
        time.sleep(0.005)
    raise AssertionError("the shards were not written")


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


@pytest.mark.more
def test_only_first_replica_writes(tmp_path: Path) -> None:
    run_job(tmp_path, "job", with_parallelism(ASYNCHRONOUS, tensor=2), 4)
    assert list_file_stems(tmp_path / "job") == {"structure_0", "structure_1", "part_0", "part_1"}


@pytest.mark.more
def test_failure_during_shard_write_loses_only_that_checkpoint(tmp_path: Path) -> None:
    """Rank 1's writer hangs in the save of step 5 while training continues, and the rank dies in step 8."""
    run_job(tmp_path, "baseline", FULL, 3)
    ranks, gate = start_paused(tmp_path, FULL, 3, 3, 7)
    with ranks:
        os.kill(wait_for_writer(ranks.processes[1].pid), signal.SIGSTOP)
        gate.open()
        gate = StepGate(tmp_path, 7)
        gate.wait_for_rank()
        assert not ranks.reports.checkpoints
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)
    assert list_restores(ranks) == [(0, "none"), (5, "buddy")]  # The copy of step 6 waits for the writer.
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (5, "PartMissing")
    assert [commit.step for commit in ranks.reports.checkpoints] == [10, STEPS]
    assert_bitwise_equal(tmp_path)


@pytest.mark.more
def test_recovery_waits_for_save_in_progress(tmp_path: Path) -> None:
    """Rank 0's writer is slow with step 6, and rank 1 dies before that checkpoint is committed."""
    saved, stuck, dying = StepGate(tmp_path, 3), StepGate(tmp_path, 4), StepGate(tmp_path, 6)
    frequent = CheckpointConfig(every_steps=3, asynchronous=True)
    # An evaluation would call the loss, and reach the gates too.
    config = replace(JOB, checkpoint=frequent, evaluation=EvaluationConfig(), buddy_every_steps=0)
    config = with_gates(with_parallelism(config, shard="full"), tmp_path, [3, 4, 6], 1)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", supervised=True) as ranks:
        saved.wait_for_rank()
        writer = wait_for_writer(ranks.processes[0].pid)  # The committing process starts only at the next sync point.
        while len(list((tmp_path / "job" / "checkpoints").glob(".writing-*/written_*"))) < 2:
            time.sleep(0.01)
        time.sleep(1)  # Let the ranks learn that their shards are written.
        saved.open()
        stuck.wait_for_rank()
        wait_for_checkpoint(tmp_path / "job", 3)
        os.kill(writer, signal.SIGSTOP)
        stuck.open()
        dying.wait_for_rank()
        while not list((tmp_path / "job" / "checkpoints").glob(".writing-*/written_1*")):
            time.sleep(0.01)  # Rank 1 must have written its shard of step 6 before it dies.
        ranks.kill(1)
        ranks.restart(incarnation=2)
        time.sleep(3)  # The new group must form before the write finishes.
        os.kill(writer, signal.SIGCONT)
        for gate in (saved, stuck):  # The replacement counts its calls from the beginning.
            gate.wait_for_rank()
            gate.open()
        assert_succeeds(ranks)
    assert list_restores(ranks) == [(0, "none"), (6, "volume")]
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(3, 1), (6, 1), (9, 2), (12, 2)]


@pytest.mark.more
def test_best_checkpoint_waits_for_slow_shard(tmp_path: Path) -> None:
    assert run_on_ranks(2, save_best_during_slow_write, str(tmp_path / "job")) == [(True, (2, 1))] * 2


@pytest.mark.more
def test_other_layout_resumes_from_uncommitted_shards(tmp_path: Path) -> None:
    """Three FSDP ranks write their shards and may die before the commit. A pipeline of two stages reads them."""
    ranks, gate = start_paused(tmp_path, FULL, 3, 7)
    with ranks:
        wait_for_shards(tmp_path / "job" / "checkpoints", 3)
        kill_ranks(ranks, gate, 0, 1, 2)
    assert list_restores(run_job(tmp_path, "job", with_pipeline(BUDDY_JOB), 2, incarnation=2)) == [(5, "volume")]
