"""Writes untrusted files into a new directory, and describes the files of a directory.

Nothing is written outside the directory: names cannot be absolute or contain `..`, and symbolic links are created last,
so no write can follow one. The filters of `tarfile` are not used, because older images lack them.
"""

from __future__ import annotations

import gzip
import hashlib
import os
import tarfile
import zlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path, PurePosixPath
from typing import IO

from disttrain_runtime.agent.preparation.errors import SourceError
from disttrain_runtime.system.durable import CHUNK, sync_directory

Listing = dict[str, str]
"""The fingerprint of each file and link, by relative path: a SHA-256 digest or a link's target."""

EXECUTABLE = " +x"
"""Ends the fingerprint of an executable file."""
_LINK = "link:"
_SYNC_THREADS = 16
"""Concurrent calls of fsync share journal commits and network round trips."""


class TreeWriter:
    """Fills an empty directory. Methods raise `SourceError` for an entry that is not allowed."""

    def __init__(self, root: Path) -> None:
        self._root = root.resolve()
        self._listing: Listing = {}
        self._links: dict[str, str] = {}

    def add_directory(self, name: str) -> None:
        try:
            (self._root / _normalize(name)).mkdir(parents=True, exist_ok=True)
        except (FileExistsError, NotADirectoryError):
            raise _describe_conflict(name) from None

    def add_file(self, name: str, content: IO[bytes], *, is_executable: bool) -> None:
        name = self._reserve(name)
        digest = hashlib.sha256()
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with os.fdopen(os.open(self._root / name, flags, 0o777 if is_executable else 0o666), "wb") as file:
            while chunk := content.read(CHUNK):
                digest.update(chunk)
                file.write(chunk)
        self._listing[name] = digest.hexdigest() + (EXECUTABLE if is_executable else "")

    def add_hard_link(self, name: str, target: str) -> None:
        """Add a copy of an earlier file, so that writing to one does not change the other."""
        if (fingerprint := self._listing.get(str(PurePosixPath(target)))) is None:
            raise SourceError(f"spec.source contains the hard link {name!r} to {target!r}, which is not in the source")
        with (self._root / target).open("rb") as content:
            self.add_file(name, content, is_executable=fingerprint.endswith(EXECUTABLE))

    def add_symbolic_link(self, name: str, target: str) -> None:
        if not target or "\0" in target or target.startswith("/"):
            raise _describe_outside_link(name, target)
        self._links[self._reserve(name)] = target

    def finish(self) -> Listing:
        """Create the symbolic links, make everything durable and return the listing."""
        for name, target in self._links.items():
            try:
                (self._root / name).symlink_to(target)
            except FileExistsError:  # Another entry has this link as its parent directory.
                raise _describe_conflict(name) from None
        for name, target in self._links.items():  # Where a link leads is known only once all of them exist.
            if not Path(os.path.realpath(self._root / name)).is_relative_to(self._root):
                raise _describe_outside_link(name, target)
        sync_tree(self._root)
        return self._listing | {name: _LINK + target for name, target in self._links.items()}

    def _reserve(self, name: str) -> str:
        """Create the parents of a new entry, and return its normalized name."""
        path = _normalize(name)
        self.add_directory(str(path.parent))
        if str(path) in self._links or os.path.lexists(self._root / path):
            raise _describe_conflict(name)
        return str(path)


def _normalize(name: str) -> PurePosixPath:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts or "\0" in name:
        raise SourceError(f"spec.source contains the path {name!r}, which is outside its folder. Use relative paths")
    return path


def _describe_conflict(name: str) -> SourceError:
    return SourceError(f"spec.source contains {name!r} twice, or as both a directory and a file or a link")


def _describe_outside_link(name: str, target: str) -> SourceError:
    return SourceError(
        f"spec.source contains the link {name!r} to {target!r}, which is outside its folder. Replace the link with "
        "the file, or mount the data with spec.volumes"
    )


def unpack_archive(archive: IO[bytes], root: Path) -> Listing:
    """Unpack a tar file, which may be compressed, into an empty directory.

    Owners, times and permissions other than the executable bit are not restored.

    Raises:
        SourceError: The archive is invalid or has an entry that is not allowed.
        OSError: The directory cannot be written.
    """
    writer = TreeWriter(root)
    try:
        with tarfile.open(fileobj=archive) as tar:
            for member in tar:
                if member.isdir():
                    writer.add_directory(member.name)
                elif member.issym():
                    writer.add_symbolic_link(member.name, member.linkname)
                elif member.islnk():
                    writer.add_hard_link(member.name, member.linkname)
                elif member.isfile() and (content := tar.extractfile(member)) is not None:
                    writer.add_file(member.name, content, is_executable=bool(member.mode & 0o100))
                else:
                    raise SourceError(f"spec.source contains {member.name!r}, which is a device or a pipe. Remove it")
    except (tarfile.TarError, EOFError, gzip.BadGzipFile, zlib.error) as error:
        raise SourceError("the archive of spec.source is not a valid tar file", str(error)) from None
    return writer.finish()


def hash_file(file: IO[bytes]) -> str:
    """Return the hexadecimal SHA-256 digest of the rest of a file."""
    digest = hashlib.sha256()
    while chunk := file.read(CHUNK):
        digest.update(chunk)
    return digest.hexdigest()


def has_content(path: Path, *fingerprints: str) -> bool:
    """Return whether a file or a link matches one of the fingerprints. The executable bit is not compared."""
    if path.is_symlink():
        return _LINK + os.readlink(path) in fingerprints  # noqa: PTH115 - Path.readlink would normalize the target
    if not fingerprints or not path.is_file():
        return False
    with path.open("rb") as file:
        return hash_file(file) in (fingerprint.removesuffix(EXECUTABLE) for fingerprint in fingerprints)


def list_files(path: Path) -> Iterator[Path]:
    """Yield everything but directories at or below a path, without following links."""
    if path.is_dir() and not path.is_symlink():
        for child in sorted(path.iterdir()):
            yield from list_files(child)
    elif os.path.lexists(path):
        yield path


def sync_tree(root: Path) -> None:
    """Make the files and directories below `root` survive the loss of this node."""
    files = [path for path in list_files(root) if not path.is_symlink()]
    with ThreadPoolExecutor(_SYNC_THREADS) as pool:
        list(pool.map(_sync_file, files))
        list(pool.map(sync_directory, (Path(directory) for directory, _, _ in os.walk(root))))


def _sync_file(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())
