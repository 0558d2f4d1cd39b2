"""Compares repeated steps with their first attempt, and tells rounding from lost state.

Kernels that sum in a varying order change the last bits of a loss, and training amplifies that difference with every
step. Lost state usually makes a loss jump instead. So a difference above the tolerance is reported if it is sudden. If
it has grown from step to step, it may have either cause. The limits come from docs/benchmarks/repeated-steps.md.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from disttrain_contract.compat import IntEnum

MIN_EQUAL_STEPS = 2
"""How many repeated steps confirm a recovery. The first loss does not depend on the state of the optimizer."""
ROUNDED_STEPS = 5
"""For how many steps rounding stays within the tolerance, counted from the first one that is not identical."""
_LATE_STEPS = 15
"""How many further steps are searched for a jump that is large in any precision."""
_MIN_LOSS = 1e-6
"""A smaller loss may be nothing but the rounding of terms that cancel, as with centered advantages."""
_BFLOAT16_BITS = 8
_SCALE_STEPS = 8
"""A difference is relative to the largest loss within this many steps, because a single loss may be close to zero."""
_RATE_TOLERANCE = 1e-6


class Precision(IntEnum):
    """How much two runs of the same step may differ."""

    DETERMINISTIC = 0
    """The program has asked torch for deterministic algorithms."""
    FULL = 1
    """All operations use float32 or float64."""
    REDUCED = 2
    """Some may use bfloat16, float16 or TF32."""


TOLERANCES = {Precision.DETERMINISTIC: 0.0, Precision.FULL: 1e-6, Precision.REDUCED: 5e-3}
"""The largest relative difference of a loss that counts as rounding."""
_MAX_GROWTH = {Precision.DETERMINISTIC: 100, Precision.FULL: 100, Precision.REDUCED: 10}
"""By which factor one step may amplify rounding."""


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """What one rank has computed in a step.

    Attributes:
        losses: The argument of each backward pass.
        rates: The learning rate of each parameter group.
    """

    step: int
    losses: tuple[float, ...]
    rates: tuple[float, ...] = ()
    precision: Precision = Precision.FULL


@dataclass(frozen=True, slots=True)
class Difference:
    """A value of a repeated step that differs by more than the tolerance.

    Attributes:
        quantity: Such as "loss" or "learning rate".
    """

    step: int
    quantity: str
    earlier: float
    repeated: float

    def describe(self, rank: int) -> str:
        """Return a clause with the step, the rank and the size of the difference."""
        text = f"repeated step {self.step} on rank {rank} has the {self.quantity} {self.repeated:.7g}"
        size = _measure(self.earlier, self.repeated, abs(self.earlier))
        relative = f" (relative difference {size:.1e})" if math.isfinite(size) else ""
        return f"{text} instead of {self.earlier:.7g}{relative}"


class StepComparison:
    """The comparison of one rank's steps after a recovery with those that had followed the same state before.

    Attributes:
        num_equal: How many steps had the same losses, up to rounding. Steps whose losses are all zero do not count.
        rounding: The largest relative difference in these steps, which is 0 if they were identical.
        difference: The first one that rounding does not explain.
        drift: The first one beyond the tolerance that may be rounding or lost state.
    """

    def __init__(self, earlier: Iterable[StepOutcome]) -> None:
        """Start with the consecutive steps that followed the restored state."""
        self._earlier = {outcome.step: outcome for outcome in earlier}
        self._first_step = min(self._earlier, default=0)
        self._last_step = max(self._earlier, default=0)
        self.num_equal = 0
        self.rounding = 0.0
        self.difference: Difference | None = None
        self.drift: Difference | None = None
        self._largest = 0.0
        self._num_rounded = 0

    @property
    def is_finished(self) -> bool:
        """Whether no further step will be compared."""
        return not self._earlier

    def add(self, repeated: StepOutcome) -> None:
        """Compare the next step."""
        if (earlier := self._earlier.get(repeated.step)) is not None:
            self.difference = self._compare_losses(earlier, repeated) or self._compare_rates(earlier, repeated)
        if self.difference is not None or repeated.step >= self._last_step:
            self._earlier = {}

    def _compare_losses(self, earlier: StepOutcome, repeated: StepOutcome) -> Difference | None:
        step = repeated.step
        # The first step of a process may begin with other backward passes, such as those of a warm-up.
        if len(earlier.losses) != len(repeated.losses) and step != self._first_step:
            counts = Difference(step, "number of backward passes", len(earlier.losses), len(repeated.losses))
            self.drift = self.drift if self._largest else counts  # Rounding may end a line search earlier.
            self._last_step = step
            return None
        precision = max(earlier.precision, repeated.precision)
        is_late = self._num_rounded >= ROUNDED_STEPS
        indices = range(-min(len(earlier.losses), len(repeated.losses)), 0)
        for index in indices:
            before, now = earlier.losses[index], repeated.losses[index]
            if _is_same(before, now):
                continue
            if not math.isfinite(before):  # That may have been the fault itself.
                self._last_step = step
                return None
            size = _measure(before, now, scale := self._find_scale(step, index))
            if size > _find_tolerance(Precision.REDUCED if is_late else precision, before, now):
                is_tiny = size <= TOLERANCES[Precision.FULL] or max(abs(now), scale) < _MIN_LOSS
                if size > self._largest * _MAX_GROWTH[Precision.FULL if is_late else precision] and not is_tiny:
                    return Difference(step, "loss", before, now)
                if not is_late or size > self._largest * _MAX_GROWTH[Precision.REDUCED]:
                    self.drift = self.drift or Difference(step, "loss", before, now)
            self._largest = max(self._largest, size)
        self._num_rounded += self._largest > 0
        if self._num_rounded >= ROUNDED_STEPS + _LATE_STEPS:
            self._last_step = step
        if self.drift is None and (not is_late or self._largest <= TOLERANCES[precision]):
            self.num_equal += bool(_find_largest([earlier.losses[index] for index in indices]))
            self.rounding = self._largest
        return None

    def _compare_rates(self, earlier: StepOutcome, repeated: StepOutcome) -> Difference | None:
        if len(earlier.rates) != len(repeated.rates) or not all(map(math.isfinite, earlier.losses)):
            return None
        # A learning rate may be computed from the losses or the gradients, and then has their rounding.
        tolerance = max(_RATE_TOLERANCE, self._largest * _MAX_GROWTH[repeated.precision])
        for before, now in zip(earlier.rates, repeated.rates, strict=True):
            if not _is_same(before, now) and _measure(before, now, abs(before)) > tolerance:
                return Difference(repeated.step, "learning rate", before, now)
        return None

    def _find_scale(self, step: int, index: int) -> float:
        nearby = (self._earlier.get(other) for other in range(step - _SCALE_STEPS, step + _SCALE_STEPS + 1))
        return _find_largest([each.losses[index] for each in nearby if each and len(each.losses) >= -index])


def _find_tolerance(precision: Precision, *losses: float) -> float:
    is_bfloat16 = all((math.frexp(loss)[0] * (1 << _BFLOAT16_BITS)).is_integer() for loss in losses)
    if precision is Precision.REDUCED and is_bfloat16:  # The last bit of such a loss is above the tolerance.
        return 2 / (1 << _BFLOAT16_BITS)
    return TOLERANCES[precision]


def _is_same(first: float, second: float) -> bool:
    return first == second or (math.isnan(first) and math.isnan(second))


def _find_largest(values: Sequence[float]) -> float:
    return max(map(abs, filter(math.isfinite, values)), default=0.0)


def _measure(earlier: float, repeated: float, scale: float) -> float:
    return abs(repeated - earlier) / scale if scale and math.isfinite(repeated - earlier) else math.inf
