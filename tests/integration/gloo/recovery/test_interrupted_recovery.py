"""Tests rank deaths during a state transfer, and while some ranks are one step ahead of others."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import CheckpointConfig, RunConfig
from disttrain_contract.messages import GroupAborted, Restore
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.jobs import list_restores, with_args, with_gates
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed
from support.tasks.interrupted import SEND_GATE

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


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
    with Ranks(folder / "logs", config, world, job_dir=folder / "job", supervised=True) as ranks:
        dying.wait_for_rank()
        ranks.kill(1)
        dying.open()
        dying.remove()
        ranks.wait_for_abort(*({0, 2} & set(range(world))))
        ranks.reports.messages.clear()
        ranks.restart(incarnation=2)
        sending.wait_for_rank()
        sending.remove()
        yield ranks, sending


def train_large_model_undisturbed(folder: Path) -> dict[str, str]:
    return run_undisturbed(folder, make_config(folder, "--width=40000"))


@pytest.mark.more
def test_another_rank_sends_state_when_source_dies(tmp_path: Path) -> None:
    """Rank 1 discards its partial state, and rank 2 still has all of it."""
    with pause_in_transfer(tmp_path, WORLD) as (ranks, _):
        ranks.kill(0)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(1)
    assert ranks.reports.restores == [Restore(step=13, source="survivor")]
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


@pytest.mark.more
def test_checkpoint_is_used_when_only_source_dies(tmp_path: Path) -> None:
    """A partial state is useless, so the group loads a checkpoint."""
    with pause_in_transfer(tmp_path, 2) as (ranks, _):
        ranks.kill(0)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0, 0], ranks.output(1)
    assert [(r.step, r.source) for r in ranks.reports.restores] == [(8, "volume")]
    assert [c.step for c in ranks.reports.checkpoints] == [16, 24]


@pytest.mark.more
def test_transfer_is_repeated_when_destination_dies(tmp_path: Path) -> None:
    with pause_in_transfer(tmp_path, WORLD) as (ranks, gate):
        ranks.kill(1)
        gate.open()  # The send races with the death, so gloo may lose it (design record 0018).
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=13, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


@pytest.mark.more
def test_aborted_backward_pass_changes_no_bit(tmp_path: Path) -> None:
    """This happens twice, the second time in the first step after the restart, when no rank has a new sync point."""
    config = with_args(TASK, "--width=40000", "--norm=false")
    first, later = StepGate(tmp_path, 0), StepGate(tmp_path, 13)
    waiting = with_gates(config, tmp_path, [0, 13], rank=2)
    with Ranks(tmp_path / "logs", waiting, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        with first:
            pass
        for incarnation, gate in enumerate([later, first], start=2):
            with gate:
                ranks.kill(1)
                ranks.announce_incarnation(incarnation)
                time.sleep(1)  # This gives the control thread of rank 2 time to abort.
            if gate is first:
                gate.remove()
            ranks.restart(incarnation=incarnation)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(2)
    assert "aborted during a backward pass" in ranks.reports.of(GroupAborted, 2)[0].failure.message
    assert list_restores(ranks)[1:] == [(13, "survivor")] * 2
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


@pytest.mark.more
@pytest.mark.parametrize(("ahead", "behind", "dead"), [(0, 1, 2), (1, 0, 2), (2, 0, 0)])
def test_rank_that_is_one_step_behind_catches_up(tmp_path: Path, ahead: int, behind: int, dead: int) -> None:
    """A rank dies when one has applied its update and another has not. All then resume at step 14.

    This also holds if rank 0, which saves, is the one that is behind, and if it is the one that dies.
    """
    gates = StepGate(tmp_path, 13), StepGate(tmp_path, 14)
    config = make_config(tmp_path, f"--ahead={ahead}", f"--behind={behind}", f"--dead={dead}", "--trigger_step=13")
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        for gate in gates:
            gate.wait_for_rank()
        ranks.kill(dead)
        for gate in gates:
            gate.open()
        ranks.wait_for_abort(*({0, 1, 2} - {dead}))
        steps = {
            rank: aborted.failure.step for rank in range(WORLD) for aborted in ranks.reports.of(GroupAborted, rank)
        }
        assert steps[ahead] == 14 and (behind == dead or steps[behind] == 13)
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(behind)
    assert ranks.reports.restores[-1] == Restore(step=14, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, make_config(tmp_path))
