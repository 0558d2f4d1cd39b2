"""Each rank writes its part of a checkpoint beside training; one of them commits when all are there."""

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
from tests.integration.gloo.strategies.test_buddies import cut, holding, stopped, went_on
from tests.integration.gloo.strategies.test_pipeline import STEPS, run

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import CheckpointProblem
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import DEADLINE, StepGate, checkpoint_digests, checkpoint_files, wait_for_writer
from support.scenarios.parallel import best_while_a_part_is_written
from support.tasks.parallel import build

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def beside(config: RunConfig) -> RunConfig:
    """Nobody waits for the disk."""
    return replace(config, checkpoint=replace(config.checkpoint, asynchronous=True))


def until_written(checkpoints: Path, parts: int) -> None:
    """The checkpoint of step 5 is there, or lacks nothing but its commit."""
    end = time.monotonic() + DEADLINE
    while time.monotonic() < end:
        with suppress(FileNotFoundError):  # committed between two looks
            notes = list(checkpoints.glob(".writing-*/written_*"))
            if len(notes) == parts or (checkpoints / "step-00000005").exists():
                return
        time.sleep(0.005)
    raise AssertionError("no rank wrote its part")


def test_every_rank_writes_its_part_and_the_result_is_whole(tmp_path: Path) -> None:
    run(tmp_path, "job", beside(cut(shard="full")), 3)
    parts = {f"{kind}_{rank}" for rank in range(3) for kind in ("structure", "part")}
    assert {name.partition(".")[0] for name in checkpoint_files(tmp_path / "job", 5)} == parts
    assert checkpoint_files(tmp_path / "job", STEPS).keys() == checkpoint_files(tmp_path / "job", 5).keys()
    result = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    assert {name: value.shape for name, value in result.items()} == {
        name: value.shape for name, value in build(planned=True).model.state_dict().items()
    }


@pytest.mark.more
def test_replicas_write_nothing_twice(tmp_path: Path) -> None:
    run(tmp_path, "job", beside(cut(tensor=2)), 4)
    assert {name.partition(".")[0] for name in checkpoint_files(tmp_path / "job", 5)} == {
        "structure_0", "structure_1", "part_0", "part_1",
    }  # fmt: skip


@pytest.mark.more
def test_training_goes_on_while_a_part_is_written_and_its_rank_takes_only_that_checkpoint_along(tmp_path: Path) -> None:
    """Rank 1's disk hangs in the save of step 5. The others' parts lie there when it dies in step 8."""
    config = beside(cut(shard="full"))
    run(tmp_path, "quiet", config, 3)
    ranks, door = stopped(tmp_path, config, 3, 3, 7)
    with ranks:
        os.kill(wait_for_writer(ranks.processes[1].pid), signal.SIGSTOP)
        door.open()
        door = StepGate(tmp_path, 7)
        door.arrive()
        assert not ranks.reports.checkpoints
        ranks.kill(1)
        door.open()
        holding(ranks, 0, 2)
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 3, "\n".join(ranks.output(r) for r in range(3))
    assert went_on(ranks) == [(0, "none"), (6, "buddy")]
    (problem,) = ranks.reports.of(CheckpointProblem)
    assert (problem.step, problem.reason) == (5, "PartMissing")
    assert [commit.step for commit in ranks.reports.checkpoints] == [10, STEPS]
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)


@pytest.mark.more
def test_the_best_evaluation_waits_for_a_part_that_is_still_written(tmp_path: Path) -> None:
    found = run_on_ranks(2, best_while_a_part_is_written, str(tmp_path / "job"))
    assert found == [(True, (2, 1))] * 2


@pytest.mark.more
def test_another_cut_goes_on_from_the_parts(tmp_path: Path) -> None:
    """Three ranks with a third each wrote them, and may have died before anybody committed; two stages of a pipeline read them."""
    ranks, door = stopped(tmp_path, beside(cut(shard="full")), 3, 7)
    with ranks:
        until_written(tmp_path / "job" / "checkpoints", 3)
        for rank in range(3):
            ranks.kill(rank)
        door.open()
    told = run(tmp_path, "job", cut(stages=2, microbatches=4), 2, incarnation=2).reports
    assert [(restore.step, restore.source) for restore in told.restores] == [(5, "volume")]
