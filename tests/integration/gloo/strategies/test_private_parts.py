"""DP-SGD where no rank has the whole model: the same clipped sum as one process makes, and noise on every value, once."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from tests.integration.gloo.strategies.test_pipeline import state
from tests.integration.gloo.strategies.test_private import (
    PRIVACY,
    STEPS,
    TASK,
    book,
    opacus_says,
    run,
    train_reference,
    volume,
)
from torch import nn

from disttrain_contract.env import RunConfig
from disttrain_contract.messages import Restore
from disttrain_contract.strategy import Parallelism, Privacy, StrategyConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.rendezvous import single_rank_group
from disttrain_runtime.errors import PeerGoneError, TaskError
from disttrain_runtime.strategies import make_strategy
from disttrain_runtime.strategies.privacy.ghost_clipping import require_measurable
from disttrain_runtime.strategies.privacy.private_parts import PrivateParts
from disttrain_runtime.task import Task
from support.cases import chosen, more
from support.harness.gloo_ranks import Ranks, StepGate, checkpoint_digests
from support.tasks import parallel as split_tasks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CUTS = {
    "tensor": (2, Parallelism(tensor=2)),
    "shard": (3, Parallelism(shard="full")),
    "hybrid": (4, Parallelism(shard="hybrid")),
    "pipeline": (2, Parallelism(stages=2, microbatches=2)),
    "shard and tensor": (4, Parallelism(shard="full", tensor=2)),
    "pipeline and data": (4, Parallelism(stages=2, microbatches=3, schedule="gpipe")),
    "pipeline and tensor": (4, Parallelism(stages=2, microbatches=2, tensor=2)),
    "pipeline and shard": (4, Parallelism(stages=2, microbatches=2, shard="full")),
}
SMALL = {"steps": STEPS, "samples": 60, "batch_size": 10, "sgd": 0.5}
PARTS = replace(
    TASK,
    entrypoint="support.tasks.parallel:build",
    args=(f"--steps={STEPS}", "--samples=60", "--batch-size=10", "--sgd=0.5", "--planned=true"),
)
SILENT = replace(PRIVACY, noise_multiplier=1e-6)
"""Noise that no tolerance sees."""
TWO = {"LOCAL_WORLD_SIZE": "2"}


def cut(name: str, privacy: Privacy, config: RunConfig = PARTS) -> RunConfig:
    return replace(config, strategy=StrategyConfig(privacy=privacy, parallelism=CUTS[name][1]))


def trained(folder: Path, job_dir: Path, config: RunConfig, world: int) -> Ranks:
    env = TWO if config.strategy.parallelism.shard == "hybrid" else {}
    with Ranks(folder / f"logs-{job_dir.name}", config, world, job_dir=job_dir, env=env) as ranks:
        assert ranks.ended() == [0] * world, "\n".join(ranks.output(r) for r in range(world))
        return ranks


@pytest.mark.more
@pytest.mark.parametrize("entrypoint", ["build", "build_sequences"])
@pytest.mark.parametrize(
    "name",
    [
        "tensor",
        "shard",
        "pipeline",
        *more("hybrid", "shard and tensor", "pipeline and data", "pipeline and tensor", "pipeline and shard"),
    ],
)
def test_any_cut_trains_what_the_formula_says_sample_by_sample(tmp_path: Path, name: str, entrypoint: str) -> None:
    """Batches are drawn by chance: of any size, so that replicas may go without. Most samples are clipped."""
    world, _ = CUTS[name]
    config = replace(cut(name, SILENT), entrypoint=f"support.tasks.parallel:{entrypoint}")
    told = trained(tmp_path, volume(tmp_path, "job"), config, world).reports
    (span,) = book(tmp_path / "job").spans
    found, make = state(tmp_path, "job"), partial(getattr(split_tasks, entrypoint), **SMALL)
    for weight, value in train_reference(b"s" * 32, span, SILENT, make).items():
        torch.testing.assert_close(
            found[f"model:{weight}"], value, rtol=1e-4, atol=2e-5, msg=lambda m, w=weight: f"{w}: {m}"
        )
    assert told.progress.loss is None, "the loss on training data is not covered by epsilon, so nobody is told"


BESIDE = {
    "sequence": (2, Parallelism(tensor=2, sequence=True)),
    "zero bubble": (2, Parallelism(stages=2, microbatches=2, schedule="zeroBubble")),
    "shard and sequence": (4, Parallelism(shard="full", tensor=2, sequence=True)),
    "pipeline and sequence": (4, Parallelism(stages=2, microbatches=2, tensor=2, sequence=True)),
    "pipeline and hybrid": (4, Parallelism(stages=2, microbatches=2, shard="hybrid")),
    "shard": CUTS["shard"],
}


@pytest.mark.more
@pytest.mark.parametrize("recomputed", [True, *more(False)])
@pytest.mark.parametrize("name", chosen(BESIDE, "sequence", "zero bubble"))
def test_each_layer_is_heard_once_and_whole_however_it_is_computed(tmp_path: Path, name: str, recomputed: bool) -> None:
    """Places of a sequence on several ranks, a backward pass in halves, blocks that are computed again. The whole gradient is clipped, too."""
    world, parallelism = BESIDE[name]
    strategy = StrategyConfig(
        privacy=SILENT, parallelism=parallelism, activation_checkpointing=recomputed, max_grad_norm=0.2
    )
    config = replace(PARTS, entrypoint="support.tasks.parallel:build_sequences", strategy=strategy)
    trained(tmp_path, volume(tmp_path, "job"), config, world)
    (span,) = book(tmp_path / "job").spans
    found, make = state(tmp_path, "job"), partial(split_tasks.build_sequences, **SMALL)
    for weight, value in train_reference(b"s" * 32, span, SILENT, make, limit=0.2).items():
        torch.testing.assert_close(found[f"model:{weight}"], value, rtol=1e-4, atol=2e-5)


@pytest.mark.matrix
@pytest.mark.parametrize("name", ["tensor", "pipeline and shard", *more("shard", "hybrid", "pipeline and tensor")])
def test_every_value_gets_noise_of_the_promised_size_and_its_own(tmp_path: Path, name: str) -> None:
    """Samples are clipped to next to nothing, and there is one plain step: what is left is noise."""
    world, _ = CUTS[name]
    loud = replace(PRIVACY, max_grad_norm=1e-6, noise_multiplier=1e6)
    args = ("--steps=2", *PARTS.args[1:])
    config = replace(cut(name, loud), args=args, checkpoint=replace(TASK.checkpoint, every_steps=1))
    trained(tmp_path, volume(tmp_path, "job"), config, world)
    before, after = (state(tmp_path, "job", step) for step in (1, 2))
    noise = torch.cat([(after[key] - before[key]).flatten() for key in before if key.startswith("model:")])
    assert len(noise.unique()) > 0.99 * len(noise), "no two parts have the same; some numbers are rounded to one"
    assert float(noise.std()) == pytest.approx(0.1 * 0.25, rel=0.1), "σC over the batch size, times the learning rate"
    assert abs(float(noise.mean())) < 0.1 / math.sqrt(len(noise))


@pytest.mark.more
@pytest.mark.parametrize("by", ["row", *more("column")])
def test_words_are_counted_once_however_an_embedding_is_cut(tmp_path: Path, by: str) -> None:
    config = replace(
        cut("tensor", SILENT), entrypoint="support.tasks.parallel:build_words", args=(*PARTS.args[:-1], f"--by={by}")
    )
    trained(tmp_path, volume(tmp_path, "job"), config, 2)
    (span,) = book(tmp_path / "job").spans
    found = state(tmp_path, "job")
    for weight, value in train_reference(b"s" * 32, span, SILENT, partial(split_tasks.build_words, **SMALL)).items():
        torch.testing.assert_close(found[f"model:{weight}"], value, rtol=1e-4, atol=2e-5)


class Borrowing(nn.Module):
    """Its first layer's weights are used once more, behind the layer's back."""

    def __init__(self) -> None:
        super().__init__()
        self.first, self.last = nn.Linear(12, 12), nn.Linear(12, 2)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.last(nn.functional.linear(self.first(x), self.first.weight))


def borrowing(**arguments: object) -> Task:
    return replace(split_tasks.build(**arguments), model=Borrowing(), tensor_plan={})  # type: ignore[arg-type]


def test_a_layer_whose_weights_are_used_by_others_is_found_out_before_anything_is_told(tmp_path: Path) -> None:
    """Its samples' gradients are longer than it says."""
    config = replace(
        cut("shard", PRIVACY), entrypoint=f"{__name__}:borrowing", args=("--steps=2", "--samples=60", "--batch-size=10")
    )
    with Ranks(tmp_path / "logs", config, 2, job_dir=volume(tmp_path, "job")) as ranks:
        assert ranks.ended() != [0, 0]
        assert "used in another way than by its own layer" in ranks.output(0) + ranks.output(1)


def test_who_outlives_a_group_that_breaks_while_norms_are_compared_has_its_own_weights() -> None:
    """They are moved for that."""
    cpu = torch.device("cpu")
    strategy = make_strategy(cut("shard", PRIVACY).strategy, split_tasks.build(**SMALL), cpu)  # type: ignore[arg-type]
    assert isinstance(strategy, PrivateParts)
    with single_rank_group():
        strategy.join(Group(0, 1, cpu))
        strategy.broadcast_initial_state()
        before = [part.clone() for part in strategy.rank_local_tensors()]
        with (
            patch.object(strategy, "hear", side_effect=PeerGoneError("rank 1 is gone")),
            pytest.raises(PeerGoneError),
        ):
            strategy._require_true_norms()
        assert all(map(torch.equal, strategy.rank_local_tensors(), before))
    assert strategy.model.training


@pytest.mark.parametrize(
    ("model", "says"),
    [
        (nn.Sequential(nn.EmbeddingBag(4, 8), nn.Linear(8, 2)), "not for '0' \\(EmbeddingBag\\)"),
        (nn.Sequential(nn.Conv1d(1, 2, 3, padding=1, padding_mode="reflect")), "padded with zeros"),
        (nn.Sequential(nn.Linear(4, 4), nn.MultiheadAttention(4, 2)), "MultiheadAttention"),
    ],
)
def test_layers_whose_norms_are_not_known_are_named(model: nn.Module, says: str) -> None:
    with pytest.raises(TaskError, match=says):
        require_measurable(model)


def test_layers_that_share_a_parameter_are_named() -> None:
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    model[1].weight = model[0].weight
    with pytest.raises(TaskError, match="'0' and '1' may not share a parameter"):
        require_measurable(model)


def a_death_costs_nothing(tmp_path: Path, config: RunConfig, at: int, back_to: int) -> None:
    """Of four ranks one dies before the step after `at`: the bits, the releases and epsilon are a quiet run's."""
    door = StepGate(tmp_path, at)
    config = replace(config, args=(*config.args, f"--doors={tmp_path}", f"--at=[{at}]"))
    with Ranks(tmp_path / "quiet-logs", config, 4, job_dir=volume(tmp_path, "quiet")) as quiet:
        door.arrive()
        door.open()
        assert quiet.ended() == [0] * 4, quiet.output(0)
    with Ranks(tmp_path / "logs", config, 4, job_dir=volume(tmp_path, "job"), regroups=True) as ranks:
        door.arrive()
        ranks.kill(2)
        door.open()
        ranks.regroup(incarnation=2)
        assert ranks.ended() == [0] * 4, ranks.output(0)
    assert ranks.reports.of(Restore)[-1] == Restore(step=back_to, source="survivor")
    assert checkpoint_digests(tmp_path / "job", STEPS) == checkpoint_digests(tmp_path / "quiet", STEPS)
    assert book(tmp_path / "job").spans == book(tmp_path / "quiet").spans
    assert ranks.reports.progress.metrics["epsilon"] == pytest.approx(opacus_says(STEPS), rel=1e-9)


@pytest.mark.more
def test_epsilon_is_what_opacus_says_and_a_death_costs_neither_a_bit_nor_a_release(tmp_path: Path) -> None:
    """Two replicas of two ranks; one dies before step 8, and the step is run again with the same sample and the same noise."""
    a_death_costs_nothing(tmp_path, cut("tensor", PRIVACY), at=7, back_to=7)


@pytest.mark.more
def test_restored_from_the_volume_it_ends_with_the_same_bits(tmp_path: Path) -> None:
    config = cut("shard", PRIVACY)
    run(tmp_path, volume(tmp_path, "job"), config, world=2)
    quiet = checkpoint_digests(tmp_path / "job", STEPS)
    for step in (10, STEPS):
        for file in (last := tmp_path / "job" / "checkpoints" / f"step-{step:08d}").iterdir():
            file.unlink()
        last.rmdir()
    assert run(tmp_path, tmp_path / "job", config, world=2, incarnation=2).reports.restores[0].step == 5
    assert checkpoint_digests(tmp_path / "job", STEPS) == quiet
