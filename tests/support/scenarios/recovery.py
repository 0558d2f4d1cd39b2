"""The jobs that the recovery tests disturb, and the undisturbed run with which they compare the result."""

from __future__ import annotations

from pathlib import Path

from disttrain_contract.env import CheckpointConfig, RunConfig
from support.harness.gloo_ranks import Ranks, checkpoint_digests

WORLD, STEPS = 3, 24
TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=(f"--steps={STEPS}",),
    checkpoint=CheckpointConfig(every_steps=100, asynchronous=False),
)
"""A job that ends before its first periodic checkpoint is due."""
VOLUME_TASK = RunConfig(
    entrypoint="support.tasks.basic:build",
    args=("--steps=24",),
    checkpoint=CheckpointConfig(every_steps=5, keep=2, asynchronous=False),
)
"""A job that saves often, for tests in which the volume fails."""


_undisturbed: dict[str, dict[str, str]] = {}


def run_undisturbed(folder: Path, config: RunConfig = TASK) -> dict[str, str]:
    """Return the digests of the final checkpoint of an undisturbed run, which the tests of a process share."""
    if (key := repr(config)) not in _undisturbed:
        with Ranks(folder / "undisturbed-logs", config, WORLD, job_dir=folder / "undisturbed") as ranks:
            assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
        _undisturbed[key] = checkpoint_digests(folder / "undisturbed", STEPS)
    return _undisturbed[key]
