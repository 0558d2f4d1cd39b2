"""Decides when a periodic action, such as a checkpoint or a progress report, is due. The caller passes the time."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class StepTime:
    """The step and the clock reading, in seconds, at which an action last ran."""

    step: int
    at: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PeriodicSchedule:
    """An interval in steps or in seconds. `every_steps` takes precedence; with neither, the action is never due."""

    every_steps: int | None = None
    every_seconds: float | None = None

    def is_due(self, last: StepTime, step: int, now: float, min_interval: float = 0.0) -> bool:
        """Return whether a multiple of `every_steps`, or `every_seconds`, has passed since the action last ran.

        A postponed action stays due. An action is never due twice for the same step.

        Args:
            last: When the action last ran.
            step: The last completed step.
            now: The current time in seconds.
            min_interval: A lower bound on `every_seconds`. It does not affect `every_steps`.
        """
        if step <= last.step:
            return False
        if self.every_steps is not None:
            return step // self.every_steps > last.step // self.every_steps
        return self.every_seconds is not None and now - last.at >= max(self.every_seconds, min_interval)
