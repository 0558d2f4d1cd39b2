"""The table of the strategies benchmark."""

from __future__ import annotations

from benchmarks.strategies import report

COUNTS = {"ranks": 3, "ours_bytes": 101.0, "formula_bytes": 100.0, "ours_megabytes": 39.4, "bare_megabytes": 37.0}
PASS, MISS = report.verdict(True), report.verdict(False)


def verdicts(line: str) -> list[str]:
    return [cell.strip() for cell in line.split("|") if cell.strip() in (PASS, MISS)]


def test_traffic_is_checked_against_its_tolerance() -> None:
    rows = {"allReduce": {"counts": COUNTS}, "topK": {"counts": COUNTS | {"ours_bytes": 97.9}}}
    assert [verdicts(line) for line in report.format_table(rows).splitlines()[2:]] == [[PASS], [MISS]]


def test_all_lines_have_the_same_number_of_cells() -> None:
    table = report.format_table({"a": {}, "b": {"counts": COUNTS}})
    assert len({line.count("|") for line in table.splitlines()}) == 1, table


def test_no_results_give_an_empty_table() -> None:
    assert report.format_table({}) == ""
