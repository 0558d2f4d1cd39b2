"""Under tensor parallelism, a hub model trains what a plain loop trains, or is refused before the first step."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")

from support.harness.gloo_group import run_on_ranks
from support.scenarios.tensor_models import CASES, FOUR_RANK_CASES, find_problems

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("preloaded_transformers")]


@pytest.mark.parametrize(
    ("ranks", "names"),
    [
        pytest.param(2, list(CASES)[:10], id="common models"),
        pytest.param(2, list(CASES)[10:], id="other models and plans"),
        pytest.param(4, list(FOUR_RANK_CASES), id="combinations"),
    ],
)
def test_matches_plain_loop_or_is_refused(ranks: int, names: Sequence[str]) -> None:
    for problems in run_on_ranks(ranks, find_problems, names):
        assert not {name: found for name, found in problems.items() if found}
