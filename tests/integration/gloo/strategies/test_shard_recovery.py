"""Recovery of a sharded model when the group changes size or fails twice. test_matrix.py has the simple cases."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

import torch

from disttrain_contract.messages import GroupAborted
from disttrain_contract.strategy import Parallelism, StrategyConfig, Synchronization
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks, StepGate
from support.scenarios import local_sgd
from support.scenarios.jobs import (
    BUDDY_JOB,
    JOB,
    assert_bitwise_equal,
    assert_state_close,
    assert_succeeds,
    kill_and_recover,
    kill_ranks,
    list_restores,
    load_state,
    run_job,
    start_paused,
    wait_for_abort,
    with_parallelism,
    with_pipeline,
)
from support.scenarios.parallel import ABORTED_STEP, abort_before_update, is_buddy_copy_due_with_mixed_settings
from support.scenarios.sync_references import simulate_diloco

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

FULL = with_parallelism(BUDDY_JOB, shard="full")


@pytest.mark.more
@pytest.mark.parametrize(("elastic", "aborted_steps", "restored_step"), [(False, [7, 8], 6), (True, [7, 7], 7)])
def test_single_pipeline_updates_in_lockstep_only_if_elastic(
    tmp_path: Path, elastic: bool, aborted_steps: list[int], restored_step: int
) -> None:
    """Stages that are one step apart roll back to the buddy copies, which are made at exactly the configured steps."""
    # Clipping would synchronize the stages.
    strategy = StrategyConfig(parallelism=Parallelism(stages=2, microbatches=4))
    config = replace(
        BUDDY_JOB, entrypoint="support.tasks.interrupted:build_pipeline", args=(), strategy=strategy, elastic=elastic
    )
    run_job(tmp_path, "baseline", config, 2)
    config = replace(config, args=("--trigger_step=7",))
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job", supervised=True) as ranks:
        wait_for_abort(ranks, 0, 1)
        assert [ranks.reports.of(GroupAborted, rank)[0].failure.step for rank in (0, 1)] == aborted_steps
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)
    assert [step for step, _ in list_restores(ranks)] == [0, restored_step]
    assert_bitwise_equal(tmp_path)


@pytest.mark.more
def test_removing_a_replica_loses_no_step(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, with_pipeline(BUDDY_JOB), 4, 7 * 4)
    with ranks:
        kill_ranks(ranks, gate, 2, 3)
        ranks.restart(incarnation=2, world=2)
        assert ranks.wait_for_exit()[:2] == [0, 0], ranks.output(0)
    assert list_restores(ranks) == [(0, "none"), (8, "survivor")]


@pytest.mark.more
def test_renumbered_ranks_swap_shards(tmp_path: Path) -> None:
    """Ranks 1 and 2 become ranks 0 and 1, so each holds the stage that the other needs."""
    # Without dropout, whose masks depend on the number of replicas.
    config = with_pipeline(replace(BUDDY_JOB, args=JOB.args))
    run_job(tmp_path, "baseline", config, 2)
    ranks, gate = start_paused(tmp_path, config, 4, 7 * 4)
    with ranks:
        kill_ranks(ranks, gate, 0)
        ranks.restart(incarnation=2, members=(1, 2))
        ranks.kill(3)
        assert ranks.wait_for_exit()[1:3] == [0, 0], ranks.output(1)
    assert list_restores(ranks)[1] == (8, "survivor")
    assert_state_close(load_state(tmp_path, "job"), load_state(tmp_path, "baseline"))


@pytest.mark.more
def test_tensor_parallel_replica_leaves_and_rejoins(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, with_parallelism(BUDDY_JOB, tensor=2), 4, 7)
    with ranks:
        kill_ranks(ranks, gate, 0, 1)
        ranks.restart(incarnation=2, members=(2, 3))
        ranks.wait_for(lambda _, body: getattr(body, "source", "") == "survivor")
        ranks.restart(incarnation=3, members=(2, 3, 0, 1))
        assert_succeeds(ranks)
    assert [source for _, source in list_restores(ranks)] == ["none", "survivor", "survivor"]


@pytest.mark.more
def test_buddy_copies_of_another_layout_are_ignored(tmp_path: Path) -> None:
    ranks, gate = start_paused(tmp_path, FULL, 3, 7)
    with ranks:
        kill_ranks(ranks, gate, 2)
        ranks.restart(incarnation=2, world=2)
        assert ranks.wait_for_exit()[:2] == [0, 0], ranks.output(0)
    assert list_restores(ranks) == [(0, "none"), (5, "volume")]


@pytest.mark.more
def test_second_failure_before_new_buddy_copies(tmp_path: Path) -> None:
    """The replacement dies right after it has received its shard, of which its buddy still has the copy."""
    run_job(tmp_path, "baseline", FULL, 3)
    second_gate = StepGate(tmp_path, 8)
    ranks, gate = start_paused(tmp_path, FULL, 3, 7, 8)
    with ranks:
        kill_ranks(ranks, gate, 1)
        ranks.restart(incarnation=2)
        ranks.wait_for(lambda _, body: getattr(body, "source", "") == "buddy")
        with second_gate:  # Rank 2 is in its first step since the recovery.
            ranks.kill(1)
        ranks.restart(incarnation=3)
        assert_succeeds(ranks)
    assert list_restores(ranks)[0:2] == [(0, "none"), (6, "buddy")]
    assert {source for _, source in list_restores(ranks)[1:]} <= {"buddy", "survivor"}
    assert_bitwise_equal(tmp_path)


@pytest.mark.more
def test_only_the_failed_diloco_replica_resets_to_global_parameters(tmp_path: Path) -> None:
    """One fragment is synchronized after step 12, and the other was after step 10."""
    config = local_sgd.config("diLoCo", "--optimizer=sgd", every_steps=4, fragments=2)
    ranks, gate = start_paused(tmp_path, with_parallelism(config, tensor=2), 4, 12)
    kill_and_recover(ranks, gate, 1)
    assert list_restores(ranks) == [(0, "none"), (12, "survivor")]
    expected = simulate_diloco(2, 4, 2, 0.7, 0.9, died=12, victim=0, optimizer="sgd")
    torch.testing.assert_close(local_sgd.weights(tmp_path, "job"), expected, rtol=1e-4, atol=2e-5)


MODEL_AVERAGING = Synchronization(method="modelAveraging", every_steps=3)


@pytest.mark.more
@pytest.mark.parametrize(
    ("victims", "synchronization", "last_sync_step"),
    [
        *((victims, Synchronization(), ABORTED_STEP) for victims in ((0, 1), (2,), (0,), (1,))),
        *((victims, MODEL_AVERAGING, 3) for victims in ((0, 1), (2,))),
    ],
    ids=lambda value: getattr(value, "method", str(value)),
)
def test_aborted_rank_completes_update_that_peers_applied(
    victims: tuple[int, ...], synchronization: Synchronization, last_sync_step: int
) -> None:
    """A peer can update only after all ranks have their data, so an aborted rank can apply the update locally."""
    for restore, weights, baseline in run_on_ranks(4, abort_before_update, victims, synchronization, last_sync_step):
        assert restore == (ABORTED_STEP + 1, "survivor")
        assert weights == baseline


def test_mixed_buddy_settings_disable_copies() -> None:
    """This happens if `buddyEverySteps` is set to 0 between the creation of two pods."""
    assert run_on_ranks(2, is_buddy_copy_due_with_mixed_settings) == [False, False]
