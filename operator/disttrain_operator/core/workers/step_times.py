"""Finds out when the current group made its steps and when it stood still, even if no operator was watching.

Agents report durations since the start of their ranks, so the clocks of two machines are never compared.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime, timedelta

from disttrain_contract.agent_protocol import Activity, Report
from disttrain_operator.core.conditions import ConditionType, find
from disttrain_operator.core.model import ObservedJob, Pod, TimeBucket
from disttrain_operator.core.workers import group
from disttrain_operator.core.workers.members import all_member_pods, member_indices

REPORT_DELAY = timedelta(seconds=5)
"""An operator that is running hears of a step within this time, and its own clock is then precise enough."""
TRAINING_BUCKETS = (TimeBucket.PRODUCTIVE, TimeBucket.RECOMPUTING)
_MAX_SECONDS = 10 * 365 * 24 * 3600.0
"""Keeps a wrong report from overflowing a date."""


@dataclass(frozen=True, slots=True)
class _PodTimes:
    """A member's report, and the start of its ranks on the operator's clock."""

    pod: Pod
    report: Report
    activity: Activity
    started: datetime
    now: datetime

    def get_time(self, seconds: float) -> datetime:
        """Return the time that lies `seconds` after the start of the ranks, but not in the future."""
        return min(self.started + _to_duration(seconds), self.now)


def _to_duration(seconds: float) -> timedelta:
    return timedelta(seconds=min(max(seconds, 0.0), _MAX_SECONDS))


def _list_times(observed: ObservedJob, now: datetime) -> Iterator[_PodTimes]:
    status = observed.job.status
    running = find(status.conditions, ConditionType.RUNNING)
    for pod in all_member_pods(observed):
        report = pod.report
        if report is None or report.incarnation != status.incarnation or report.activity is None:
            continue
        streamed = pod.agent.report if pod.agent is not None else None
        if streamed is not None and streamed.incarnation == status.incarnation and streamed.activity is not None:
            started = now - _to_duration(streamed.activity.seconds)
        else:  # A termination message does not age, so only the status can tell that it is old.
            started = now - _to_duration(report.activity.seconds + pod.exited_seconds)
            started = min(started, running.since) if running is not None and running.status == "True" else started
        yield _PodTimes(pod, report, report.activity, started, now)


def find_start(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return when the last member started its ranks."""
    times = [pod.started for pod in _list_times(observed, now)]
    return max(times) if len(times) == len(member_indices(observed.job)) else None


def find_step(observed: ObservedJob, step: int, now: datetime) -> datetime | None:
    """Return when the current training completed `step`, or its first step if that is a later one.

    The steps between the first and the last one are assumed to have taken equally long. The result is None if the step
    is still to come, or so recent that the operator has not missed it.
    """
    pod = next((pod for pod in _list_times(observed, now) if pod.report.progress is not None), None)
    if pod is None or pod.report.progress is None or pod.report.progress.step < step:
        return None
    if (seconds := pod.activity.first_step) is None:
        return None
    time = pod.get_time(seconds)
    first = pod.report.restore.step + 1 if pod.report.restore is not None else 1
    if step > first:
        last = pod.get_time(pod.activity.last_step) if pod.activity.last_step is not None else now
        time += (last - time) * ((step - first) / (pod.report.progress.step - first))
        status = observed.job.status
        if status.progress is not None and status.progress.step < step:
            time = max(time, status.goodput.last_step_at or time)
    return time if now - time > REPORT_DELAY else None


def find_last_step(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return when the group completed its latest step, if an agent knows it."""
    pods = _list_witnesses(observed, now)
    times = (pod.get_time(pod.activity.last_step) for pod in pods if pod.activity.last_step is not None)
    return max(times, default=None)


def _list_witnesses(observed: ObservedJob, now: datetime) -> list[_PodTimes]:
    """Prefer the agents that are connected, because the group may have trained on since the others' reports."""
    pods = [pod for pod in _list_times(observed, now) if not group.is_finished(pod.pod, pod.report.incarnation)]
    return [pod for pod in pods if pod.pod.agent is not None and pod.pod.agent.connected] or pods


def find_standstill(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return since when a failed group has not trained: its last step, or else the first sign of the failure.

    If all pods have gone unobserved, the result is the last step that the status has recorded.
    """
    if (last_step := find_last_step(observed, now)) is not None:
        return last_step
    signs = []
    for pod in _list_witnesses(observed, now):
        signs += [pod.get_time(stall.start) for stall in pod.activity.stalls if stall.end is None]
        if (failure := pod.report.failure) is not None:
            signs.append(pod.get_time(pod.activity.seconds - failure.seconds_ago))
        elif pod.pod.exit is not None and pod.pod.exit.report is not None:
            signs.append(pod.get_time(pod.activity.seconds))
    ledger = observed.job.status.goodput
    is_unobserved = ledger.current in TRAINING_BUCKETS and not count_observed_seconds(observed)
    return min(signs, default=ledger.last_step_at if is_unobserved else None)


def count_observed_seconds(observed: ObservedJob) -> float:
    """Return for how long this operator process has been getting reports from the group."""
    pods = all_member_pods(observed)
    if not pods and not observed.never_seen:
        return _MAX_SECONDS
    agents = (pod.agent for pod in pods if pod.agent is not None)
    return max((a.known_seconds for a in agents if a.report.incarnation == observed.job.status.incarnation), default=0)


def find_exit(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return when the last member of a group that has succeeded exited, unless that has only just happened."""
    times = (pod.get_time(pod.activity.seconds) for pod in _list_times(observed, now))
    time = max(times, default=now)
    return time if now - time > REPORT_DELAY else None


def find_stall_start(observed: ObservedJob, now: datetime) -> datetime | None:
    """Return since when all members that report a stall have been stalled."""
    pods = _list_witnesses(observed, now)
    return max((pod.get_time(s.start) for pod in pods for s in pod.activity.stalls if s.end is None), default=None)


def list_ended_stalls(observed: ObservedJob, now: datetime) -> list[tuple[datetime, datetime]]:
    """Return the start and the end of each recent period in which all members were stalled, oldest first."""
    if not any(pod.report and pod.report.activity and pod.report.activity.stalls for pod in observed.pods):
        return []
    common: list[tuple[datetime, datetime]] | None = None
    for pod in _list_times(observed, now):
        own = [(pod.get_time(s.start), pod.get_time(s.end)) for s in pod.activity.stalls if s.end is not None]
        overlaps = ((max(a[0], b[0]), min(a[1], b[1])) for a in (own if common is None else common) for b in own)
        common = sorted({(start, end) for start, end in overlaps if start < end})[-len(own) :]
    return common or []
