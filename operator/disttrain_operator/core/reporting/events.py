"""Derives a job's events from the changes of its status."""

from __future__ import annotations

from collections.abc import Iterator

from disttrain_operator.core.actions import Event
from disttrain_operator.core.conditions import (
    RESTART_REASONS,
    Condition,
    ConditionType,
    find,
    is_problem,
    is_true,
)
from disttrain_operator.core.model import Status, Verdict
from disttrain_operator.core.reporting.status import KSTATUS_TYPES, REASONS_WITHOUT_EVENT, RESTORING, SUSPEND_REASONS
from disttrain_operator.core.warnings import find_warning

_SUMMARY_TYPES = KSTATUS_TYPES | {ConditionType.DEGRADED}


def list_events(old: Status, new: Status) -> tuple[Event, ...]:
    """Return an event for each restore, and for each change of a condition or a warning that is not routine."""
    changed = [c for c in new.conditions if _needs_event(find(old.conditions, c.type), c)]
    events = []
    if new.restore_reason and new.restore_message and new.restore_message != old.restore_message:
        events.append(Event(new.restore_reason, new.restore_message))
    was_restoring = (running := find(old.conditions, ConditionType.RUNNING)) and running.reason == RESTORING
    if events or (was_restoring and new.restore_reason):
        changed = [c for c in changed if c.reason != "Running"]  # The restore implies it.
    events += _list_verdict_events(old, new)
    events += _list_warning_events(old, new)
    events += _list_source_events(old, new)
    events += (Event(c.reason, c.message, warning=is_problem(c.type, c.status, c.reason)) for c in changed)
    return tuple(events)


def _list_verdict_events(old: Status, new: Status) -> Iterator[Event]:
    before, last = old.last_recovery, new.last_recovery
    if before is None or last is None or before.incarnation != last.incarnation or before.verdict is last.verdict:
        return
    ended = f"the fault ({last.failure_class}) has not returned"
    if last.verdict is Verdict.NODE:
        targets = (
            target for each in old.occurrences if each.incarnation == last.incarnation for target in each.targets
        )
        nodes = sorted({target.node for target in targets if target.node})
        place = f"node {', '.join(nodes)}" if nodes else "the suspect node"
        yield Event("FaultEnded", f"{ended} since the job left {place}, which was probably its cause")
    elif last.verdict is Verdict.POD:
        yield Event("FaultEnded", f"{ended} in the new pods, so the old ones were probably its cause")


def _list_warning_events(old: Status, new: Status) -> Iterator[Event]:
    for warning in new.warnings:
        if (known := find_warning(old, warning.type)) is None or known.reason != warning.reason:
            yield Event(warning.reason, warning.message, warning=True)
    for warning in old.warnings:
        if find_warning(new, warning.type) is None and is_true(new.conditions, ConditionType.RUNNING):
            yield Event("Resolved", f"the warning {warning.reason} no longer applies")


def _list_source_events(old: Status, new: Status) -> Iterator[Event]:
    """Report an update that was probably meant to bring new files, and has found the old ones."""
    if old.source is None and new.source and new.revision and new.source.digest == new.revision.earlier_source:
        message = (
            f"revision {new.revision.number} has the same files in spec.source as the one before. If you have changed "
            "them, push your commit, or give the ConfigMap a new name: running pods keep the first content of an "
            "immutable one"
        )
        yield Event("SourceUnchanged", message, warning=True)


def _needs_event(old: Condition | None, new: Condition) -> bool:
    if new.reason in REASONS_WITHOUT_EVENT or new.type in _SUMMARY_TYPES:
        return False
    if new.reason in SUSPEND_REASONS and new.type is not ConditionType.SUSPENDED:
        return False
    if new.reason in RESTART_REASONS or (new.type, new.status) == (ConditionType.SUCCEEDED, "False"):
        return False  # The failure has an event of its own.
    if new.reason == "Stopped" and new.type is not ConditionType.RUNNING:
        return False
    if old is None or (old.status, old.reason) != (new.status, new.reason):
        return True
    lists_findings = new.type in (ConditionType.RECOVERABLE, ConditionType.RECOVERY_EXACT) and new.status == "False"
    return lists_findings and old.message != new.message
