"""Describes a straggler, and finds the straggler of a script that is only observed.

Rank zero of a `TrainingSession` compares the ranks itself. The ranks of a script that is only observed cannot exchange
their times, so their agents report them and they are compared here. Such a straggler is never persistent.
"""

from __future__ import annotations

from dataclasses import replace

from disttrain_contract.messages import Progress
from disttrain_contract.step_times import LENIENT, Straggler, find_stragglers, select_shown
from disttrain_operator.core.conditions import WarningType
from disttrain_operator.core.model import ObservedJob
from disttrain_operator.core.warnings import find_warning
from disttrain_operator.core.workers import group
from disttrain_operator.core.workers.members import list_current_reports

FACTOR_TOLERANCE = 0.25
"""The relative change below which the warning keeps its factor, because the CLI prints every new message."""


def choose_shown_factor(observed: ObservedJob, straggler: Straggler) -> float:
    """Return the factor that the warning already has, unless the measured one is far from it."""
    known = find_warning(observed.job.status, WarningType.STRAGGLER)
    if known is None or known.factor is None:
        return straggler.factor
    is_close = abs(known.factor - straggler.factor) < FACTOR_TOLERANCE * straggler.factor
    return known.factor if is_close else straggler.factor


def describe_straggler(observed: ObservedJob, straggler: Straggler, factor: float) -> str:
    """Return the message of the warning."""
    pod = group.find_pod_of_rank(observed, straggler.rank)
    location = f" on {pod.describe()}" if pod is not None else ""
    return (
        f"rank {straggler.rank}{location} takes {factor:g} times as long for a step as its peers, which wait for it. "
        f"Its {'data loading' if straggler.is_data_slow else 'computing'} is slow"
    )


def add_observed_times(observed: ObservedJob, reported: Progress | None) -> Progress | None:
    """Return the progress of an observed script with the times of its ranks and its straggler."""
    if reported is None or reported.step_times:
        return reported
    if not (ranks := [times for report in list_current_reports(observed) for times in report.rank_times]):
        return reported
    is_known = find_warning(observed.job.status, WarningType.STRAGGLER) is not None
    found = find_stragglers(ranks, LENIENT if is_known else 1.0)
    return replace(reported, step_times=select_shown(ranks), straggler=found[0] if found else None)
