"""Decides what a stop does besides its snapshot, from the time that the pods have left. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class StopPlan:
    """What the ranks do if their last snapshot succeeds.

    Attributes:
        seconds: The time until the first ranks are killed, or None if no pod terminates, as in a resize.
        is_drain: Whether one of several pods terminates, so that the others keep the whole snapshot.
        is_too_slow: Whether a checkpoint is expected to outlast `seconds`.
        writes_checkpoint: False if it is, and the other pods or the volume get the snapshot instead.
    """

    seconds: float | None
    is_drain: bool
    is_too_slow: bool
    writes_checkpoint: bool


def plan_stop(pod_seconds: Sequence[float | None], save_seconds: float, *, has_volume: bool) -> StopPlan:
    """Return the plan.

    Args:
        pod_seconds: The time that each pod has left, or None for one that stays.
        save_seconds: The expected duration of a checkpoint, or 0 if that is unknown.
        has_volume: Whether a pod that exits can store its parts of the snapshot. Those that stay add the rest.
    """
    leaving = [seconds for seconds in pod_seconds if seconds is not None]
    is_drain = len(leaving) == 1 < len(pod_seconds)
    is_too_slow = bool(leaving) and save_seconds > min(leaving)
    return StopPlan(
        seconds=min(leaving, default=None),
        is_drain=is_drain,
        is_too_slow=is_too_slow,
        writes_checkpoint=not (is_too_slow and (is_drain or has_volume)),
    )
