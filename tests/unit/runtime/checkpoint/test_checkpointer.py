"""Checkpoints as the training loop sees them, in a group of one."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.strategy import Compression, StrategyConfig
from disttrain_runtime.checkpoint import buffers, saver, writer_process
from disttrain_runtime.checkpoint import checkpointer as checkpointing
from disttrain_runtime.checkpoint.checkpointer import MAX_SAVE_SHARE, Checkpointer
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.read_back import is_verified
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.metrics.reporting import Reporter
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.strategy import Strategy
from disttrain_runtime.trainer.data import training_batches
from disttrain_runtime.trainer.sampler import SampleOrder
from support.checkpoints import CheckpointDir, block_commits
from support.faulty_writer import WriterFault
from support.tasks.basic import build

pytestmark = pytest.mark.torch

SLOW = 0.05
"""Seconds that a copy takes."""


class Rank:
    """The only one."""

    def __init__(self, folder: Path, checkpoint: CheckpointConfig, strategy: StrategyConfig | None = None) -> None:
        self.said: list[str] = []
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
        reporter = Reporter(None, self.said.append, time.monotonic)
        self.checkpoints = Checkpointer(self.config, order, self.strategy, reporter)
        self.checkpoints.join(self.group, self.config.identity)
        self.checkpoints.restore(0.0)


@pytest.fixture(autouse=True)
def _group() -> Iterator[None]:
    with single_rank_group():
        yield


def test_saves_by_the_clock_come_less_often_where_the_copy_takes_long(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rank = Rank(tmp_path / "job", CheckpointConfig(every_seconds=0.001))
    copy, told = buffers._copy, list[Any]()

    def slow(*part: Any) -> None:
        time.sleep(SLOW)
        copy(*part)

    monkeypatch.setattr(buffers, "_copy", slow)
    monkeypatch.setattr(Reporter, "checkpoint", lambda _, event: told.append(event))
    rank.checkpoints.save(1, now=0.0)
    rank.checkpoints.abandon()
    (commit,) = told
    assert isinstance(commit, Checkpoint) and commit.stalled_seconds >= SLOW
    assert not rank.checkpoints.due(2, now=SLOW / MAX_SAVE_SHARE), "saves by the clock take a tenth of it at most"
    assert rank.checkpoints.due(2, now=1e6)


def test_the_best_evaluation_waits_for_a_slow_disk_and_is_saved(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    rank.checkpoints.save(1, 0.0)
    rank.checkpoints.spare([2], 2)
    rank.checkpoints.save_best(2, 0.0)
    assert rank.checkpoints.holds(2)
    rank.checkpoints.abandon()
    assert Volume(tmp_path / "job").steps() == (2, 1) and rank.checkpoints.holds(2)


def test_a_disk_that_hangs_is_not_waited_for_and_what_it_lacks_is_not_the_best(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(checkpointing, "BEST_SECONDS", 0.1)
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    job = CheckpointDir(Volume(tmp_path / "job"), Fence(tmp_path / "job", FenceHolder("nobody", 0)))
    with block_commits(job):
        rank.checkpoints.spare([1], 1)
        rank.checkpoints.save_best(1, 0.0)
        rank.checkpoints.spare([2, 1], 2)
        rank.checkpoints.save_best(2, 0.0)
        assert "the best evaluation so far, of step 2, has no checkpoint" in rank.said[-1]
    rank.checkpoints.abandon()
    rank.checkpoints.spare([3, 2, 1], 3)
    rank.checkpoints.save_best(3, 0.0)
    rank.checkpoints.abandon()
    assert job.volume.steps() == (3, 1)
    assert [step for step in (1, 2, 3) if rank.checkpoints.holds(step)] == [1, 3]


def test_as_long_as_nobody_knows_which_was_the_best_none_is_deleted(tmp_path: Path) -> None:
    """After a restart on a slow volume the evaluations of before are not read yet when the first checkpoint is due."""
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100, keep=1))
    for step, best in [(1, [1]), (2, None), (3, None), (4, [1])]:
        rank.checkpoints.spare(best, step)
        rank.checkpoints.save(step, float(step))
        rank.checkpoints.abandon()
    assert Volume(tmp_path / "job").steps() == (4, 1)


def test_what_training_went_on_from_counts_as_read(tmp_path: Path) -> None:
    """So retention does not delete it before another one was read."""
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    rank.checkpoints.save(1, now=0.0)
    rank.checkpoints.abandon()
    saved = Volume(tmp_path / "job").path(1)
    assert not is_verified(saved)
    Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    assert is_verified(saved)


def test_what_is_being_written_is_not_changed_by_the_memory_that_is_made_for_the_next_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A replacement of rank 0 may save the best evaluation before it has made a step."""
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100))
    before = {name: value.clone() for name, value in rank.strategy.state_dict()["model"].items()}
    rank.checkpoints.spare([1], 1)
    rank.checkpoints.save_best(1, 0.0)
    rank.checkpoints.settle_copy()
    with torch.no_grad():
        for parameter in rank.strategy.replicated_tensors():
            parameter.add_(1.0)
    rank.checkpoints.prepare()
    rank.checkpoints.abandon()
    saved = load_file(tmp_path / "job" / "checkpoints" / "step-00000001" / "model.safetensors")
    for name, value in before.items():
        assert torch.equal(saved[name], value), name


def test_who_is_told_to_stop_without_a_group_finishes_its_part_of_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It may be the only one that is missing; the process that writes ends with the rank."""
    monkeypatch.setattr(writer_process, "PROGRAM", WriterFault(at=1, fault="slow").program())
    remembers = StrategyConfig(compression=Compression(method="topK", ratio=0.5))
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100), remembers)
    rank.checkpoints.save(1, 0.0)
    assert rank.checkpoints.writing
    rank.checkpoints.leave(1, 0.0)
    assert not rank.checkpoints.writing
    Rank(tmp_path / "job", CheckpointConfig(every_steps=100), remembers)
    assert Volume(tmp_path / "job").steps() == (1,), "who comes next commits it"


def test_a_part_that_does_not_come_to_the_disk_is_told_of_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whichever rank's it is: rank 0 hears no more than that somebody writes."""
    told = list[Any]()
    monkeypatch.setattr(saver, "SLOW_SAVE_SECONDS", 0.0)
    monkeypatch.setattr(Reporter, "checkpoint", lambda _, event: told.append(event))
    remembers = StrategyConfig(compression=Compression(method="topK", ratio=0.5))
    rank = Rank(tmp_path / "job", CheckpointConfig(every_steps=100), remembers)
    rank.checkpoints.save(1, 0.0)
    for step in (2, 3):
        rank.checkpoints.proceed(writing=True)
        rank.checkpoints.due(step, 0.0)
    (problem,) = told
    assert isinstance(problem, CheckpointProblem) and (problem.step, problem.reason) == (1, "IOError")
    rank.checkpoints.abandon()
    rank.checkpoints.proceed(writing=False)
    rank.checkpoints.abandon()
    assert isinstance(told[-1], Checkpoint)
