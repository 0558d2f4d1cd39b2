"""DP-SGD on replicas that train alone, each of several ranks: what single ranks with whole models come to, with noise on every part."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from tests.integration.gloo.strategies import test_private_alone as whole
from tests.integration.gloo.strategies.test_pipeline import state
from tests.integration.gloo.strategies.test_private import PRIVACY, book, volume
from tests.integration.gloo.strategies.test_private_parts import PARTS, SILENT, SMALL, TWO, a_death_costs_nothing

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Parallelism, Privacy
from support.cases import more
from support.harness.gloo_ranks import Ranks
from support.tasks import parallel as split_tasks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]

CUTS = {
    "tensor": Parallelism(tensor=2),
    "pipeline": Parallelism(stages=2, microbatches=2),
    "shard": Parallelism(shard="hybrid"),
}


def cut(name: str, privacy: Privacy) -> RunConfig:
    return replace(PARTS, strategy=replace(whole.CONFIG.strategy, privacy=privacy, parallelism=CUTS[name]))


@pytest.mark.more
@pytest.mark.parametrize("name", ["tensor", *more("pipeline", "shard")])
def test_two_replicas_of_two_ranks_train_what_the_formula_says(tmp_path: Path, name: str) -> None:
    """Samples are clipped by the norm of their whole gradient; replicas meet after steps 5, 10 and 12."""
    with Ranks(tmp_path / "logs", cut(name, SILENT), 4, job_dir=volume(tmp_path, "job"), env=TWO) as ranks:
        assert ranks.ended() == [0] * 4, ranks.output(0)
    (span,) = book(tmp_path / "job").spans
    found = state(tmp_path, "job")
    members = 2 if name == "shard" else 1
    for weight, value in whole.train_reference(span, 2, SILENT, partial(split_tasks.build, **SMALL), members).items():
        torch.testing.assert_close(
            found[f"model:{weight}"], value, rtol=1e-4, atol=2e-5, msg=lambda m, w=weight: f"{w}: {m}"
        )


@pytest.mark.more
def test_a_rank_dies_between_two_meetings_and_nothing_is_spent_twice(tmp_path: Path) -> None:
    """All go back to step 5, and steps 6 to 8 are the same releases again."""
    a_death_costs_nothing(tmp_path, cut("tensor", PRIVACY), at=8, back_to=5)
