"""Writes the table and the figure of the guide."""

from __future__ import annotations

import math
from collections.abc import Sequence

from matplotlib.figure import Figure

from benchmarks.slow_network.jobs import TORCHRUN, Result
from benchmarks.targets import PAGE, format_version, replace_block
from dev.access import REPOSITORY

FIGURE = REPOSITORY / "docs/images/slow-network.png"
LINKS = {100: "100 Mbit/s", 0: "No limit"}


def publish(results: Sequence[Result]) -> None:
    """Record a complete run."""
    by_link = {rate: [each for each in results if each.job.megabits == rate] for rate in LINKS}
    loss = next(each.final_loss for each in results if each.job.method == TORCHRUN)
    lines = [f"| Method | Steps | Final loss | Traffic | {' | '.join(LINKS.values())} |", "|---" * 6 + "|"]
    for limited, unlimited in zip(*by_link.values(), strict=True):
        times = (_format_time(each.find_time_to(loss), each) for each in (limited, unlimited))
        lines.append(_format_row(limited, *times))
    replace_block(PAGE, "small", "\n" + "\n".join(lines) + "\n\n" + format_version())
    _draw_curves(by_link, loss)


def _format_time(seconds: float, result: Result) -> str:
    return f"{seconds:.0f} s" if math.isfinite(seconds) else f"not within {result.curve[-1][0]:.0f} s"


def _format_row(result: Result, *times: str) -> str:
    cells = (
        f"`{result.job.method}`",
        result.job.steps,
        f"{result.final_loss:.3f}",
        f"{result.sent_bytes / 1e6:,.0f} MB",
    )
    return f"| {' | '.join(map(str, (*cells, *times)))} |"


def _draw_curves(results: dict[int, list[Result]], loss: float) -> None:
    figure = Figure(figsize=(10, 4), layout="constrained")
    axes = figure.subplots(1, 2, sharey=True, width_ratios=(2, 1))
    for axis, (rate, title) in zip(axes, LINKS.items(), strict=True):
        for result in results[rate]:
            axis.plot(*zip(*result.curve, strict=True), label=result.job.method)
        axis.axhline(loss, color="grey", linewidth=0.8, linestyle="--")
        axis.set(title=title, xlabel="Seconds of training", xlim=(0, None), ylim=(1.7, 3))
    axes[0].set_ylabel("Held-out loss")
    axes[0].legend()
    figure.savefig(FIGURE, dpi=100)
