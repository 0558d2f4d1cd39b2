"""Write the samples of the recovery and pod benchmarks as JSON, a table and a plot."""

from __future__ import annotations

import json
import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.report import plot_groups

Sample = dict[str, Any]
Key = tuple[int, str, str]
"""The state size in MB, the fault and the system."""


def summary(samples: Sequence[Sample]) -> dict[Key, dict[str, float]]:
    """Return statistics by size, fault and system, sorted by that key."""
    groups: dict[Key, list[Sample]] = {}
    for sample in samples:
        groups.setdefault((sample["megabytes"], sample["fault"], sample["arm"]), []).append(sample)
    return {key: _statistics(results) for key, results in sorted(groups.items(), key=lambda g: (g[0][:2], g[0][2]))}


def _statistics(samples: Sequence[Sample]) -> dict[str, float]:
    new = sorted(s["new_at"] for s in samples)
    quartiles = statistics.quantiles(new, n=4, method="inclusive") if len(new) > 1 else new * 3
    return {
        "n": len(new), "p50": quartiles[1], "p95": _percentile(new, 0.95), "worst": new[-1],
        "iqr": quartiles[2] - quartiles[0],
        "again": statistics.median(s["again_at"] for s in samples),
        "full": statistics.median(s["full_at"] for s in samples),
        "recomputed": statistics.median(s["recomputed"] for s in samples),
        "load": statistics.median(s["load"] for s in samples),
    }  # fmt: skip


def _percentile(ordered: Sequence[float], fraction: float) -> float:
    """Return the nearest-rank percentile of sorted values."""
    return ordered[min(len(ordered) - 1, -int(-fraction * len(ordered) // 1) - 1)]


def table(samples: Sequence[Sample], reference_name: str = "disttrain") -> str:
    """Format the times in seconds as Markdown. The last column is the median relative to disttrain's."""
    results = summary(samples)
    lines = [
        "| state | fault | system | n | first new step p50 | p95 | IQR | trains again | full group | steps run twice "
        "| × disttrain |",
        "|---|---|---|---|---|---|---|---|---|---|---|",
    ]
    for (megabytes, fault, system), f in results.items():
        reference = results.get((megabytes, fault, reference_name))
        times = f"{f['p50'] / reference['p50']:.1f}" if reference and system != reference_name else ""
        lines.append(
            f"| {megabytes} MB | {fault} | {system} | {f['n']} | {f['p50']:.3f} | {f['p95']:.3f} | {f['iqr']:.3f} "
            f"| {f['again']:.3f} | {f['full']:.3f} | {f['recomputed']:.0f} | {times} |"
        )
    return "\n".join(lines)


def write(results: dict[str, Any], out: Path, name: str) -> None:
    """Write `NAME.json`, `NAME.md` and `NAME.png`."""
    out.mkdir(parents=True, exist_ok=True)
    (out / f"{name}.json").write_text(json.dumps(results, indent=1) + "\n")
    (out / f"{name}.md").write_text(table(results["samples"]) + "\n")
    _plot(results["samples"], out / f"{name}.png")


def _plot(samples: Sequence[Sample], file: Path) -> None:
    import matplotlib

    matplotlib.use("Agg")
    from matplotlib import pyplot

    sizes = sorted({s["megabytes"] for s in samples})
    figure, axes = pyplot.subplots(1, len(sizes), figsize=(4 * len(sizes), 4), sharey=True, squeeze=False)
    for axis, megabytes in zip(axes[0], sizes, strict=True):
        groups: dict[str, list[float]] = {}
        for s in samples:
            if s["megabytes"] == megabytes:
                groups.setdefault(f"{s['arm']}\n{s['fault']}", []).append(s["new_at"])
        plot_groups(axis, dict(sorted(groups.items())))
        axis.set(title=f"{megabytes} MB of state", yscale="log")
    axes[0][0].set_ylabel("seconds from the fault to the first new step")
    figure.tight_layout()
    figure.savefig(file, dpi=110)
    pyplot.close(figure)
