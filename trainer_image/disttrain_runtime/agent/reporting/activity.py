"""Remembers when the ranks of one incarnation trained, so that the operator need not have watched them. Pure."""

from __future__ import annotations

from dataclasses import dataclass, replace

from disttrain_contract.agent_protocol import Activity, AgentState, Interval, Report
from disttrain_contract.messages import MAX_STALLS
from disttrain_contract.stall import Severity, Stall


@dataclass(frozen=True, slots=True)
class ActivityLog:
    """The times of an incarnation. `started_at` and all arguments are readings of the event loop's clock."""

    started_at: float
    first_step: float | None = None
    stalls: tuple[Interval, ...] = ()

    def with_first_step(self, now: float) -> ActivityLog:
        """Return a copy in which a training has just reported its first step."""
        return replace(self, first_step=self._get_offset(now))

    def with_stall(self, stall: Stall | None, now: float) -> ActivityLog:
        """Return a copy in which a stall has begun or ended, given the pod's stall."""
        last = self.stalls[-1] if self.stalls else Interval(start=0.0, end=0.0)
        if last.end is None and stall is None:
            return replace(self, stalls=(*self.stalls[:-1], replace(last, end=self._get_offset(now))))
        if last.end is not None and stall is not None and (stall.observed or stall.severity is not Severity.OVERDUE):
            begun = Interval(start=max(last.end, self._get_offset(now - stall.seconds)))
            return replace(self, stalls=(*self.stalls, begun)[-MAX_STALLS:])
        return self

    def describe(self, report: Report, stepped_at: float | None, now: float) -> Activity:
        """Return the activity for a report, given the time at which a rank last made a step."""
        # A step alone causes no report in the other pods, so their time would soon be out of date.
        is_last_step_known = (
            bool(report.progress or report.stall or report.waiting) or report.state is not AgentState.RUNNING
        )
        last_step = self._get_offset(stepped_at) if stepped_at is not None and is_last_step_known else -1.0
        return Activity(
            seconds=self._get_offset(now),
            first_step=self.first_step,
            last_step=last_step if last_step >= 0 else None,
            stalls=self.stalls,
        )

    def _get_offset(self, time: float) -> float:
        return round(time - self.started_at, 3)
