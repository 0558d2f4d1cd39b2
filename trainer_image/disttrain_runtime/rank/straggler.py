"""Detects a rank that slows the others down. The result appears in the job's status and never ends a rank.

All ranks take equally long for a step, because all wait for the slowest. So the comparison uses each rank's compute
time: loading, forward pass and optimizer, without the waiting.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median

from disttrain_contract.messages import Straggler

MIN_RANKS = 3
"""With two ranks, either could be the outlier."""
MIN_Z_SCORE = 3.5
"""The robust z-score, (x - median) / (1.4826 * MAD), from which a value is an outlier (Iglewicz and Hoaglin)."""
_MAD_TO_SIGMA = 1.4826
MIN_SPREAD = 0.05
"""The minimum spread as a fraction of the median, so that 1% is no outlier among nearly identical ranks."""
SLOW_FACTOR, RECOVERED_FACTOR = 1.5, 1.25
"""Multiples of the median above which a rank is reported, and below which the report is withdrawn."""
REQUIRED_READINGS = 5
"""The consecutive readings, about a second apart, that are needed to report a straggler or withdraw the report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class StragglerState:
    """The state of the detector between readings."""

    straggler: Straggler | None = None
    rank: int = -1
    """The rank that was an outlier in the latest readings."""
    readings: int = 0
    """The number of consecutive readings that favor a change."""


def find_outlier(seconds: Sequence[float]) -> Straggler | None:
    """Return the slowest rank if its compute time per step is an outlier."""
    if len(seconds) < MIN_RANKS or (median_seconds := median(seconds)) <= 0:
        return None
    sigma = max(_MAD_TO_SIGMA * median(abs(x - median_seconds) for x in seconds), MIN_SPREAD * median_seconds)
    rank = max(range(len(seconds)), key=seconds.__getitem__)
    factor = seconds[rank] / median_seconds
    slow = factor >= SLOW_FACTOR and (seconds[rank] - median_seconds) / sigma >= MIN_Z_SCORE
    return Straggler(rank=rank, factor=round(factor, 1)) if slow else None


def update_straggler_state(state: StragglerState, seconds: Sequence[float]) -> StragglerState:
    """Return the state after one more reading of each rank's compute time per step."""
    if state.straggler is not None:
        return _update_reported(state, state.straggler, seconds)
    outlier = find_outlier(seconds)
    if outlier is None:
        return StragglerState()
    readings = state.readings + 1 if outlier.rank == state.rank else 1
    return (
        StragglerState(straggler=outlier)
        if readings >= REQUIRED_READINGS
        else StragglerState(rank=outlier.rank, readings=readings)
    )


def _update_reported(state: StragglerState, straggler: Straggler, seconds: Sequence[float]) -> StragglerState:
    has_recovered = straggler.rank >= len(seconds) or seconds[straggler.rank] < RECOVERED_FACTOR * median(seconds)
    readings = state.readings + 1 if has_recovered else 0
    return StragglerState() if readings >= REQUIRED_READINGS else StragglerState(straggler=straggler, readings=readings)
