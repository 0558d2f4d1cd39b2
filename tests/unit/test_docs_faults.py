"""Checks that docs/benchmarks/faults.md lists each fault once, cites existing tests and has correct totals."""

from __future__ import annotations

import ast
import re
from collections import Counter
from functools import cache
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).parents[2]
TEXT = (ROOT / "docs" / "benchmarks" / "faults.md").read_text()
NAME = re.compile(r"`(tests/[\w/]+\.py)::(\w+)`")
REASONS = ("Not tested yet: ", "Cannot be tested here because ")


class Row(NamedTuple):
    """One row of the fault tables."""

    number: str
    fault: str
    response: str
    tested: str
    tests: str


ROWS = [Row(*line.strip("| ").split(" | ")) for line in TEXT.splitlines() if re.match(r"\| \d", line)]


@cache
def list_functions(file: str) -> frozenset[str]:
    """Return the names of the top-level functions in a file."""
    body = ast.parse((ROOT / file).read_text()).body
    return frozenset(node.name for node in body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef))


def test_faults_are_numbered_consecutively() -> None:
    assert [row.number for row in ROWS] == [str(number) for number in range(1, 75)]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.number)
def test_cited_tests_exist(row: Row) -> None:
    assert row.tests.count("`tests/") == row.tests.count("::") == len(NAME.findall(row.tests))
    for file, name in NAME.findall(row.tests):
        assert (ROOT / file).is_file(), file
        assert name.startswith("test_") and name in list_functions(file), f"{file} defines no {name}"


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.number)
def test_row_has_tests_or_a_reason(row: Row) -> None:
    named, reason = bool(NAME.search(row.tests)), any(start in row.tests for start in REASONS)
    assert (named, reason) == {"yes": (True, False), "partly": (True, True), "no": (False, True)}[row.tested]
    assert row.tested != "no" or row.tests.startswith(REASONS)


def test_totals_match_rows() -> None:
    count = Counter(row.tested for row in ROWS)
    totals = f"cover {count['yes']} of the 74 faults fully, {count['partly']} partly and {count['no']} not at all."
    assert totals in TEXT, f"update the page: {totals}"
