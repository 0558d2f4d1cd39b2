"""Tests that a process without the job's secret is sent no state, although it can join the rendezvous."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import JOB_SECRET
from disttrain_contract.messages import Failure, Restore
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.recovery import STEPS, TASK, WORLD, run_undisturbed

pytestmark = pytest.mark.torch


@pytest.mark.parametrize("victim", [1, 0])
def test_replacement_with_wrong_secret_gets_no_state(tmp_path: Path, victim: int) -> None:
    """As rank 0, the stranger also hosts the store."""
    config, gate = replace(TASK, args=(*TASK.args, "--norm=false")), StepGate(tmp_path, 13)
    paused = replace(config, args=(*config.args, f"--gate_dir={tmp_path}", "--trigger_steps=[13]", f"--rank={victim}"))
    peers, secret = set(range(WORLD)) - {victim}, {JOB_SECRET: "secret"}
    with Ranks(
        tmp_path / "logs", paused, WORLD, job_dir=tmp_path / "job", supervised=True, env=secret, snapshot_steps=1
    ) as ranks:
        gate.wait_for_rank()
        ranks.kill(victim)
        ranks.wait_for_failure(*peers)
        restores = ranks.reports.restores

        start = ranks._start
        ranks._start = lambda rank, env: start(rank, env | {JOB_SECRET: "guess" if rank == victim else "secret"})
        ranks.restart(incarnation=2)
        refusals = {}
        while len(refusals) < WORLD:
            failure = ranks.wait_for(lambda _, body: isinstance(body, Failure))
            refusals[failure.rank] = failure
        # A peer that is slower may see only that the other one has left.
        assert any(f"rank {victim} does not have the job's secret" in refusals[rank].message for rank in peers)
        assert refusals[victim].step is None and ranks.reports.restores == restores
        assert not any(Path(path).stat().st_blocks for path in ranks._memory[victim].get_paths(1).split(":"))

        ranks.kill(victim)
        ranks._start = start
        ranks.restart(incarnation=3)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=13, source="memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == run_undisturbed(tmp_path, config)
