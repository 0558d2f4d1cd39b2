"""Under tensor parallelism, a hub model trains what a plain loop trains, or is refused before the first step."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

pytest.importorskip("torch")
pytest.importorskip("peft")

from disttrain_contract.env import RunConfig
from disttrain_contract.exits import ExitCode
from support.harness.gloo_group import run_on_ranks
from support.harness.gloo_ranks import Ranks
from support.scenarios.jobs import with_parallelism
from support.scenarios.tensor_models import CASES, FOUR_RANK_CASES, find_problems

pytestmark = [pytest.mark.torch, pytest.mark.timeout(240)]

QUICK_CASES = ["lora", "partial gradient"]
OTHER_CASES = [name for name in CASES if name not in QUICK_CASES]


@pytest.mark.parametrize(
    ("ranks", "names"),
    [
        pytest.param(2, QUICK_CASES, id="quick"),
        pytest.param(2, OTHER_CASES[:9], id="common models", marks=pytest.mark.more),
        pytest.param(2, OTHER_CASES[9:], id="other models and plans", marks=pytest.mark.more),
        pytest.param(4, list(FOUR_RANK_CASES), id="combinations", marks=pytest.mark.more),
    ],
)
def test_matches_plain_loop_or_is_refused(ranks: int, names: Sequence[str]) -> None:
    for problems in run_on_ranks(ranks, find_problems, names):
        assert not {name: found for name, found in problems.items() if found}


@pytest.mark.more
def test_wrong_plan_fails_job(tmp_path: Path) -> None:
    config = with_parallelism(RunConfig(entrypoint="support.scenarios.tensor_models:build_wrong_plan"), tensor=2)
    with Ranks(tmp_path / "logs", config, 2, job_dir=tmp_path / "job") as ranks:
        assert ExitCode.USER_ERROR in ranks.wait_for_exit()
    assert ranks.reports.all_failed_with("tensor_plan changes what the model computes")
