"""Recovery of a sharded model when the group changes size or fails twice. test_matrix.py has the simple cases."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.env import CheckpointConfig, EvaluationConfig
from disttrain_contract.messages import RecoveryReport
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios import local_sgd
from support.scenarios.jobs import (
    JOB,
    SNAPSHOT_JOB,
    STEPS,
    assert_bitwise_equal,
    assert_state_close,
    assert_succeeds,
    kill_and_recover,
    kill_ranks,
    list_restores,
    load_state,
    open_for_good,
    run_job,
    start_paused,
    stop_ranks,
    with_gates,
    with_parallelism,
    with_pipeline,
)
from support.scenarios.sync_references import simulate_diloco
from support.tasks import parallel

pytestmark = pytest.mark.torch

FULL = with_parallelism(SNAPSHOT_JOB, shard="full")


RESIZED = with_pipeline(
    replace(JOB, evaluation=EvaluationConfig(), checkpoint=CheckpointConfig(), elastic=True),
    microbatches=2,
)
"""A pipeline without dropout, whose masks depend on the number of replicas. Rank 1 calls the loss twice in a step."""


def assert_ends_like_single_process(folder: Path, ranks: Ranks) -> None:
    expected = run_job(folder, "baseline", JOB, 1).reports.progress
    assert ranks.reports.progress.step == expected.step
    assert ranks.reports.progress.metrics["evalLoss"] == pytest.approx(expected.metrics["evalLoss"], rel=1e-4)


def test_pipeline_with_replicas_grows_and_shrinks_without_volume(tmp_path: Path) -> None:
    """Two replicas become three after four steps, and one after four more."""
    gate = StepGate(tmp_path, 4 * 2)
    config = with_gates(RESIZED, tmp_path, [4 * 2], 1)
    with Ranks(tmp_path / "logs", config, 4, supervised=True, snapshot_steps=4) as ranks:
        gate.wait_for_rank()
        ranks.kill(1)
        gate.open()
        ranks.restart(incarnation=2, world=6)
        gate.wait_for_rank()
        kill_ranks(ranks, gate, 2, 3, 4, 5)
        ranks.restart(incarnation=3, world=2)
        assert ranks.wait_for_exit()[:2] == [0, 0], ranks.output(0)
    assert list_restores(ranks) == [(0, "none"), (4, "memory"), (8, "memory")]
    assert_ends_like_single_process(tmp_path, ranks)


def test_stopped_pipeline_grows_from_snapshots(tmp_path: Path) -> None:
    """There is no volume, and no periodic snapshot is due."""
    gate = StepGate(tmp_path, 4 * 2)
    with Ranks(
        tmp_path / "logs", with_gates(RESIZED, tmp_path, [4 * 2], 1), 2, supervised=True, snapshot_steps=100
    ) as ranks:
        gate.wait_for_rank()
        last_step = stop_ranks(ranks, gate)
        ranks.restart(incarnation=2, world=4)
        assert_succeeds(ranks)
    assert 4 < last_step < STEPS
    assert list_restores(ranks) == [(0, "none"), (last_step, "memory")]
    assert_ends_like_single_process(tmp_path, ranks)


def test_renumbered_ranks_swap_shards(tmp_path: Path) -> None:
    """Ranks 1 and 2 become ranks 0 and 1, so each holds the stage that the other needs."""
    # Without dropout, whose masks depend on the number of replicas.
    config = with_pipeline(replace(SNAPSHOT_JOB, args=JOB.args))
    run_job(tmp_path, "baseline", config, 2)
    ranks, gate = start_paused(tmp_path, config, 4, 7 * 4, snapshot_steps=3)
    with ranks:
        kill_ranks(ranks, gate, 0)
        ranks.kill(3)
        ranks.restart(incarnation=2, members=(1, 2))
        assert ranks.wait_for_exit()[1:3] == [0, 0], ranks.output(1)
    assert list_restores(ranks)[1] == (6, "memory")
    assert_state_close(load_state(tmp_path, "job"), load_state(tmp_path, "baseline"))


def test_tensor_parallel_replica_leaves_and_rejoins(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, with_parallelism(SNAPSHOT_JOB, tensor=2), 4, 7, snapshot_steps=3)
    with ranks:
        kill_ranks(ranks, gate, 0, 1)
        ranks.restart(incarnation=2, members=(2, 3))
        ranks.wait_for(lambda _, body: getattr(body, "source", "") == "memory")
        ranks.restart(incarnation=3, members=(2, 3, 0, 1))
        assert_succeeds(ranks)
    assert [source for _, source in list_restores(ranks)] == ["none", "memory", "memory"]


def test_snapshots_of_another_layout_are_ignored(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, FULL, 3, 7, snapshot_steps=3)
    with ranks:
        kill_ranks(ranks, gate, 2)
        ranks.restart(incarnation=2, world=2)
        assert ranks.wait_for_exit()[:2] == [0, 0], ranks.output(0)
    assert list_restores(ranks) == [(0, "none"), (5, "volume")]


def test_second_failure_before_new_snapshots(tmp_path: Path) -> None:
    """The replacement dies right after it has received its shard, of which its buddy still has the copy."""
    run_job(tmp_path, "baseline", FULL, 3)
    # The trials share the number of the first call with the first step, so the ranks wait in the second step.
    gate = StepGate(tmp_path, 7)
    ranks, early_step = start_paused(tmp_path, FULL, 3, 0, 7, snapshot_steps=3)
    with ranks:
        early_step.open()
        gate.wait_for_rank()
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2)
        early_step.wait_for_rank()
        ranks.kill(1)
        open_for_good(early_step)
        ranks.restart(incarnation=3)
        assert_succeeds(ranks)
    assert list_restores(ranks) == [(0, "none"), (6, "memory"), (6, "memory")]
    assert_bitwise_equal(tmp_path)


def test_failed_diloco_replica_keeps_its_progress(tmp_path: Path) -> None:
    """One fragment is synchronized after step 12, and the other was after step 10."""
    config = local_sgd.config("diLoCo", "--optimizer=sgd", every_steps=4, fragments=2)
    ranks, gate = start_paused(tmp_path, with_parallelism(config, tensor=2), 4, 12, snapshot_steps=1)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks) == [(0, "none"), (12, "memory")]
    expected = simulate_diloco(2, 4, 2, 0.7, 0.9, optimizer="sgd")
    torch.testing.assert_close(local_sgd.weights(tmp_path, "job"), expected, rtol=1e-4, atol=2e-5)


class Annealed(torch.nn.Module):
    """Scales its input by a factor that follows a plain attribute."""

    def __init__(self):
        super().__init__()
        self.passes = 0

    def forward(self, x):
        self.passes += self.training
        return x * (1 + 1 / (1 + self.passes))


class CountingSGD(torch.optim.SGD):
    """Lowers its rate with a counter that its state dict lacks."""

    count = 0

    def step(self):
        self.count += 1
        self.param_groups[0]["lr"] = 0.1 / self.count
        super().step()


def build_with_attributes(**arguments):
    task = parallel.build(**arguments)
    task.model.insert(2, Annealed())
    return replace(task, optimizer=CountingSGD, schedule=None)


@pytest.mark.parametrize(
    ("config", "call", "source"),
    [
        (with_pipeline(replace(SNAPSHOT_JOB, recovers_from_memory=False)), 8 * 4, "volume"),
        (with_parallelism(SNAPSHOT_JOB, shard="full"), 8, "memory"),
        (with_parallelism(SNAPSHOT_JOB, tensor=2), 8, "memory"),
    ],
)
def test_attributes_are_restored_and_confirmed(tmp_path, config, call, source):
    config = replace(config, entrypoint=f"{__name__}:build_with_attributes", snapshot_every_steps=5)
    ranks, gate = start_paused(tmp_path, config, 2, call, snapshot_steps=5)
    kill_and_recover(ranks, gate, 0)
    assert list_restores(ranks)[1] == (5, source)
    report = ranks.reports.of(RecoveryReport)[-1]
    assert report.repeated_steps >= 2, report
    assert not (report.not_restored or report.unchecked or report.difference or report.doubt), report
    run_job(tmp_path, "baseline", config, 2)
    assert_bitwise_equal(tmp_path)
