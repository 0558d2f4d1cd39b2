"""docs/benchmarks/README.md says what the results say."""

from __future__ import annotations

import json
from pathlib import Path

from benchmarks.strategies.summary import sentence

ROOT = Path(__file__).parents[3]
FOUND = json.loads((ROOT / "benchmarks" / "results" / "strategies.json").read_text())


def test_the_row_is_that_of_the_newest_results() -> None:
    rows = (ROOT / "docs" / "benchmarks" / "README.md").read_text().splitlines()
    (row,) = [row for row in rows if row.startswith("| every strategy beside its formula and bare torch code")]
    said = row.strip("| ").split(" | ")[1]
    assert said == sentence(FOUND), "the results have changed: put the new sentence into docs/benchmarks/README.md"


def test_a_slower_row_changes_the_sentence() -> None:
    """Or the comparison above would compare nothing."""
    slower = json.loads(json.dumps(FOUND))
    slower["rows"]["sign"]["race"]["ratio"]["median"] = 0.5
    assert "the slowest +100.0 % (sign)" in sentence(slower)
