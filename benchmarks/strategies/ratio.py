"""How much faster than bare code, when the machine is not always equally fast. Pure."""

from __future__ import annotations

import math
import statistics


def ratio(bare: list[float], ours: list[float]) -> dict[str, float]:
    """Bare time / our time, pair by pair: what slows the machine down slows both. Median and quartiles."""
    quarters = statistics.quantiles([b / o for b, o in zip(bare, ours, strict=True)], n=4, method="inclusive")
    return dict(zip(("low", "median", "high"), quarters, strict=True))


def sure_ratio(bare: list[float], ours: list[float]) -> dict[str, float]:
    """The same median, and between which values the true one lies in 95 of 100 cases.

    Of n pairs n/2 ± 1.96 sqrt(n)/2 are below it, however they are spread (Conover 1999, "Practical Nonparametric Statistics", 3.2).
    """
    pairs = sorted(b / o for b, o in zip(bare, ours, strict=True))
    outside = max(0, math.floor((len(pairs) - 1.96 * math.sqrt(len(pairs)) - 1) / 2))
    return {"low": pairs[outside], "median": statistics.median(pairs), "high": pairs[-1 - outside]}
