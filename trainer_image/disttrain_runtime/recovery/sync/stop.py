"""Decides the actions of a stop, from the time that the pods have left. Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from disttrain_contract.losses import MIN_EQUAL_STEPS

_SAVE_MARGIN = 1.25
"""How many times longer than the last checkpoint the next one may take."""
SYNC_POINTS_AFTER_STOP = MIN_EQUAL_STEPS
_MAX_SECONDS_AFTER_STOP = 60.0


@dataclass(frozen=True, slots=True, kw_only=True)
class StopPlan:
    """The actions of the ranks in a stop, if they have a snapshot.

    Attributes:
        seconds: The time until the first ranks are killed, or infinity if no pod terminates, as in a resize.
        transfer_seconds: For how much of that time the checkpoint waits for transfers between the pods.
        keeps_pods: Whether any pod stays, so that the next ranks may start from its memory.
        is_drain: Whether one of several pods terminates, so that the others keep the whole snapshot.
        is_too_slow: Whether a checkpoint is expected to outlast `seconds`.
        writes_checkpoint: False if it is, and the other pods or the volume get the snapshot instead.
        takes_snapshot: False if its transfer is known to be too slow, and would only take the link from the checkpoint.
    """

    seconds: float
    transfer_seconds: float
    keeps_pods: bool
    is_drain: bool
    is_too_slow: bool
    writes_checkpoint: bool
    takes_snapshot: bool


def has_time_for_steps(seconds_left: float, save_seconds: float, step_seconds: float) -> bool:
    """Return whether the ranks may make a few more steps after they have saved for a stop.

    The next processes repeat these steps, which shows whether the saved state was complete.

    Args:
        seconds_left: The time until the first ranks are killed, or infinity if no pod terminates. The group then
            changes its size, and its steps could not be compared.
        save_seconds: The duration of a checkpoint. Another one is needed if the script saves in these steps.
        step_seconds: The time between two sync points.
    """
    expected = SYNC_POINTS_AFTER_STOP * step_seconds
    available = seconds_left / 2 - _SAVE_MARGIN * save_seconds
    return math.isfinite(seconds_left) and expected <= min(available, _MAX_SECONDS_AFTER_STOP)


def plan_stop(
    pod_seconds: Sequence[float | None], save_seconds: float, link_seconds: float = 0.0, *, has_volume: bool
) -> StopPlan:
    """Return the plan.

    Args:
        pod_seconds: The time that each pod has left, or None for one that stays.
        save_seconds: The expected duration of a checkpoint, or 0 if that is unknown.
        link_seconds: The duration of the last transfer to the buddies, or 0 if that is unknown.
        has_volume: Whether a pod that exits can store its parts of the snapshot. The pods that stay add the rest.
    """
    leaving = [seconds for seconds in pod_seconds if seconds is not None]
    is_drain = len(leaving) == 1 < len(pod_seconds)
    seconds = min(leaving, default=math.inf)
    is_too_slow = save_seconds > seconds
    spare_seconds = seconds if is_too_slow else max(0.0, seconds - _SAVE_MARGIN * save_seconds)
    is_link_too_slow = link_seconds > seconds
    return StopPlan(
        seconds=seconds,
        # After a transfer that takes more than half of the time, another one could not finish.
        transfer_seconds=0.0 if is_link_too_slow else min(seconds / 2, spare_seconds),
        keeps_pods=len(leaving) < len(pod_seconds),
        is_drain=is_drain,
        is_too_slow=is_too_slow,
        writes_checkpoint=not (is_too_slow and (is_drain or has_volume)),
        takes_snapshot=not (is_link_too_slow and has_volume and not is_too_slow),
    )
