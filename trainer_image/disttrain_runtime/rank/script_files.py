"""Lets a `TrainingSession` drive the protection of the script's files, although it may not import that feature.

`instrumentation.files.watcher` replaces `current`. The base class is for a process without instrumentation.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from disttrain_runtime.rank.exit_state import flush_writers


class FileLosses(NamedTuple):
    """The output of training that a repeated set-up has removed or emptied, and the output that it may have emptied."""

    certain: Sequence[str] = ()
    possible: Sequence[str] = ()


class ScriptFiles:
    """The events that the session reports about one training call, and its questions. No method communicates.

    Attributes:
        has_new_saves: Whether the script has saved, removed or renamed something since `capture`.
        consumed_file: A file that a step has removed or renamed, although the script had not written it.
    """

    has_new_saves = False
    consumed_file = ""

    def begin(self, step: int, add_note: Callable[[str], object], *, call_id: int, is_restored: bool) -> None:
        """Start a call at a step. `add_note` writes to the job's status, and `call_id` is equal on all ranks."""

    def has_cleared_files(self) -> bool:
        """Return whether code that has run again has removed or emptied files of the restored training."""
        return False

    def put_back_cleared_files(self) -> None:
        """Put these files back. No rank may run the script's code meanwhile."""

    def rewind_cleared_files(self, state: str) -> None:
        """Take out of them what was written after a result of `capture`. All ranks must have put them back."""

    def restore(self, state: str) -> FileLosses:
        """Continue from a result of `capture`, which is empty if there is none, and describe the losses as nouns."""
        return FileLosses()

    def end_step(self, step: int) -> None:
        """Count `step` steps as completed."""

    def flush_shared_logs(self) -> None:
        """Flush the logs to which other ranks may append too. A collective must lie between this and `capture`.

        Otherwise, one rank would record where a file ends before another has written its rows of the same steps.
        """

    def capture(self) -> str:
        """Flush the logs, and return the text for a snapshot or a checkpoint."""
        flush_writers()
        return ""

    def describe_set_up_obstacle(self) -> str:
        """Return a clause that says why the program's set-up cannot be repeated, or an empty string."""
        return ""

    def get_loaded_step(self) -> int:
        """Return the step of the newest save of its own that the script has read in its set-up, or 0."""
        return 0

    def reads_own_files(self) -> bool:
        """Return whether the set-up may depend on a file that the script has written while an earlier start trained."""
        return False

    def is_from_training(self, path: Path) -> bool:
        """Return whether a file or folder was written while an earlier start of the program trained."""
        return False

    def may_be_own(self, path: str) -> bool:
        """Return whether the program may have written a file in this start or an earlier one, given its real path."""
        return True

    def end(self) -> None:
        """End the call, after its result has been saved or with an error."""


current = ScriptFiles()
