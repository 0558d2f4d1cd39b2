"""When it is time for the next checkpoint, the next report. Pure: the clock's reading is an argument."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StepTime:
    """The last time something was done."""

    step: int
    at: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodicSchedule:
    """Every so many steps, or every so many seconds, or never."""

    every_steps: int | None = None
    every_seconds: float | None = None

    def is_due(self, last: StepTime, step: int, now: float, min_interval: float = 0.0) -> bool:
        """Has a multiple of `every_steps`, or `every_seconds`, gone by since? What was put off stays due.

        `min_interval`: seconds that must lie between two times when it goes by the clock.
        """
        if step <= last.step:
            return False
        if self.every_steps is not None:
            return step // self.every_steps > last.step // self.every_steps
        return self.every_seconds is not None and now - last.at >= max(self.every_seconds, min_interval)

    def steps_until(self, step: int) -> int | None:
        """Steps from this one to the next multiple of `every_steps`. None: it goes by something else."""
        return self.every_steps - step % self.every_steps if self.every_steps is not None else None
