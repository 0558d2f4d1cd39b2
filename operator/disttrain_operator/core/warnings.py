"""Reads and updates `status.warnings`, which has an entry for each problem that does not stop the job."""

from __future__ import annotations

from dataclasses import replace
from datetime import datetime

from disttrain_operator.core.conditions import MAX_MESSAGE_LENGTH, JobWarning, WarningType
from disttrain_operator.core.model import Status


def find_warning(status: Status, kind: WarningType) -> JobWarning | None:
    """Return the warning of the given type, or None."""
    return next((warning for warning in status.warnings if warning.type == kind), None)


def set_warning(
    status: Status, kind: WarningType, reason: str, message: str, now: datetime, *, factor: float | None = None
) -> Status:
    """Add a warning, or replace the one of its type and keep the time of that one."""
    old = find_warning(status, kind)
    new = JobWarning(
        type=kind, reason=reason, message=message[:MAX_MESSAGE_LENGTH], since=old.since if old else now, factor=factor
    )
    by_type = {warning.type: warning for warning in status.warnings} | {kind: new}
    return replace(status, warnings=tuple(by_type[t] for t in WarningType if t in by_type))


def clear_warnings(status: Status, *kinds: WarningType) -> Status:
    """Return the status without the warnings of the given types."""
    kept = tuple(warning for warning in status.warnings if warning.type not in kinds)
    return status if kept == status.warnings else replace(status, warnings=kept)
