"""Writes the script of a recipe from the template `train.py.jinja`, with the files that it needs."""

from __future__ import annotations

import shutil
from dataclasses import asdict
from functools import cache
from pathlib import Path

import jinja2

from benchmarks.no_harm.generated.pipelines import PIPELINE_EPOCHS, PIPELINES
from benchmarks.no_harm.generated.recipes import EPOCH_STEPS, FRAMEWORKS, HABITS, STEPS, Recipe
from benchmarks.no_harm.generated.states import KINDS


@cache
def _load_template() -> jinja2.Template:
    lines = Path(__file__).with_name("train.py.jinja").read_text().splitlines()
    # Jinja's own line statements would remove the blank lines that follow them.
    tags = [f"{{{line} %}}" if line.startswith("%") else line for line in lines if not line.startswith("##")]
    return jinja2.Environment(trim_blocks=True, undefined=jinja2.StrictUndefined).from_string("\n".join(tags))


def render_script(recipe: Recipe) -> str:
    """Return the source of the training script."""
    return _load_template().render(
        **asdict(recipe) | {"states": recipe.states},
        kinds=KINDS,
        pieces=PIPELINES.get(recipe.pipeline),
        pipeline_epochs=PIPELINE_EPOCHS,
        variables=[state for state in recipe.states if "$" in KINDS[state.kind].create],
        readings=[state for state in recipe.states if KINDS[state.kind].read],
        imports=sorted({module for state in recipe.states for module in KINDS[state.kind].imports}),
        **{habit: recipe.habits.get(habit, "") for habit in HABITS},
        description=recipe.describe(),
        is_framework=recipe.client in FRAMEWORKS,
        steps=STEPS,
        epoch_steps=EPOCH_STEPS,
    )


def write_program(recipe: Recipe, folder: Path) -> None:
    """Create `folder/work`, in which any launcher can run `train.py`."""
    work = folder / "work"
    work.mkdir(parents=True)
    (work / "train.py").write_text(render_script(recipe))
    shutil.copy(Path(__file__).with_name("outside.py"), folder)
    if recipe.habits.get("queue") == "spool":
        (work / "inbox").mkdir()
        for message in range(1, STEPS + 1):
            (work / f"inbox/{message:03}.msg").write_text(str(message))
