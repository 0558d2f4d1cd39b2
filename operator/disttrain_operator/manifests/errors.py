"""The error for a spec from which no valid manifest can be built."""

from __future__ import annotations


class SpecError(Exception):
    """A spec field is invalid. The error is shown in the job's conditions and is never retried."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field}: {problem}")
        self.field = field
        self.problem = problem


class NotPermitted(SpecError):
    """A pod needs more than the chart value podPermissions allows."""
