"""What all ranks do at a meeting: the largest of what each of them wishes, in one small exchange.

On a link with a long round trip such an exchange takes as long as that of the gradients. So where steps are short it is begun before
the step whose end it is about, and rides beside it. What a rank learns during that step is then heard one step later: a
matter of seconds, which is why steps that take long ask behind the step.

Also a small exchange costs: it wakes threads, half a millisecond in all on two busy cores. So where steps take milliseconds most of
them ask nothing. What goes by the number of steps does not wait for that: it is known ahead.
"""

from __future__ import annotations

from dataclasses import dataclass

EARLY_SECONDS = 2.0
"""Steps up to this long are asked about before they are made: a stop costs two of them, well within any grace period. What the step
itself takes counts, not the wait for the answer behind it: asking beside it is to save just that."""


PARTITION_SECONDS = 0.25
"""Ranks ask each other about so often, if steps go on as the last one went: what a stop, a save by the clock, a report may wait."""
MAX_SKIPPED_STEPS = 7
"""Steps in a row. An exchange for every eight costs little, and if steps should get slow all at once, a stop waits for seven of them."""


def silent_steps(step_seconds: float, *until_due: int | None) -> int:
    """How many steps nobody asks. `until_due`: so many steps from now something happens that goes by their number."""
    fit = int(PARTITION_SECONDS / step_seconds) - 1 if step_seconds > 0 else MAX_SKIPPED_STEPS
    return max(0, min(fit, MAX_SKIPPED_STEPS, *(steps - 1 for steps in until_due if steps is not None)))


@dataclass(frozen=True, slots=True)
class ControlFlags:
    """One rank's, or what was agreed. Most are rank 0's alone: the clock that counts is its own."""

    stop: int = 0
    """One more than the rank that was told to."""
    silent: int = 0
    """So many steps behind this one nobody asks."""
    save: bool = False
    report: bool = False
    check: bool = False
    """That replicas are equal and finite."""
    copy: bool = False
    """A part of a split model, to a buddy."""
    early: bool = False
    """The next exchange is to be begun before its step."""
    writing: bool = False
    """Any rank's: its part of a checkpoint is not on the disk yet."""

    def row(self) -> list[int]:
        """As numbers, of which the largest counts."""
        return [int(getattr(self, wish)) for wish in self.__slots__]  # a twelfth of what dataclasses.astuple takes

    @classmethod
    def read(cls, row: list[int]) -> ControlFlags:
        """The inverse."""
        stop, silent, *others = row
        return cls(stop, silent, *map(bool, others))
