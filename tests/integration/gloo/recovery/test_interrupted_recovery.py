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
from support.cases import more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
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
def pause_in_transfer(folder: Path, world: int) -> Iterator[tuple[Ranks, StepGate, StepGate]]:
    """Kill rank 1 in step 13, and pause rank 0 after it has sent part of 7 MB of state to the replacement."""
    dying, sending = StepGate(folder, 13), StepGate(folder, SEND_GATE)
    config = make_config(folder, "--width=40000", "--src_rank=0", "--rank=1", "--trigger_step=13")
    with Ranks(folder / "logs", config, world, job_dir=folder / "job", supervised=True) as ranks:
        dying.wait_for_rank()
        ranks.kill(1)
        dying.open()
        ranks.wait_for_abort(*({0, 2} & set(range(world))))
        ranks.reports.messages.clear()
        ranks.restart(incarnation=2)
        sending.wait_for_rank()
        yield ranks, sending, dying


def train_large_model_undisturbed(folder: Path) -> dict[str, str]:
    return run_undisturbed(folder, make_config(folder, "--width=40000"))


@pytest.mark.more
def test_another_rank_sends_state_when_source_dies(tmp_path: Path) -> None:
    """Rank 1 discards its partial state, and rank 2 still has all of it."""
    with pause_in_transfer(tmp_path, WORLD) as (ranks, _, _):
        ranks.kill(0)
        ranks.wait_for_abort(1, 2)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(1)
    assert ranks.reports.restores == [Restore(step=13, source="survivor", is_restarted=True)]
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


@pytest.mark.more
def test_checkpoint_is_used_when_only_source_dies(tmp_path: Path) -> None:
    """A partial state is useless, so the group loads a checkpoint."""
    with pause_in_transfer(tmp_path, 2) as (ranks, _, gate):
        ranks.kill(0)
        ranks.wait_for_abort(1)
        ranks.restart(incarnation=3)
        gate.wait_for_rank()  # The replacement counts its own steps.
        gate.open()
        assert ranks.wait_for_exit() == [0, 0], ranks.output(1)
    assert [(r.step, r.source) for r in ranks.reports.restores] == [(8, "volume")]
    assert [c.step for c in ranks.reports.checkpoints] == [16, 24]


@pytest.mark.more
def test_transfer_is_repeated_when_destination_dies(tmp_path: Path) -> None:
    with pause_in_transfer(tmp_path, WORLD) as (ranks, gate, _):
        ranks.kill(1)
        gate.open()  # The send races with the death, so gloo may lose it (design record 0018).
        ranks.announce_incarnation(3, 0, 2)
        ranks.wait_for_abort(0, 2)
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=13, source="survivor", is_restarted=True)
    assert checkpoint_digests(tmp_path / "job", STEPS) == train_large_model_undisturbed(tmp_path)


@pytest.mark.more
def test_aborted_backward_pass_changes_no_bit(tmp_path: Path) -> None:
    """This happens twice, the second time in a group's first step, where DDP records the gradient order."""
    config = replace(TASK, args=(*TASK.args, "--width=40000"))
    gates = StepGate(tmp_path, 13), StepGate(tmp_path, 14)
    waiting = replace(config, args=(*config.args, f"--gate_dir={tmp_path}", "--trigger_steps=[13, 14]", "--rank=2"))
    with Ranks(tmp_path / "logs", waiting, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        for incarnation, gate in enumerate(gates, start=2):
            with gate:
                ranks.reports.messages.clear()
                ranks.kill(1)
                # Rank 0 may be waiting only for rank 2, and then learns of the failure only from its agent.
                ranks.announce_incarnation(incarnation, 0)
                ranks.wait_for_abort(0)
                ranks.restart(incarnation=incarnation)
                time.sleep(1)  # This gives its control thread time to abort.
            ranks.wait_for_abort(2)
            assert "aborted during a backward pass" in ranks.reports.of(GroupAborted, 2)[0].failure.message
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(2)
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)


@pytest.mark.more
@pytest.mark.parametrize(("ahead", "behind"), [(0, 1), *more((1, 0))])
def test_rank_that_is_one_step_behind_catches_up(tmp_path: Path, ahead: int, behind: int) -> None:
    """Rank 2 dies after only one of the others has applied its update. All then resume at step 14.

    This also holds if rank 0, which saves, is the one that is behind.
    """
    gates = StepGate(tmp_path, 13), StepGate(tmp_path, 14)
    config = make_config(tmp_path, f"--ahead={ahead}", f"--behind={behind}", "--dead=2", "--trigger_step=13")
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        for gate in gates:
            gate.wait_for_rank()
        ranks.kill(2)
        for gate in gates:
            gate.open()
        ranks.wait_for_abort(0, 1)
        steps = {rank: aborted.failure.step for rank in (0, 1) for aborted in ranks.reports.of(GroupAborted, rank)}
        assert steps == {ahead: 14, behind: 13}
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(behind)
    assert ranks.reports.restores[-1] == Restore(step=14, source="survivor", is_restarted=True)
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, make_config(tmp_path))


@pytest.mark.more
@pytest.mark.parametrize("dead", [0, *more(1)])
def test_death_before_update_keeps_survivors_step(tmp_path: Path, dead: int) -> None:
    gate = StepGate(tmp_path, 13)
    config = make_config(tmp_path, f"--behind={dead}", "--trigger_step=13")
    with Ranks(tmp_path / "logs", config, WORLD, job_dir=tmp_path / "job", supervised=True) as ranks:
        gate.wait_for_rank()
        ranks.kill(dead)
        ranks.wait_for_abort(*({0, 1, 2} - {dead}))
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(2)
    assert ranks.reports.restores[-1] == Restore(step=14, source="survivor", is_restarted=True)
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, make_config(tmp_path))
