"""Tells lost state from noise, by comparing a second repetition of some steps with the first one. Pure.

The first repetition has differed from the original steps. If the second one is much closer to the first than that, the
difference comes from something that each recovery loses in the same way. Judging by this ratio, instead of by equality,
also finds lost state in a program whose kernels add a little noise.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from disttrain_contract.losses import Quantity, Sample, StepOutcome, measure_gap
from disttrain_contract.rollback import Repetition

MIN_DIFFERENCE = 1e-5
"""A smaller relative difference may be the rounding of another processor, which would repeat too."""
EXTRA_STEPS = 7
"""How many steps after the first different one are recorded. Noise with few outcomes may repeat a single step."""
_ENOUGH_STEPS = 4
_RATIO = 30
_RATIO_OF_FEW_STEPS = 1000
"""Two draws of noise are often close by chance, but not in each of several steps."""


def list_gaps(
    repetition: Repetition, first: Iterable[StepOutcome], second: Iterable[StepOutcome], restored: Sample
) -> list[float]:
    """Return the relative difference between both repetitions on one rank, for each step that can be compared.

    Args:
        repetition: Names the steps and the quantity.
        first: The steps of the first repetition.
        second: The steps of the second one.
        restored: The sample of the weights from which both have started.
    """
    earlier = {outcome.step: outcome for outcome in first}
    pairs = [(earlier[each.step], each) for each in second if each.step in earlier and each.step >= repetition.step]
    gaps = [measure_gap(repetition.quantity, a, b, restored) for a, b in pairs]
    if repetition.quantity is Quantity.RATE:
        # A schedule that follows noisy losses has few outcomes, so equal rates alone would prove nothing.
        gaps += [measure_gap(Quantity.LOSS, a, b, restored) for a, b in pairs]
    return [gap for gap in gaps if gap is not None]


def is_reproduced(repetition: Repetition, gaps_by_rank: Sequence[Sequence[float]]) -> bool:
    """Return whether the second repetition has given the values of the first, given `list_gaps` of all ranks.

    Without any gap, nothing has cleared the state, so the answer is yes.
    """
    ratio = _RATIO
    if max(map(len, gaps_by_rank)) < _ENOUGH_STEPS:
        ratio = _RATIO_OF_FEW_STEPS
    # A gap is relative to the larger value, but the first difference is relative to an original that may be tiny.
    size = min(repetition.size, 1.0)
    return all(gap * ratio <= size for gaps in gaps_by_rank for gap in gaps)
