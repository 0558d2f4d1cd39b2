"""The caches that are copied, and which of their files are complete."""

from __future__ import annotations

import os
import re
import stat
import struct
from collections.abc import Container
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from disttrain_runtime.system.durable import Signature, read_signature


@dataclass(frozen=True, slots=True)
class LibraryCache:
    """The cache of one library.

    Attributes:
        folder: Its default place below XDG_CACHE_HOME.
        is_compiled: Whether its files may work only on the same kind of processor.
        prefix: Starts the names of the top-level entries that are copied.
    """

    folder: str
    is_compiled: bool = False
    prefix: str = ""


CACHES = (
    LibraryCache("torchinductor", is_compiled=True),
    LibraryCache("triton", is_compiled=True),
    LibraryCache("torch_extensions", is_compiled=True),
    LibraryCache("torch/hub"),
    LibraryCache("huggingface/hub", prefix="models--"),  # Tokens are in the parent folder.
)
"""The small ones come first, in case that the volume has no room for all."""
_SKIPPED = re.compile(r"locks?|precompiled_headers|__pycache__|tmp\.pid_.*|.*\.(lock|incomplete|partial|tmp)")
_ELF_HEADER = struct.Struct("=4s36xQ10xHH")
"""The magic number, and the offset, entry size and length of the section table."""


def is_own_cache(root: Path, cache: LibraryCache) -> bool:
    """Return whether a cache of a new pod comes neither with the image nor from a volume of the user."""
    folder = root / cache.folder
    try:
        existing = next(path for path in (folder, *folder.parents) if path.exists())
        is_local = existing.stat().st_dev in (root.parent.stat().st_dev, Path("/").stat().st_dev)
        return is_local and not (existing == folder and any(folder.iterdir()))
    except OSError:
        return False


def read_status(path: Path) -> os.stat_result:
    """Return the status of the file that is copied for a path.

    A model's blob may be a link into a store that also has the files of datasets, so its contents are copied instead.
    """
    is_blob = path.parent.name == "blobs" and path.resolve().is_relative_to(path.parents[2].resolve())
    return path.stat() if is_blob else path.lstat()


def list_files(root: Path, cache: LibraryCache, known: Container[str]) -> dict[str, Signature]:
    """Return the files and links of a cache by their relative names, except for known and unfinished ones."""
    folder = root / cache.folder
    found = {}
    pending = [""]
    while pending:
        parent = pending.pop()
        with suppress(FileNotFoundError), os.scandir(folder / parent) as entries:
            for entry in entries:
                name = parent + entry.name
                if name in known or not name.startswith(cache.prefix) or _SKIPPED.fullmatch(entry.name):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    pending.append(f"{name}/")
                    continue
                with suppress(FileNotFoundError):
                    status = read_status(folder / name)
                    if stat.S_ISLNK(status.st_mode) or (entry.is_file() and not _is_torn_library(folder / name)):
                        found[name] = read_signature(status)
    return found


def _is_torn_library(path: Path) -> bool:
    """Return whether a killed linker has left this file. Inductor would fail to load it, and not build it again."""
    if path.suffix != ".so":
        return False
    with path.open("rb") as file:
        magic, offset, size, count = _ELF_HEADER.unpack(file.read(_ELF_HEADER.size).ljust(_ELF_HEADER.size))
    return bool(magic != b"\x7fELF" or offset + size * count > path.stat().st_size)
