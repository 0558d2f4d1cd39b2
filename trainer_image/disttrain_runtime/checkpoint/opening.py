"""How an incarnation takes over a job's checkpoints: claim the directory, find the newest good one, give it to all ranks."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from disttrain_contract.messages import Restore
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, RejectedError, UnreadableError
from disttrain_runtime.checkpoint.previous_run import (
    archive_previous_run,
    check_previous_run,
    finish_archives,
    write_record,
)
from disttrain_runtime.checkpoint.read_back import mark_verified
from disttrain_runtime.checkpoint.remote.mirror_main import FENCED, RUN_CHANGED
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorResponse
from disttrain_runtime.checkpoint.restore import SearchResult, assemble, find_latest, verify
from disttrain_runtime.checkpoint.run_record import Action, RunRecord
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import describe_os_error
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import FencedError, ForeignCheckpointError, RunChangedError, StorageError

Fetch = Callable[[Collection[str]], MirrorResponse]
"""Brings the newest good copy of the second tier to the volume; these were fetched before, and were of no use."""
MAX_SENTENCES = 10
"""That many skipped checkpoints are named one by one."""


@dataclass(frozen=True, slots=True)
class Restored:
    """What training starts from."""

    message: Restore
    state: dict[str, Any] | None = None
    rejected: frozenset[int] = frozenset()
    """Steps whose checkpoints did not verify. Known to rank 0 only."""
    job_uid: str | None = None
    """Of the job that wrote the checkpoint. Known to rank 0 only."""


def open_volume(job_dir: Path, holder: FenceHolder) -> tuple[Volume, Fence]:
    """Rank 0 takes over the directory. From here on no older incarnation can commit.

    Raises StorageError when nothing could be saved there: better to fail now than to train for hours unprotected.
    """
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    try:
        volume.create()
        fence.claim()
        with fence.locked():
            volume.recover_replaced()
            volume.check_rename_support()
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error
    return volume, fence


def open_run(job_dir: Path, holder: FenceHolder, run: RunRecord, policy: str) -> tuple[Volume, Fence, Path | None]:
    """Apply the resume policy and take over the directory, as `open_volume` does.

    Returns:
        The volume, its fence, and the directory that the previous run was moved to, if it was.

    Raises:
        RunChangedError: The checkpoints are from a different run. Nothing has been written.
        StorageError: The volume cannot be used.
    """
    with _convert_os_errors(Volume(job_dir)):
        action = check_previous_run(job_dir, run, policy)
        volume, fence = open_volume(job_dir, holder)
        finish_archives(job_dir, fence)
        return volume, fence, archive_previous_run(volume, fence, run) if action is Action.ARCHIVE else None


def record_run(volume: Volume, fence: Fence, run: RunRecord) -> None:
    """Make this job's run the owner of the checkpoints. Raises StorageError, FencedError."""
    with _convert_os_errors(volume):
        write_record(volume.job_dir, fence, run)


@contextmanager
def _convert_os_errors(volume: Volume) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error


def inherit_volume(job_dir: Path, holder: FenceHolder) -> tuple[Volume, Fence]:
    """The same for a rank that leads where another one led, with the state of those who lived on. A disk that is full, or hangs, is no
    reason to lose that: nothing is asked of it now, and the next save says what is wrong."""
    return Volume(job_dir), Fence(job_dir, holder, lazy_claim=True)


def restore(
    volume: Volume | None,
    expected: ExpectedCheckpoint,
    group: Group,
    fetch: Fetch | None = None,
    on_accept: Callable[[], None] = lambda: None,
) -> Restored:
    """A collective. Rank 0 looks and verifies; all ranks load the very bytes that it verified.

    One reader instead of one per rank: the volume is read and hashed once, need not be mounted everywhere, and no
    two ranks can come to different conclusions. `on_accept` is called once the search has succeeded, before any rank has the state.
    """
    found = search(volume, expected, fetch) if volume is not None else SearchResult(None)
    on_accept()
    verified = found.verified
    head: dict[str, Any] = {"skipped": few(found.skipped), "source": found.source}
    if volume is not None and verified is not None:
        mark_verified(volume.path(verified.manifest.step))
        head |= {"step": verified.manifest.step, "digest": verified.digest, "files": list(verified.files)}
    head = json.loads(group.broadcast_bytes(json.dumps(head).encode()))
    skipped = tuple(head["skipped"])
    if "step" not in head:
        return Restored(Restore(step=0, source="none", skipped=skipped), None, found.rejected)
    files = ((name, group.broadcast_bytes(verified.files[name] if verified else None)) for name in head["files"])
    message = Restore(step=head["step"], source=head["source"], digest=head["digest"], skipped=skipped)
    return Restored(message, assemble(files), found.rejected, verified.manifest.job_uid if verified else None)


def few(sentences: tuple[str, ...]) -> tuple[str, ...]:
    """The newest ones: a message to the agent has a limit."""
    more = len(sentences) - MAX_SENTENCES
    return (*sentences[:MAX_SENTENCES], f"and {more} older ones") if more > 0 else sentences


def search(volume: Volume, expected: ExpectedCheckpoint, fetch: Fetch | None = None) -> SearchResult:
    """The newest good one; of the second tier, when the volume has none. Raises when there is none but intact ones of
    another task, or some that cannot be read now: starting anew would bury them."""
    try:
        found = find_latest(volume, expected)
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error
    if found.verified is None and found.foreign:
        raise ForeignCheckpointError(
            f"the volume holds checkpoints that this task cannot continue ({'; '.join(few(found.foreign))}): "
            f"undo the change, give the job another name, set spec.checkpoint.resume to Never, or remove {volume.checkpoints}"
        )
    if found.verified is None and fetch is not None:
        found = _from_remote(volume, expected, found, fetch)
    if found.verified is None and found.unreadable:
        raise StorageError(
            f"training was not started, because checkpoints cannot be read now ({'; '.join(few(found.unreadable))}): "
            f"check the storage behind the claim and the memory limit, or remove what is lost from {volume.checkpoints}"
        )
    return found


def _from_remote(volume: Volume, expected: ExpectedCheckpoint, found: SearchResult, fetch: Fetch) -> SearchResult:
    """A store that cannot be asked may hold what a start at step 0 would bury: then the job does not start."""
    skipped, unreadable, useless = list(found.skipped), list(found.unreadable), set[str]()
    while True:
        got = fetch(useless)
        if got.reason == FENCED:
            raise FencedError(got.message)
        if got.reason == RUN_CHANGED:
            raise RunChangedError(got.message)
        if got.reason:
            raise StorageError(
                f"training was not started, because the volume holds no good checkpoint and the remote one cannot be asked: {got.message}"
            )
        skipped += got.skipped
        if not got.name and got.foreign:
            raise ForeignCheckpointError(
                f"checkpoint.remote holds checkpoints that this task cannot continue ({'; '.join(few(got.foreign))}): "
                f"undo the change, give the job another name, set spec.checkpoint.resume to Never, or remove them"
            )
        if not got.name:
            return replace(found, skipped=tuple(skipped), unreadable=tuple(unreadable))
        try:
            verified = verify(volume.path(got.step), got.step, expected)
        except RejectedError as error:
            skipped.append(f"remote step {got.step}: {error}")
            useless.add(got.name)
            if isinstance(error, UnreadableError):
                unreadable.append(skipped[-1])
        else:
            return SearchResult(verified, tuple(skipped), found.rejected - {got.step}, source="remote")
