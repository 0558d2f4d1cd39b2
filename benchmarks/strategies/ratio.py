"""Speed ratios from paired timings. Pairing cancels changes in machine load, which slow both sides equally."""

from __future__ import annotations

import math
import statistics


def ratio(baseline: list[float], ours: list[float]) -> dict[str, float]:
    """Return the median and quartiles of baseline time divided by disttrain time."""
    quartiles = statistics.quantiles([b / o for b, o in zip(baseline, ours, strict=True)], n=4, method="inclusive")
    return dict(zip(("low", "median", "high"), quartiles, strict=True))


def ratio_with_confidence(baseline: list[float], ours: list[float]) -> dict[str, float]:
    """Return the median of baseline time divided by disttrain time, with its 95% confidence interval.

    For any distribution, n/2 ± 1.96 sqrt(n)/2 of n pairs lie below the true median (Conover 1999, "Practical
    Nonparametric Statistics", section 3.2).
    """
    pairs = sorted(b / o for b, o in zip(baseline, ours, strict=True))
    outside = max(0, math.floor((len(pairs) - 1.96 * math.sqrt(len(pairs)) - 1) / 2))
    return {"low": pairs[outside], "median": statistics.median(pairs), "high": pairs[-1 - outside]}
