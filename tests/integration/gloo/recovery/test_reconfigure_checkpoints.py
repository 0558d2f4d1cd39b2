"""Tests recoveries while a checkpoint is being written."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import CheckpointProblem, Restore
from support.command_lines import command_line
from support.harness.gloo_ranks import (
    Ranks,
    StepGate,
    checkpoint_digests,
    find_writers,
    wait_for_checkpoint,
    wait_for_writer,
)
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

SAVING = replace(TASK, checkpoint=CheckpointConfig(every_steps=10, asynchronous=True))


def test_save_in_progress_survives_recovery(tmp_path: Path) -> None:
    """Rank 1 dies while step 10 is being written. The group continues at once, and step 10 is still committed."""
    before, dying = StepGate(tmp_path, 5), StepGate(tmp_path, 13)
    config = replace(SAVING, args=(*SAVING.args, f"--gate_dir={tmp_path}", "--trigger_steps=[5,13]", "--rank=1"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        before.wait_for_rank()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        before.open()
        dying.wait_for_rank()
        ranks.kill(1)
        ranks.wait_for_abort(0, 2)
        ranks.restart(incarnation=2)
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body.source == "survivor")
        assert ranks.reports.checkpoints == []
        os.kill(writer, signal.SIGCONT)
        before.wait_for_rank()  # The replacement counts its own steps, so step 20 is two steps away.
        wait_for_checkpoint(tmp_path / "job", 10)
        assert find_writers(ranks.processes[0].pid) == [writer], "rank 0 kept its writer"
        before.open()
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.of(CheckpointProblem) == []
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(10, 1), (20, 2), (24, 2)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, SAVING)


@pytest.mark.more
def test_new_rank_zero_continues_saving(tmp_path: Path) -> None:
    """Rank 0 and its writer die before step 10 is committed."""
    before, dying = StepGate(tmp_path, 7), StepGate(tmp_path, 13)
    config = replace(
        SAVING, args=(*SAVING.args, "--norm=false", f"--gate_dir={tmp_path}", "--trigger_steps=[7,13]", "--rank=0")
    )
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        before.wait_for_rank()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        before.open()
        dying.wait_for_rank()
        ranks.kill(0)
        ranks.wait_for_abort(1, 2)
        ranks.restart(incarnation=2)
        before.wait_for_rank()
        assert not command_line(writer)
        before.open()
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(20, 2), (24, 2)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(
        tmp_path, replace(SAVING, args=(*SAVING.args, "--norm=false"))
    )


@pytest.mark.more
def test_peer_sigterm_does_not_block_on_checkpoint(tmp_path: Path) -> None:
    """When a pod is drained, rank 0 saves the last step in the background while the next group trains."""
    before = StepGate(tmp_path, 7)
    config = replace(SAVING, args=(*SAVING.args, f"--gate_dir={tmp_path}", "--trigger_steps=[7]", "--rank=1"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        before.wait_for_rank()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        ranks.kill(1, signal.SIGTERM)
        before.open()
        ranks.wait_for_abort(0, 2)  # The writer is still stopped.
        ranks.processes[1].join()
        ranks.restart(incarnation=2)
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body.source == "survivor")
        os.kill(writer, signal.SIGCONT)
        before.wait_for_rank()  # The replacement counts its own steps.
        before.open()
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.checkpoints[0].incarnation == 1 and ranks.reports.of(CheckpointProblem) == []
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, SAVING)
