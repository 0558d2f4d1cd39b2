"""Stores a snapshot on the volume before its memory is dropped, and finds it again. Does not import torch.

No pod needs another for this. Each part is committed like a checkpoint, with a manifest and by a rename under the
fence's lock, and the snapshot is complete when all of its parts are there:

    checkpoints/[call-0001/]snapshot-00000040-<holder>-<number>/part+0/{state,manifest.json}

A job without a volume stores no snapshots, because only the holder of a bucket's claim may add to its checkpoints.
"""

from __future__ import annotations

import hashlib
import logging
import math
import mmap
import os
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from disttrain_contract.paths import CALL_PREFIX, MANIFEST
from disttrain_runtime.checkpoint.drafts import hash_file
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.manifest import (
    NO_FINGERPRINT,
    NO_SAMPLING,
    FileEntry,
    Manifest,
    RejectedError,
    UnreadableError,
    encode,
)
from disttrain_runtime.checkpoint.memory_file import LABEL_BYTES, TASK_CALL, Label, identify_stage, read_label
from disttrain_runtime.checkpoint.space import FULL_ERRNOS
from disttrain_runtime.checkpoint.volume import WRITING, CheckpointReader, Volume
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.cache_copies import delete_cache_copies, has_copies
from disttrain_runtime.system.durable import CHUNK, sync_directory, write_file

logger = logging.getLogger(__name__)

STORED_PREFIX = "snapshot-"
WRITER_WAIT_SECONDS = 8.0
"""How long a pod leaves the work to another writer, whose node may have been lost."""
_FORMAT = "snapshot-2"
"""The `Manifest.framework` of a part. Change it together with the contents of snapshots."""
_STATE = "state"
_POLL_SECONDS = 0.05


def get_part_path(directory: Path, part: int) -> Path:
    """Return the file of a stored snapshot that has a part, with its label."""
    return directory / f"part{part:+d}" / _STATE


@dataclass(frozen=True, slots=True)
class SnapshotStore:
    """Writes the parts that one agent or rank holds.

    Attributes:
        job_dir: The job's directory on the volume, above the directories of its stages.
        job: The name of the job.
        holder: The last incarnation of which the pod is or was a member. A snapshot may be older, because each
            incarnation either continues from the one in memory or drops it.
    """

    job_dir: Path
    job: str
    holder: FenceHolder

    def store(
        self, files: Iterable[int], *, only_completes: bool = False, on_complete: Callable[[int], None] = lambda _: None
    ) -> bool:
        """Store the parts that no checkpoint has, and return whether the files can be dropped without a loss.

        This blocks.

        Args:
            files: The descriptors of files with a `Label`, or without contents.
            only_completes: Whether to leave out a snapshot of which the volume has no other part.
            on_complete: Is called with a step if the volume now has its whole state. Of several pods, at least the
                one that finishes last finds that.
        """
        held: defaultdict[Label, dict[Label, int]] = defaultdict(dict)
        for fd in files:
            if (label := read_label(fd)) is not None and label.total_bytes:
                held[label.version][label] = fd
        try:
            # A failure may have interrupted the newest one in another pod.
            for version in sorted(held, reverse=True):
                if (volume := self._find_volume(version)) is None:
                    return False
                write = partial(self._store_version, volume, version, held[version], only_completes=only_completes)
                if self._retry_without_caches(write):
                    on_complete(version.step)
                    break
        except FencedError as error:
            logger.info("the snapshot in memory was not stored, because %s", error)
            return False
        except (OSError, RejectedError) as error:
            logger.warning("the snapshot in memory could not be stored on the volume: %s", error)
            return False
        return True

    def _retry_without_caches(self, write: Callable[[], bool]) -> bool:
        try:
            return write()
        except OSError as error:
            if error.errno not in FULL_ERRNOS or not has_copies(self.job_dir):
                raise
        delete_cache_copies(self.job_dir)  # Another pod may just have done so.
        return write()

    def _find_volume(self, version: Label) -> Volume | None:
        for stage in ("", *(str(path.relative_to(self.job_dir)) for path in self.job_dir.glob("stages/*"))):
            if version.call and identify_stage(stage) == version.stage:
                call = "" if version.call == TASK_CALL else f"{CALL_PREFIX}{version.call:04d}"
                return Volume(self.job_dir / stage, call)
        return None

    def _store_version(
        self, volume: Volume, version: Label, parts: Mapping[Label, int], *, only_completes: bool
    ) -> bool:
        """Store the parts of one snapshot, and return whether the volume now has the whole state of its step."""
        author = _name_holder(FenceHolder(self.holder.job_uid, version.incarnation))
        name = f"{STORED_PREFIX}{version.step:08d}-{author}-{version.group:x}.{version.sequence}"
        directory = volume.checkpoints / name
        if only_completes and not directory.exists():
            return False
        if self._wait_for_checkpoint(volume, version):
            return True
        with Fence(volume.job_dir, self.holder).locked_as_member():
            directory.mkdir(exist_ok=True)
        sync_directory(volume.checkpoints)
        began = time.monotonic()
        while missing := [label for label in parts if not get_part_path(directory, label.part).exists()]:
            # The lock of a lost node lasts for minutes. So one more pod writes whenever the wait has doubled.
            turn = int(math.log2(1 + (time.monotonic() - began) / WRITER_WAIT_SECONDS))
            for label in missing:
                draft = directory / f"{WRITING}{label.part}-{turn}"
                with suppress(BlockingIOError), file_lock(draft.with_suffix(".lock"), wait=False):
                    if not get_part_path(directory, label.part).exists():
                        started = time.monotonic()
                        self._commit_part(volume, draft, label, parts[label])
                        began += time.monotonic() - started
            time.sleep(_POLL_SECONDS)
        logger.info("this pod's parts of the snapshot of step %d are stored on the volume", version.step)
        return not _list_missing_parts(directory, version, version.world_size)

    def _wait_for_checkpoint(self, volume: Volume, version: Label) -> bool:
        """Return whether a checkpoint takes the place of a snapshot. After a stop, rank zero may still commit one."""
        deadline = time.monotonic() + WRITER_WAIT_SECONDS
        while any(volume.checkpoints.glob(f"{WRITING}{version.step:08d}-*")) and time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
        for step in (step for step in volume.steps() if step >= version.step):
            with suppress(RejectedError), CheckpointReader(volume.path(step)) as reader:
                manifest = reader.read_manifest()[0]
                # The ranks that took the snapshot have skipped an older one, which may be damaged.
                if manifest.job_uid == self.holder.job_uid and manifest.incarnation >= version.incarnation:
                    return True
        return False

    def _commit_part(self, volume: Volume, draft: Path, label: Label, fd: int) -> None:
        target = get_part_path(draft.parent, label.part).parent
        volume.discard(draft)  # Its writer has died.
        draft.mkdir()
        try:
            manifest = Manifest(
                job=self.job,
                job_uid=self.holder.job_uid,
                incarnation=label.incarnation,
                step=label.step,
                world_size=label.world_size,
                epoch=0,
                position=0,
                sampling=NO_SAMPLING,
                fingerprint=NO_FINGERPRINT,
                files=(FileEntry(_STATE, *write_file(draft / _STATE, _read_part(fd, label))),),
                framework=_FORMAT,
            )
            write_file(draft / MANIFEST, [encode(manifest)[0]])
            sync_directory(draft)
            with Fence(volume.job_dir, self.holder).locked_as_member():
                if not (target / _STATE).exists():
                    draft.rename(target)
                sync_directory(target.parent)
        finally:
            volume.try_discard(draft)


def _read_part(fd: int, label: Label) -> Iterator[bytes]:
    size = mmap.PAGESIZE + label.total_bytes
    for offset in range(0, size, CHUNK):
        yield os.pread(fd, min(CHUNK, size - offset), offset)
    if read_label(fd) != label:
        raise RejectedError("its memory was reused before the volume had taken it")


def _name_holder(holder: FenceHolder) -> str:
    return f"{hashlib.sha256(holder.job_uid.encode()).hexdigest()[:8]}.{holder.incarnation}"


def _list_missing_parts(directory: Path, version: Label, world_size: int) -> list[int]:
    return [part for part in version.list_all_parts(world_size) if not get_part_path(directory, part).exists()]


def list_stored(volume: Volume) -> list[tuple[int, Path]]:
    """Return the step and the directory of each stored snapshot, newest first. Their contents are not checked."""
    named = ((path.name.split("-")[1], path) for path in volume.checkpoints.glob(f"{STORED_PREFIX}*"))
    return sorted(((int(step), path) for step, path in named if step.isdecimal()), reverse=True)


def read_version(directory: Path, world_size: int) -> Label | None:
    """Return the unverified label of a stored snapshot, or None if it lacks a part for this group. Raises OSError."""
    if not (path := get_part_path(directory, 0)).is_file():
        return None
    with path.open("rb") as file:
        label = Label.decode(file.read(LABEL_BYTES).ljust(LABEL_BYTES, b"\0"))
    is_plausible = 0 <= label.num_shards * label.num_slices <= len(list(directory.iterdir()))
    return label.version if is_plausible and not _list_missing_parts(directory, label, world_size) else None


def verify_stored(directory: Path, version: Label, world_size: int) -> tuple[Manifest, str]:
    """Verify the parts that a group loads, and return the manifest of one and a digest of all. Raises RejectedError."""
    digest = hashlib.sha256()
    for part in sorted({0, *version.list_all_parts(world_size)}):
        path = get_part_path(directory, part).parent
        with CheckpointReader(path) as reader, reader.open_files([_STATE]) as (file,):
            manifest, part_digest = reader.read_manifest()
            if manifest.framework != _FORMAT:
                raise RejectedError("another version of the runtime wrote it")
            try:
                is_intact = manifest.files == (FileEntry(_STATE, *hash_file(file)),)
            except OSError as error:
                raise UnreadableError(f"{path.name} cannot be read ({error.strerror})") from error
            label = read_label(file.fileno()) if is_intact else None
            if label is None or (label.version, label.part) != (version, part):
                raise RejectedError(f"{path.name} does not match its digest")
        digest.update(part_digest.encode())
    return manifest, f"sha256:{digest.hexdigest()}"


def delete_replaced(volume: Volume, fence: Fence, latest: int) -> None:
    """Delete the stored snapshots after the commit of step `latest`, except later ones of the same incarnation."""
    own = f"-{_name_holder(fence.holder)}-"
    with suppress(OSError):
        _delete(volume, fence, [path for step, path in list_stored(volume) if step <= latest or own not in path.name])


def delete_incomplete(volume: Volume, fence: Fence, world_size: int) -> None:
    """Delete snapshots that older incarnations can no longer complete, because a checkpoint may need the room."""
    with suppress(OSError):
        _delete(volume, fence, [path for _, path in list_stored(volume) if read_version(path, world_size) is None])


def _delete(volume: Volume, fence: Fence, directories: Iterable[Path]) -> None:
    with suppress(FencedError):
        for directory in directories:
            with fence.locked(write_claim=False):
                trash = volume.move_to_trash(directory)
            volume.try_discard(trash)
