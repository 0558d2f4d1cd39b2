"""Plot the cost of each strategy, and accuracy over time on the slow link."""

from __future__ import annotations

from pathlib import Path
from typing import Any


def draw(results: dict[str, Any], out: Path) -> None:
    """Write the plots for which there are results."""
    import matplotlib

    matplotlib.use("Agg")
    complete = {name: row for name, row in results["rows"].items() if row.get("counts") and row.get("race")}
    if complete:
        _costs(complete, out / "strategies.png")
    if results.get("link", {}).get("runs"):
        _link(results["link"], out / "strategies-link.png")


def _costs(rows: dict[str, Any], file: Path) -> None:
    from matplotlib import pyplot

    figure, (sent, times) = pyplot.subplots(1, 2, figsize=(11, 4.5), sharey=True, layout="constrained")
    names = list(rows)
    positions = range(len(rows))
    counts = [row["counts"] for row in rows.values()]
    timings = [row["race"] for row in rows.values()]
    sent.barh(
        positions, [c["ours_bytes"] / 1e6 for c in counts], color="#4477aa", height=0.6, label="counted in the kernel"
    )
    sent.plot([c["formula_bytes"] / 1e6 for c in counts], positions, "k|", markersize=14, label="formula")
    sent.set(xlabel="MB a rank sends in a step", xscale="log", yticks=positions)
    sent.set_yticklabels(names, fontsize=8)
    sent.invert_yaxis()
    sent.legend(fontsize=8)
    for position, timing in zip(positions, timings, strict=True):
        for key, color, shift in (("ratio", "#ee6677", -0.12), ("cpu_ratio", "#228833", 0.12)):
            r = timing[key]
            times.plot([r["low"], r["high"]], [position + shift] * 2, color=color, linewidth=1.5)
            times.plot([r["median"]], [position + shift], "o", color=color, markersize=5)
    times.axvline(1, color="grey", linewidth=0.8)
    times.set(xlabel="bare time / our time: wall clock (red), processor (green); 95 % intervals", xlim=(0.5, 1.5))
    figure.savefig(file, dpi=110)
    pyplot.close(figure)


def _link(results: dict[str, Any], file: Path) -> None:
    from matplotlib import pyplot

    figure, axis = pyplot.subplots(figsize=(8, 4.8), layout="constrained")
    for name, run in results["runs"].items():
        points = run["points"]
        style = "--" if name.startswith("bare") else "-"
        axis.plot([p["seconds"] for p in points], [p["accuracy"] for p in points], style, linewidth=1.4, label=name)
    axis.axhline(results["target"], color="grey", linewidth=0.8)
    axis.set(
        xlabel="seconds of training", ylabel="accuracy on test images", ylim=(0, 1),
        title=f"digits, {results['ranks']} ranks, {results['megabits']} Mbit/s, {results['rtt_ms']:.0f} ms round trip",
    )  # fmt: skip
    axis.legend(fontsize=8, loc="lower right")
    figure.savefig(file, dpi=110)
    pyplot.close(figure)
