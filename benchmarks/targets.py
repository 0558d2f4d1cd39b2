"""Record results in `results/targets.json` and regenerate the table of targets in `docs/benchmarks/README.md`."""

from __future__ import annotations

import json
import operator
from collections.abc import Mapping
from pathlib import Path
from typing import Any

TARGETS = Path(__file__).parent / "results" / "targets.json"
PAGE = Path(__file__).parents[1] / "docs" / "benchmarks" / "README.md"
BEGIN = "<!-- targets: generated from benchmarks/results/targets.json -->\n"
END = "<!-- end of targets -->\n"
_COMPARISONS = {"<=": operator.le, ">=": operator.ge}


def is_met(value: float, target: str) -> bool:
    """Return whether a value meets a target such as "<= 0.2"."""
    comparison, limit = target.split()
    return bool(_COMPARISONS[comparison](value, float(limit)))


def record_target(name: str, value: float, target: str, **details: Any) -> None:
    """Replace the latest result of one target.

    Args:
        name: The target's ID.
        value: A ratio of two measurements, or an absolute figure in the unit that the ID names.
        target: "<=" or ">=", a space, and the limit.
        **details: `ours`, `baseline`, `n`, `commit` and `command`, and optionally a `note`.
    """
    results = json.loads(TARGETS.read_text()) if TARGETS.exists() else {}
    results[name] = {"value": round(value, 3), "target": target, "met": is_met(value, target), **details}
    TARGETS.write_text(json.dumps(results, indent=1) + "\n")
    before, _, rest = PAGE.read_text().partition(BEGIN)
    PAGE.write_text(before + BEGIN + format_table(results) + END + rest.partition(END)[2])


def format_table(results: Mapping[str, Mapping[str, Any]]) -> str:
    """Format the results as a Markdown table."""
    lines = ["| ID | Result | Target | Met | disttrain | Baseline | Runs | Note |", "|---" * 8 + "|"]
    for name, row in results.items():
        met = "yes" if row["met"] else "**no**"
        cells = (
            f"`{name}`",
            row["value"],
            row["target"],
            met,
            row["ours"],
            row["baseline"],
            row["n"],
            row.get("note", ""),
        )
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines) + "\n"
