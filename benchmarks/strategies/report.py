"""Format the results as Markdown tables and check them against their targets."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from benchmarks.strategies.formulas import relative_error
from benchmarks.strategies.rows import EXAMPLE, get_row

Results = Mapping[str, Any]
BYTES_TOLERANCE = 0.02
"""Allowed relative deviation from the byte formula. Gloo adds up to 1 kB of framing per collective."""
IDLE_POINTS = 5.0
"""Allowed deviation of a pipeline's idle time from its formula, in percentage points."""
RATIO = 0.98
"""Minimum median of baseline time divided by disttrain time."""
MARGIN = 1.1
"""Minimum speedup that counts as a win. Both prediction and measurement are uncertain by more than 10%."""
BASELINE_DDP = "bare DDP"
"""Name of the reference case on the slow link."""


def table(results: Results) -> str:
    """Return all tables for which there are results."""
    parts = [strategies(results["rows"])] if results.get("rows") else []
    parts += [bubbles(results["bubble"])] if results.get("bubble") else []
    parts += [link(results["link"])] if results.get("link", {}).get("runs") else []
    return "\n\n".join(parts) + "\n"


def strategies(rows: Mapping[str, Results]) -> str:
    """Return the table with one line per strategy, without the columns that were not measured."""
    lines = [[
        "strategy", "ranks", "bytes / step", "formula", "deviation", f"≤ {BYTES_TOLERANCE:.0%}",
        "ms / step", "bare", "ratio", f"≥ {RATIO}", "ratio of CPU time",
        "ms / long step", "bare", "ratio", f"≥ {RATIO}", "peak MB", "bare", "accuracy",
    ]]  # fmt: skip
    for name, row in rows.items():
        cells = [
            *_traffic_cells(row.get("counts")),
            *_timing_cells(row.get("race")),
            *_timing_cells(row.get("long"))[:-1],
        ]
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


def _timing_cells(timing: Results | None) -> list[str]:
    if timing is None:
        return [""] * 5
    times = [f"{1000 * timing[key]:.1f}" for key in ("ours_seconds", "bare_seconds")]
    wall, processor = (
        f"{r['median']:.2f} ({r['low']:.2f}–{r['high']:.2f})" for r in (timing["ratio"], timing["cpu_ratio"])
    )
    return [*times, wall, verdict(timing["ratio"]["median"] >= RATIO), processor]


def _memory(counts: Results | None) -> list[str]:
    return ["", ""] if counts is None else [f"{counts[f'{side}_megabytes']:.0f}" for side in ("ours", "bare")]


def _accuracy(name: str, seeds: list[float] | None) -> str:
    if not seeds:
        return ""
    accuracy_task = get_row(name).accuracy_task
    text = f"{seeds[0]:.3f}" if len(seeds) == 1 else f"{min(seeds):.3f}–{max(seeds):.3f}"
    return text if accuracy_task == EXAMPLE else f"{text} ({accuracy_task})"


def bubbles(results: list[Results]) -> str:
    """Return the table of measured and predicted pipeline idle time."""
    lines = [
        f"| schedule | stages | microbatches | idle | formula | deviation, points | within {IDLE_POINTS:.0f} |",
        "|---|---|---|---|---|---|---|",
    ]
    for b in results:
        points = 100 * (b["measured"] - b["formula"])
        lines.append(
            f"| {b['schedule']} | {b['stages']} | {b['microbatches']} | {b['measured']:.1%} | {b['formula']:.1%} "
            f"| {points:+.1f} | {verdict(abs(points) <= IDLE_POINTS)} |"
        )
    return "\n".join(lines)


def link(results: Results) -> str:
    """Return the table of predicted and measured results on the slow link."""
    setup = (
        f"{results['megabits']} Mbit/s, {results['rtt_ms']:.0f} ms round trip, {results['ranks']} ranks, "
        f"{results['compute_ms']:.0f} ms of computation"
    )
    lines = [
        f"| {setup} | MB / step | predicted ms / step | ms / step | predicted speedup over {BASELINE_DDP} "
        f"| seconds to {results['target']:.0%} | steps | steps relative to {BASELINE_DDP} | speedup | ≥ {MARGIN} "
        "| best accuracy | load |",
        f"|{'---|' * 12}",
    ]
    reference = results["runs"].get(BASELINE_DDP)
    for name, run in results["runs"].items():
        last = run["points"][-1]
        reached = first_point_at_target(run["points"], results["target"])
        lines.append(
            f"| {name} | {run['bytes'] / 1e6:.2f} | {1000 * run['theory_seconds']:.0f} "
            f"| {1000 * seconds_per_step(run):.0f} | "
            f"{_format_prediction(run, reference)} | "
            + (f"{_spread(run)} | {reached['step']:.0f}" if reached else f"not in {last['seconds']:.0f} | ")
            + f" | {_outcome(run, reference, results['target'])} | {max(p['accuracy'] for p in run['points']):.3f} "
            f"| {run['load']:.1f} |"
        )
    return "\n".join(lines)


def seconds_per_step(run: Results) -> float:
    """Return the measured seconds per step."""
    last = run["points"][-1]
    return float(last["seconds"] / last["step"])


def predicted_speedup(run: Results, reference: Results) -> float:
    """Return the predicted step speedup over the reference."""
    return float(reference["theory_seconds"] / run["theory_seconds"])


def compare_to_reference(run: Results, reference: Results, target: float) -> tuple[float, float] | None:
    """Return the step ratio and the speedup to the target, or None if either run never reached it."""
    point = first_point_at_target(run["points"], target)
    reference_point = first_point_at_target(reference["points"], target)
    if point is None or reference_point is None:
        return None
    return point["step"] / reference_point["step"], reference_point["seconds"] / point["seconds"]


def _format_prediction(run: Results, reference: Results | None) -> str:
    if reference is None or run is reference:
        return ""
    times = predicted_speedup(run, reference)
    return f"win, {times:.1f} ×" if is_win(times) else f"no win, {times:.1f} ×"


def _spread(run: Results) -> str:
    """Format the median time to the target, with the range over the seeds."""
    times = sorted(seconds or math.inf for seconds in run["arrivals"])
    median = f"{times[len(times) // 2]:.1f}"
    return median if len(times) == 1 else f"{median} ({times[0]:.1f}–{times[-1]:.1f})".replace("inf", "never")


def is_win(times: float) -> bool:
    """Return whether a speedup exceeds the margin."""
    return times >= MARGIN


def _outcome(run: Results, reference: Results | None, target: float) -> str:
    """Format the comparison with the reference, with a verdict if a win was predicted."""
    if reference is None or run is reference:
        return " |  | "
    ratios = compare_to_reference(run, reference, target)
    cell = (
        verdict(ratios is not None and is_win(ratios[1]))
        if is_win(predicted_speedup(run, reference))
        else "no win predicted"
    )
    steps, speedup = (f"{times:.1f} ×" for times in ratios) if ratios else ("", "")
    return f"{steps} | {speedup} | {cell}"


def seconds_to_target(points: Sequence[Results], target: float) -> float | None:
    """Return the seconds to the target, or None if it was never reached."""
    results = first_point_at_target(points, target)
    return None if results is None else float(results["seconds"])


def median_run(runs: Sequence[Sequence[Results]], target: float) -> Any:
    """Return the run with the median time to the target. Runs that never reach it sort last."""
    return sorted(runs, key=lambda points: seconds_to_target(points, target) or math.inf)[len(runs) // 2]


def first_point_at_target(points: Sequence[Results], target: float) -> Results | None:
    """Return the first of two consecutive points that reach the target. A single one could be noise."""
    pairs: Iterator[tuple[Results, Results]] = zip(points, points[1:], strict=False)
    return next((a for a, b in pairs if min(a["accuracy"], b["accuracy"]) >= target), None)
