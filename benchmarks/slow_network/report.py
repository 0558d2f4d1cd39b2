"""Writes the targets, and the tables and the figure of the guide."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from statistics import median

from matplotlib.figure import Figure

from benchmarks.slow_network.jobs import POWER_SGD, TORCH_HOOK, TORCHRUN, Result
from benchmarks.targets import PAGE, README, record_target, replace_block
from dev.access import REPOSITORY

FIGURE = REPOSITORY / "docs/images/slow-network.png"
LINKS = {100: "100 Mbit/s", 0: "No limit"}
_COMMAND = "make bench NAME=slow-network"


def publish(results: Sequence[Result]) -> None:
    """Record a complete run. Tables and figure show the first seed, which is the only one that each method has."""
    slow = [each for each in results if each.job.megabits == 100]
    losses = {each.job.seed: each.final_loss for each in slow if each.job.method == TORCHRUN}

    def find_time(result: Result) -> float:
        return result.find_time_to(losses[result.job.seed])

    whole = _compare(slow, TORCHRUN, lambda each: each.startup_seconds + find_time(each))[2]
    note = f" With the start of the processes, the median is {median(whole):.2f}. Our schedule has twice the steps."
    _record("script_time_to_loss", "<= 0.35", slow, TORCHRUN, find_time, "s", note)
    _record("script_strategy_step", "<= 1.05", slow, TORCH_HOOK, lambda each: 1000 * each.step_seconds, "ms")

    shown = [each for each in results if each.job.seed == min(losses) and each.job.method != TORCH_HOOK]
    small = {rate: [each for each in shown if each.job.megabits == rate] for rate in LINKS}
    lines = [f"| Method | Steps | Final loss | Traffic | {' | '.join(LINKS.values())} |", "|---" * 6 + "|"]
    for limited, unlimited in zip(*small.values(), strict=True):
        times = (_format_time(find_time(each), each) for each in (limited, unlimited))
        lines.append(_format_row(limited, *times))
    replace_block(PAGE, "small", "\n" + "\n".join(lines) + "\n\n")
    lines = ["| Method | Steps | Final loss | Traffic | Time | Mean of steps 12 to 19 |", "|---" * 6 + "|"]
    pretrained = (each for each in shown if each.job.pretrained)
    lines += [_format_row(each, f"{each.curve[-1][0]:.0f} s", f"{each.step_seconds:.1f} s") for each in pretrained]
    replace_block(README, "pretrained", "\n" + "\n".join(lines) + "\n\n")
    _draw_curves(small, losses[min(losses)])


def _compare(
    results: Sequence[Result], rival: str, measure: Callable[[Result], float]
) -> tuple[float, float, list[float]]:
    """Return the median of our PowerSGD, the median of the rival, and the ratio for each seed."""
    ours, theirs = ([measure(each) for each in results if each.job.method == method] for method in (POWER_SGD, rival))
    return median(ours), median(theirs), [a / b for a, b in zip(ours, theirs, strict=True)]


def _record(
    name: str, target: str, results: Sequence[Result], rival: str, measure: Callable[[Result], float], unit: str,
    note: str = "",
) -> None:  # fmt: skip
    ours, theirs, ratios = _compare(results, rival, measure)
    note = f"The ratios of the seeds are {_format_ratios(ratios)}.{note}"
    print(f"{name}: {median(ratios):.3f} (target {target}). {note}")
    figures = {"ours": f"{ours:.0f} {unit} ({POWER_SGD})", "baseline": f"{theirs:.0f} {unit} ({rival})"}
    details = {"n": len(ratios), "note": note, "commit": results[0].commit, "command": _COMMAND}
    record_target(name, median(ratios), target, **figures, **details)


def _format_ratios(ratios: Sequence[float]) -> str:
    return ", ".join(f"{ratio:.2f}" if math.isfinite(ratio) else "not reached" for ratio in ratios)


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
