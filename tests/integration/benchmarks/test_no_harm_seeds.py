"""Generated scripts of `make bench NAME=no-harm` on which baa05df8 was worse than torchrun."""

from pathlib import Path

import pytest

from benchmarks.no_harm.generated.product import export_product
from benchmarks.no_harm.generated.runner import run_seeds

pytestmark = pytest.mark.torch

HABITS = {
    3: {"trigger": "requeue", "saves": "best", "sweep": "unfinished", "resume": "atomic"},
    8: {"shared": "table", "log": "a", "saves": "renamed-best"},
    241: {"folder": "fresh", "wait": "once"},
}


@pytest.fixture(scope="module")
def product(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return export_product(None, tmp_path_factory.mktemp("product"))


@pytest.mark.parametrize("seed", HABITS)
def test_script_is_not_worse_than_under_torchrun(seed: int, product: Path, tmp_path: Path) -> None:
    (result,) = run_seeds([seed], product, tmp_path, jobs=1)
    print((tmp_path / f"{seed}/disttrain/log").read_text())
    assert result.recipe.habits == HABITS[seed], "the generator has changed, so choose a seed with these habits"
    assert result.is_protected and not result.has_torchrun_failed
    assert not result.worse_kinds, result.harms
    assert bool(result.restarts) == result.recipe.has_fault
