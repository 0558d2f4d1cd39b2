"""Decides from which state the next incarnation starts. `escalation` decides where it runs.

The rule is that a job never continues from a state that is known to be incomplete. `choose_source` takes the first row
that applies:

| What the failure says about the source   | Condition                                     | Next source    |
|------------------------------------------|-----------------------------------------------|----------------|
| Nothing, or that repeated steps differ   |                                               | `MEMORY`       |
| It may be the cause                      |                                               | `MEMORY_AGAIN` |
| It made no step, or lost the position    | It was the first attempt with a snapshot      | `MEMORY_AGAIN` |
| It is incomplete, or lost the position   | `requireExact`, or going back has not helped  | `STOP`         |
| It lost the position, or fails to load   | `allowIncomplete`, which the user has set     | `INCOMPLETE`   |
| It is incomplete, or lost the position   | It is the first such state of its call        | `EARLIER`      |
| It is incomplete, or lost the position   | Otherwise                                     | `OWN_RESUME`   |
| It made no step, or fails to load        |                                               | `CHECKPOINT`   |
| The program fails after every restore    | Starting as under torchrun repeats little     | `UNPROTECTED`  |
| The program fails after every restore    | Otherwise                                     | `STOP`         |

A source is the newest state that the ranks may take. If it does not exist, they take the next one by themselves, down
to the program's own resume and step 0. Only they can see which states exist, so `rollback` tells them how far back they
may go, and they fail the job with all state kept if nothing lies within that limit.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum, IntEnum, auto

from disttrain_contract.messages import RecoveryMode
from disttrain_operator.core.model import SnapshotUse, Status


class Source(IntEnum):
    """The state from which an incarnation starts, in the order of the training that it repeats."""

    MEMORY = auto()
    """The newest state, which is usually a snapshot. The ranks start without running the command again."""
    MEMORY_AGAIN = auto()
    """The same state without that shortcut, which may have caused the previous attempt to fail."""
    INCOMPLETE = auto()
    """The newest state without its position in the data, or without the runtime's additions."""
    CHECKPOINT = auto()
    """The newest checkpoint. The snapshot is dropped."""
    EARLIER = auto()
    """The newest checkpoint from before the state became incomplete."""
    OWN_RESUME = auto()
    """The state that the program loads by itself, or step 0 if it has no such code."""
    UNPROTECTED = auto()
    """The same, and the job takes no more snapshots or checkpoints, as under torchrun."""
    STOP = auto()
    """None. The job fails, and keeps all of its state."""


class SourceFault(Enum):
    """What a failure says about the source from which its incarnation has started."""

    NONE = auto()
    POSSIBLE = auto()
    """It came before the first new step, but the same fault had also started the recovery, or no recovery is open."""
    STEPS_DIFFER = auto()
    """Repeated steps have differed, and a second repetition will show whether the program is noisy."""
    NO_STEP = auto()
    """The ranks have failed or stalled before their first step."""
    FAILS_TO_LOAD = auto()
    """The program has raised a new error with the state that the runtime adds to its framework's."""
    LOST_POSITION = auto()
    INCOMPLETE = auto()
    KEEPS_FAILING = auto()
    """The program has failed so often after its restores that the job would end."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceHistory:
    """What the job has tried in its current recovery, and what its user permits.

    Attributes:
        is_first_snapshot_attempt: Whether the failed incarnation was the first one to load its snapshot.
        earlier: `EARLIER` or `OWN_RESUME` if this recovery has already sent the same training call there.
        can_go_back: False if the recovery has too many rollbacks.
        allows_incomplete: Whether the ranks may continue from an incomplete state.
        requires_exact: The value of `spec.recovery.requireExact`.
        repeats_little: Whether a start without any restore would stay within `rollback.compute_limit`.
    """

    is_first_snapshot_attempt: bool = False
    earlier: Source | None = None
    can_go_back: bool = True
    allows_incomplete: bool = False
    requires_exact: bool = False
    repeats_little: bool = False


def choose_source(history: SourceHistory, fault: SourceFault) -> Source:
    """Return the source of the next incarnation, by the table of this module."""
    if fault in (SourceFault.NONE, SourceFault.STEPS_DIFFER):
        return Source.MEMORY
    if fault is SourceFault.POSSIBLE:
        return Source.MEMORY_AGAIN
    if fault is SourceFault.KEEPS_FAILING:
        if history.repeats_little and not history.requires_exact:
            return Source.UNPROTECTED
        return Source.STOP
    if history.is_first_snapshot_attempt and fault is not SourceFault.INCOMPLETE:
        return Source.MEMORY_AGAIN
    if fault is SourceFault.NO_STEP:
        return Source.CHECKPOINT
    may_be_incomplete = history.allows_incomplete and not history.requires_exact
    if may_be_incomplete and fault is not SourceFault.INCOMPLETE:
        return Source.INCOMPLETE
    if fault is SourceFault.FAILS_TO_LOAD:
        return Source.CHECKPOINT
    return _choose_complete_source(history)


def _choose_complete_source(history: SourceHistory) -> Source:
    if history.requires_exact or not history.can_go_back or history.earlier is Source.OWN_RESUME:
        return Source.STOP
    if history.earlier is None:
        return Source.EARLIER
    return Source.OWN_RESUME


def record_source(
    status: Status, source: Source, use: SnapshotUse | None, failed_method: RecoveryMode | None = None
) -> Status:
    """Return the status of a new incarnation with the fields from which its ranks learn their source.

    Args:
        status: The status of the incarnation that has failed.
        source: The result of `choose_source`.
        use: The result of `memory.choose_snapshot_use` for the new members.
        failed_method: The method of the attempt that is given up, unless the failure is one of its own.
    """
    if failed_method is RecoveryMode.MEMORY and source is not Source.MEMORY:
        use = SnapshotUse.EXPECTED  # Without one in memory, the ranks have loaded a stored snapshot.
    has_left_snapshot = source is Source.INCOMPLETE and failed_method is RecoveryMode.CHECKPOINT
    if source is Source.CHECKPOINT or has_left_snapshot:
        use = SnapshotUse.REJECTED
    elif source > Source.CHECKPOINT:
        use = None  # The pods keep the snapshot, in case the job has to fail after all.
    elif source > Source.MEMORY and use is SnapshotUse.EXPECTED:
        use = SnapshotUse.RETRIED
    last = status.last_recovery
    if source is Source.INCOMPLETE and last is not None:
        last = replace(last, plain_resume=True)
    return replace(status, snapshot_use=use, last_recovery=last)
