"""Generated scripts of `make bench NAME=no-harm` with habits that a recovery can harm."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest

from dev.access import REPOSITORY

pytestmark = pytest.mark.torch

RUN_SEED = """
import pathlib, pickle, sys
from benchmarks.no_harm.generated.recipes import draw_recipe
from benchmarks.no_harm.generated.runner import run_recipes

product, folder = map(pathlib.Path, sys.argv[2:])
(result,) = run_recipes([draw_recipe(int(sys.argv[1]))], product, folder, jobs=1)
(folder / "result.pickle").write_bytes(pickle.dumps(result))
"""
HABITS = {
    305: {"shared": "sibling", "trigger": "requeue", "saves": "best", "resume": "direct"},
    778: {"shared": "table", "saves": "best", "sweep": "all"},
    440: {"folder": "fresh", "log": "a", "wait": "once"},
}


@pytest.mark.parametrize("seed", HABITS)
def test_script_is_not_worse_than_under_torchrun(seed: int, tmp_path: Path) -> None:
    # A process has one fork server, and the ranks of other tests need other modules in it.
    subprocess.run([sys.executable, "-c", RUN_SEED, str(seed), REPOSITORY, tmp_path], cwd=REPOSITORY, check=True)
    result = pickle.loads((tmp_path / "result.pickle").read_bytes())
    print((tmp_path / f"{seed}/disttrain/log").read_text())
    assert result.recipe.habits == HABITS[seed], "the generator has changed, so choose a seed with these habits"
    assert result.has_succeeded and not result.harms, result.harms
    assert bool(result.restarts) == result.recipe.has_fault
    assert not any(restart.is_from_start for restart in result.restarts)
