"""Compares repeated steps with their first attempt: the losses, the learning rates and a sample of the weights.

A value is *equal* if it is identical, or if noise that was observed in the gradients before it explains its difference.
No gradient precedes the first forward pass, so its loss must be identical. Any other value is *close* if it is within
the tolerance, and *different* if it is not. See docs/design/0059-checked-recovery.md for the limits.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from disttrain_contract.compat import IntEnum, StrEnum

MIN_EQUAL_STEPS = 2
"""How many repeated steps confirm a recovery. The first loss does not depend on the state of the optimizer."""
ROUNDED_STEPS = 5
"""For how many steps rounding stays within the tolerance, counted from the first one that is not identical."""
_LATE_STEPS = 15
"""How many further steps are searched for a jump that is large in any precision."""
_MIN_LOSS = 1e-6
"""A smaller loss may be nothing but the rounding of terms that cancel, as with centered advantages."""
_SCALE_STEPS = 8
"""A difference is relative to the largest loss within this many steps, because a single loss may be close to zero."""
_RATE_TOLERANCE = 1e-6
_MAX_NOISE = 0.02
"""The largest relative difference that counts as noise in gradients that come from identical forward passes."""
_NOISE_FACTOR = 3
"""How much larger than the noise in the gradients the difference of an update or of a later loss may be."""
_MAX_ROUNDING = 5e-3
"""The largest relative difference of a loss that noise explains."""
_MAX_GROWTH = 10
"""By which factor one step may amplify noise, and noise may widen the tolerance of a loss."""
_JUMP_FACTOR = 100
"""Training does not amplify rounding by this factor in one step."""
_UPDATE_TOLERANCES = (0.1, 0.75)
"""The tolerance of the weights relative to their movement, without noise and at most. Frozen weights differ by 1."""
_MIN_MOVED = 6
"""Fewer weights may all have crossed a rounding boundary by chance."""


class Precision(IntEnum):
    """Separates close losses from different ones. It never makes a loss count as equal."""

    DETERMINISTIC = 0
    """The program has asked torch for deterministic algorithms."""
    FULL = 1
    """All operations use float32 or float64."""
    REDUCED = 2
    """Some may use bfloat16, float16 or TF32."""


class Quantity(StrEnum):
    """The kind of value in which a repeated step differs."""

    LOSS = "Loss"
    RATE = "LearningRate"
    UPDATE = "Update"


TOLERANCES = {Precision.DETERMINISTIC: 1e-6, Precision.FULL: 1e-6, Precision.REDUCED: 1e-2}
"""The largest relative difference of a loss that the rounding of one forward pass could cause."""


@dataclass(frozen=True, slots=True)
class Sample:
    """Some elements of the weights or of the gradients.

    Attributes:
        layout: A checksum of their positions. Only samples with the same layout can be compared.
    """

    layout: int = 0
    values: tuple[float, ...] = ()


EMPTY_SAMPLE = Sample()


class StepInputs(NamedTuple):
    """Checksums of what a step depends on besides the restored state. An unknown one is 0.

    Attributes:
        device: The kind of device, and the version of its kernels.
        random_before: The global generators when the step began.
        random_after: The same when it ended.
        batches: The batches that data loaders have yielded in the step.
        num_batches: How many these were. A resumed step may have loaded some of its batches earlier.
    """

    device: int = 0
    random_before: int = 0
    random_after: int = 0
    batches: int = 0
    num_batches: int = 0


UNKNOWN_INPUTS = StepInputs()


@dataclass(frozen=True, slots=True)
class StepOutcome:
    """The results of one rank in a step.

    Attributes:
        losses: The argument of each backward pass.
        rates: The learning rate of each parameter group.
        num_later_losses: How many of the losses followed the step's first update, as with a GAN or L-BFGS.
        gradients: The gradients of that update.
        weights: The weights at the end of the step.
    """

    step: int
    losses: tuple[float, ...]
    rates: tuple[float, ...] = ()
    precision: Precision = Precision.FULL
    num_later_losses: int = 0
    gradients: Sample = EMPTY_SAMPLE
    weights: Sample = EMPTY_SAMPLE
    inputs: StepInputs = UNKNOWN_INPUTS


@dataclass(frozen=True, slots=True)
class Difference:
    """A value of a repeated step that is not equal to its first attempt.

    Attributes:
        value: A noun phrase, such as "the loss 2 instead of 1".
        size: The relative difference.
    """

    step: int
    value: str
    size: float
    quantity: Quantity = Quantity.LOSS

    def describe(self, rank: int) -> str:
        """Return a clause with the step, the rank and the size of the difference."""
        relative = f" (relative difference {self.size:.1e})" if 0 < self.size < math.inf else ""
        return f"repeated step {self.step} on rank {rank} has {self.value}{relative}"


class StepComparison:
    """The comparison of one rank's steps after a recovery with the steps that had followed the same state before.

    Args:
        earlier: The consecutive steps that followed the restored state.
        restored: The weights in that state, from which their movement is measured.
        was_damaged: Whether the earlier steps have ended with damaged state. The fault may have begun in any of them,
            so the first one that is not equal ends the comparison without a verdict.

    Attributes:
        num_equal: How many steps were equal. Steps without a loss other than zero do not count.
        rounding: The largest relative difference of a loss in these steps, which is 0 if they were identical.
        doubt: The first value that is only close, which may be rounding or lost state.
        difference: The first value beyond the tolerance.
    """

    def __init__(
        self, earlier: Iterable[StepOutcome], restored: Sample = EMPTY_SAMPLE, *, was_damaged: bool = False
    ) -> None:
        self._earlier = {outcome.step: outcome for outcome in earlier}
        self._restored = restored
        self._was_damaged = was_damaged
        self._first_step = min(self._earlier, default=0)
        self._last_step = max(self._earlier, default=0)
        self.num_equal = 0
        self.rounding = 0.0
        self.doubt: Difference | None = None
        self.difference: Difference | None = None
        self._noise = 0.0
        """The largest relative difference of the gradients so far."""
        self._largest = 0.0
        """The largest relative difference of a loss so far."""
        self._num_rounded = 0

    @property
    def is_finished(self) -> bool:
        """Whether no further step will be compared."""
        return not self._earlier

    def add(self, repeated: StepOutcome) -> None:
        """Compare the next step."""
        if (earlier := self._earlier.get(repeated.step)) is not None:
            self._compare_step(earlier, repeated)
        if self._was_damaged and self.doubt is not None:
            self.doubt = self.difference = None
            self._earlier = {}
        is_last = repeated.step >= self._last_step or self._num_rounded >= ROUNDED_STEPS + _LATE_STEPS
        if self.difference is not None or is_last:
            self._earlier = {}

    def _compare_step(self, earlier: StepOutcome, repeated: StepOutcome) -> None:
        step = repeated.step
        counts = len(earlier.losses), len(repeated.losses)
        # The first step of a process may begin with other backward passes, such as the passes of a warm-up.
        if counts[0] != counts[1] and step != self._first_step:
            if not self._noise:  # Rounding may end a line search earlier.
                self.doubt = self.doubt or _build_difference(step, "number of backward passes", *counts)
            self._last_step = step
            return
        if _has_transient_fault(earlier, repeated):
            self._last_step = step
            return
        indices = range(-min(counts), 0)
        num_first = max(len(indices) - earlier.num_later_losses, 1)
        is_late = self._num_rounded >= ROUNDED_STEPS
        self._compare_losses(earlier, repeated, indices[:num_first])
        self._observe_noise(earlier, repeated)
        self._compare_losses(earlier, repeated, indices[num_first:])
        self._compare_rates(earlier, repeated)
        if not is_late:
            self._compare_weights(earlier, repeated)
        self._num_rounded += self._largest > 0
        if self.doubt is None and not is_late:
            self.num_equal += bool(_find_largest([earlier.losses[index] for index in indices]))
            self.rounding = self._largest

    def _judge(self, found: Difference, size: float, explained: float, tolerance: float) -> None:
        if size > tolerance:
            self.difference = self.difference or found
        if size > min(explained, tolerance):
            self.doubt = self.doubt or found

    def _compare_losses(self, earlier: StepOutcome, repeated: StepOutcome, indices: range) -> None:
        limit = TOLERANCES[max(earlier.precision, repeated.precision)]
        explained = min(_NOISE_FACTOR * self._noise, _MAX_ROUNDING)
        tolerance = _clamp(_NOISE_FACTOR * self._noise, limit, limit * _MAX_GROWTH)
        if self._num_rounded >= ROUNDED_STEPS:  # Training has amplified the rounding, so only a jump says anything.
            explained = max(_MAX_ROUNDING, self._largest * _MAX_GROWTH)
            tolerance = max(TOLERANCES[Precision.REDUCED], self._largest * _JUMP_FACTOR)
        for index in indices:
            before, now = earlier.losses[index], repeated.losses[index]
            if _is_same(before, now):
                continue
            size = _measure(before, now, scale := self._find_scale(repeated.step, index))
            is_tiny = max(abs(now), scale) < _MIN_LOSS
            found = _build_difference(repeated.step, "loss", before, now)
            self._judge(found, size, explained, math.inf if is_tiny else tolerance)
            self._largest = max(self._largest, size)

    def _observe_noise(self, earlier: StepOutcome, repeated: StepOutcome) -> None:
        pairs = _zip_samples(earlier.gradients, repeated.gradients)
        sizes = [_measure_element(a, b) for a, b in pairs if (a or b) and math.isfinite(a)]
        if not any(sizes):
            return
        # Noise changes an element by at least its last bit, however few elements it reaches.
        noise = statistics.median_low(filter(None, sizes))
        typical = statistics.median_low(sizes)
        is_deterministic = max(earlier.precision, repeated.precision) is Precision.DETERMINISTIC
        if is_deterministic or typical > _MAX_NOISE * (_MAX_GROWTH if self._largest else 1):
            self.doubt = self.doubt or Difference(repeated.step, "other gradients", noise)
        self._noise = max(self._noise, typical, min(noise, _MAX_NOISE))

    def _compare_weights(self, earlier: StepOutcome, repeated: StepOutcome) -> None:
        rows = [row for row in _zip_samples(self._restored, earlier.weights, repeated.weights) if math.isfinite(row[1])]
        if all(before == now for _, before, now in rows):
            return
        moved = _list_movements(rows)
        # Adam turns the noise in a gradient that should be zero into a full update, so some weights always differ.
        size = statistics.median_low(_measure_element(a, b) for a, b in moved)
        has_moved = any(now for _, now in moved)
        value = f"{'another' if has_moved else 'no'} update of the weights"
        found = Difference(repeated.step, value, size, Quantity.UPDATE)
        explained = _NOISE_FACTOR * self._noise
        is_enough = len(moved) >= min(_MIN_MOVED, len(rows))
        self._judge(found, size, explained, _clamp(explained, *_UPDATE_TOLERANCES) if is_enough else math.inf)
        if not self._noise or (repeated.step == self._first_step and self._has_outliers(earlier, repeated)):
            self.doubt = self.doubt or found

    def _has_outliers(self, earlier: StepOutcome, repeated: StepOutcome) -> bool:
        """Return whether several weights have moved differently although their own gradients agree."""
        rows = _zip_samples(self._restored, earlier.weights, repeated.weights, earlier.gradients, repeated.gradients)
        sizes = (
            _measure_element(before - start, now - start)
            for start, before, now, *gradients in rows
            if _measure_element(*gradients) <= _MAX_NOISE
        )
        return sum(size > _UPDATE_TOLERANCES[0] for size in sizes) >= _MIN_MOVED

    def _compare_rates(self, earlier: StepOutcome, repeated: StepOutcome) -> None:
        if len(earlier.rates) != len(repeated.rates):
            return
        # A learning rate may be computed from the losses or the gradients, and then has their rounding.
        tolerance = max(_RATE_TOLERANCE, self._largest * _MAX_GROWTH, self._noise * _NOISE_FACTOR)
        for before, now in zip(earlier.rates, repeated.rates, strict=True):
            if not _is_same(before, now):
                found = replace(_build_difference(repeated.step, "learning rate", before, now), quantity=Quantity.RATE)
                self._judge(found, found.size, _RATE_TOLERANCE, tolerance)

    def _find_scale(self, step: int, index: int) -> float:
        nearby = (self._earlier.get(other) for other in range(step - _SCALE_STEPS, step + _SCALE_STEPS + 1))
        return _find_largest_loss(nearby, index)


def compare_batches(first: Iterable[StepOutcome], second: Iterable[StepOutcome]) -> dict[int, bool]:
    """Return whether two attempts had the same batches, for each step of which that is known."""
    return {
        a.step: a.inputs.batches == b.inputs.batches
        for a, b in pair_steps(first, second)
        if a.inputs.num_batches == b.inputs.num_batches > 0
    }


def find_other_input(
    earlier: Sequence[StepOutcome], repeated: Sequence[StepOutcome], last_step: int, *, has_timer: bool
) -> str:
    """Name the first input that differs between two attempts, unless lost state may have caused that. Else return "".

    Args:
        earlier: The steps of the first attempt.
        repeated: The steps after the recovery.
        last_step: The first step whose outcome differs. Later inputs may be a consequence of it.
        has_timer: Whether the state has a reading of a clock that training renews.
    """
    same_batches = compare_batches(earlier, repeated)
    others = [step for step, is_same in same_batches.items() if not is_same]
    # A lost position changes the later batches too, unlike a read that has failed once.
    passing = others[0] if len(others) == 1 and others[0] < max(same_batches) else None
    for a, b in pair_steps(earlier, (each for each in repeated if each.step <= last_step)):
        if _differ(a.inputs.device, b.inputs.device):
            return "the kind of device"
        if _differ(a.inputs.random_before, b.inputs.random_before):
            return f"the random numbers from step {a.step} on"
        if a.step == passing:
            return f"the batch of step {a.step}"
        if _differ(a.inputs.random_after, b.inputs.random_after):
            # From the same random state, a complete state draws the same amount, unless the time decides.
            return f"the random numbers from step {a.step} on" if has_timer else ""
    return ""


def _differ(first: int, second: int) -> bool:
    return bool(first and second and first != second)


def pair_steps(first: Iterable[StepOutcome], second: Iterable[StepOutcome]) -> list[tuple[StepOutcome, StepOutcome]]:
    """Return both outcomes of each step that two attempts have made."""
    by_step = {outcome.step: outcome for outcome in first}
    return [(by_step[outcome.step], outcome) for outcome in second if outcome.step in by_step]


def measure_gap(
    quantity: Quantity, first: StepOutcome, second: StepOutcome, restored: Sample, nearby: Sequence[StepOutcome]
) -> float | None:
    """Return the relative difference between two attempts at a step, or None if they lack that quantity.

    Args:
        quantity: The values to compare.
        first: The earlier attempt.
        second: The later one.
        restored: The weights from which the movement of both is measured.
        nearby: The steps to whose largest loss the difference of a loss is relative.
    """
    if quantity is Quantity.UPDATE:
        rows = [row for row in _zip_samples(restored, first.weights, second.weights) if math.isfinite(row[1])]
        if not rows:
            return None
        return statistics.median_low([_measure_element(a, b) for a, b in _list_movements(rows)] or [0.0])
    if quantity is Quantity.RATE:
        rates = zip(first.rates, second.rates, strict=False)
        return max((0.0 if _is_same(a, b) else _measure_element(a, b) for a, b in rates), default=None)
    indices = range(-min(len(first.losses), len(second.losses)), 0)
    losses = ((first.losses[index], second.losses[index], _find_largest_loss(nearby, index)) for index in indices)
    return max((0.0 if _is_same(a, b) else _measure(a, b, scale) for a, b, scale in losses), default=None)


def _find_largest_loss(steps: Iterable[StepOutcome | None], index: int) -> float:
    return _find_largest([each.losses[index] for each in steps if each and len(each.losses) >= -index])


def _list_movements(rows: Iterable[Sequence[float]]) -> list[tuple[float, float]]:
    """Return how far each weight has moved in both attempts, given its restored value and its two later ones."""
    return [(before - start, now - start) for start, before, now in rows if not start == before == now]


def _has_transient_fault(earlier: StepOutcome, repeated: StepOutcome) -> bool:
    """Return whether only the first attempt has a value that is not finite, which may have been the fault itself."""
    losses = zip(reversed(earlier.losses), reversed(repeated.losses), strict=False)
    pairs = (*losses, *_zip_samples(earlier.weights, repeated.weights))
    return any(not math.isfinite(before) and not _is_same(before, now) for before, now in pairs)


def _zip_samples(*samples: Sample) -> list[tuple[float, ...]]:
    if len({(sample.layout, len(sample.values)) for sample in samples}) > 1:
        return []
    return list(zip(*(sample.values for sample in samples), strict=True))


def _build_difference(step: int, quantity: str, earlier: float, repeated: float) -> Difference:
    value = f"the {quantity} {repeated:.8g} instead of {earlier:.8g}"
    return Difference(step, value, _measure(earlier, repeated, abs(earlier)))


def _clamp(value: float, low: float, high: float) -> float:
    return min(max(value, low), high)


def _is_same(first: float, second: float) -> bool:
    return first == second or (math.isnan(first) and math.isnan(second))


def _find_largest(values: Sequence[float]) -> float:
    return max(map(abs, filter(math.isfinite, values)), default=0.0)


def _measure_element(earlier: float, repeated: float) -> float:
    return 0.0 if earlier == repeated else _measure(earlier, repeated, max(abs(earlier), abs(repeated)))


def _measure(earlier: float, repeated: float, scale: float) -> float:
    return abs(repeated - earlier) / scale if scale and math.isfinite(repeated - earlier) else math.inf
