"""Tests rank deaths during a recovery, and a recovery from the parts that several pods have left."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import strategy_from_json
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.jobs import assert_succeeds, kill_ranks, list_restores, start_paused, with_args, with_gates
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed
from support.tasks.interrupted import SEND_GATE

pytestmark = pytest.mark.torch


def make_config(gate_dir: Path, *args: str) -> RunConfig:
    """Return a configuration that saves every 8 steps."""
    checkpoint = CheckpointConfig(every_steps=8, asynchronous=False)
    return replace(
        TASK,
        entrypoint="support.tasks.interrupted:build",
        args=(f"--gate_dir={gate_dir}", *args),
        checkpoint=checkpoint,
    )


@contextmanager
def pause_in_transfer(folder: Path, world: int) -> Iterator[tuple[Ranks, StepGate]]:
    """Kill rank 1 in step 13, and pause rank 0 after it has sent part of 7 MB of state to the replacement."""
    dying, sending = StepGate(folder, 13), StepGate(folder, SEND_GATE)
    config = make_config(folder, "--width=40000", "--src_rank=0", "--rank=1", "--trigger_step=13")
    with Ranks(folder / "logs", config, world, job_dir=folder / "job", supervised=True, snapshot_steps=1) as ranks:
        dying.wait_for_rank()
        ranks.kill(1)
        dying.open()
        dying.remove()
        ranks.restart(incarnation=2)
        sending.wait_for_rank()
        sending.remove()
        yield ranks, sending


def train_large_model_undisturbed(folder: Path) -> dict[str, str]:
    return run_undisturbed(folder, make_config(folder, "--width=40000"))


def test_another_rank_sends_state_when_source_dies(tmp_path: Path) -> None:
    """Rank 1 discards its partial state, and rank 2 still has all of it."""
    with pause_in_transfer(tmp_path, WORLD) as (ranks, _):
        ranks.kill(0)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(1)
    assert ranks.reports.restores[1:] == [Restore(step=13, source="memory")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


def test_checkpoint_is_used_when_only_source_dies(tmp_path: Path) -> None:
    """A partial state is useless, so the group loads a checkpoint."""
    with pause_in_transfer(tmp_path, 2) as (ranks, _):
        ranks.kill(0)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0, 0], ranks.output(1)
    assert list_restores(ranks)[1:] == [(8, "volume")]
    assert [c.step for c in ranks.reports.checkpoints] == [8, 16, 24]


def test_transfer_is_repeated_when_destination_dies(tmp_path: Path) -> None:
    with pause_in_transfer(tmp_path, WORLD) as (ranks, gate):
        ranks.kill(1)
        gate.open()  # The send races with the death, so gloo may lose it (design record 0018).
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=13, source="memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


def test_second_failure_before_a_new_step_changes_no_bit(tmp_path: Path) -> None:
    config = with_args(TASK, "--width=40000", "--norm=false")
    first, later = StepGate(tmp_path, 0), StepGate(tmp_path, 13)
    waiting = with_gates(config, tmp_path, [0, 13], rank=2)
    with Ranks(tmp_path / "logs", waiting, WORLD, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        with first:
            pass
        for incarnation, gate in enumerate([later, first], start=2):
            with gate:
                ranks.kill(1)
            gate.remove()
            ranks.restart(incarnation=incarnation)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(2)
    assert list_restores(ranks)[1:] == [(13, "memory")] * 2
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


@pytest.mark.parametrize("shard", ["full", "none"])
def test_ranks_complete_the_snapshot_of_pods_that_have_exited(tmp_path: Path, shard: str) -> None:
    """Pod 0 stores its parts, and pods 1 and 2 are lost. Only the memory of pod 3 has the state of rank 1."""
    config = replace(with_args(TASK, "--norm=false"), strategy=strategy_from_json({"parallelism": {"shard": shard}}))
    ranks, gate = start_paused(
        tmp_path, config, 4, 12 if shard == "full" else 13, snapshot_steps=1
    )  # Shards have no warm-up.
    with ranks:
        assert ranks.store_snapshot(0, tmp_path / "job")
        kill_ranks(ranks, gate, 0, 1, 2)
        ranks.restart(incarnation=2)
        assert_succeeds(ranks)
    assert list_restores(ranks)[1:] == [(13, "volume")]
    with Ranks(tmp_path / "reference-logs", config, 4, job_dir=tmp_path / "reference") as reference:
        assert_succeeds(reference)
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "reference", STEPS)
