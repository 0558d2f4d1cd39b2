"""Record results in `results/targets.json`, and regenerate the tables in `targets.md` and `docs/benchmarks/`.

`python -m benchmarks.targets` only regenerates the tables.
"""

from __future__ import annotations

import json
import operator
from collections.abc import Mapping
from pathlib import Path
from typing import Any

TARGETS = Path(__file__).parent / "results" / "targets.json"
PAGE = Path(__file__).parents[1] / "docs" / "benchmarks" / "README.md"
LEDGER = Path(__file__).with_suffix(".md")
SUMMARIES = {
    "protection": {
        "loop_step_time": "A step of a plain DDP loop",
        "quiet_goodput": "Speed of a paced loop, 1 GB",
        "lora_snapshot_bytes": "Size of a snapshot with LoRA",
    },
}
"""The tables of `PAGE`, with the label of each target in them."""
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
    write_tables(results)


def write_tables(results: Mapping[str, Mapping[str, Any]]) -> None:
    """Write the table of all targets, and the summaries for users."""
    replace_block(LEDGER, "targets", f"\n{format_table(results)}\n")
    for block, labels in SUMMARIES.items():
        replace_block(PAGE, block, f"\n{format_summary(results, labels)}\n")


def replace_block(page: Path, name: str, text: str) -> None:
    """Replace what is between the two comments that mark a generated block."""
    begin, end = f"<!-- {name}: generated from benchmarks/results -->\n", f"<!-- end of {name} -->\n"
    old = page.read_text()
    page.write_text(old[: old.index(begin)] + begin + text + old[old.index(end) :])


def format_summary(results: Mapping[str, Mapping[str, Any]], labels: Mapping[str, str]) -> str:
    """Format some results with the commit that they describe."""
    lines = ["| Measurement | disttrain | Compared with | Ratio | Runs | Code |", "|---" * 6 + "|"]
    for name, label in labels.items():
        if row := results.get(name):
            cells = label, row["ours"], row["baseline"], f"{row['value']:.2f}", row["n"], row["commit"]
            lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines) + "\n"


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


if __name__ == "__main__":
    write_tables(json.loads(TARGETS.read_text()))
