"""The checkpoint directories of one job on its volume: creating, committing, listing, reading and deleting them.

Only a directory named `step-NNNNNNNN` is a checkpoint. It gets that name by a rename when it is complete and loses it
by a rename before it is deleted, so readers never see a partial one.
"""

from __future__ import annotations

import errno
import os
import re
import shutil
import stat
import uuid
from collections.abc import Container, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from disttrain_contract.paths import CHECKPOINTS, MANIFEST, step_dir_name
from disttrain_runtime.checkpoint.manifest import MAX_BYTES, Manifest, RejectedError, UnreadableError, decode
from disttrain_runtime.system.durable import ensure_directory, sync_directory, write_file

WRITING, REMOVING = ".writing-", ".removing-"
"""Name prefixes of drafts and of directories that are being deleted."""
REPLACING = ".replacing-"
"""Name prefix of a checkpoint that is being replaced by a newer one of the same step."""
PARTIAL_MARKER = "in-bucket"
"""An empty file that marks a checkpoint whose large files the pods have uploaded, so that some are absent."""
SPIKE_PREFIX = "spike-"
"""Name prefix of the empty file that records the step of a loss spike, for retention."""
INCOMPLETE_PREFIX = "incomplete-"
"""The same for a step from which the state is incomplete."""
_DAMAGE_ERRNOS = (errno.ENOENT, errno.ELOOP, errno.ENOTDIR)
"""These errors mean that a path is missing or has the wrong type. Any other error is a storage failure."""
_STEP_PATTERN = re.compile(r"step-(\d{8,18})")


def is_partial(checkpoint: Path) -> bool:
    """Return whether a checkpoint is complete only together with its files in the bucket."""
    return os.path.lexists(checkpoint / PARTIAL_MARKER)


class Volume:
    """The checkpoint directory of one job. Methods raise OSError unless noted otherwise."""

    def __init__(self, job_dir: Path, call: str = "") -> None:
        """`call` names the subdirectory for one `train()` or `fit()` call of a framework."""
        self.job_dir = job_dir
        self.call = call
        self.checkpoints = job_dir / CHECKPOINTS / call

    def create(self) -> None:
        """Create the directory and its parents."""
        ensure_directory(self.checkpoints)

    def path(self, step: int) -> Path:
        """Return the path of a step's checkpoint, which need not exist."""
        return self.checkpoints / step_dir_name(step)

    def create_draft(self, step: int) -> Path:
        """Create an empty draft directory with a unique name."""
        path = self.checkpoints / f"{WRITING}{step:08d}-{uuid.uuid4().hex[:8]}"
        path.mkdir()
        return path

    def draft_path(self, name: str) -> Path:
        """Return the path of a draft, which need not exist."""
        return self.checkpoints / f"{WRITING}{name}"

    def open_draft(self, name: str) -> Path:
        """Return the draft directory that all ranks share, creating it if necessary."""
        path = self.draft_path(name)
        path.mkdir(exist_ok=True)
        return path

    def list_drafts(self) -> list[Path]:
        """Return all draft directories, including the drafts of writers that have died."""
        return sorted(self.checkpoints.glob(f"{WRITING}*"))

    def steps(self) -> tuple[int, ...]:
        """Return the steps that have a directory, newest first. Their contents are not checked."""
        matches = (_STEP_PATTERN.fullmatch(path.name) for path in self.checkpoints.iterdir())
        steps = (int(match[1]) for match in matches if match and match[0] == step_dir_name(int(match[1])))
        return tuple(sorted(steps, reverse=True))

    def list_spikes(self) -> dict[int, Path]:
        """Return the records of loss spikes by their step."""
        return self._list_markers(SPIKE_PREFIX)

    def list_incomplete_steps(self) -> dict[int, Path]:
        """Return the records of the steps at which the state became incomplete."""
        return self._list_markers(INCOMPLETE_PREFIX)

    def add_incomplete_step(self, step: int) -> None:
        """Record such a step."""
        (self.checkpoints / f"{INCOMPLETE_PREFIX}{step}").touch()

    def _list_markers(self, prefix: str) -> dict[int, Path]:
        named = ((path.name.removeprefix(prefix), path) for path in self.checkpoints.glob(f"{prefix}*"))
        return {int(step): path for step, path in named if step.isdecimal()}

    def add_spike(self, step: int) -> None:
        """Record a loss spike."""
        (self.checkpoints / f"{SPIKE_PREFIX}{step}").touch()
        sync_directory(self.checkpoints)

    def commit(self, draft: Path, step: int) -> None:
        """Rename a draft to its final name and make the rename durable. The caller must hold the fence's lock.

        An existing checkpoint of the same step may be valid, so it is deleted only after the new one is in place.
        """
        target = self.path(step)
        old = target.rename(target.with_name(f"{REPLACING}{step:08d}")) if os.path.lexists(target) else None
        try:
            draft.rename(target)
            sync_directory(self.checkpoints)
        except OSError:
            with suppress(OSError):
                self.discard(target)  # The rename may not be durable, so it counts as failed.
            self.recover_replaced()
            raise
        if old is not None:
            self.try_discard(old)

    def check_rename_support(self) -> None:
        """Raise OSError if directories cannot be renamed, as in many mounted buckets. Every commit would fail there."""
        probe = self.create_draft(0)
        write_file(probe / "probe", [b"\n"])  # Some bucket mounts can rename only empty directories.
        try:
            self.try_discard(self.move_to_trash(probe))
        except OSError as error:
            shutil.rmtree(probe, ignore_errors=True)
            advice = (
                "directories cannot be renamed there, as in many mounted buckets; "
                "use spec.checkpoint.remote to store checkpoints in a bucket"
            )
            raise OSError(error.errno, f"{error.strerror}: {advice}") from error

    def recover_replaced(self) -> None:
        """Clean up after a commit that was interrupted while it replaced a checkpoint of the same step.

        The old checkpoint gets its name back unless the new one is in place. Only the fence holder may call this.
        """
        for old in list(self.checkpoints.glob(f"{REPLACING}*")):
            target = self.path(int(old.name.removeprefix(REPLACING)))
            if os.path.lexists(target):
                self.try_discard(old)
            else:
                old.rename(target)

    def move_to_trash(self, path: Path) -> Path:
        """Rename a directory so that it no longer counts as a checkpoint, and return its new path."""
        return path.rename(path.with_name(f"{REMOVING}{uuid.uuid4().hex[:8]}"))

    def discard(self, path: Path) -> None:
        """Delete a directory. It is renamed first, so that a partly deleted one is never taken for a checkpoint."""
        try:
            trash = path if path.name.startswith(REMOVING) else self.move_to_trash(path)
            if stat.S_ISDIR(os.lstat(trash).st_mode):
                shutil.rmtree(trash)
            else:
                trash.unlink()
        except OSError as error:
            if error.errno != errno.ENOENT:
                raise

    def try_discard(self, path: Path) -> None:
        """Delete a directory and ignore errors. The next fence holder removes any leftovers."""
        with suppress(OSError):
            self.discard(path)

    def sweep(self, keep: Container[Path] = ()) -> None:
        """Delete trash and the drafts that are not in `keep`. Only the fence holder may call this."""
        self.recover_replaced()
        for path in list(self.checkpoints.iterdir()):
            if path.name.startswith((WRITING, REMOVING)) and path not in keep:
                self.try_discard(path)


class CheckpointReader:
    """Reads the files of one untrusted checkpoint directory. Use it as a context manager.

    Symbolic links are never followed, so nothing outside the directory can be reached. Failures raise RejectedError, or
    its subclass UnreadableError if the storage is at fault.
    """

    def __init__(self, path: Path) -> None:
        try:
            self._fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        except OSError as error:
            raise _choose_error_type(error)(f"its directory cannot be opened ({error.strerror})") from error

    def __enter__(self) -> CheckpointReader:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)

    @contextmanager
    def open_files(self, names: Iterable[str]) -> Iterator[list[BinaryIO]]:
        """Open several files at once. They stay readable even if the directory is deleted."""
        with ExitStack() as stack:
            yield [stack.enter_context(self._open(name)) for name in names]

    def _open(self, name: str) -> BinaryIO:
        try:
            fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=self._fd)
        except FileNotFoundError as error:
            raise RejectedError(f"{name} is missing") from error
        except OSError as error:
            raise _choose_error_type(error)(
                f"{name} cannot be opened ({error.strerror}); only regular files are read"
            ) from error
        if not stat.S_ISREG(os.fstat(fd).st_mode):
            os.close(fd)
            raise RejectedError(f"{name} is not a regular file")
        return os.fdopen(fd, "rb")

    def read_manifest(self) -> tuple[Manifest, str]:
        """Return the validated manifest and its digest."""
        return decode(self.read(MANIFEST, at_most=MAX_BYTES))

    def read(self, name: str, *, size: int | None = None, at_most: int | None = None) -> bytes:
        """Return a file's contents, after checking that it has exactly `size` or at most `at_most` bytes."""
        with self._open(name) as file:
            return _read(file, name, _check_size(file, name, size, at_most))

    def stream(self, name: str, size: int, chunk_bytes: int) -> Iterator[bytes]:
        """Yield a file's contents in chunks, after checking that it has exactly `size` bytes."""
        with self._open(name) as file:
            for _ in range(0, _check_size(file, name, size, None), chunk_bytes):
                yield _read(file, name, chunk_bytes)


def _check_size(file: BinaryIO, name: str, size: int | None, at_most: int | None) -> int:
    actual = os.fstat(file.fileno()).st_size
    if size is not None and actual != size:
        raise RejectedError(f"{name} has {actual} bytes instead of {size}")
    if at_most is not None and actual > at_most:
        raise RejectedError(f"{name} has {actual} bytes; the limit is {at_most}")
    return actual


def _read(file: BinaryIO, name: str, size: int) -> bytes:
    try:
        return file.read(size)
    except (OSError, MemoryError, OverflowError) as error:
        raise UnreadableError(f"{name} cannot be read ({type(error).__name__}: {error})") from error


def _choose_error_type(error: OSError) -> type[RejectedError]:
    return RejectedError if error.errno in _DAMAGE_ERRNOS else UnreadableError
