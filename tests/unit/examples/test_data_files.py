"""The examples find their data as the image installs them, which is through a symbolic link."""

from __future__ import annotations

import runpy
from pathlib import Path

import pytest

pytest.importorskip("torch")

pytestmark = pytest.mark.torch

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.parametrize("name", ["language", pytest.param("finetune_gpt2", marks=pytest.mark.slow)])
def test_linked_example_finds_text(tmp_path: Path, name: str) -> None:
    (tmp_path / name).symlink_to(EXAMPLES / name)
    assert runpy.run_path(str(tmp_path / name / "task.py"))["TEXT_FILE"].is_file()
