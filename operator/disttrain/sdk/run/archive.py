"""Checks a selection of files against the size limit and the command, and packs it into a reproducible archive.

The archive's digest identifies the code of a run. It therefore depends only on names, contents, link targets and
executable bits, and not on times, owners or the order in which a directory is read.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import os
import re
import shlex
import tarfile
import zlib
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path, PurePath
from typing import IO, Any, cast

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.files import (
    CREDENTIALS,
    IGNORE_FILE,
    OUTSIDE_LINK,
    Entry,
    EntryKind,
    FileSelection,
    describe_read_error,
)
from disttrain_contract.sizes import format_size

_MODIFICATION_TIME = 946_684_800
"""The year 2000. A wheel cannot be built from files that are older than 1980."""
LARGE_FILE_BYTES = 4 * 1024 * 1024
"""A file of this size is a gzip member of its own, so that the next upload can reuse it and compression can skip it."""
_SAMPLE_BYTES = 64 * 1024
_COPY_BYTES = 1024 * 1024
_USEFUL_RATIO = 0.7
"""Weights shrink to about 0.8 or 0.9, and compressing them takes several times as long as sending them."""
_LISTED = 5
_SEPARATORS = re.compile(r"[\s'\"=;&|<>()]+")
_SCRIPT_SUFFIXES = (".py", ".sh")
_SAVED_CHECKPOINT = re.compile(r"(.*/)?(checkpoint-\d+|[^/]+\.ckpt)")


@dataclass(frozen=True, slots=True)
class Archive:
    """A packed archive, with its hexadecimal SHA-256 digest."""

    path: Path
    sha256: str
    parts: tuple[tuple[str, int, int], ...] = ()
    """A key, the start and the end of each large file's bytes. Equal bytes have equal keys."""


class _HashedFile:
    """Writes to a file, and keeps the digest and the last eight bytes."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.digest = hashlib.sha256()
        self.size = 0
        self.tail = b""

    def write(self, data: bytes) -> int:
        self.digest.update(data)
        self.size += len(data)
        self.tail = (self.tail + data[-8:])[-8:]
        return self._file.write(data)


class _GzipMembers:
    """The stream of a tar file, compressed as a series of gzip members, which every reader takes for one stream."""

    def __init__(self, file: _HashedFile) -> None:
        self._file = file
        self._member: gzip.GzipFile | None = None
        self._position = 0
        self.level = 1
        """For the next member. Higher levels take several times as long, and gain little on data and weights."""

    def write(self, data: bytes) -> int:
        if self._member is None:
            file = cast(IO[bytes], self._file)
            self._member = gzip.GzipFile(filename="", fileobj=file, mode="wb", compresslevel=self.level, mtime=0)
        self._position += len(data)
        return self._member.write(data)

    def tell(self) -> int:
        return self._position

    def close(self) -> None:
        """End the current member. A later write starts the next."""
        if self._member is not None:
            self._member.close()
        self._member = None
        self.level = 1


def pack_files(selection: FileSelection, path: Path) -> Archive:
    """Write the files to a compressed tar file.

    Raises:
        BadInput: A file cannot be read, or has changed its size since it was selected.
    """
    parts = []
    with (
        path.open("wb") as file,
        closing(_GzipMembers(packed := _HashedFile(file))) as members,
        tarfile.open(fileobj=cast(IO[bytes], members), mode="w", format=tarfile.PAX_FORMAT, encoding="utf-8") as tar,
    ):
        tar.copybufsize = _COPY_BYTES  # type: ignore[attr-defined]
        for entry in selection.entries:
            if entry.size < LARGE_FILE_BYTES:
                _add_entry(tar, entry)
                continue
            members.close()
            start = packed.size
            if not _is_compressible(entry):
                members.level = 0
            _add_entry(tar, entry)
            members.close()
            # A member ends with the CRC and the size of its data. The archive's digest reveals a wrong match.
            parts.append((f"{packed.tail.hex()}-{packed.size - start}", start, packed.size))
    return Archive(path, packed.digest.hexdigest(), tuple(parts))


def _is_compressible(entry: Entry) -> bool:
    """Judge a large file by a sample from its middle, because weights begin with a header of text."""
    if isinstance(entry.content, bytes):
        return True
    try:
        with entry.content.open("rb") as file:
            file.seek(entry.size // 2)
            sample = file.read(_SAMPLE_BYTES)
    except OSError as error:
        raise describe_read_error(error) from error
    return len(zlib.compress(sample, 1)) < _USEFUL_RATIO * len(sample)


def _add_entry(tar: tarfile.TarFile, entry: Entry) -> None:
    info = tarfile.TarInfo(entry.name)
    info.mtime = _MODIFICATION_TIME
    info.size = entry.size
    info.linkname = entry.target
    info.mode = 0o644 if entry.kind is EntryKind.FILE and not entry.is_executable else 0o755
    if entry.kind is not EntryKind.FILE:
        info.type = tarfile.DIRTYPE if entry.kind is EntryKind.DIRECTORY else tarfile.SYMTYPE
        tar.addfile(info)
    elif isinstance(entry.content, bytes):
        tar.addfile(info, io.BytesIO(entry.content))
    else:
        try:
            file = entry.content.open("rb")
        except OSError as error:
            raise describe_read_error(error) from error
        with file:
            if os.fstat(file.fileno()).st_size < entry.size:  # A file that grows, such as a log, is cut off instead.
                raise BadInput(f"{entry.name} changed while it was packed", hint="run the command again")
            tar.addfile(info, file)


def check_size(selection: FileSelection, limit: int) -> None:
    """Raise `BadInput`, naming the largest files and directories, if the selection has more than `limit` bytes."""
    if selection.size <= limit:
        return
    files = Counter({entry.name: entry.size for entry in selection.files})
    directories = Counter[str]()
    for name, size in files.items():
        if "/" in name:
            directories[name.partition("/")[0] + "/"] += size
    sizes = [
        f"The largest {kind} are " + ", ".join(f"{name} ({format_size(size)})" for name, size in largest)
        for kind, counter in (("files", files), ("directories", directories))
        if (largest := counter.most_common(_LISTED))
    ]
    raise BadInput(
        f"the files to upload have {format_size(selection.size)}, but the limit is {format_size(limit)}. "
        + ". ".join(sizes),
        hint=f"list what the job does not need in {IGNORE_FILE}, put data on a claim (--volume), or raise "
        "--max-upload-size",
    )


def check_program(spec: Mapping[str, Any], selection: FileSelection, directory: Path | None) -> None:
    """Raise `BadInput` if the job's program is a local file that the workers would not find."""
    if directory is None or spec.get("workingDir"):
        return
    root = directory.resolve()
    command = _list_words(spec)
    for name in _list_program_files(spec):
        if (relative := _make_relative(name, root)) is None:
            continue
        if os.path.lexists(root / relative) and (reason := selection.find_reason(relative)):
            alternative = "use a program that is in the upload or the image"
            if reason == CREDENTIALS:
                alternative = "move the credentials to a Secret and pass --secret"
            raise BadInput(
                f"the command runs {name}, which would not be uploaded because {reason}",
                hint=f"add --include {shlex.quote(relative)}, or {alternative}",
            )
        if PurePath(name).is_absolute() and (root / relative).is_file() and name in command:
            raise BadInput(
                f"the command runs {name}, but the workers have the files under another path",
                hint=f"write {shlex.quote(relative)}",
            )
    if (script := _find_script(spec)) is None:
        return
    if (relative := _make_relative(script, root)) is None:
        raise BadInput(
            f"the command runs {script}, which is outside {root} and would not be uploaded",
            hint="run disttrain in a directory that contains all of the code",
        )
    if not (root / relative).exists() and all(entry.name != relative for entry in selection.entries):
        raise BadInput(
            f"the command runs {script}, but there is no such file in {root}",
            hint="run disttrain in the directory of your code, or give the absolute path of a script in the image",
        )


def describe_selection(spec: Mapping[str, Any], selection: FileSelection, directory: Path | None) -> Iterator[str]:
    """Yield notices about files that the user may expect in the upload but that are not there, and the reverse."""
    for reason, what, advice in (
        (CREDENTIALS, "possible credentials", "--secret passes a Secret instead, and --include uploads them"),
        (OUTSIDE_LINK, "links that lead out of the directory", "--include uploads them"),
    ):
        if names := [name for name, why in selection.left_out.items() if why == reason]:
            yield f"not uploading {what}: {_join_names(names)} ({advice})"
    yield from selection.notices
    if directory is not None:
        root = directory.resolve()
        for word in dict.fromkeys(_SEPARATORS.split(" ".join(_list_words(spec)[1:]))):
            relative = None if PurePath(word).is_absolute() else _make_relative(word, root)
            if relative and os.path.lexists(root / relative) and (why := selection.find_reason(relative)):
                yield f"the command names {word}, which is not uploaded because {why} (--include uploads it)"
    if saved := [entry.name for entry in selection.entries if _SAVED_CHECKPOINT.fullmatch(entry.name)]:
        yield (
            f"the upload contains checkpoints, from which your script may continue: {_join_names(saved)} "
            f"({IGNORE_FILE} leaves them out)"
        )


def _join_names(names: Sequence[str]) -> str:
    return ", ".join(names[:_LISTED]) + (f" and {len(names) - _LISTED} more" if len(names) > _LISTED else "")


def _list_words(spec: Mapping[str, Any]) -> list[str]:
    return [str(word) for word in (*(spec.get("command") or ()), *(spec.get("args") or ()))]


def _list_program_files(spec: Mapping[str, Any]) -> list[str]:
    """Return the paths that the program's scripts and modules would have, including the paths in shell code."""
    words = _list_words(spec)
    parts = [part for word in words for part in _SEPARATORS.split(word)]
    modules = [module for option, module in zip(parts, parts[1:], strict=False) if option == "-m"]
    modules += [str(spec["entrypoint"]).partition(":")[0]] if spec.get("entrypoint") else []
    names = [word for word in words[:1] if "/" in word and spec.get("command")]
    names += [name for name in (*words, *parts) if name.endswith(_SCRIPT_SUFFIXES)]
    names += [module.replace(".", "/") + suffix for module in modules for suffix in (".py", "/__main__.py")]
    return list(dict.fromkeys(names))


def _find_script(spec: Mapping[str, Any]) -> str | None:
    """Return the relative path of the script that the command starts directly, or None if that is not certain."""
    words = _list_words(spec) if spec.get("command") else []
    for index, word in enumerate(words):
        if word in ("-m", "--module") or re.fullmatch(r"-[a-z]*c", word):
            return None
        if word.endswith(_SCRIPT_SUFFIXES):
            is_on_path = index == 0 and "/" not in word
            return None if is_on_path or word.startswith(("/", "-")) or "$" in word or "=" in word else word
    return None


def _make_relative(name: str, root: Path) -> str | None:
    """Return the name that a path has in the archive, or None if it is outside."""
    path = Path(os.path.normpath(root / name))
    return path.relative_to(root).as_posix() if path.is_relative_to(root) and path != root else None
