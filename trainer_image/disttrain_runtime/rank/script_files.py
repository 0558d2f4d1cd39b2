"""Lets a `TrainingSession` keep the script's files in step with its state, although it may not import that feature.

`instrumentation.rollback` replaces `current`. The base class is for a process without instrumentation.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from disttrain_runtime.rank.exit_state import flush_writers

if TYPE_CHECKING:
    from disttrain_runtime.distributed.group import Group


class ScriptFiles:
    """The events that the session reports about one training call, in this order."""

    def begin(self, attempt: str, step: int, add_note: Callable[[str], object], *, is_restored: bool) -> None:
        """Start a call at a step. `attempt` is a new unique name, and `add_note` writes to the job's status."""

    def roll_back(self, mark: str, group: Group) -> None:
        """Return the files to an earlier result of `take_mark`, which is empty if there is none. Collective."""

    def end_step(self, step: int) -> None:
        """Count `step` steps as completed."""

    def take_mark(self) -> str:
        """Flush the logs, and return the text that identifies this moment in a snapshot or a checkpoint."""
        flush_writers()
        return ""

    def note_checkpoint(self) -> None:
        """Note that the last mark goes into a checkpoint."""

    def end(self, error: BaseException | None) -> None:
        """End the call, after its result has been saved or with an error."""


current = ScriptFiles()
