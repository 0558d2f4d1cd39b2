"""Format the results as a Markdown table, and check the traffic against its formula."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from benchmarks.strategies.formulas import relative_error
from benchmarks.strategies.rows import EXAMPLE, get_row

Results = Mapping[str, Any]
BYTES_TOLERANCE = 0.02
"""Allowed relative deviation from the byte formula. Gloo adds up to 1 kB of framing per collective."""


def format_table(rows: Mapping[str, Results]) -> str:
    """Return the table with one line per strategy, without the columns that were not measured."""
    lines = [[
        "strategy", "ranks", "bytes / step", "formula", "deviation", f"≤ {BYTES_TOLERANCE:.0%}",
        "peak MB", "bare", "accuracy",
    ]]  # fmt: skip
    for name, row in rows.items():
        cells = _traffic_cells(row.get("counts"))
        memory = _memory(row.get("counts"))
        lines.append([name, *cells, *memory, _accuracy(name, row.get("accuracy"))])
    columns = [(title, "---", *cells) for title, *cells in zip(*lines, strict=True) if any(cells)]
    return "\n".join(f"| {' | '.join(line)} |" for line in zip(*columns, strict=True))


def verdict(passed: bool) -> str:
    """Return the table cell for a check."""
    return "pass" if passed else "**miss**"


def _traffic_cells(counts: Results | None) -> list[str]:
    if counts is None:
        return [""] * 5
    measured = counts["ours_bytes"]
    formula = counts["formula_bytes"]
    distance = relative_error(measured, formula)
    passed = verdict(abs(distance) <= BYTES_TOLERANCE)
    return [str(counts["ranks"]), f"{measured:,.0f}", f"{formula:,.0f}", f"{distance:+.1%}", passed]


def _memory(counts: Results | None) -> list[str]:
    return ["", ""] if counts is None else [f"{counts[f'{side}_megabytes']:.0f}" for side in ("ours", "bare")]


def _accuracy(name: str, seeds: list[float] | None) -> str:
    if not seeds:
        return ""
    accuracy_task = get_row(name).accuracy_task
    text = f"{seeds[0]:.3f}" if len(seeds) == 1 else f"{min(seeds):.3f}–{max(seeds):.3f}"
    return text if accuracy_task == EXAMPLE else f"{text} ({accuracy_task})"
