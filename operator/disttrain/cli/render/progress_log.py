"""Turn a job's condition changes and events into the log lines that `FollowView` prints, without duplicates."""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import datetime

from disttrain.cli import session
from disttrain.sdk.job import Event, Job
from disttrain.sdk.updates import EventOccurred, JobDeleted, JobUpdated, Tick, Update
from disttrain_api.status import SUMMARY_CONDITIONS, Condition
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.conditions import RESTART_REASONS, is_problem
from disttrain_operator.core.lifecycle.result import DEFECT_PREFIX
from disttrain_operator.manifests.meta import parse_time

ORDER = ("Failed", "Succeeded", "Admitted", "Suspended", "Recoverable", "RecoveryExact", "WorkersReady", "Running")
"""If several conditions have the same message, it is printed for the one that comes first here."""
QUIET = frozenset(
    {"NotStarted", "Starting", "WaitingForWorkers", "Restoring", "Finished", "ChecksPending", "NoRepeatedSteps"}
)
"""Routine reasons that get no line of their own, because the progress line covers them."""
GOOD = frozenset({("Succeeded", "True"), ("Running", "True"), ("Recoverable", "True"), ("RecoveryExact", "True")})
REPEATED_EVENTS = frozenset({"FailedScheduling"})
"""Events that repeat for each pod the message of a condition of the job."""
SHORT_MESSAGES: dict[str, str] = {
    FailureClass.RUN_CHANGED: "the job cannot continue the earlier run",
    FailureClass.ENTRYPOINT: "the job cannot run as written",
    "ProgramError": "a restart would not help, so the job has failed",
    "BudgetExhausted": "the job has failed too often",
}
MAX_RECENT = 64
PREFIX_LENGTH = 200
"""Messages are compared by a prefix of this length, because events are truncated more than conditions."""
PASSED_CHECKS = re.compile(r"; (checked: |(in total, )?\d+ repeated steps had)")
"""Begins the end of a message of RecoveryExact, which grows as checks pass. The summary shows its final text."""


@dataclass(frozen=True, slots=True)
class LogEntry:
    """One line of output. `tone` is "good", "bad" or empty."""

    time: datetime | None
    reason: str
    message: str
    tone: str = ""


class ProgressLog:
    """Converts updates to log entries, remembering recent messages in order to skip repeats."""

    def __init__(self) -> None:
        self._recent: deque[str] = deque(maxlen=MAX_RECENT)
        self._conditions: dict[str, tuple[str, str, str]] = {}
        self._notices: set[tuple[str, str]] = set()

    def lines(self, update: Update) -> list[LogEntry]:
        """Return the new entries for an update."""
        match update:
            case JobUpdated(job):
                lines = (*self._list_new_notices(job), *self._changes(job))
                return [line for line in map(_shorten, lines) if self._is_new(line.message)]
            case EventOccurred(event):
                is_shown = event.reason not in QUIET | REPEATED_EVENTS
                full = _from_event(event)
                line = _shorten(full)
                is_new = self._is_new(event.message if line == full else line.message)
                return [line] if is_new and is_shown else []
            case JobDeleted(job):
                fate = "its checkpoints are kept"
                if job.deletes_claim:
                    fate = "its claim is deleted with it (whenDeleted), unless something else uses it"
                return [LogEntry(None, "Deleted", f"job {job.name} was deleted; {fate}", "bad")]
            case Tick():
                return []

    def _list_new_notices(self, job: Job) -> list[LogEntry]:
        """Return the restore and the warnings, unless the previous status had them too."""
        entries = [LogEntry(parse_time(w.since), w.reason, w.message, "bad") for w in job.status.warnings or ()]
        if (recovery := job.status.recovery) is not None and recovery.restore_reason and recovery.restore_message:
            entries.insert(0, LogEntry(session.now(), recovery.restore_reason, recovery.restore_message))
        known = self._notices
        self._notices = {(entry.reason, entry.message) for entry in entries}
        return [entry for entry in entries if (entry.reason, entry.message) not in known]

    def _changes(self, job: Job) -> Iterator[LogEntry]:
        conditions = {c.type: c for c in job.status.conditions or () if c.type not in SUMMARY_CONDITIONS}
        for kind in sorted(conditions, key=lambda k: ORDER.index(k) if k in ORDER else len(ORDER)):
            condition = conditions[kind]
            current = (condition.status, condition.reason, condition.message)
            previous = self._conditions.get(kind)
            if previous == current:
                continue
            self._conditions[kind] = current
            if condition.reason not in QUIET and condition.message:
                entry = _from_condition(job, condition)
                # A condition's time is the time of the last change of its status, not of its message.
                has_old_time = previous is not None and previous[0] == condition.status
                yield replace(entry, time=session.now()) if has_old_time else entry

    def _is_new(self, message: str) -> bool:
        prefix = PASSED_CHECKS.split(message, maxsplit=1)[0][:PREFIX_LENGTH]
        if prefix in self._recent:
            return False
        self._recent.append(prefix)
        return True


def _shorten(entry: LogEntry) -> LogEntry:
    """Leave the explanation of a mistake that ends the job to the summary, which always follows."""
    if entry.message.startswith(DEFECT_PREFIX):
        return replace(entry, message="the program has finished, but its result is not valid")
    return replace(entry, message=SHORT_MESSAGES.get(entry.reason, entry.message))


def _from_condition(job: Job, condition: Condition) -> LogEntry:
    key = (condition.type, condition.status)
    reason = condition.reason
    tone = "bad" if is_problem(*key, reason) else "good" if key in GOOD else ""
    if reason in RESTART_REASONS and job.status.recovery is not None and (last := job.status.recovery.last):
        # Use the reason of the event. Any further start without a new failure follows a failed recovery.
        is_later_start = last.incarnation is not None and (job.status.incarnation or 0) > last.incarnation + 1
        reason = FailureClass.RECOVERY if is_later_start else last.failure_class or reason
    return LogEntry(parse_time(condition.last_transition_time), reason, condition.message, tone)


def _from_event(event: Event) -> LogEntry:
    message = f"{event.about.partition('/')[2]}: {event.message}" if event.about.startswith("Pod/") else event.message
    return LogEntry(event.time, event.reason, message, "bad" if event.warning else "")
