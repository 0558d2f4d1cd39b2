"""DP-SGD on replicas that train alone: each rank's noise covers its own samples, and a step that is run again is the same release."""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from safetensors.torch import load_file
from tests.integration.gloo.strategies.test_private import (
    BATCH,
    PLAIN,
    PRIVACY,
    SAMPLES,
    STEPS,
    TASK,
    book,
    opacus_says,
    plain,
    run,
    volume,
)

from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Privacy, StrategyConfig, Synchronization
from disttrain_runtime.recovery.rng import RngStream, reseed
from disttrain_runtime.strategies.privacy.accountant import Span, noise_key, poisson
from disttrain_runtime.strategies.privacy.noise import noisy
from disttrain_runtime.task import Task
from support.cases import more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

EVERY = 5
CONFIG = replace(
    TASK,
    strategy=StrategyConfig(
        privacy=PRIVACY, synchronization=Synchronization(method="modelAveraging", every_steps=EVERY)
    ),
)


def train_reference(
    span: Span, world: int, privacy: Privacy = PRIVACY, make: Callable[[], Task] = plain, together: int = 1
) -> dict[str, torch.Tensor]:
    """The formula, replica by replica and sample by sample. All weigh the same. `together`: places that have a replica's samples."""
    reseed(0, RngStream.BUILD, 0, 0)
    task = make()
    models = [copy.deepcopy(task.model) for _ in range(world)]
    optimizers = [task.optimizer(m.parameters()) for m in models]
    assert task.schedule is not None
    schedules = [task.schedule(o) for o in optimizers]
    for step in range(STEPS):
        drawn = poisson(b"s" * 32, span, step, SAMPLES)
        for rank, model in enumerate(models):
            parameters = list(model.parameters())
            sums = [torch.zeros_like(p) for p in parameters]
            for index in (i for i in drawn if i % (world * together) // together == rank):
                inputs, target = task.train_data[index]
                gradients = torch.autograd.grad(task.loss(model(inputs[None]), target[None]), parameters)
                norm = float(torch.sqrt(sum(g.square().sum() for g in gradients)))  # type: ignore[arg-type]
                for total, gradient in zip(sums, gradients, strict=True):
                    total += gradient * min(1.0, privacy.max_grad_norm / (norm + 1e-6))
            std = privacy.noise_multiplier * privacy.max_grad_norm
            for p, total in zip(parameters, noisy(sums, std, noise_key(b"s" * 32, span, step, rank)), strict=True):
                p.grad = total * world / BATCH
            optimizers[rank].step()
            schedules[rank].step()
        if (step + 1) % EVERY == 0 or step + 1 == STEPS:
            average([m.state_dict() for m in models])
            for moment in ("exp_avg", "exp_avg_sq"):
                average(
                    [{f"{i}": s[moment] for i, s in o.state_dict()["state"].items() if moment in s} for o in optimizers]
                )
    return dict(models[0].state_dict())


def average(several: list[dict[str, torch.Tensor]]) -> None:
    for name in several[0]:
        mean = torch.stack([one[name] for one in several]).mean(0)
        for one in several:
            one[name].copy_(mean)


@pytest.mark.parametrize("world", [2, *more(3)])
def test_each_rank_clips_and_covers_its_own_samples_and_epsilon_is_that_of_all_reduce(
    tmp_path: Path, world: int
) -> None:
    told = run(tmp_path, volume(tmp_path, "job"), CONFIG, world=world).reports
    (span,) = book(tmp_path / "job").spans
    assert (span.first, span.end) == (0, STEPS)
    found = load_file(tmp_path / "job" / "checkpoints" / f"step-{STEPS:08d}" / "model.safetensors")
    for name, value in train_reference(span, world).items():
        torch.testing.assert_close(found[name], value, rtol=2e-4, atol=2e-5)
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)
    assert told.progress.loss is None


@pytest.mark.more
def test_a_death_between_two_meetings_changes_neither_the_model_nor_what_is_spent(tmp_path: Path) -> None:
    """All go back to step 5, and steps 6 to 8 are the same releases again."""
    door = StepGate(tmp_path, 8)
    config = replace(CONFIG, args=(*PLAIN, f"--doors={tmp_path}", "--at=[8]"))
    with Ranks(tmp_path / "quiet-logs", config, 2, job_dir=volume(tmp_path, "quiet")) as quiet:
        door.arrive()
        door.open()
        assert quiet.ended() == [0, 0], quiet.output(0)
    with Ranks(tmp_path / "logs", config, 2, job_dir=volume(tmp_path, "job"), regroups=True) as ranks:
        door.arrive()
        ranks.kill(1)
        door.open()
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0, 0], ranks.output(0)
    assert ranks.reports.of(Restore)[-1] == Restore(step=5, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)
    assert book(tmp_path / "job").spans == book(tmp_path / "quiet").spans


@pytest.mark.more
def test_it_ends_at_the_last_meeting_that_the_target_pays_for(tmp_path: Path) -> None:
    """Eight steps would be within it, but replicas that are apart are no model."""
    target = (opacus_says(8) + opacus_says(9)) / 2
    strategy = replace(CONFIG.strategy, privacy=replace(PRIVACY, target_epsilon=target))
    told = run(tmp_path, volume(tmp_path, "job"), replace(CONFIG, strategy=strategy)).reports
    assert told.progress.step == EVERY
    assert told.progress.metrics["epsilon"] == pytest.approx(opacus_says(EVERY), rel=1e-9)
