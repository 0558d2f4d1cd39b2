"""Generated scripts of `make bench NAME=no-harm` with habits that a recovery can harm."""

from pathlib import Path

import pytest

from benchmarks.no_harm.generated.recipes import draw_recipe
from benchmarks.no_harm.generated.runner import run_recipes

pytestmark = pytest.mark.torch

HABITS = {
    305: {"shared": "sibling", "trigger": "requeue", "saves": "best", "resume": "direct"},
    778: {"shared": "table", "saves": "best", "sweep": "all"},
    440: {"folder": "fresh", "log": "a", "wait": "once"},
}


@pytest.mark.parametrize("seed", HABITS)
def test_script_is_not_worse_than_under_torchrun(seed: int, tmp_path: Path) -> None:
    ((result,),) = run_recipes([draw_recipe(seed)], tmp_path, jobs=1)
    print(next(tmp_path.glob("**/disttrain/log")).read_text())
    assert result.recipe.habits == HABITS[seed], "the generator has changed, so choose a seed with these habits"
    assert result.has_succeeded and not result.harms, result.harms
    assert bool(result.restarts) == result.recipe.has_fault
    assert not result.going_back
