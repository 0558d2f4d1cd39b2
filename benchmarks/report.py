"""What a benchmark leaves in `results`: every single measurement as JSON, a table, and a picture.

`python -m benchmarks.report` makes the tables and pictures again from the JSON, without measuring anything.
"""

from __future__ import annotations

import json
import statistics
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from typing import Any

RESULTS = Path(__file__).parent / "results"
BENCHMARKS = {
    "gloo_threads": "gloo_threads",
    "goodput": "recovery.trace",
    "hang": "recovery.hang",
    "partition": "partition",
    "recoverable_step": "recoverable_step",
    "recoverable_step_split": "recoverable_step",
    "storm": "storm",
}
"""By file: the module whose `shown` turns it into a table and a picture."""


@dataclass(frozen=True, kw_only=True)
class Shown:
    """What a person looks at."""

    columns: Sequence[str]
    rows: Sequence[Sequence[object]]
    groups: Mapping[str, Sequence[float]]
    """The picture: each value is a dot, each group a column of them with a line at its median."""
    label: str
    """Of the values."""
    scale: str = "linear"


def write(name: str, found: Any, shown: Shown, out: Path = RESULTS) -> None:
    """`NAME.json`, `NAME.md`, `NAME.png`."""
    out.mkdir(parents=True, exist_ok=True)
    (out / f"{name}.json").write_text(json.dumps(found, indent=1) + "\n")
    show(name, shown, out)


def show(name: str, shown: Shown, out: Path) -> None:
    """Without the measurements."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    (out / f"{name}.md").write_text(table(shown) + "\n")
    figure, axis = pyplot.subplots(figsize=(max(4.0, 1.1 * len(shown.groups)), 4))
    dots(axis, shown.groups)
    axis.set(ylabel=shown.label, yscale=shown.scale)
    if shown.scale == "linear":
        axis.set_ylim(0, 1.05 * max(max(values) for values in shown.groups.values()))
    figure.tight_layout()
    figure.savefig(out / f"{name}.png", dpi=110)
    pyplot.close(figure)


def table(shown: Shown) -> str:
    """Markdown."""
    lines = [shown.columns, ["---"] * len(shown.columns), *shown.rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def dots(axis: Any, groups: Mapping[str, Sequence[float]]) -> None:
    """Each group side by side."""
    for place, values in enumerate(groups.values()):
        spread = [place + (i % 7 - min(6, len(values) - 1) / 2) * 0.05 for i in range(len(values))]
        axis.plot(spread, values, "o", alpha=0.5, markersize=4)
        axis.plot([place - 0.25, place + 0.25], [statistics.median(values)] * 2, "k-", linewidth=1.5)
    axis.set_xticks(range(len(groups)))
    axis.set_xticklabels(list(groups), fontsize=7, rotation=45, ha="right")
    axis.grid(axis="y", alpha=0.3)


def main() -> None:
    """Of all that were measured."""
    for name, module in BENCHMARKS.items():
        file = RESULTS / f"{name}.json"
        if file.exists():
            show(name, import_module(f"benchmarks.{module}").shown(json.loads(file.read_text())), RESULTS)


if __name__ == "__main__":
    main()
