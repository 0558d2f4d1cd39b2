"""Workers that hide, each of several ranks with one model: what whole models on single ranks come to, with noise on every part."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from tests.integration.gloo.strategies.test_private_averaging import (
    MEETINGS,
    PRIVACY,
    book,
    config,
    opacus_says,
    volume,
)
from tests.integration.gloo.strategies.test_private_parts import TWO

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Parallelism
from disttrain_runtime.checkpoint.restore import assemble
from support.cases import more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests, checkpoint_files
from support.scenarios.local_sgd import STEPS, with_pause

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CUTS = {
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2, microbatches=2),
    "shard": Parallelism(shard="hybrid"),
}
SILENT = replace(PRIVACY, noise_multiplier=1e-6)
"""Noise that no tolerance sees."""


def cut(name: str, config: RunConfig) -> RunConfig:
    return replace(config, strategy=replace(config.strategy, parallelism=CUTS[name]))


def model(folder: Path, name: str) -> dict[str, torch.Tensor]:
    """Put together, whoever saved which part."""
    at = folder / name / "checkpoints" / f"step-{STEPS:08d}"
    held: dict[str, torch.Tensor] = assemble(
        (f, (at / f).read_bytes()) for f in checkpoint_files(folder / name, STEPS)
    )["model"]
    return held


def run(folder: Path, name: str, config: RunConfig, world: int) -> Ranks:
    with Ranks(
        folder / f"{name}-logs", config, world, job_dir=volume(folder, name), env=TWO if world > 2 else {}
    ) as ranks:
        assert ranks.ended() == [0] * world, "\n".join(ranks.output(r) for r in range(world))
        return ranks


@pytest.mark.parametrize(("name", "method"), [("tensor", "diLoCo"), *more(("pipeline", "modelAveraging"))])
def test_two_workers_of_two_ranks_train_what_two_ranks_train(tmp_path: Path, name: str, method: str) -> None:
    """What each has changed is clipped by the norm of the whole model, and each has its half of the data to itself."""
    silent = config(method, "--optimizer=sgd", privacy=SILENT)
    run(tmp_path, "whole", silent, 2)
    told = run(tmp_path, "job", cut(name, silent), 4).reports
    (span,) = book(tmp_path / "job").spans
    assert (span.unit, span.world_size, span.first, span.end) == ("worker", 2, 0, len(MEETINGS))
    found, expected = model(tmp_path, "job"), model(tmp_path, "whole")
    for weight, value in expected.items():
        torch.testing.assert_close(found[weight], value, rtol=1e-4, atol=1e-5, msg=lambda m, w=weight: f"{w}: {m}")
    assert told.progress.loss is None


@pytest.mark.more
def test_a_worker_of_a_cut_model_dies_and_the_exchange_is_the_same_release(tmp_path: Path) -> None:
    """All go back to the last meeting, after step 12. In `hybrid` each rank has its own part of the data."""
    door = StepGate(tmp_path, 13)
    chosen = with_pause(cut("shard", config("modelAveraging")), tmp_path, 13)
    with Ranks(tmp_path / "quiet-logs", chosen, 4, job_dir=volume(tmp_path, "quiet"), env=TWO) as quiet:
        door.arrive()
        door.open()
        assert quiet.ended() == [0] * 4, quiet.output(0)
    with Ranks(tmp_path / "logs", chosen, 4, job_dir=volume(tmp_path, "job"), regroups=True, env=TWO) as ranks:
        door.arrive()
        ranks.kill(2)
        door.open()
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 4, ranks.output(0)
    assert ranks.reports.of(Restore)[-1] == Restore(step=12, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)
    assert book(tmp_path / "job").spans == book(tmp_path / "quiet").spans
    assert ranks.reports.progress.metrics["epsilon"] == pytest.approx(opacus_says(len(MEETINGS)), rel=1e-9)
