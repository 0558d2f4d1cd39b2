"""The group forms anew while a checkpoint is being written."""

from __future__ import annotations

import os
import signal
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from tests.integration.gloo.recovery.test_regroup import STEPS, TASK, WORLD, holding, quiet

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

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

SAVING = replace(TASK, checkpoint=CheckpointConfig(every_steps=10, asynchronous=True))


def test_a_save_under_way_outlives_the_group_that_began_it(tmp_path: Path) -> None:
    """The disk takes its time over step 10; rank 1 dies; the group goes on without waiting; step 10 is committed after all."""
    before, dying = StepGate(tmp_path, 5), StepGate(tmp_path, 13)
    config = replace(SAVING, args=(*SAVING.args, f"--doors={tmp_path}", "--at=[5,13]", "--rank=1"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", regroups=True) as ranks:
        before.arrive()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        before.open()
        dying.arrive()
        ranks.kill(1)
        holding(ranks, 0, 2)
        ranks.regroup(incarnation=2)
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body.source == "survivor")
        assert ranks.reports.checkpoints == []
        os.kill(writer, signal.SIGCONT)
        before.arrive()  # the replacement counts its own steps: two are left to step 20
        wait_for_checkpoint(tmp_path / "job", 10)
        assert find_writers(ranks.processes[0].pid) == [writer], "the leader kept its process"
        before.open()
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.of(CheckpointProblem) == []
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(10, 1), (20, 2), (24, 2)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == quiet(tmp_path, SAVING)


@pytest.mark.more
def test_the_next_leader_saves_on_where_the_dead_one_was_saving(tmp_path: Path) -> None:
    """Rank 0 dies with its save of step 10 unfinished, and its writer with it; nothing is left of either."""
    before, dying = StepGate(tmp_path, 7), StepGate(tmp_path, 13)
    config = replace(SAVING, args=(*SAVING.args, "--norm=false", f"--doors={tmp_path}", "--at=[7,13]", "--rank=0"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", regroups=True) as ranks:
        before.arrive()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        before.open()
        dying.arrive()
        ranks.kill(0)
        holding(ranks, 1, 2)
        ranks.regroup(incarnation=2)
        before.arrive()
        assert not command_line(writer)
        before.open()
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert [(c.step, c.incarnation) for c in ranks.reports.checkpoints] == [(20, 2), (24, 2)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == quiet(
        tmp_path, replace(SAVING, args=(*SAVING.args, "--norm=false"))
    )


@pytest.mark.more
def test_who_lives_on_waits_for_no_disk_when_another_is_told_to_stop(tmp_path: Path) -> None:
    """A pod is drained: the last step is saved by the rank that stays, beside the next group."""
    before = StepGate(tmp_path, 7)
    config = replace(SAVING, args=(*SAVING.args, f"--doors={tmp_path}", "--at=[7]", "--rank=1"))
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", regroups=True) as ranks:
        before.arrive()
        writer = wait_for_writer(ranks.processes[0].pid)
        os.kill(writer, signal.SIGSTOP)
        ranks.kill(1, signal.SIGTERM)
        before.open()
        holding(ranks, 0, 2)  # although nothing can be written
        ranks.processes[1].join()
        ranks.regroup(incarnation=2)
        ranks.wait_for(lambda _, body: isinstance(body, Restore) and body.source == "survivor")
        os.kill(writer, signal.SIGCONT)
        before.arrive()  # the replacement counts its own steps
        before.open()
        assert ranks.ended() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.checkpoints[0].incarnation == 1 and ranks.reports.of(CheckpointProblem) == []
    assert checkpoint_digests(tmp_path / "job", STEPS) == quiet(tmp_path, SAVING)
