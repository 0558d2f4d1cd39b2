"""Saves and reads the checkpoints of a `Task` as rank zero does, without a model or a process group."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from typing_extensions import override

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Checkpoint, CheckpointProblem
from disttrain_contract.state_source import StateSource
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.task.checkpoint.checkpoints import TaskCheckpoints
from disttrain_runtime.task.checkpoint.lazy import read_tensors
from disttrain_runtime.task.checkpoint.restore import read_checkpoint, verify
from support.checkpoints import CheckpointDir, capture, state_of

SOLO = SoloGroup(0, 1, torch.device("cpu"))


class SaveReporter(Reporter):
    """Keeps the outcome of each save."""

    def __init__(self) -> None:
        super().__init__(None, time.monotonic)
        self.events: list[Checkpoint | CheckpointProblem] = []

    @override
    def report_checkpoint(self, event: Checkpoint | CheckpointProblem) -> None:
        self.events.append(event)


class SavingRank(TaskCheckpoints):
    """The checkpoints of one process. Call `restore` or `resume` first."""

    def __init__(
        self,
        job: CheckpointDir,
        incarnation: int = 1,
        *,
        keep: int = 2,
        source: StateSource = StateSource.NEWEST,
        expected: ExpectedCheckpoint | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        config = WorkerConfig(
            rank_info=RankInfo(),
            identity=JobIdentity(job="mnist", job_uid="uid", incarnation=incarnation, source=source),
            run=RunConfig(entrypoint="a:b", checkpoint=CheckpointConfig(every_seconds=1.0, keep=keep)),
            job_dir=job.volume.job_dir,
        )
        reporter = SaveReporter()
        self.events = reporter.events
        super().__init__(config, reporter, expected or job.expected, lambda _: (0, 0), clock)

    def start_save(self, step: int, files: Mapping[str, CheckpointFile] | None = None, stall: float = 0.0) -> None:
        """Start saving files in the background. By default they have weights that all equal `step`."""
        draft = self.open_call().draft_path(self.committer.name_draft(step))
        written = self.writer.write_files(draft, files or capture(state_of(step)))
        self.committer.commit(draft, step, written=written.result, stalled_seconds=stall)

    def save(
        self, step: int, files: Mapping[str, CheckpointFile] | None = None, stall: float = 0.0
    ) -> Checkpoint | CheckpointProblem:
        """Do as `start_save`, and wait for the outcome."""
        self.start_save(step, files, stall)
        self.committer.wait()
        return self.events[-1]


def start_rank(job: CheckpointDir, incarnation: int = 1, **options: Any) -> SavingRank:
    """Return a rank zero that has claimed the volume and searched it."""
    rank = SavingRank(job, incarnation, **options)
    rank.restore()
    return rank


def load_state(path: Path, expected: ExpectedCheckpoint) -> Any:
    """Verify a checkpoint and return its state."""
    verified = verify(path, int(path.name.removeprefix("step-")), expected)
    return read_tensors(read_checkpoint(path, verified, SOLO, {}))
