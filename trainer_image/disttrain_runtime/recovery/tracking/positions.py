"""Reads and sets the position of a file that training reads, and of the iterators that only count or index."""

from __future__ import annotations

import filecmp
import gc
import gzip
import inspect
import io
import itertools
import operator
import os
from collections import deque
from contextlib import suppress
from pathlib import Path, PurePath
from types import GeneratorType
from typing import Any

CLOSED = "closed"
_EXHAUSTED = "exhausted"
_INDEXED = type(iter([0])), type(iter((0,))), type(iter(range(1)))


def _read_position(value: Any) -> int | None:
    """Return a number for `_write_position`, or None if the object has no position that can be set."""
    if type(value) in _INDEXED:
        return -operator.length_hint(value)
    if type(value) is itertools.count:
        start, _, step = repr(value).removeprefix("count(").removesuffix(")").partition(", ")
        with suppress(ValueError, ZeroDivisionError):  # It counts in floats, or not at all.
            return int(start) // int(step or 1)
    if is_input_file(value):
        with suppress(OSError, ValueError):  # A text file does not tell its position while `next` reads its lines.
            return int(value.tell())
    return None


def write_progress(value: Any, progress: object) -> None:
    """Move a file or an iterator to a result of `read_progress`, unless other code has taken it there.

    Raises:
        ValueError: It cannot get there.
    """
    if read_progress(value) == progress:
        return
    if progress == _EXHAUSTED and type(value) is GeneratorType:
        value.close()
        return
    if not isinstance(progress, int):
        raise ValueError("its position cannot be set")
    _write_position(value, progress)


def _write_position(value: Any, position: int) -> None:
    current = _read_position(value)
    if is_input_file(value):
        try:
            value.seek(position)
        except OSError as error:
            raise ValueError("the file cannot seek") from error
    elif type(value) in _INDEXED[:2] and current is not None and len(state := value.__reduce__()) > 2:
        value.__setstate__(len(state[1][0]) + position)
    elif current is not None and current < position:
        deque(itertools.islice(value, position - current), maxlen=0)
    else:
        raise ValueError("the iterator has passed that position")


def describe_file(file: Any) -> list[object]:
    """Return the argument of `reopen` for a file that is open for reading."""
    progress = read_progress(file)
    name = getattr(file, "name", None)
    if not isinstance(name, str):
        return [identify(file), progress, None, None]
    return [identify(file), progress, name, _describe_opening(file) if isinstance(progress, int) else None]


def _describe_opening(file: Any) -> tuple[bool, dict[str, object]] | None:
    """Return whether a file is read through gzip and the options of `open`, or None if it was opened in another way."""
    binary = file
    options: dict[str, object] = {"mode": "rb"}
    if type(file) is io.TextIOWrapper:
        binary = file.buffer
        options = {"mode": "rt", "encoding": file.encoding, "errors": file.errors, "newline": _find_newline(file)}
    elif type(file) is io.FileIO:
        options["buffering"] = 0
    if type(binary) is gzip.GzipFile and binary.myfileobj is not None:
        return True, options
    if type(binary) is io.BufferedReader:
        binary = binary.raw
    return (False, options) if type(binary) is io.FileIO else None


def _find_newline(file: io.TextIOWrapper) -> str | None:
    """Return the `newline` argument of a text file, which no attribute shows."""

    def list_line_ends() -> list[str]:
        return [part for part in gc.get_referents(file) if type(part) is str and part in ("", "\n", "\r", "\r\n")]

    if not any(type(part) is io.IncrementalNewlineDecoder for part in gc.get_referents(file)):
        return list_line_ends()[0]  # The argument precedes the text that was last decoded.
    if "" in list_line_ends():
        file.seek(file.tell())  # At the end of a file, that text is empty too. This drops it.
    return "" if "" in list_line_ends() else None


def reopen(description: list[Any], current: Any) -> object:
    """Return a file at the described position, which is `current` if this process has opened the same one.

    Raises:
        ValueError: The file cannot be opened, or cannot get there.
    """
    identity, progress, name, opening = description
    try:
        if not is_counterpart(current, identity, name):
            if opening is None:
                raise ValueError("the file cannot be opened again")
            is_compressed, options = opening
            current = gzip.open(name, **options) if is_compressed else Path(name).open(**options)  # noqa: SIM115
    except OSError as error:
        raise ValueError("the file cannot be opened again") from error
    write_progress(current, progress)
    return current


def is_counterpart(value: Any, identity: str, path: str | None) -> bool:
    """Return whether an object can take the place of the one with these results of `identify` and `get_input_path`."""
    try:
        return identify(value) == identity and _has_same_data(path, value)
    except OSError:  # One of the two files cannot be read.
        return False


def _has_same_data(name: str | None, file: Any) -> bool:
    """Tell a file with the same base name in another shard's folder from a copy in this process's temporary folder."""
    if name is None or name == file.name or not Path(name).exists():
        return True
    return filecmp.cmp(name, file.name, shallow=False)


def is_input_file(value: Any) -> bool:
    """Return whether an object is an open file that can only be read. Another one has the position of its writes."""
    if not issubclass(type(value), io.IOBase):
        return False
    with suppress(OSError, ValueError):
        return not value.closed and value.seekable() and not value.writable()
    return False


def identify(value: Any) -> str:
    """Return a text that an object shares with its counterpart in another process, which reads the same file."""
    if (path := get_input_path(value)) is None:
        return type(value).__name__
    return f"{type(value).__name__} {PurePath(path).name}"


def get_input_path(value: Any) -> str | None:
    """Return the path with which an input file was opened, or None for any other object."""
    if is_input_file(value) and isinstance(name := getattr(value, "name", None), str):
        return name
    return None


def read_progress(value: Any) -> int | str | None:
    """Return something that changes when a file or an iterator advances, or None if nothing shows that."""
    if (position := _read_position(value)) is not None:
        return position
    if is_input_file(value):
        with suppress(OSError, ValueError):
            return f"lines before byte {os.lseek(value.fileno(), 0, os.SEEK_CUR)}"
    if issubclass(type(value), io.IOBase):
        return CLOSED
    if type(value) is GeneratorType and (state := inspect.getgeneratorstate(value)) != inspect.GEN_SUSPENDED:
        return _EXHAUSTED if state == inspect.GEN_CLOSED else state
    if type(value).__module__ in ("csv", "_csv"):
        return f"line {value.line_num}"
    return None
