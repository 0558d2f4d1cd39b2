"""Simulates the default saves of a day, each of which takes ten seconds.

The checkpoints are real and tiny. Their clock is simulated, and nothing fails.
"""

from __future__ import annotations

from pathlib import Path

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_operator.parsing.observe_spec import DEFAULT_EVERY_SECONDS
from disttrain_runtime.checkpoint.framework import CallIdentity, FrameworkCheckpoints
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.rank.reporting import Reporter

DAY_SECONDS = 24 * 3600
SAVE_SECONDS = 10.0


def simulate_day(folder: Path, *, has_default_interval: bool = True) -> list[float]:
    """Return the second at which each save begins, in a day with steps of one second."""
    now = 0.0
    settings = CheckpointConfig(every_seconds=DEFAULT_EVERY_SECONDS, has_default_interval=has_default_interval)
    config = WorkerConfig(
        rank_info=RankInfo(rank=0, world_size=1),
        identity=JobIdentity(job="job", job_uid="uid", incarnation=1),
        run=RunConfig(command=("train.py",), checkpoint=settings),
        job_dir=folder,
    )
    checkpoints = FrameworkCheckpoints(config, Reporter(None, lambda: now), lambda: now)
    checkpoints.begin_call(CallIdentity(framework="Trainer", model="", settings={}, output_dir=""))
    checkpoints.join(config)
    checkpoints.restore()
    saves = []
    step = 0
    while now < DAY_SECONDS:
        step += 1
        now += 1
        if checkpoints.is_due(step) and (draft := checkpoints.committer.create_draft(step)) is not None:
            saves.append(now)
            now += SAVE_SECONDS
            checkpoints.committer.commit(draft, step, stalled_seconds=SAVE_SECONDS)
            checkpoints.committer.wait()
    return saves
