"""Write benchmark results as JSON with every sample, a Markdown table and a plot.

`python -m benchmarks.report` regenerates the tables and plots from the JSON files without measuring anything.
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
    "device_waits": "scripts.device_waits",
    "partition": "recovery.partition",
    "storm": "recovery.storm",
    "storm_ddp": "recovery.storm",
    "storm_fsdp": "recovery.storm",
    "storm_loop": "recovery.storm",
}
"""Maps each result file to the module whose `build_report` presents it."""


@dataclass(frozen=True, kw_only=True)
class Report:
    """The contents of a table and a plot."""

    columns: Sequence[str]
    rows: Sequence[Sequence[object]]
    groups: Mapping[str, Sequence[float]]
    """Samples to plot. Each group is a column of dots with a line at its median."""
    label: str
    """Label of the y axis."""
    scale: str = "linear"


def write(name: str, results: Any, report: Report, out: Path = RESULTS) -> None:
    """Write `NAME.json`, `NAME.md` and `NAME.png`."""
    out.mkdir(parents=True, exist_ok=True)
    (out / f"{name}.json").write_text(json.dumps(results, indent=1) + "\n")
    render(name, report, out)


def render(name: str, report: Report, out: Path) -> None:
    """Write `NAME.md` and `NAME.png`."""
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    (out / f"{name}.md").write_text(table(report) + "\n")
    figure, axis = pyplot.subplots(figsize=(max(4.0, 1.1 * len(report.groups)), 4))
    plot_groups(axis, report.groups)
    axis.set(ylabel=report.label, yscale=report.scale)
    if report.scale == "linear":
        axis.set_ylim(0, 1.05 * max(max(values) for values in report.groups.values()))
    figure.tight_layout()
    figure.savefig(out / f"{name}.png", dpi=110)
    pyplot.close(figure)


def table(report: Report) -> str:
    """Format the table as Markdown."""
    lines = [report.columns, ["---"] * len(report.columns), *report.rows]
    return "\n".join(f"| {' | '.join(map(str, line))} |" for line in lines)


def plot_groups(axis: Any, groups: Mapping[str, Sequence[float]]) -> None:
    """Plot the groups side by side."""
    for position, values in enumerate(groups.values()):
        jittered = [position + (i % 7 - min(6, len(values) - 1) / 2) * 0.05 for i in range(len(values))]
        axis.plot(jittered, values, "o", alpha=0.5, markersize=4)
        axis.plot([position - 0.25, position + 0.25], [statistics.median(values)] * 2, "k-", linewidth=1.5)
    axis.set_xticks(range(len(groups)))
    axis.set_xticklabels(list(groups), fontsize=7, rotation=45, ha="right")
    axis.grid(axis="y", alpha=0.3)


def main() -> None:
    """Regenerate the table and plot of every result file."""
    for name, module in BENCHMARKS.items():
        file = RESULTS / f"{name}.json"
        if file.exists():
            render(name, import_module(f"benchmarks.{module}").build_report(json.loads(file.read_text())), RESULTS)


if __name__ == "__main__":
    main()
