"""The tables and pictures in benchmarks/results are those of the measurements beside them."""

from __future__ import annotations

import json
from importlib import import_module

import pytest
from benchmarks.report import BENCHMARKS, RESULTS, table


@pytest.mark.parametrize("name", BENCHMARKS)
def test_a_table_and_a_picture_stand_beside_what_was_measured(name: str) -> None:
    found = json.loads((RESULTS / f"{name}.json").read_text())
    shown = import_module(f"benchmarks.{BENCHMARKS[name]}").shown(found)
    assert (RESULTS / f"{name}.md").read_text() == table(shown) + "\n", "`python -m benchmarks.report` writes it again"
    assert (RESULTS / f"{name}.png").exists() and all(len(row) == len(shown.columns) for row in shown.rows)
