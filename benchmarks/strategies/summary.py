"""The sentence of docs/benchmarks/README.md about the results, made from them: a test compares the two. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from benchmarks.strategies import report
from benchmarks.strategies.formulas import off

Found = Mapping[str, Any]
NEAR, FAR = 0.02, 0.05
"""By which share a step of ours may take longer than the bare one's."""


def sentence(found: Found) -> str:
    """Of everything that `make bench-strategies` has measured."""
    rows = found["rows"]
    wire = [abs(off(row["counts"]["ours_bytes"], row["counts"]["formula_bytes"])) for row in rows.values()]
    idle = max(abs(b["measured"] - b["formula"]) for b in found["bubble"])
    return (
        f"bytes on the wire: {_within(wire, report.BYTES_OFF)} of {len(wire)} rows within {report.BYTES_OFF:.0%}, at most {max(wire):.1%} off. "
        f"Idle time of pipelines: at most {100 * idle:.1f} points off. Step time, five or more groups of processes each: {_times(rows, 'race')}; "
        f"with batches four times as large {_times(rows, 'long')}. {_link(found['link'])}"
    ).replace("%", " %")


def _within(values: Iterable[float], most: float) -> int:
    return sum(value <= most for value in values)


def _times(rows: Mapping[str, Found], race: str) -> str:
    raced = {name: row[race] for name, row in rows.items() if race in row}
    longer = {name: 1 / run["ratio"]["median"] - 1 for name, run in raced.items()}
    steps = [1000 * run["ours_seconds"] for run in raced.values()]
    near, far = (_within(longer.values(), most) for most in (NEAR, FAR))
    worst = max(longer, key=lambda name: longer[name])
    return (
        f"{near} of {len(raced)} rows (steps of {min(steps):.0f} to {max(steps):.0f} ms) take at most {NEAR:.0%} longer than bare code, "
        f"{far - near} more at most {FAR:.0%}, the slowest {longer[worst]:+.1%} ({worst})"
    )


def _link(link: Found) -> str:
    runs, target = link["runs"], link["target"]
    first = runs[report.BARE]
    promised = {name: run for name, run in runs.items() if report.wins(report.promised(run, first))}
    sooner = {name: (report.beside(run, first, target) or (0.0, 0.0))[1] for name, run in promised.items()}
    won = sorted((name for name in sooner if report.wins(sooner[name])), key=lambda name: -sooner[name])
    where = f"{link['megabits']} Mbit/s and {link['rtt_ms']:.0f} ms (median of {len(first['arrivals'])} seeds)"
    return (
        f"On a link of {where} {len(won)} of {len(promised)} methods that theory promises a win reach {target:.0%} sooner than {report.BARE}: "
        f"{', '.join(f'{name} {sooner[name]:.1f} times' for name in won)}"
    )
