"""From a snapshot to a committed checkpoint. Runs beside training; knows nothing of it but the snapshot."""

from __future__ import annotations

import errno
import os
import sys
import time
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_contract.messages import Checkpoint
from disttrain_contract.paths import MANIFEST
from disttrain_runtime.checkpoint.durable import sync_directory, write_file
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.manifest import (
    CheckpointMetadata,
    FileEntry,
    Manifest,
    RejectedError,
    UnreadableError,
    encode,
)
from disttrain_runtime.checkpoint.read_back import ReadBack, was_read
from disttrain_runtime.checkpoint.retention import to_delete
from disttrain_runtime.checkpoint.sharded import PartError, collect, forget, parts_of, vouch, write_part
from disttrain_runtime.checkpoint.snapshot import Snapshot
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import FencedError

REASONS = {
    errno.ENOSPC: "DiskFull",
    errno.EDQUOT: "DiskFull",
    errno.EROFS: "ReadOnly",
    errno.EACCES: "ReadOnly",
    errno.EPERM: "ReadOnly",
}
"""What a person must look after; everything else is `IOError`."""


@dataclass(frozen=True, slots=True)
class CommittedCheckpoint:
    """A checkpoint that is on the disk."""

    step: int
    digest: str
    path: Path
    bytes: int


def write_checkpoint(
    volume: Volume, fence: Fence, snapshot: Snapshot, metadata: CheckpointMetadata
) -> CommittedCheckpoint:
    """Write, flush, and commit under the fence. On an error nothing is left behind, and nothing was committed.

    Raises OSError (a full, read-only or broken disk) or FencedError (a newer incarnation owns the job).
    """
    draft = volume.create_draft(metadata.step)
    with _whole_or_nothing(volume, draft):
        entries = [FileEntry(name, *write_file(draft / name, file.parts)) for name, file in snapshot.files.items()]
        return _commit(volume, fence, draft, _manifest(metadata, fence, entries))


def write_shard(draft: Path, part: int, snapshot: Snapshot, metadata: CheckpointMetadata, fence: Fence) -> int:
    """One rank's part of a checkpoint to which others write, too. Gives its bytes. Raises OSError."""
    entries = write_part(draft, part, snapshot)
    vouch(draft, part, _manifest(metadata, fence, entries))
    return sum(entry.bytes for entry in entries)


def commit_sharded(volume: Volume, fence: Fence, draft: Path) -> CommittedCheckpoint:
    """Commit what several ranks have written, as `write` does. Raises PartError when it is not all there."""
    try:
        return _commit(volume, fence, draft, collect(draft))
    except Exception:
        _drop(volume, fence, draft)
        raise


def commit_orphaned_drafts(volume: Volume, fence: Fence) -> list[CommittedCheckpoint]:
    """Before the newest checkpoint is looked for: commit those of which all parts were written, and nobody was left to do it.

    Only what this job wrote, and nothing older than what is there. Raises OSError when there is no other, and leaves the parts, FencedError.
    """
    done = []
    for draft in volume.list_drafts():
        if parts_of(draft) is None:
            continue
        try:
            manifest = collect(draft)
            if manifest.job_uid == fence.holder.job_uid and manifest.step > max(volume.steps(), default=-1):
                done.append(_commit(volume, fence, draft, manifest))
                continue
        except PartError:
            pass
        except OSError:
            if not volume.steps():
                raise
            continue  # training goes on from an older one; until a new one is committed, it stays for whoever can read it
        _drop(volume, fence, draft)
    return done


def _drop(volume: Volume, fence: Fence, draft: Path) -> None:
    """Remove what several ranks have written, unless this one was overtaken: the new owner may be committing it."""
    with suppress(OSError, FencedError):
        with fence.locked(claims=False):  # the room for an heir's claim may be what this takes
            trash = volume.set_aside(draft)
        volume.try_discard(trash)


@contextmanager
def _whole_or_nothing(volume: Volume, draft: Path) -> Iterator[None]:
    try:
        yield
    except Exception:
        volume.try_discard(draft)
        raise


def make_checkpoint_event(found: CommittedCheckpoint, incarnation: int, began: float) -> Checkpoint:
    """What the job hears of it. `began`: by the monotonic clock."""
    return Checkpoint(
        step=found.step,
        digest=found.digest,
        path=str(found.path),
        incarnation=incarnation,
        time=time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        bytes=found.bytes,
        seconds=round(time.monotonic() - began, 3),
    )


def _commit(volume: Volume, fence: Fence, draft: Path, manifest: Manifest) -> CommittedCheckpoint:
    data, digest = encode(manifest)
    (draft / MANIFEST).unlink(missing_ok=True)  # of a commit that failed
    write_file(draft / MANIFEST, [data])
    sync_directory(draft)
    with fence.locked():
        volume.commit(draft, manifest.step)
    with suppress(OSError):
        forget(volume.path(manifest.step))  # until here somebody else could have finished this
    return CommittedCheckpoint(
        manifest.step, digest, volume.path(manifest.step), sum(e.bytes for e in manifest.files) + len(data)
    )


def retire(
    volume: Volume,
    fence: Fence,
    latest: int,
    rejected: Collection[int],
    keep: int,
    best: Sequence[int] = (),
    reader: ReadBack | None = None,
) -> None:
    """Delete what retention no longer wants. No error of the disk ends it: the commit before it counts.

    Under the fence the names go, and only there: who was overtaken since its commit does not know what the next
    incarnation goes on from. The contents go afterwards, and hold up no claim.

    Raises RejectedError when `latest` had to be read and is not what was written. Then it goes, with what was known to be damaged, and leaves
    its room to the next.
    """
    trash: list[Path] = []
    try:
        with suppress(OSError, FencedError):
            goes, damage = _passed(volume, latest, rejected, keep, best, reader or ReadBack())
            with fence.locked():
                for step in goes:
                    with suppress(OSError):
                        trash.append(volume.set_aside(volume.path(step)))
            if damage is not None:
                raise damage
    finally:
        for path in trash:
            volume.try_discard(path)


def _passed(
    volume: Volume, latest: int, rejected: Collection[int], keep: int, best: Sequence[int], reader: ReadBack
) -> tuple[tuple[int, ...], RejectedError | None]:
    """What may go now, and what is wrong with `latest` if that was read."""
    steps = volume.steps()
    goes = to_delete(steps, latest, rejected, keep, best)
    read = {s for s in steps if s <= latest and s not in rejected and was_read(volume.path(s))}
    if not goes or not read <= set(goes):
        return goes, None
    try:
        if reader.passes(volume.path(latest), latest):
            return goes, None
    except UnreadableError as error:  # it may be whole, and may be not: nothing goes now
        print(
            f"step {latest}: its checkpoint could not be read back, so no other is deleted: {error}",
            file=sys.stderr,
            flush=True,
        )
        return (), None
    except RejectedError as error:
        return (*(s for s in goes if s in rejected), latest), error
    return to_delete(steps, latest, rejected, keep, best, read), None


_LACKS = (errno.ENOSYS, errno.EOPNOTSUPP, errno.ENOLCK)


def classify_os_error(error: OSError) -> str:
    """The CamelCase reason of a checkpoint problem."""
    return REASONS.get(error.errno or 0, "IOError")


def describe_os_error(error: OSError, volume: Volume) -> str:
    """What is wrong with the volume, and how to mend it."""
    place = volume.job_dir
    match classify_os_error(error):
        case "DiskFull" if error.errno == errno.EDQUOT:
            return f"the quota of the checkpoint volume is used up (at {place}): ask for a larger one or lower checkpoint.keep"
        case "DiskFull":
            return f"the checkpoint volume is full ({_free(place)} free at {place}): enlarge the claim or lower checkpoint.keep"
        case "ReadOnly":
            return f"the checkpoint volume is read-only at {place} ({error.strerror}): check the claim's access mode and fsGroup"
        case _ if error.errno in _LACKS:
            return (
                f"the checkpoint volume at {place} lacks file locks or renames ({error.strerror}): mount it with locks that hold between nodes "
                "(Lustre: flock; NFS: not nolock), or use another StorageClass; a bucket belongs into spec.checkpoint.remote"
            )
        case _:
            return f"the checkpoint volume at {place} failed ({error.strerror or error}): check the storage behind the claim"


def _manifest(metadata: CheckpointMetadata, fence: Fence, entries: list[FileEntry]) -> Manifest:
    return Manifest(
        job=metadata.job,
        job_uid=fence.holder.job_uid,
        incarnation=fence.holder.incarnation,
        step=metadata.step,
        world_size=metadata.world_size,
        epoch=metadata.epoch,
        position=metadata.position,
        sampling=metadata.sampling,
        fingerprint=metadata.fingerprint,
        files=tuple(entries),
    )


def _free(place: Path) -> str:
    try:
        status = os.statvfs(next(p for p in (place, *place.parents) if p.exists()))
    except OSError:
        return "unknown space"
    if status.f_files and not status.f_favail:
        return "no inode"
    return f"{status.f_bavail * status.f_frsize / 1e6:.1f} MB"
