"""Methods that exchange parameters resume from their last sync point after a failure or a restart."""

from __future__ import annotations

import shutil
import signal
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Restore
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.scenarios.jobs import kill_ranks
from support.scenarios.local_sgd import (
    SLOW_RING,
    STEPS,
    WORLD,
    config,
    kill_rank_before_step_13,
    run,
    weights,
    with_pause,
)

pytestmark = pytest.mark.torch

METHODS: dict[str, dict[str, Any]] = {
    "modelAveraging": {"every_steps": 4},
    "diLoCo": {"every_steps": 4, "fragments": 2},
    "roundRobin": {"every_steps": 2},
    "asyncRing": {"max_staleness": 2, "global_sync_every_steps": 4},
    "gossip": {"global_sync_every_steps": 4},
}
"""Settings under which every method has a sync point after step 12."""


def make_job(method: str, *args: str, save: int = 100, **overrides: Any) -> RunConfig:
    """Return a deterministic job. Rounds of the ring complete only when they are waited for."""
    job = config(method, *args, save=save, **(METHODS[method] | overrides))
    return replace(job, entrypoint=SLOW_RING) if method == "asyncRing" else job


@pytest.mark.parametrize("method", ["modelAveraging", "asyncRing"])
def test_recovery_is_bit_exact(tmp_path: Path, method: str) -> None:
    job = make_job(method, "--optimizer=adamw")
    run(tmp_path, "undisturbed", job)
    with kill_rank_before_step_13(tmp_path, job) as ranks:
        ranks.restart(incarnation=2)
        assert ranks.wait_for_exit() == [0] * WORLD, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=12, source="memory")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "undisturbed", STEPS)


def test_checkpoint_does_not_depend_on_ranks_per_worker(tmp_path: Path) -> None:
    """The second start has one rank per worker, and must give each worker its own moments and progress."""
    job = make_job("diLoCo", "--optimizer=adamw", "--samples=48", save=12)
    with Ranks(tmp_path / "logs", job, 4, job_dir=tmp_path / "job", env={"LOCAL_WORLD_SIZE": "2"}) as ranks:
        assert ranks.wait_for_exit() == [0] * 4, ranks.output(0)
    expected = weights(tmp_path, "job")
    shutil.rmtree(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}")
    assert run(tmp_path, "job", job, world=2, incarnation=2).reports.restores[-1].step == 12
    assert (weights(tmp_path, "job") - expected).abs().max() < 1e-4


def test_single_worker_grows(tmp_path: Path) -> None:
    gate, job = StepGate(tmp_path, 13), with_pause(make_job("diLoCo", save=12), tmp_path, 13)
    options: dict[str, Any] = {"supervised": True, "snapshot_steps": 1, "env": {"LOCAL_WORLD_SIZE": "2"}}
    with Ranks(tmp_path / "logs", job, 2, job_dir=tmp_path / "job", **options) as ranks:
        gate.wait_for_rank()
        kill_ranks(ranks, gate, 1)
        assert "diLoCo averages between workers, but the job has only one" in ranks.output(0)
        ranks.restart(incarnation=2, world=4)
        assert ranks.wait_for_exit() == [0] * 4, ranks.output(0)
    assert ranks.reports.restores[-1].step == 12
    assert ranks.reports.progress.metrics["accuracy"] > 0.6


@pytest.mark.parametrize(("method", "world"), [("roundRobin", 2), ("diLoCo", 4)])
def test_training_continues_with_other_number_of_replicas(tmp_path: Path, method: str, world: int) -> None:
    with kill_rank_before_step_13(tmp_path, make_job(method)) as ranks:
        if world < WORLD:
            ranks.kill(2)
        ranks.restart(incarnation=2, world=world)
        assert ranks.wait_for_exit()[:world] == [0] * world, ranks.output(0)
    assert ranks.reports.restores[-1] == Restore(step=12, source="memory")
    assert ranks.reports.progress.metrics["accuracy"] > 0.6


@pytest.mark.parametrize("method", ["modelAveraging", "asyncRing", "gossip"])
def test_restore_from_checkpoint_is_bit_exact(tmp_path: Path, method: str) -> None:
    """The checkpoint holds each rank's moments, local parameters and sample counts."""
    job = make_job(method, save=4)
    run(tmp_path, "undisturbed", job)
    gate = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(job, tmp_path, 13), WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(1)
        ranks.wait_for_exit()
    assert run(tmp_path, "job", job, incarnation=2).reports.restores[0].step == 12
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "undisturbed", STEPS)


def test_checkpoint_loads_into_other_world_size(tmp_path: Path) -> None:
    """Three ranks stop at a sync point after SIGTERM in step 13. Two ranks continue, and then four."""
    # The ranks may agree only on the sync point after the next.
    steps = STEPS + 4
    job = replace(make_job("gossip"), args=(f"--steps={steps}",))
    gate = StepGate(tmp_path, 13)
    with Ranks(tmp_path / "logs", with_pause(job, tmp_path, 13), WORLD, job_dir=tmp_path / "job") as ranks:
        gate.wait_for_rank()
        ranks.kill(1, signal.SIGTERM)
        gate.open()
        assert ranks.wait_for_exit() == [143] * WORLD
    last_step = ranks.reports.checkpoints[-1].step
    assert 13 < last_step < steps
    for incarnation, world, end in ((2, 2, steps), (3, 4, steps + 8)):
        longer = replace(job, args=(f"--steps={end}",))
        reports = run(tmp_path, "job", longer, world=world, incarnation=incarnation).reports
        assert (reports.restores[0].step, reports.progress.step) == (last_step, end)
        assert reports.progress.metrics["accuracy"] > 0.6
        last_step = end


def test_checkpoint_of_other_method_is_rejected(tmp_path: Path) -> None:
    run(tmp_path, "job", config("allReduce"))
    with Ranks(tmp_path / "logs", make_job("diLoCo"), 2, job_dir=tmp_path / "job", incarnation=2) as ranks:
        assert 0 not in ranks.wait_for_exit()
        assert ranks.reports.all_failed_with("in diLoCo")


@pytest.mark.parametrize(
    ("method", "fields", "ahead"),
    [
        ("asyncRing", {"max_staleness": 4, "global_sync_every_steps": 16}, 4),
        ("parameterServer", {"max_staleness": 3}, 3),
        ("diLoCo", {"every_steps": 8}, 6),
    ],
)
def test_rank_does_not_wait_for_slow_one(tmp_path: Path, method: str, fields: dict[str, Any], ahead: int) -> None:
    """Rank 1 pauses in the second step after a sync point, and rank 0 gets as far ahead as the method allows."""
    slow, fast = StepGate(tmp_path, 17), StepGate(tmp_path, 17 + ahead)
    job = config(method, "--steps=32", f"--gate_dir={tmp_path}", f"--gate_steps=[{17 + ahead},17]", **fields)
    job = replace(job, entrypoint="support.tasks.local_sgd:build_with_gate_per_rank", args=job.args[1:])
    with Ranks(tmp_path / "logs", job, 2, job_dir=tmp_path / "job", supervised=True, snapshot_steps=1) as ranks:
        with slow, fast:
            pass
        assert ranks.wait_for_exit() == [0, 0], ranks.output(0)
