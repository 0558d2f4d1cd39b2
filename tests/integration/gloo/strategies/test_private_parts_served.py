"""DP-SGD by parameter servers of a model that is cut: the sum is that of one process, and its noise is added once."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("opacus")

import torch
from tests.integration.gloo.strategies.test_pipeline import state
from tests.integration.gloo.strategies.test_private import PRIVACY, book, volume
from tests.integration.gloo.strategies.test_private_parts import (
    PARTS,
    SILENT,
    SMALL,
    a_death_costs_nothing,
    train_reference,
    trained,
)
from tests.integration.gloo.strategies.test_private_parts_alone import CUTS

from disttrain_contract.env import RunConfig
from disttrain_contract.strategy import Privacy, StrategyConfig, Synchronization
from support.cases import chosen
from support.tasks import parallel as split_tasks

pytestmark = [pytest.mark.torch, pytest.mark.timeout(120)]


def served(cut: str, privacy: Privacy, staleness: int = 0) -> RunConfig:
    servers = Synchronization(method="parameterServer", max_staleness=staleness)
    return replace(PARTS, strategy=StrategyConfig(privacy=privacy, parallelism=CUTS[cut], synchronization=servers))


@pytest.mark.more
@pytest.mark.parametrize("cut", chosen(CUTS, "shard"))
def test_two_replicas_of_two_ranks_train_what_the_formula_says(tmp_path: Path, cut: str) -> None:
    trained(tmp_path, volume(tmp_path, "job"), served(cut, SILENT), 4)
    (span,), found = book(tmp_path / "job").spans, state(tmp_path, "job")
    for weight, value in train_reference(b"s" * 32, span, SILENT, partial(split_tasks.build, **SMALL)).items():
        torch.testing.assert_close(found[f"model:{weight}"], value, rtol=1e-4, atol=2e-5)


@pytest.mark.more
def test_the_noise_has_the_promised_size(tmp_path: Path) -> None:
    """One plain step in which samples are clipped to next to nothing, with noise and without."""
    found = []
    for name, multiplier in (("loud", 1e6), ("silent", 1e-6)):
        privacy = replace(PRIVACY, max_grad_norm=1e-6, noise_multiplier=multiplier)
        config = replace(served("tensor", privacy), args=("--steps=1", *PARTS.args[1:]))
        trained(tmp_path, volume(tmp_path, name), config, 4)
        found.append(torch.cat([v.flatten() for k, v in state(tmp_path, name, 1).items() if k.startswith("model:")]))
    assert float((found[0] - found[1]).std()) == pytest.approx(0.1 * 0.5, rel=0.1), (
        "σC over the batch size, times the rate"
    )


@pytest.mark.more
def test_a_server_dies_and_nothing_is_spent_twice(tmp_path: Path) -> None:
    """Before the first meeting: all steps are the same releases again, though their parameters are late."""
    a_death_costs_nothing(tmp_path, served("tensor", PRIVACY, staleness=2), at=7, back_to=0)
