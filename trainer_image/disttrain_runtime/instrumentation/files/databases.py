"""Finds the output of training that a repeated set-up has removed from an SQLite database, or has reset in it.

Other programs may change the database at the same time, and a set-up may record its own start. A changed value
therefore counts only if it has gone back to what the first set-up had made it.
"""

from __future__ import annotations

import gc
import hashlib
import os
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple

import xxhash

from disttrain_runtime.instrumentation import records

_LOCK_SECONDS = 1.0
_MAX_CELLS = 50_000
"""How many values of each table are compared. Further rows are only counted."""


class _Cell(NamedTuple):
    table: str
    row: object
    is_number: bool


@dataclass(frozen=True, slots=True)
class Summary:
    """The number of rows in each table, and the first values by a digest of their place and their contents."""

    counts: dict[str, int] = field(default_factory=dict)
    cells: dict[str, _Cell] = field(default_factory=dict)


def summarize(path: str) -> Summary | None:
    """Read a database, or return None if the file is locked or is no database."""
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None:
        return None
    with suppress(sqlite.Error), _open(sqlite, path) as database:
        summary = Summary()
        for (name,) in database.execute("select name from sqlite_master where type = 'table' and rootpage").fetchall():
            summary.counts[name] = database.execute(f"select count(*) from {_quote(name)}").fetchone()[0]
            if not name.startswith("sqlite_"):
                with suppress(sqlite.OperationalError):  # A column may need a function of the script.
                    summary.cells.update(_read_cells(database, name))
        return summary
    return None


@contextmanager
def _open(sqlite: ModuleType, path: str) -> Iterator[Any]:
    """Yield a cursor. Only the script's own connection shows the changes that the set-up has not yet committed."""
    for connection in (each for each in gc.get_objects() if issubclass(type(each), sqlite.Connection)):
        with suppress(sqlite.Error):  # It is closed, or belongs to another thread.
            if connection.in_transaction and connection.text_factory is str:
                cursor = sqlite.Cursor(connection)
                cursor.row_factory = None
                if os.path.realpath(cursor.execute("pragma database_list").fetchall()[0][2]) == path:
                    break
    else:
        # `connect` would count as an access of the script. The mode lets SQLite undo the transaction of a killed rank.
        with closing(sqlite.Connection(f"{Path(path).as_uri()}?mode=rw", timeout=_LOCK_SECONDS, uri=True)) as own:
            yield own.cursor()
        return
    with closing(cursor):
        yield cursor


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def _read_cells(database: Any, table: str) -> dict[str, _Cell]:
    columns = database.execute("select name, pk from pragma_table_info(?)", (table,)).fetchall()
    keys = [_quote(name) for name, is_key in columns if is_key] or ["rowid"]
    names = [name for name, is_key in columns if not is_key]
    values = [
        f"typeof({each}) in ('integer', 'real'), substr(cast({each} as blob), 1, 64)" for each in map(_quote, names)
    ]
    query = f"select {', '.join(keys + values)} from {_quote(table)} order by {', '.join(keys)} limit ?"
    cells = {}
    for row in database.execute(query, (_MAX_CELLS // len(columns),)):
        key, rest = row[: len(keys)], row[len(keys) :]
        for name, is_number, value in zip(names, rest[::2], rest[1::2], strict=True):
            cells[xxhash.xxh3_64_hexdigest(ascii((table, key, name, value)).encode())] = _Cell(
                table, key, bool(is_number)
            )
    return cells


def record_initial_values(path: str) -> None:
    """Remember a database as the first set-up has left it."""
    if (summary := summarize(path)) is not None:
        with suppress(OSError):
            records.replace_record(_locate_record(path), "\n".join(summary.cells))


def has_lost_output(path: str, earlier: Summary) -> bool:
    """Return whether a database is known to lack rows or values that it had in an earlier result of `summarize`."""
    if (present := summarize(path)) is None:
        return False
    if any(present.counts.get(name, 0) < count for name, count in earlier.counts.items()):
        return True
    initial: set[str] = set()
    with suppress(OSError):
        initial.update(_locate_record(path).read_text().split())
    reset = [present.cells[digest] for digest in (initial - earlier.cells.keys()) & present.cells.keys()]
    rows = defaultdict(set)
    for cell in reset:
        rows[cell.table].add(cell.row)
    # A text or a NULL in a single row is the status of the run, which an error handler may have changed.
    return any(cell.is_number or len(rows[cell.table]) > 1 for cell in reset)


def _locate_record(path: str) -> Path:
    name = f"{hashlib.sha256(os.fsencode(path)).hexdigest()}-{records.get_rank()}"
    return records.get_records_directory() / "databases" / name
