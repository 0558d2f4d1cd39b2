"""Judges the result of a job whose workers have all exited with code 0. `finish` calls it.

Pipelines test only the condition Succeeded, so a job whose result is known to be wrong or gone must fail. The evidence
is in the warnings, which outlive the pods that have reported it. A mere risk fails no job.
"""

from __future__ import annotations

from typing import NamedTuple

from disttrain_contract.failures import FailureClass
from disttrain_contract.messages import LOST_OUTPUT_REASONS, RESULT_NOT_STORED
from disttrain_operator.core.model import Spec, Status
from disttrain_operator.core.reporting.status import NON_FINITE_WEIGHTS, REPLICA_DAMAGED

DEFECT_PREFIX = "the program has finished, but "


class Defect(NamedTuple):
    """The reason and the message of the condition Failed."""

    reason: str
    message: str


def find_defect(spec: Spec, status: Status) -> Defect | None:
    """Return the most serious reason why the result is wrong or gone, or None if the job has succeeded."""
    for warning in status.warnings:
        if (problem := _describe_problem(spec, status, warning.reason)) is not None:
            message = f"{DEFECT_PREFIX}{problem}: {warning.message.rstrip('. ')}. All files are kept"
            return Defect(warning.reason, message)
    return None


def _describe_problem(spec: Spec, status: Status, reason: str) -> str | None:
    if reason == NON_FINITE_WEIGHTS:
        # Some trials of a sweep are expected to diverge.
        if status.has_finite_trial or _is_accepted(spec, FailureClass.NON_FINITE):
            return None
        return "its training has diverged"
    if reason == REPLICA_DAMAGED and not _is_accepted(spec, FailureClass.DIVERGENCE):
        return "a replica of its model is damaged"
    if reason in LOST_OUTPUT_REASONS:
        return "its outputs are incomplete"
    if reason == RESULT_NOT_STORED:
        return "no storage holds its result"
    return None


def _is_accepted(spec: Spec, failure_class: FailureClass) -> bool:
    """Return whether a rule names the finding as harmless. `warnOnly` says only that the job must not restart."""
    return spec.only_warns_of(failure_class) and any(rule.reason is failure_class for rule in spec.rules)
