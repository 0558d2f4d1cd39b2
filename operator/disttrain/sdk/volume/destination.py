"""The local side of a download. Files are collected in a hidden directory and moved into place when all are verified.

Names come from a pod and are not trusted. No link is ever created or followed below the destination.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import shutil
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from disttrain.sdk import errors
from disttrain.sdk.locks import try_lock
from disttrain.sdk.volume.protocol import Entry
from disttrain_contract.paths import MANIFEST

STAGING = ".disttrain-partial"
_LOCK = "lock"
_BUFFER_BYTES = 8192
"""With an explicit size, opening a file does not ask whether it is a terminal."""


def choose_target(dest: str | os.PathLike[str], name: str, *, is_directory: bool) -> Path:
    """Return the local path of the copy of a file or directory called `name`.

    As in `kubectl cp`, DEST becomes the copy of a directory whether it exists or not, so that repeating a command
    continues it. The copy goes into DEST only if that is spelled as a place: `.`, `..` or with a trailing slash.
    """
    text = os.fspath(dest)
    if text in ("", "-"):
        raise errors.BadInput("the destination must be a local path", hint="use . for the current directory")
    path = Path(text).expanduser()
    is_place = path.name in ("", "..") or text.endswith(("/", os.sep, "/."))
    is_inside = (is_place and path.name != name) if is_directory else (is_place or path.is_dir())
    if not is_inside:
        return path.resolve()
    check_name(name)
    return path.resolve() / name


def check_name(name: str) -> None:
    """Raise VolumeError unless a relative path stays inside the directory that it is joined to."""
    forbidden = "\0\\:" if sys.platform == "win32" else "\0"
    if any(part in ("", ".", "..", STAGING) for part in name.split("/")) or any(c in name for c in forbidden):
        raise errors.VolumeError(f"the volume has a file whose name cannot be used here: {name!r}")


class Destination:
    """The target of a download, with the partial files of this attempt and of earlier ones. Methods raise OSError."""

    def __init__(self, target: Path, *, is_directory: bool) -> None:
        self.target = target
        self._is_directory = is_directory
        self._staging = target / STAGING if is_directory else target.with_name(f"{STAGING}-{_hash_name(target.name)}")
        self.is_empty = False
        """Whether the last `check` has found neither partial files nor any file in the target."""

    @contextmanager
    def lock(self) -> Iterator[None]:
        """Create the directory for partial files and keep other downloads out of it. Remove it if it stays empty."""
        self._check_path(self.target, is_directory=self._is_directory)
        self._check_path(self._staging, is_directory=True)
        is_new = not self._staging.parent.exists()
        self._staging.mkdir(parents=True, exist_ok=True)
        with os.fdopen(_open_private(self._staging / _LOCK, 0o600), "r+b") as lock:
            is_busy = False
            with suppress(OSError):  # A download also works where there are no locks.
                is_busy = not try_lock(lock.fileno())
            if is_busy:
                raise errors.BadInput(f"another download to {self.target} is running")
            try:
                yield
            finally:
                with suppress(OSError):
                    if [path.name for path in self._staging.iterdir()] == [_LOCK]:
                        shutil.rmtree(self._staging)
                        if is_new:
                            self._staging.parent.rmdir()

    def check(self, entries: Iterable[Entry]) -> None:
        """Raise an error if an entry would leave the target, or replace something of another type."""
        self._check_path(self.target, is_directory=self._is_directory)
        is_target_empty = self._is_target_empty()
        self.is_empty = is_target_empty and _has_only(self._staging, _LOCK)
        checked = set()
        for entry in entries:
            if entry.name or self._is_directory:
                check_name(entry.name)
            if is_target_empty:  # Nothing can be in the way, which saves several system calls for each file.
                continue
            for parent in reversed(Path(entry.name).parents):
                if entry.name and parent not in checked:
                    checked.add(parent)
                    self._check_path(self.target / parent, is_directory=True)
            self._check_path(self.get_final_path(entry.name), is_directory=entry.kind == "directory")

    def _is_target_empty(self) -> bool:
        return _has_only(self.target, STAGING) if self._is_directory else not self.target.exists()

    def get_final_path(self, name: str) -> Path:
        """Return where a file belongs. The name of a single file is empty."""
        return self.target / name

    def get_partial_path(self, name: str) -> Path:
        """Return where a file is kept until all are complete."""
        return self._staging / _hash_name(name)

    def open_partial(self, entry: Entry, offset: int) -> BinaryIO:
        """Open a partial file for writing at `offset`, and drop the rest of the file. A private file stays private."""
        mode = (entry.mode & 0o111) | (0o666 if entry.mode & 0o044 else 0o600)
        file = os.fdopen(_open_private(f"{self._staging}/{_hash_name(entry.name)}", mode), "wb", _BUFFER_BYTES)
        if not self.is_empty:
            file.truncate(offset)
            file.seek(offset)
        return file

    def commit(self, entries: Sequence[Entry], received: Iterable[str]) -> None:
        """Create the directories, and move the received files into place. A manifest comes last."""
        self.check(entries)
        may_replace = not self._is_target_empty()
        for entry in entries:
            if entry.kind == "directory":
                self.get_final_path(entry.name).mkdir(parents=True, exist_ok=True)
        names = sorted(received, key=lambda name: posixpath.basename(name) == MANIFEST)
        for name in names:
            if (
                may_replace and self.get_final_path(name).exists()
            ):  # Otherwise a power failure could lose both versions.
                with self.get_partial_path(name).open("r+b") as file:
                    os.fsync(file.fileno())
        for parent in {posixpath.dirname(name) for name in names if name}:
            self.get_final_path(parent).mkdir(parents=True, exist_ok=True)
        for name in names:
            final = f"{self.target}/{name}" if name else self.target
            os.replace(f"{self._staging}/{_hash_name(name)}", final)  # noqa: PTH105 - pathlib doubles the time
        shutil.rmtree(self._staging, ignore_errors=True)

    @staticmethod
    def _check_path(path: Path, *, is_directory: bool) -> None:
        if path.is_symlink():
            problem = "is a symbolic link, which a download neither follows nor replaces"
        elif path.exists() and not (path.is_dir() if is_directory else path.is_file()):
            problem = f"exists and is not a {'directory' if is_directory else 'regular file'}"
        else:
            return
        raise errors.BadInput(f"{path} {problem}", hint="remove it, or choose another destination")


def _has_only(directory: Path, name: str) -> bool:
    with suppress(FileNotFoundError), os.scandir(directory) as children:
        return all(child.name == name for child in children)
    return True


def _hash_name(name: str) -> str:
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()[:24]


def _open_private(path: Path | str, mode: int) -> int:
    return os.open(path, os.O_RDWR | os.O_CREAT | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_BINARY", 0), mode)
