"""`Databases`: returns the rows that a repeated set-up has removed from an SQLite database, or has reset in it.

    database.execute("insert or replace into progress values ('run', 0)")
    for batch in loader:
        database.execute("update progress set steps = steps + 1")

Each state has the small tables of the databases that the script writes. Other programs may change those too, and a
set-up may record its own start. So a row returns to the restored step only if the set-up has removed it or has given it
a value that the first set-up gave it, or if the failure has kept the script from committing it.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from disttrain_contract.credentials import find_credential_in_file
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import tables
from disttrain_runtime.instrumentation.files.tables import Row, Table

_MAX_DATABASES = 8
_MAX_BYTES = 1024 * 1024
"""The limit for the tables of a database, which each snapshot copies."""

SavedDatabases = dict[str, dict[str, Any]]
"""For each database, the fields of each `Table`, or None for one that is left out. An empty name stands for all."""


class _Summary(NamedTuple):
    """The length of a table, and the digests of the keys and of the values in its first rows."""

    length: int = 0
    keys: Collection[str] = ()
    values: Collection[str] = ()


class Databases:
    """The last databases to which the set-ups of one rank have connected."""

    def __init__(self) -> None:
        self.paths: list[str] = []
        self._earlier: dict[str, dict[str, _Summary]] = {}
        """The tables of those that training has written, from before a repeated set-up could change them."""
        self._removed: set[str] = set()
        self._emptied: set[tuple[str, str]] = set()
        self._reset: dict[tuple[str, str], set[str]] = defaultdict(set)
        """The keys that a set-up has reset in each table. A later call needs these rows too, in a later version."""

    def add(self, path: str) -> None:
        """Note that a set-up connects to a database."""
        self.paths = [*(each for each in self.paths if each != path), path][-_MAX_DATABASES:]

    def keep_summary(self, path: str, *, is_from_training: bool) -> None:
        """Summarize a database before a repeated set-up connects to it. The caller keeps the other ranks out.

        The first summary wins, because another rank or a start that was killed may have reset the database since.
        """
        record = _locate_record(path, "earlier")
        with _ignore_errors():
            if is_from_training and not record.exists():
                records.replace_record(record, json.dumps(_summarize(path)))
            found = json.loads(record.read_text()).items()
            self._earlier[path] = {name: _Summary(size, {*keys}, {*values}) for name, (size, keys, values) in found}

    def record_initial_values(self, path: str) -> None:
        """Remember a database as the first set-up of a training call has left it."""
        with _ignore_errors():
            digests = _read_initial_values(path)
            for summary in _summarize(path).values():
                digests.update(summary.keys, summary.values)
            records.replace_record(_locate_record(path, f"initial-{records.get_rank()}"), "\n".join(digests))

    def is_summarized(self, path: str) -> bool:
        """Return whether `put_back` can see what the set-up has changed in a database."""
        return path in self._earlier

    def put_back(self, path: str, saved: Mapping[str, Any] | None, *, is_removed: bool) -> bool:
        """Return what a set-up has reset in a database to a state, and return whether all of it is back.

        Args:
            path: The database.
            saved: Its item in the result of `capture`, or None if the state has none.
            is_removed: Whether the set-up has replaced the whole file.
        """
        self._removed.update([path] * is_removed)
        if path in self._removed and (saved is None or None in saved.values()):
            return False
        wanted = {name: Table(**fields) for name, fields in (saved or {}).items() if fields}
        earlier = self._earlier.get(path, {})
        if not (earlier or path in self._removed or any(table.committed for table in wanted.values())):
            return True
        with _ignore_errors(), tables.open_database(path) as database:
            counts, initial = tables.count_rows(database), _read_initial_values(path)
            present = tables.read_tables(database, counts)
            for name in earlier.keys() - wanted.keys():
                if saved is None or name in saved or "" in saved:  # Otherwise a lost step has created it.
                    is_reset = saved is not None and _has_reset_values(present.get(name), earlier[name], initial)
                    if is_reset or counts.get(name, 0) < earlier[name].length:
                        return False
            for name, table in wanted.items():
                if keys := self._select_rows(path, table, present.get(name), initial):
                    tables.write_rows(database, table, present.get(name), keys)
            return True
        return False

    def _select_rows(self, path: str, wanted: Table, present: Table | None, initial: set[str]) -> set[str]:
        """Return the keys of the rows that must return to the state."""
        place, rows = (path, wanted.name), present.index_rows() if present else {}
        reset = self._reset[place]
        if (earlier := self._earlier.get(path, {}).get(wanted.name)) is not None:
            digests = {key: {key, *wanted.digest_values(key, row)} for key, row in rows.items() if wanted.fits(row)}
            changed = initial.difference(earlier.keys, earlier.values)
            reset.update(key for key in digests if not changed.isdisjoint(digests[key]))
            reset.update(key for key in earlier.keys if key not in rows)
            if reset and all(initial.issuperset(each) for each in digests.values()):
                self._emptied.add(place)
        keys = reset | {key for key, row in wanted.committed.items() if rows.get(key) == row}
        if path in self._removed or place in self._emptied:  # The lost steps may have removed some of its rows.
            keys.update(wanted.index_rows(), initial.intersection(rows))
        return keys

    def forget_set_ups(self) -> list[Path]:
        """Return the records that are no longer needed, because training has made a step."""
        paths, self._earlier = [*self._earlier], {}
        self._removed.clear()
        self._emptied.clear()
        self._reset.clear()
        return [_locate_record(path, "earlier") for path in paths]


def capture(paths: Iterable[str]) -> SavedDatabases:
    """Return the record of some databases for a state. Call this in the thread of the script."""
    saved: SavedDatabases = {}
    for path in paths:
        saved[path] = {"": None}
        with _ignore_errors(), tables.open_database(path) as database:
            counts = tables.count_rows(database, tables.MAX_VALUES + 1)
            found = _select_small_tables(database, counts)
            if database.connection.in_transaction:
                _find_uncommitted_rows(path, found)
            saved[path] = {name: vars(found[name]) if name in found else None for name in counts}
    return saved


def _select_small_tables(database: Any, counts: Mapping[str, int]) -> dict[str, Table]:
    """Read the tables that fit into a state. One with a credential must not reach a checkpoint."""
    found = {}
    values, room = tables.MAX_VALUES, _MAX_BYTES
    for name in sorted(counts, key=counts.__getitem__):
        with suppress(sys.modules["sqlite3"].OperationalError):
            if (size := tables.measure_table(database, name, counts[name], values)) is not None and size <= room:
                table = tables.read_table(database, name, counts[name], is_whole=True)
                if not find_credential_in_file("\n".join(_describe_texts(table, row) for row in table.rows)):
                    found[name] = table
                    values, room = values - table.count * len(table.keys + table.columns), room - size
    return found


def _describe_texts(table: Table, row: Row) -> str:
    """Return the texts of a row as settings. The name of one may be its column, or the text before it."""
    texts = [(column, each) for column, each in zip(table.keys + table.columns, row, strict=True) if type(each) is str]
    neighbors = [(before[1], after[1]) for before, after in zip(texts, texts[1:], strict=False)]
    return "\n".join(f"{name} = {text}" for name, text in texts + neighbors)


def _find_uncommitted_rows(path: str, found: Mapping[str, Table]) -> None:
    """Set `Table.committed` of the tables that the script's own connection has shown."""
    with tables.open_committed(path) as database:
        counts = {name: size for name, size in tables.count_rows(database, tables.MAX_VALUES).items() if name in found}
        whole, cut = (tables.read_tables(database, counts, is_whole=each) for each in (True, False))
    for name, table in found.items():
        new, old, known = (each[name].index_rows() if name in each else {} for each in (found, whole, cut))
        table.committed.update({key: known.get(key) for key in new.keys() | old if new.get(key) != old.get(key)})


def _summarize(path: str) -> dict[str, _Summary]:
    with tables.open_database(path) as database:
        counts = tables.count_rows(database)
        found = tables.read_tables(database, counts)
    summaries = {name: _Summary(count) for name, count in counts.items()}
    for name, table in found.items():
        rows = table.index_rows()
        values = [digest for key, row in rows.items() for digest in table.digest_values(key, row)]
        summaries[name] = _Summary(table.count, list(rows), values)
    return summaries


def _has_reset_values(table: Table | None, earlier: _Summary, initial: set[str]) -> bool:
    """Return whether a table that the state lacks has values of the first set-up again."""
    changed = initial.difference(earlier.values)
    rows = [table.digest_values(key, row) for key, row in table.index_rows().items()] if table else []
    reset = [values for row in rows if (values := [row[digest] for digest in changed.intersection(row)])]
    # A text or a NULL in a single row is the status of the run, which an error handler may have changed.
    return len(reset) > 1 or any(isinstance(value, int | float) for values in reset for value in values)


def _ignore_errors() -> AbstractContextManager[None]:
    """The file may be locked or be no database, and the volume may be full."""
    return suppress(OSError, ValueError, sys.modules["sqlite3"].Error)


def _read_initial_values(path: str) -> set[str]:
    with suppress(OSError):
        return set(_locate_record(path, f"initial-{records.get_rank()}").read_text().split())
    return set()


def _locate_record(path: str, kind: str) -> Path:
    return records.get_records_directory() / "databases" / f"{hashlib.sha256(os.fsencode(path)).hexdigest()}-{kind}"
