"""Finds the rows that a repeated set-up has removed from an SQLite database, as `drop table if exists` does."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import closing, suppress
from pathlib import Path

_LOCK_SECONDS = 1.0


def count_rows(path: str) -> dict[str, int] | None:
    """Return the number of rows in each table, or None if the file is locked or is no database."""
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None:
        return None
    # `connect` would count as an access of the script. The mode lets SQLite undo the transaction of a killed rank.
    uri = f"{Path(path).as_uri()}?mode=rw"
    with suppress(sqlite.Error), closing(sqlite.Connection(uri, timeout=_LOCK_SECONDS, uri=True)) as database:
        counts = {}
        for (name,) in database.execute("select name from sqlite_master where type = 'table' and rootpage").fetchall():
            quoted = name.replace('"', '""')
            counts[name] = database.execute(f'select count(*) from "{quoted}"').fetchone()[0]
        return counts
    return None


def has_lost_rows(path: str, earlier: Mapping[str, int]) -> bool:
    """Return whether a table is known to have fewer rows than in an earlier result of `count_rows`."""
    counts = count_rows(path)
    return counts is not None and any(counts.get(name, 0) < count for name, count in earlier.items())
