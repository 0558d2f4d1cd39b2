"""Writes and reads the uncompressed ZIP files in which the volume holds the caches.

One large file is quick on a network file system, commits with one rename, and has a checksum for each member.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import IO
from zipfile import BadZipFile, ZipFile, ZipInfo

from disttrain_runtime.optional.caches.files import read_status
from disttrain_runtime.system.durable import CHUNK, Signature, read_signature


def write_archive(path: Path, folder: Path, files: Mapping[str, Signature], on_chunk: Callable[[], None]) -> bool:
    """Write files of a folder to a new archive, and return whether they all still have their signatures."""
    with path.open("xb") as output:
        with ZipFile(output, "w") as archive:
            for name, signature in files.items():
                _, size, modified, mode = signature
                member = ZipInfo(name)
                member.file_size = size
                member.external_attr = mode << 16
                member.comment = str(modified).encode()  # ninja compares times in nanoseconds.
                if stat.S_ISLNK(mode):
                    archive.writestr(member, os.fsencode((folder / name).readlink()))
                else:
                    with (folder / name).open("rb") as source, archive.open(member, "w") as target:
                        _copy(source, target, on_chunk)
                if read_signature(read_status(folder / name)) != signature:
                    return False
        output.flush()
        os.fsync(output.fileno())
    return True


def list_members(path: Path) -> list[str]:
    """Return the names in an archive."""
    with ZipFile(path) as archive:
        return archive.namelist()


def extract_archive(path: Path, folder: Path, on_chunk: Callable[[], None]) -> None:
    """Add the files that a folder lacks, once the whole archive has been read.

    Raises:
        BadZipFile: The archive is damaged. zipfile also raises other errors for that.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    with ZipFile(path) as archive, tempfile.TemporaryDirectory(dir=folder.parent) as temporary:
        (staged := Path(temporary, "files").resolve()).mkdir()
        for member in archive.infolist():
            file, mode = (staged / member.filename).resolve(), member.external_attr >> 16
            if not file.is_relative_to(staged):
                raise BadZipFile(f"{member.filename} is outside the cache")
            file.parent.mkdir(parents=True, exist_ok=True)
            if stat.S_ISLNK(mode):
                file.symlink_to(os.fsdecode(archive.read(member)))
                continue
            with archive.open(member) as source, file.open("wb") as target:
                _copy(source, target, on_chunk)
            file.chmod(mode & 0o777)
            os.utime(file, ns=(int(member.comment), int(member.comment)))
        _merge(staged, folder)


def _copy(source: IO[bytes], target: IO[bytes], on_chunk: Callable[[], None]) -> None:
    while chunk := source.read(CHUNK):
        on_chunk()
        target.write(chunk)


def _merge(source: Path, target: Path) -> None:
    """Move whole directories where possible, because torch.hub takes one that exists for complete."""
    if not os.path.lexists(target):
        source.rename(target)
    elif source.is_dir() and not source.is_symlink() and not target.is_symlink():
        for child in list(source.iterdir()):
            _merge(child, target / child.name)
