"""`LostRows`: hides from a script the rows that it had appended to a file in the steps that a recovery has undone.

```python
for batch in loader:
    with open("hard.txt", "a") as file:  # A repeated step appends its row a second time.
        print(train_step(batch), file=file)
weights = count_rows(open("hard.txt"))  # This gets a copy in which each step has one row.
```

The file itself keeps all rows, because other programs may use it. A snapshot records where each such file ends. What
follows that place at a recovery was written by the lost steps, unless another program writes to the file too. In a file
that the job may share, a row is therefore hidden only if the repeated steps have written it again. A script that keeps
the offsets of its rows gets the file itself.
"""

from __future__ import annotations

import ast
import json
import linecache
import os
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, replace
from functools import cache
from io import BufferedReader, FileIO
from pathlib import Path
from types import FrameType
from typing import BinaryIO

import xxhash

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files.logs import TABLES
from disttrain_runtime.instrumentation.files.reading import open_beside_locks
from disttrain_runtime.system.user_code import is_user_frame

_MARK_BYTES = 256
_CHUNK_BYTES = 1024 * 1024

Mark = tuple[int, str]
"""A place in a file, and a digest of the bytes before it, which shows whether the file has been replaced since."""
EMPTY: Mark = 0, xxhash.xxh3_64_hexdigest(b"")


@dataclass(frozen=True, slots=True)
class _Range:
    """The bytes that the lost steps may have written.

    Attributes:
        is_own: Whether only this job writes to the file.
        incarnation: The only one for which this holds, or 0 after a step. A call that had finished repeats nothing.
    """

    path: str
    start: int
    end: int
    digest: str
    is_own: bool
    incarnation: int


def read_mark(path: str, size: int | None = None) -> Mark | None:
    """Return the mark of a place in a file, by default of its end, or None if there is no such place."""
    with suppress(OSError):
        if Path(path).is_file():  # Opening a pipe would block.
            with open_beside_locks(path) as file:
                size = os.fstat(file.fileno()).st_size if size is None else size
                tail = os.pread(file.fileno(), min(size, _MARK_BYTES), max(0, size - _MARK_BYTES))
            return (size, xxhash.xxh3_64_hexdigest(tail)) if len(tail) == min(size, _MARK_BYTES) else None
    return None


class LostRows:
    """The ranges that this rank has found, and those of the other ranks, whose files it may read."""

    def __init__(self) -> None:
        self._own: list[_Range] = []
        self._all: list[_Range] = []
        self._steps_to_reload = 0
        """Until a step has ended, another rank may not have stored its ranges."""

    def find(self, marks: Mapping[str, Mark], is_own: Callable[[str], bool]) -> None:
        """Note what has been appended to some files since their marks, which are those of the restored step."""
        self._own = [each for each in _read_ranges(_locate_record()) if not each.incarnation]
        for path, (start, digest) in marks.items():
            end = read_mark(path)
            if end is not None and end[0] > start and read_mark(path, start) == (start, digest):
                self._own.append(_Range(path, start, *end, is_own(path), records.get_incarnation()))
        self._steps_to_reload = 2
        self._store(self._own)

    def clear(self) -> None:
        """Forget the ranges of earlier processes, because training starts without their state."""
        self._store([])

    def end_step(self) -> None:
        """Keep the new ranges for later processes too."""
        if self._steps_to_reload:
            self._steps_to_reload -= 1
            if any(each.incarnation for each in self._own):
                self._store([replace(each, incarnation=0) for each in self._own])
            self._reload()

    def end_call(self) -> None:
        """Drop the new ranges if no step has been repeated. Their rows then belong to later code."""
        if any(each.incarnation for each in self._own):
            self._store([each for each in self._own if not each.incarnation])
        if self._steps_to_reload:
            self._steps_to_reload = 0
            self._reload()
            self._all = [each for each in self._all if not each.incarnation]

    def forget(self, path: str) -> None:
        """Drop the ranges of a file that is replaced or removed."""
        self._all = [each for each in self._all if each.path != path]
        if any(each.path == path for each in self._own):
            self._store([each for each in self._own if each.path != path])

    @property
    def is_empty(self) -> bool:
        """Whether no file has rows to hide."""
        return not (self._all or self._steps_to_reload)

    def open_copy(self, path: str) -> int | None:
        """Return the descriptor of a temporary copy of a file without the lost rows, or None if it has none."""
        if self._steps_to_reload:
            self._reload()
        ranges = [each for each in self._all if each.path == path]
        ranges = [each for each in ranges if read_mark(path, each.end) == (each.end, each.digest)]
        if not ranges or _may_use_offsets(sys._getframe()):
            return None
        with BufferedReader(FileIO(path)) as source, tempfile.TemporaryFile() as copy:
            copy.writelines(_read_kept(source, ranges, is_table=path.endswith(TABLES)))
            copy.seek(0)
            return os.dup(copy.fileno())

    def _store(self, ranges: list[_Range]) -> None:
        self._own = ranges
        with suppress(OSError):
            if ranges:
                records.replace_record(_locate_record(), json.dumps(list(map(astuple, ranges))))
            elif _locate_record().exists():  # Even removing a missing file waits for a volume that takes no writes.
                _locate_record().unlink(missing_ok=True)

    def _reload(self) -> None:
        own = _locate_record()
        others = (file for file in own.parent.glob("lost-rows-*.json") if file != own)
        stored = [each for file in others for each in _read_ranges(file)]
        self._all = self._own + [each for each in stored if each.incarnation in (0, records.get_incarnation())]


def _locate_record() -> Path:
    return records.get_records_directory() / f"lost-rows-{records.get_rank()}.json"


def _read_ranges(file: Path) -> list[_Range]:
    with suppress(OSError, ValueError, TypeError), FileIO(file) as stream:
        return [_Range(*values) for values in json.loads(stream.readall())]
    return []


def _may_use_offsets(frame: FrameType | None) -> bool:
    """Return whether the module that opens a file may seek to places that `tell` has given it while it appended.

    Those are places in the file itself. They lead past the lost rows, whereas in the copy they lead to other rows.
    """
    while frame is not None and not is_user_frame(frame):
        frame = frame.f_back
    return frame is not None and _has_tell_and_seek(frame.f_code.co_filename)


@cache
def _has_tell_and_seek(source_file: str) -> bool:
    with suppress(SyntaxError, ValueError):  # The file may have been edited since it was imported.
        nodes = ast.walk(ast.parse("".join(linecache.getlines(source_file))))
        return {"tell", "seek"} <= {node.attr for node in nodes if isinstance(node, ast.Attribute)}
    return False


def _select_unrepeated(lost: bytes, later: bytes, *, is_table: bool) -> list[bytes]:
    """Return what stays of a range in a shared file. Only in a table is each line known to be a whole record."""
    repeated = set(later.splitlines(keepends=True))
    kept = [row for row in lost.splitlines(keepends=True) if row not in repeated]
    if not kept or later.startswith(lost):
        return []
    if is_table:
        return kept
    return [lost]


def _read_kept(file: BinaryIO, ranges: list[_Range], *, is_table: bool) -> Iterator[bytes]:
    merged: list[list[int]] = []
    is_own = any(each.is_own for each in ranges)
    for start, end in sorted((each.start, each.end) for each in ranges):
        if merged and start <= merged[-1][1]:
            merged[-1][1] = max(merged[-1][1], end)
        else:
            merged.append([start, end])
    for start, end in merged:
        while chunk := file.read(min(_CHUNK_BYTES, start - file.tell())):
            yield chunk
        if not is_own:
            yield from _select_unrepeated(file.read(end - start), file.read(2 * (end - start)), is_table=is_table)
        file.seek(end)
    yield from iter(lambda: file.read(_CHUNK_BYTES), b"")
