"""Tells lost state from noise, by comparing a second repetition of some steps with the first one. Pure.

The first repetition has differed from the original steps. If the second one is much closer to the first than that, the
difference comes from something that each recovery loses in the same way. Judging by this ratio, instead of by equality,
also finds lost state in a program whose data or kernels add noise.

Some harmless causes repeat too, such as another kind of device. No repetition can measure their effect, so it is taken
to be at most the change of the loss from one step to the next.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import pairwise

from disttrain_contract.losses import EMPTY_SAMPLE, Quantity, Sample, StepOutcome, measure_gap, pair_steps
from disttrain_contract.rollback import Repetition

MIN_DIFFERENCE = 1e-5
"""A smaller relative difference may be the rounding of another processor, which would repeat too."""
EXTRA_STEPS = 7
"""How many steps after the first different one are recorded. Noise with few outcomes may repeat a single step."""
_ENOUGH_STEPS = 4
_RATIO = 30
_RATIO_OF_FEW_STEPS = 1000
"""Two draws of noise are often close by chance, but not in each of several steps."""
_SPREAD = 10
"""By which factor two differences with the same cause may vary."""
_MIN_CHANGE = 0.01


def list_gaps(
    repetition: Repetition, first: Sequence[StepOutcome], other: Sequence[StepOutcome], restored: Sample
) -> list[float]:
    """Return the relative difference between two attempts on one rank, for each step that can be compared.

    All of them have one scale, because a loss that is close to zero would magnify its noise.

    Args:
        repetition: Names the steps and the quantity.
        first: The steps of the first repetition.
        other: The steps of the second one, or the original steps.
        restored: The sample of the weights from which both have started.
    """
    first = _select_steps(repetition, first)
    # A schedule that follows noisy losses has few outcomes, so equal rates alone would prove nothing.
    quantities = [repetition.quantity, *[Quantity.LOSS] * (repetition.quantity is Quantity.RATE)]
    steps = ([measure_gap(each, a, b, restored, first) for each in quantities] for a, b in pair_steps(first, other))
    return [max(gap or 0.0 for gap in gaps) for gaps in steps if gaps[0] is not None]


def list_changes(repetition: Repetition, first: Sequence[StepOutcome], other: Sequence[StepOutcome]) -> list[float]:
    """Return the change of the loss between consecutive steps of either attempt, on the scale of `list_gaps`."""
    if repetition.quantity is not Quantity.LOSS:
        return [math.inf]
    first, other = _select_steps(repetition, first), _select_steps(repetition, other)
    gaps = (measure_gap(Quantity.LOSS, a, b, EMPTY_SAMPLE, first) for a, b in (*pairwise(first), *pairwise(other)))
    return [_MIN_CHANGE, *(gap for gap in gaps if gap is not None)]


def _select_steps(repetition: Repetition, steps: Sequence[StepOutcome]) -> list[StepOutcome]:
    return [each for each in steps if repetition.step <= each.step <= repetition.last_step]


def measure_size(gaps: Sequence[float]) -> float:
    """Return `Repetition.size`, given the gaps to the original steps.

    Only a gap at the start that lasts for two steps counts, because rare noise makes single outliers anywhere.
    """
    return max((min(gap, following * _SPREAD) for gap, following in pairwise(gaps[:3])), default=sum(gaps))


def is_known_noise(size: float, earlier: Repetition | None) -> bool:
    """Return whether an earlier test has found a similar difference to be noise."""
    return earlier is not None and earlier.is_noise and size <= earlier.size * _SPREAD


def is_beyond_noise(size: float, gaps_by_rank: Sequence[Sequence[float]]) -> bool:
    """Return whether a difference is far larger than the noise, given `list_gaps` or `list_changes` of all ranks.

    Without any gap, nothing has cleared the state, so the answer is yes.
    """
    ratio = _RATIO if max(map(len, gaps_by_rank)) >= _ENOUGH_STEPS else _RATIO_OF_FEW_STEPS
    return all(gap * ratio <= size for gaps in gaps_by_rank for gap in gaps)
