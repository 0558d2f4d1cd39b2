"""Decides whether the updates after a resize continue the updates before it. Pure.

The other ranks draw other random numbers, so no update can be repeated exactly. The recent updates instead show how
much each quantity changes from one update to the next, and the first ones at the new size must stay within that.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import fmean
from typing import NamedTuple

WINDOW = 16
"""How many updates the saved state describes."""
MIN_UPDATES = 4
MAX_TRIAL_UPDATES = 3
"""A single update may have an unusual batch, so only this many in a row count as a difference."""
_NOISE_FACTOR = 4.0
_MIN_LOSS_CHANGE = 0.1
_RATIO_SHARE = 0.75
"""A wrong scale changes a quantity by the ratio of the sizes. This share of its logarithm counts as such a change."""
LOSS, NORM, RATE = "loss", "gradient norm", "learning rate"


class Update(NamedTuple):
    """The outcome of one update. A value that is not known is NaN."""

    loss: float
    norm: float
    rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of a comparison.

    Attributes:
        difference: A clause about the quantity that differs, or an empty string.
        is_final: False if further updates must show whether that difference stays.
        compared: The quantities that agree, and in which a change by the ratio of the sizes would have shown.
    """

    difference: str = ""
    is_final: bool = True
    compared: tuple[str, ...] = ()


def judge_updates(
    before: Sequence[Update],
    after: Sequence[Update],
    ratio: float,
    *,
    begins_epoch: bool,
    is_scheduled: bool,
    is_last: bool,
) -> Verdict:
    """Compare the first updates of a group with the last ones of its predecessor.

    Args:
        before: The last updates at the old size.
        after: The updates at the new size so far.
        ratio: The ratio of the two sizes.
        begins_epoch: Whether the first of `after` begins an epoch, where the loss and the rate may jump by themselves.
        is_scheduled: Whether its rate is the one that the restored scheduler has set.
        is_last: Whether the verdict cannot wait for further updates.
    """
    rates = [update.rate for update in before]
    if not is_scheduled and has_rate_jumped(rates, after[0].rate, ratio, begins_epoch=begins_epoch):
        return Verdict(difference=_describe(RATE, rates[-1], after[0].rate))
    compared = [RATE] if is_scheduled or len(rates) > 1 else []
    scale = _RATIO_SHARE * abs(math.log(ratio))
    least_changes = {LOSS: _MIN_LOSS_CHANGE, NORM: scale}
    if begins_epoch or is_last:
        least_changes[LOSS] = scale
    for column, (name, least) in enumerate(least_changes.items()):
        old, new = ([update[column] for update in updates] for updates in (before, after))
        if len(old) < MIN_UPDATES or not all(0 < value < math.inf for value in (*old, *new)):
            continue
        noise = _NOISE_FACTOR * math.sqrt(fmean(math.log(b / a) ** 2 for a, b in pairwise(old)))
        changes = [math.log(value / earlier) for value in new for earlier in old[-MAX_TRIAL_UPDATES:]]
        limit = max(noise, least)
        if min(changes) > limit or max(changes) < -limit:
            if is_last and len(new) < MAX_TRIAL_UPDATES and not _follows_ratio(fmean(changes), ratio, noise):
                continue  # No further update can show whether this is a spike, or the short last batch of an epoch.
            return Verdict(
                difference=_describe(name, old[-1], new[0]), is_final=is_last or len(new) >= MAX_TRIAL_UPDATES
            )
        if noise <= scale:
            compared.append(name)
    return Verdict(compared=tuple(compared))


def _follows_ratio(change: float, ratio: float, noise: float) -> bool:
    """Return whether the logarithm of a change is that of the ratio of the sizes or of its square, in any direction."""
    expected = abs(math.log(ratio))
    tolerance = max(noise / 2, (1 - _RATIO_SHARE) * expected)
    return any(abs(abs(change) - power * expected) <= tolerance for power in (1, 2))


def has_rate_jumped(before: Sequence[float], rate: float, ratio: float, *, begins_epoch: bool) -> bool:
    """Return whether a rate that the script sets by itself has left its course, given the ratio of the sizes."""
    if len(before) < 2 or math.isclose(rate, before[-1], rel_tol=1e-6):
        return False
    if largest := max(abs(b - a) for a, b in pairwise(before)):
        expected = 2 * before[-1] - before[-2]
        # Early in a warm-up, even a wrong scale changes the rate by less than one step of its course does.
        if rate > 0 and any(math.isclose(rate, expected * scale, rel_tol=1e-3) for scale in (ratio, 1 / ratio)):
            return True
        # A warm-up may end here, and a cycle may turn around.
        return min(abs(rate - expected) / 2.01, abs(rate - before[-1])) > largest
    # A constant rate has a milestone here if an epoch begins, or if it changes by a round factor.
    percent = 100 * rate / before[-1] if before[-1] else 0.0
    return not (begins_epoch or math.isclose(percent, round(percent), abs_tol=1e-4))


def _describe(name: str, old: float, new: float) -> str:
    return f"the {name} of an update has changed from {old:.4g} to {new:.4g}, so the script depends on their number"
