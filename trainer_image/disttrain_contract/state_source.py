"""Tells the ranks of an incarnation from which state they start. The operator chooses it."""

from __future__ import annotations

from disttrain_contract.compat import StrEnum


class StateSource(StrEnum):
    """The newest state that the ranks may take. If it does not exist, they take the next older one by themselves.

    `RestoreRules` may exclude further states of single training calls.
    """

    NEWEST = "Newest"
    """The newest state, wherever it is."""
    MEMORY = "Memory"
    """The same, and it should be a snapshot in memory, so that the command need not start again."""
    CHECKPOINT = "Checkpoint"
    """The newest checkpoint."""
    INCOMPLETE = "Incomplete"
    """The newest state, without the runtime's additions or its position in the data."""
    INCOMPLETE_CHECKPOINT = "IncompleteCheckpoint"
    """The newest checkpoint, in the same way."""
    UNPROTECTED = "Unprotected"
    """None. The ranks run without the feature `recovery`, and so start as they would under torchrun."""

    @property
    def drops_snapshot(self) -> bool:
        """Whether the snapshot has been given up, so that it is dropped from memory and skipped on the volume."""
        return self in (StateSource.CHECKPOINT, StateSource.INCOMPLETE_CHECKPOINT)

    @property
    def is_incomplete(self) -> bool:
        """Whether the ranks leave resuming to the framework or the script, or start the interrupted epoch again."""
        return self in (StateSource.INCOMPLETE, StateSource.INCOMPLETE_CHECKPOINT)
