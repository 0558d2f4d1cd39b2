"""Tells the trials of a sweep from the parts of one training, so that a trial that diverges does not fail the job.

Optimizers belong to one trial if their steps alternate, as those of a GAN do, or if one goes on from the weights that
another has left, as in a later stage. `observer` collects the evidence. Nothing here reads a tensor.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass


@dataclass(slots=True, kw_only=True)
class OptimizerSpan:
    """The part of a process's updates that one optimizer has made. Updates are numbered across all optimizers.

    Attributes:
        continues: The first update of the earlier optimizer whose weights this one goes on from, if any.
        is_broken: Whether its weights had a NaN when they were last checked.
        has_ended: Whether it can make no further update.
    """

    first_update: int
    last_update: int
    continues: int | None = None
    is_broken: bool = False
    has_ended: bool = False


def group_trials(spans: Iterable[OptimizerSpan]) -> list[list[OptimizerSpan]]:
    """Return the optimizers of each trial, given all of them in the order of their first updates."""
    trials: list[list[OptimizerSpan]] = []
    for span in spans:
        own = [span]
        others = []
        for trial in trials:
            if any(each.last_update > span.first_update or each.first_update == span.continues for each in trial):
                own += trial
            else:
                others.append(trial)
        trials = [*others, own]
    return trials


def has_finite_trial(trials: list[list[OptimizerSpan]], *, is_final: bool) -> bool:
    """Return whether a trial has ended without a NaN.

    Args:
        trials: The result of `group_trials`.
        is_final: Whether the latest trial has come to its end or has diverged. Until then, it may yet diverge, and
            an idle optimizer of an earlier one may turn out to be a part of it.
    """
    if not is_final:
        trials = [trial for trial in trials[:-1] if all(span.has_ended for span in trial)]
    return any(not any(span.is_broken for span in trial) for trial in trials)
