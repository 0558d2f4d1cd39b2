"""Tests `Checkpointer` in a group of one rank."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from disttrain_runtime.checkpoint.checkpointer import Checkpointer
from disttrain_runtime.trainer.strategy_state import StrategyState
from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.strategy import Compression, StrategyConfig
from disttrain_runtime.checkpoint import buffers, checkpointer, saver, writer_process
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.interval import MAX_SAVE_FRACTION
from disttrain_runtime.checkpoint.read_back import is_verified
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.task.data import training_batches
from disttrain_runtime.task.sampler import SampleOrder
from support.checkpoints import CheckpointDir, block_commits
from support.faulty_writer import WriterFault
from support.tasks.basic import build

pytestmark = pytest.mark.torch

SLOW = 0.05
"""The duration of a slow copy, in seconds."""


class Rank:
    """A strategy with its checkpointer, after the initial restore."""

    def __init__(self, folder: Path, checkpoint: CheckpointConfig, strategy: StrategyConfig | None = None) -> None:
        self.config = WorkerConfig(
            rank_info=RankInfo(),
            identity=JobIdentity(),
            job_dir=folder,
            run=RunConfig(entrypoint="a:b", checkpoint=checkpoint),
        )
        task, self.group = build(steps=8), Group(0, 1, torch.device("cpu"))
        self.strategy: Strategy = make_strategy(strategy or StrategyConfig(), task, self.group.device)
        order = SampleOrder(seed=0, samples=len(task.train_data), batch_size=task.batch_size)
        self.strategy.warm_up(next(training_batches(task, order, [order.batch_slice(0, 0, 1)], self.group.device)))
        self.strategy.join(self.group)
        state = StrategyState(self.strategy, order)
        self.checkpoints = Checkpointer(self.config, state, Reporter(None, time.monotonic), Heartbeat())
        self.checkpoints.join(self.group, self.config.identity)
        self.checkpoints.restore(0.0)


@pytest.fixture(autouse=True)
def _group() -> Iterator[None]:
    with single_rank_group():
        yield


def test_slow_copy_stretches_time_based_interval(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rank = Rank(tmp_path / "job", CheckpointConfig(every_seconds=0.001))
    copy, events = buffers._copy, list[Any]()

    def slow(*part: Any) -> None:
        time.sleep(SLOW)
        copy(*part)

    monkeypatch.setattr(buffers, "_copy", slow)
    monkeypatch.setattr(Reporter, "report_checkpoint", lambda _, event: events.append(event))
    rank.checkpoints.save(1, now=0.0)
    rank.checkpoints.wait_for_writes()
    (commit,) = events
    assert isinstance(commit, Checkpoint) and commit.stalled_seconds >= SLOW
    assert not rank.checkpoints.poll_save_due(2, now=SLOW / MAX_SAVE_FRACTION), (
        "saves by the clock take a tenth of it at most"
    )
    assert rank.checkpoints.poll_save_due(2, now=1e6)


def test_best_evaluation_waits_for_slow_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    rank.checkpoints.save(1, 0.0)
    rank.checkpoints.protect_best([2], 2)
    rank.checkpoints.save_best(2, 0.0)
    assert rank.checkpoints.has_checkpoint(2)
    rank.checkpoints.wait_for_writes()
    assert Volume(tmp_path / "job").steps() == (2, 1) and rank.checkpoints.has_checkpoint(2)


def test_best_evaluation_skips_hanging_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpointer, "BEST_LONG_WAIT_SECONDS", 0.1)
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    job = CheckpointDir(Volume(tmp_path / "job"), Fence(tmp_path / "job", FenceHolder("nobody", 0)))
    with block_commits(job):
        rank.checkpoints.protect_best([1], 1)
        rank.checkpoints.save_best(1, 0.0)
        rank.checkpoints.protect_best([2, 1], 2)
        rank.checkpoints.save_best(2, 0.0)
        assert "the best evaluation so far (step 2) has no checkpoint" in caplog.messages[-1]
    rank.checkpoints.wait_for_writes()
    rank.checkpoints.protect_best([3, 2, 1], 3)
    rank.checkpoints.save_best(3, 0.0)
    rank.checkpoints.wait_for_writes()
    assert job.volume.steps() == (3, 1)
    assert [step for step in (1, 2, 3) if rank.checkpoints.has_checkpoint(step)] == [1, 3]


def test_restored_checkpoint_counts_as_verified(tmp_path: Path) -> None:
    """Retention then keeps it until another checkpoint is verified."""
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    rank.checkpoints.save(1, now=0.0)
    rank.checkpoints.wait_for_writes()
    saved = Volume(tmp_path / "job").path(1)
    assert not is_verified(saved)
    Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    assert is_verified(saved)


def test_prepare_does_not_overwrite_save_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A replacement of rank 0 may save the best evaluation before it has taken a step."""
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    before = {name: value.clone() for name, value in rank.strategy.state_dict()["model"].items()}
    rank.checkpoints.protect_best([1], 1)
    rank.checkpoints.save_best(1, 0.0)
    rank.checkpoints.wait_for_copy()
    with torch.no_grad():
        for parameter in rank.strategy.replicated_tensors():
            parameter.add_(1.0)
    rank.checkpoints.prepare()
    rank.checkpoints.wait_for_writes()
    saved = load_file(tmp_path / "job" / "checkpoints" / "step-00000001" / "model.safetensors")
    for name, value in before.items():
        assert torch.equal(saved[name], value), name


def test_stop_without_group_finishes_shard(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be the only missing shard, and the writer process exits with the rank."""
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    with_residual = StrategyConfig(compression=Compression(method="topK", ratio=0.5))
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100), with_residual)
    rank.checkpoints.save(1, 0.0)
    assert rank.checkpoints.is_writing_shard
    rank.checkpoints.save_without_group(1, 0.0)
    assert not rank.checkpoints.is_writing_shard
    Rank(tmp_path / "job", CheckpointConfig(every_steps=100), with_residual)
    assert Volume(tmp_path / "job").steps() == (1,), "the next incarnation commits it"


def test_stuck_shard_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rank 0 knows only that some rank is still writing."""
    events = list[Any]()
    monkeypatch.setattr(saver, "SLOW_SAVE_SECONDS", 0.0)
    monkeypatch.setattr(Reporter, "report_checkpoint", lambda _, event: events.append(event))
    with_residual = StrategyConfig(compression=Compression(method="topK", ratio=0.5))
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100), with_residual)
    rank.checkpoints.save(1, 0.0)
    for step in (2, 3):
        rank.checkpoints.commit_shards(is_writing_shard=True)
        rank.checkpoints.poll_save_due(step, 0.0)
    (problem,) = events
    assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (1, "IOError")
    rank.checkpoints.wait_for_writes()
    rank.checkpoints.commit_shards(is_writing_shard=False)
    rank.checkpoints.wait_for_writes()
    assert isinstance(events[-1], Checkpoint)
