"""Commits a draft under the fence and applies retention. Does not import torch.

A commit writes and fsyncs the files and the manifest in a draft directory, and then renames that directory while
holding the fence's lock.
"""

from __future__ import annotations

import errno
import logging
import os
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_contract.failures import QUOTA_USED_UP, VOLUME_FULL
from disttrain_contract.messages import Checkpoint
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import Manifest, RejectedError, UnreadableError, encode
from disttrain_runtime.checkpoint.read_back import ReadBackVerifier, is_verified
from disttrain_runtime.checkpoint.retention import select_expired
from disttrain_runtime.checkpoint.sharing import count_linked_bytes
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError, StorageError
from disttrain_runtime.system.durable import sync_directory, write_file
from disttrain_runtime.system.wording import choose_wording, name_storage

logger = logging.getLogger(__name__)

REASONS = {
    errno.ENOSPC: "DiskFull",
    errno.EDQUOT: "DiskFull",
    errno.EROFS: "ReadOnly",
    errno.EACCES: "ReadOnly",
    errno.EPERM: "ReadOnly",
}
"""Reasons for errors that a user can fix. All others are reported as `IOError`."""


@dataclass(frozen=True, slots=True)
class CommittedCheckpoint:
    """The location and manifest digest of a committed checkpoint, and the bytes that it added to the volume."""

    step: int
    digest: str
    path: Path
    bytes: int


def make_checkpoint_event(committed: CommittedCheckpoint, incarnation: int, began: float) -> Checkpoint:
    """Return the event that reports a commit. `began` is the start of the save on the monotonic clock."""
    return Checkpoint(
        step=committed.step,
        digest=committed.digest,
        path=str(committed.path),
        incarnation=incarnation,
        time=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        bytes=committed.bytes,
        seconds=round(time.monotonic() - began, 3),
    )


def commit_draft(volume: Volume, fence: Fence, draft: Path, manifest: Manifest) -> CommittedCheckpoint:
    """Add the manifest to a draft whose files are durable, and rename it. Raises OSError, FencedError."""
    data, digest = encode(manifest)
    (draft / MANIFEST).unlink(missing_ok=True)  # A failed commit may have left one.
    write_file(draft / MANIFEST, [data])
    sync_directory(draft)
    size = sum(entry.bytes for entry in manifest.files) - count_linked_bytes(draft, manifest.files) + len(data)
    if os.path.lexists(volume.path(manifest.step)):  # The commit deletes that checkpoint, which may be the only one.
        ReadBackVerifier().try_verify(draft, manifest.step)
    with fence.locked():
        volume.commit(draft, manifest.step)
    return CommittedCheckpoint(manifest.step, digest, volume.path(manifest.step), size)


def apply_retention(
    volume: Volume,
    fence: Fence,
    latest: int,
    rejected: Collection[int],
    keep: int,
    best: Sequence[int] = (),
    verifier: ReadBackVerifier | None = None,
) -> None:
    """Delete the checkpoints that the retention policy no longer keeps (see `retention.select_expired`).

    Storage errors are ignored, because the preceding commit has already succeeded. Directories are renamed under the
    fence's lock, since a fenced writer cannot know which checkpoint the next incarnation resumed from. Their contents
    are deleted afterwards, so that a claim does not wait for that.

    Raises:
        RejectedError: `latest` was read back and is damaged. It is then deleted instead of the valid older ones,
            together with the checkpoints already known to be damaged.
    """
    trash: list[Path] = []
    try:
        with suppress(OSError, FencedError):
            expired, damage = _plan_deletions(volume, latest, rejected, keep, best, verifier or ReadBackVerifier())
            with fence.locked():
                for step in expired:
                    with suppress(OSError):
                        trash.append(volume.move_to_trash(volume.path(step)))
            if damage is not None:
                raise damage
    finally:
        for path in trash:
            volume.try_discard(path)


def _plan_deletions(
    volume: Volume, latest: int, rejected: Collection[int], keep: int, best: Sequence[int], verifier: ReadBackVerifier
) -> tuple[tuple[int, ...], RejectedError | None]:
    """Return the steps to delete and the error of `latest`, which is verified before the last verified step goes."""
    steps, spikes = volume.steps(), volume.list_spikes()
    incomplete = volume.list_incomplete_steps()
    expired = select_expired(steps, latest, rejected, keep, best, spikes=spikes, incomplete=incomplete)
    verified = {s for s in steps if s <= latest and s not in rejected and is_verified(volume.path(s))}
    # A checkpoint that is kept only for a spike may be very old, so it must not end the verification of new ones.
    if not expired or not verified <= set(select_expired(steps, latest, rejected, keep, best)):
        return expired, None
    try:
        if verifier.try_verify(volume.path(latest), latest):
            return expired, None
    except UnreadableError as error:
        logger.warning("The checkpoint of step %d could not be read back, so no other is deleted: %s", latest, error)
        return (), None
    except RejectedError as error:
        return (*(s for s in expired if s in rejected), latest), error
    return select_expired(steps, latest, rejected, keep, best, verified, spikes, incomplete), None


_UNSUPPORTED_ERRNOS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)


def classify_os_error(error: OSError) -> str:
    """Return the `CheckpointProblem` reason for an error of the volume."""
    return REASONS.get(error.errno or 0, "IOError")


@contextmanager
def convert_os_errors(volume: Volume) -> Iterator[None]:
    """Turn an OSError before training into a StorageError that explains it."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error


def describe_os_error(error: OSError, volume: Volume) -> str:
    """Return a message that explains an error of the volume and how to fix it."""
    directory = volume.job_dir
    match classify_os_error(error):
        case "DiskFull" if error.errno == errno.EDQUOT:
            return f"the {QUOTA_USED_UP} (at {directory}): request a larger quota"
        case "DiskFull":
            fix = choose_wording(cluster="enlarge the claim", local="free some space")
            return f"the {VOLUME_FULL} ({_format_free_space(directory)} free at {directory}): {fix}"
        case "ReadOnly":
            fix = choose_wording(cluster="check the claim's access mode and fsGroup", local="make it writable")
            return f"the checkpoint volume is read-only at {directory} ({error.strerror}): {fix}"
        case _ if error.errno in _UNSUPPORTED_ERRNOS:
            alternative = choose_wording(cluster="StorageClass", local="--output-dir")
            return (
                f"the checkpoint volume at {directory} lacks file locks or renames ({error.strerror}): "
                "mount it with locks that work across nodes (Lustre: flock; NFS: not nolock) or use another "
                f"{alternative}; for a bucket, use spec.checkpoint.remote"
            )
        case _:
            return f"the checkpoint volume at {directory} failed ({error.strerror or error}): check {name_storage()}"


def _format_free_space(directory: Path) -> str:
    try:
        status = os.statvfs(next(p for p in (directory, *directory.parents) if p.exists()))
    except OSError:
        return "unknown space"
    if status.f_files and not status.f_favail:
        return "no inode"
    return f"{status.f_bavail * status.f_frsize / 1e6:.1f} MB"
