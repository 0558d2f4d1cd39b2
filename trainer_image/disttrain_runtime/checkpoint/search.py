"""Finds the newest usable checkpoint of any format, on the volume or else in remote storage.

`CheckpointStore` calls this on rank zero, with the function that verifies one checkpoint of its client's format.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from disttrain_runtime.checkpoint.commit import convert_os_errors
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    ForeignError,
    LoadFailedError,
    RejectedError,
    UnreadableError,
    VerifiedCheckpoint,
)
from disttrain_runtime.checkpoint.remote.mirror import make_remote_error
from disttrain_runtime.checkpoint.remote.mirror_main import RUN_CHANGED
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorResponse
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import (
    ForeignCheckpointError,
    InexactRecoveryError,
    RunChangedError,
    StorageError,
)
from disttrain_runtime.system.wording import choose_wording, name_storage

Verify = Callable[[Path, int, ExpectedCheckpoint], VerifiedCheckpoint]
"""Verifies the checkpoint of a step in a directory. It raises RejectedError."""
Fetch = Callable[[Collection[str], int], MirrorResponse]
"""Downloads the latest valid remote checkpoint that has none of the given names and is later than the given step."""
MAX_LISTED_REASONS = 10
"""The most skipped checkpoints that are listed individually."""


@dataclass(slots=True)
class SearchResult:
    """The newest usable checkpoint, if any, and the newer ones that were skipped."""

    verified: VerifiedCheckpoint | None = None
    source: str = "none"
    rejected: set[int] = field(default_factory=set)
    """The steps on the volume whose files failed verification, and which retention therefore deletes."""
    reasons: dict[str, type[RejectedError]] = field(default_factory=dict)
    """The message about each skipped checkpoint, with the kind of its problem."""
    remote_steps: tuple[int, ...] = ()

    @property
    def skipped(self) -> tuple[str, ...]:
        """One message for each skipped checkpoint."""
        return tuple(self.reasons)

    def list_reasons(self, kind: type[RejectedError]) -> tuple[str, ...]:
        """Return the first messages about the checkpoints that have this kind of problem."""
        return truncate_reasons([reason for reason, found in self.reasons.items() if found is kind])

    def try_step(self, volume: Volume, step: int, expected: ExpectedCheckpoint, verify: Verify, source: str) -> bool:
        """Verify one checkpoint, record the outcome, and return whether it is usable."""
        self.rejected.discard(step)  # A download replaces a damaged checkpoint of the same step.
        try:
            self.verified = verify(volume.path(step), step, expected)
        except RejectedError as error:
            self.reasons[f"{'remote ' if source == 'remote' else ''}step {step}: {error}"] = type(error)
            if not isinstance(error, LoadFailedError):
                self.rejected.add(step)
            return False
        self.source = source
        return True


def find_latest(
    volume: Volume, expected: ExpectedCheckpoint, verify: Verify, only_step: int | None = None
) -> SearchResult:
    """Try the checkpoints on the volume from newest to oldest. Raises OSError if they cannot be listed."""
    result = SearchResult()
    for step in volume.steps():
        if only_step in (None, step) and result.try_step(volume, step, expected, verify, "volume"):
            break
    return result


def search(
    volume: Volume,
    expected: ExpectedCheckpoint,
    fetch: Fetch | None,
    verify: Verify,
    verify_download: Verify | None = None,
    *,
    remote_may_be_newer: bool = False,
    only_step: int | None = None,
) -> SearchResult:
    """Return the latest usable checkpoint on the volume, or else in remote storage.

    `remote_may_be_newer` says that the volume lacks the checkpoints that other pods have uploaded. The newest
    checkpoint of either place is then returned. With `only_step`, the volume's other checkpoints are ignored.

    The errors keep a start at step 0 from eventually deleting checkpoints that may still be wanted.

    Raises:
        ForeignCheckpointError: There are intact checkpoints, but only of another task.
        InexactRecoveryError: There are intact checkpoints, but this job has failed to restore each of them.
        StorageError: The only candidates cannot be read at the moment.
        WorkerError: Remote storage cannot be used. See `make_remote_error`.
    """
    with convert_os_errors(volume):
        result = find_latest(volume, expected, verify, only_step)
    if result.verified is None and (foreign := result.list_reasons(ForeignError)):
        raise make_foreign_error("the volume", foreign, str(volume.checkpoints))
    tried: set[str] = set()
    while fetch is not None and (result.verified is None or (remote_may_be_newer and result.source != "remote")):
        response = fetch(tried, result.verified.manifest.step if result.verified is not None else -1)
        _check_fetch_response(response)
        result.remote_steps = response.steps if remote_may_be_newer else ()
        result.reasons |= dict.fromkeys(response.skipped, RejectedError)
        if not response.name:
            break
        tried.add(response.name)
        result.try_step(volume, response.step, expected, verify_download or verify, "remote")
    if result.verified is None and (unreadable := result.list_reasons(UnreadableError)):
        raise StorageError(
            f"training was not started, because checkpoints cannot be read now ({'; '.join(unreadable)}). "
            f"Check {name_storage()} and the memory limit, or remove the lost checkpoints from {volume.checkpoints}"
        )
    if result.verified is None and (failed := result.list_reasons(LoadFailedError)):
        raise make_inexact_error(f"no checkpoint in {volume.checkpoints} can be restored. The newest is {failed[0]}")
    return result


def make_inexact_error(problem: str) -> InexactRecoveryError:
    """Return the error for a job that has intact checkpoints, but cannot get its state back from them."""
    resume = choose_wording(cluster="spec.checkpoint.resume: Always", local="--checkpoint-resume Always")
    fresh = choose_wording(cluster="resume: Never", local="--fresh")
    return InexactRecoveryError(
        f"{problem}. The checkpoints were kept. Correct the code that saves or loads that state and run the job again "
        f"with {resume}, or start from step 0 with {fresh}"
    )


def truncate_reasons(reasons: Sequence[str]) -> tuple[str, ...]:
    """Keep the first reasons, which are about the latest checkpoints, because a message to the agent is limited."""
    more = len(reasons) - MAX_LISTED_REASONS
    return (*reasons[:MAX_LISTED_REASONS], f"and {more} older ones") if more > 0 else tuple(reasons)


def _check_fetch_response(response: MirrorResponse) -> None:
    """Raise an error if remote storage may hold a checkpoint that was not downloaded."""
    if response.reason == RUN_CHANGED:
        raise RunChangedError(response.message)
    if response.reason:
        raise make_remote_error(response.reason, f"training was not started, because {response.message}")
    if not response.name and response.foreign:
        raise make_foreign_error("checkpoint.remote", truncate_reasons(response.foreign), "them")


def make_foreign_error(place: str, reasons: Sequence[str], removable: str) -> ForeignCheckpointError:
    """Return the error for a job whose only saved state belongs to another task."""
    return ForeignCheckpointError(
        f"{place} holds checkpoints that this task cannot continue ({'; '.join(reasons)}). Undo the change, give the "
        f"job another name, set spec.checkpoint.resume to Never, or remove {removable}"
    )
