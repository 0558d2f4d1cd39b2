"""Tests how long a `Task` waits for the checkpoint of its best evaluation, in a group of one rank."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

pytest.importorskip("torch")

import torch
from safetensors.torch import load_file

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery.client import SaveReason
from disttrain_runtime.task.loop import checkpointing
from disttrain_runtime.task.loop.loop import TaskTrainer
from support.checkpoints import CheckpointDir, block_commits
from support.faulty_writer import WriterFault
from support.tasks.basic import build

pytestmark = pytest.mark.torch


@pytest.fixture
def trainer(job: CheckpointDir) -> Iterator[TaskTrainer]:
    """A trainer after its restore."""
    run = RunConfig(entrypoint="a:b", checkpoint=CheckpointConfig(every_steps=100))
    identity = JobIdentity(job="mnist", job_uid="uid")
    config = WorkerConfig(rank_info=RankInfo(), identity=identity, job_dir=job.volume.job_dir, run=run)
    device = torch.device("cpu")
    trainer = TaskTrainer(build(steps=8), RankRuntime(config, Heartbeat()), device)
    with single_rank_group():
        trainer._join(Group(0, 1, device))
        with trainer._session.protect(trainer._state) as start:
            trainer._restore(start)
            yield trainer


def save_best(trainer: TaskTrainer, *ranking: int) -> None:
    trainer._session.end_step(ranking[0])
    trainer._state.checkpoints.steps.protect_best(ranking, ranking[0])
    trainer._session.save(SaveReason.BEST)


def test_best_evaluation_waits_for_slow_disk(job: CheckpointDir, trainer: TaskTrainer) -> None:
    """The second save must not overwrite the memory from which the first one is being written."""
    before = {name: value.clone() for name, value in trainer.strategy.state_dict()["model"].items()}
    with WriterFault(at=1, fault="slow").injected():
        trainer._session.end_step(1)
        trainer._session.save(SaveReason.PERIODIC)
        for parameter in trainer.strategy.replicated_tensors():
            parameter.data.add_(1.0)
        save_best(trainer, 2, 1)
        trainer._state.checkpoints.committer.wait()
    assert job.volume.steps() == (2, 1)
    torch.testing.assert_close(load_file(job.volume.path(1) / "model.safetensors"), before, rtol=0, atol=0)


def test_best_evaluation_skips_hanging_disk(
    job: CheckpointDir, trainer: TaskTrainer, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(checkpointing, "BEST_LONG_WAIT_SECONDS", 0.1)
    with block_commits(job):
        save_best(trainer, 1)
        save_best(trainer, 2, 1)
        assert "the best evaluation so far has no checkpoint" in caplog.messages[-1]
    trainer._state.checkpoints.committer.wait()
    save_best(trainer, 3, 2, 1)
    trainer._state.checkpoints.committer.wait()
    assert job.volume.steps() == (3, 1)
    assert [step for step in (1, 2, 3) if trainer._state.checkpoints.steps.has_checkpoint(step)] == [1, 3]
