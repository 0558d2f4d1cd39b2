"""Tests failures while a save cannot finish, because the test holds the lock of the fence."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import HEARTBEAT_FILE, CheckpointConfig, RunConfig
from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import Checkpoint, CheckpointProblem, Failure
from disttrain_runtime.checkpoint.fence import LOCK, read_holder
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.rank.heartbeat import HeartbeatPage
from support.harness.gloo_ranks import DEADLINE, Ranks, StepGate, checkpoint_digests
from support.scenarios.jobs import list_restores, with_args, with_gates
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed

pytestmark = pytest.mark.torch

SAVING = replace(
    with_args(TASK, "--norm=false"), checkpoint=CheckpointConfig(every_steps=10, asynchronous=True), grace_seconds=3600
)
"""A job whose grace period is too long for a test to wait for."""


@contextmanager
def block_saves(folder: Path, config: RunConfig, **options: Any) -> Iterator[tuple[Ranks, StepGate, ExitStack]]:
    """Start a job, and take the lock at its gate 1. Closing the stack releases the lock."""
    gate = StepGate(folder, 1)
    with (
        Ranks(
            folder / "logs", config, WORLD, job_dir=folder / "job", supervised=True, snapshot_steps=1, **options
        ) as ranks,
        ExitStack() as lock,
    ):
        with gate:
            lock.enter_context(file_lock(folder / "job" / LOCK))
        yield ranks, gate, lock


@pytest.mark.parametrize(("victim", "number"), [(1, signal.SIGKILL), (0, signal.SIGKILL), (1, signal.SIGTERM)])
def test_next_group_repeats_interrupted_save(tmp_path: Path, victim: int, number: int) -> None:
    """The group trains on and recovers while the save of step 10 waits. The next one does not wait for step 20."""
    dying, volume = StepGate(tmp_path, 13), Volume(tmp_path / "job")
    config, page = with_gates(SAVING, tmp_path, [1, 13], rank=1), HeartbeatPage()
    rank_env = {victim: {HEARTBEAT_FILE: page.path}}
    with closing(page), block_saves(tmp_path, config, rank_env=rank_env) as (ranks, gate, lock):
        with dying:
            page.set_deadline(time.monotonic() + 4)  # The agent of a drained pod does this before SIGTERM.
            ranks.kill(victim, number)
        ranks.wait_for_failure(2)
        ranks.restart(incarnation=2)
        with gate:
            assert volume.list_drafts() and not volume.steps()
            lock.close()
            deadline = time.monotonic() + DEADLINE
            # No save starts before the claim is durable, and a busy disk can delay that beyond step 20.
            while (holder := read_holder(volume.job_dir)) is None or holder.incarnation != 2:
                assert time.monotonic() < deadline, "the second group did not claim the volume"
                time.sleep(0.01)
            with file_lock(volume.job_dir / LOCK):
                assert not volume.list_drafts()
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    steps = (13,) if number == signal.SIGKILL else (14, 15)
    assert list_restores(ranks)[-1] in ((step, "memory") for step in steps)
    assert ranks.reports.of(CheckpointProblem) == []
    assert {c.incarnation for c in ranks.reports.checkpoints} == {2} and ranks.reports.checkpoints[0].step < 20
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, SAVING)


def test_error_is_reported_before_save_ends(tmp_path: Path) -> None:
    config = replace(SAVING, entrypoint="support.tasks.interrupted:build_failing", args=(f"--gate_dir={tmp_path}",))
    with block_saves(tmp_path, config) as (ranks, _, lock):
        failure = ranks.wait_for(lambda rank, body: rank == 0 and isinstance(body, Failure))
        assert (failure.failure_class, failure.step) == (FailureClass.CODE, 13)
        lock.close()
        ranks.wait_for(lambda _, body: isinstance(body, Checkpoint) and body.step == 10)
