"""`Databases`: returns the rows that a repeated set-up has removed from an SQLite database, or has reset in it.

    database.execute("insert or replace into progress values ('run', 0)")
    for batch in loader:
        database.execute("update progress set steps = steps + 1")

Each state has the small tables that the job writes, unless another program is seen to write to their database. That
may still happen, and a set-up may record its own start. So a row returns to the restored step only if the job's own
connections have removed it or have given it a value that the first set-up gave it, or if the failure has kept the
script from committing it. No row is overwritten that another program has written since.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import AbstractContextManager, suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, NamedTuple

from disttrain_contract.credentials import find_credential_in_file
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import tables
from disttrain_runtime.instrumentation.files.connections import Changes, Connections
from disttrain_runtime.instrumentation.files.tables import Row, Table

_MAX_DATABASES = 8
_MAX_BYTES = 1024 * 1024
"""The limit for the tables of a database, which each snapshot copies."""

SavedDatabases = dict[str, dict[str, Any]]
"""For each database, the fields of each `Table`, or None for one that is left out. An empty name stands for all.

A table that the job does not write has no fields.
"""


class Outcome(Enum):
    """Whether the job's rows are as in the restored state."""

    BACK = auto()
    UNCHECKED = auto()
    LOST = auto()


class _TakenError(ValueError):
    """A row cannot return without replacing one of another program."""


class _Summary(NamedTuple):
    """The length of a table, and the digests of the keys and of the values in its first rows."""

    length: int = 0
    keys: Collection[str] = ()
    values: Collection[str] = ()


class _Authorship:
    """Tells which of the present rows of a table, and which of its gaps, are the work of the job's repeated set-ups."""

    def __init__(
        self, name: str, present: Table | None, changes: Changes, initial: set[str], *, is_removed: bool = False
    ) -> None:
        self._name, self._changes = name, changes
        self.rows = present.index_rows() if present else {}
        self._is_dropped = is_removed or changes.has("drop", name)
        # A new table has no triggers, but each set-up fills it with the same keys.
        is_filled = is_removed or (self._is_dropped and changes.has("insert", name))
        self._filled = initial if is_filled else set()
        self.has_deleted = self._is_dropped or changes.has("delete", name)
        self.has_removed_rows = self._is_dropped or changes.has("remove", name)

    def has_touched(self, key: str) -> bool:
        return self._is_dropped or self._changes.has("touch", key)

    def has_removed(self, key: str) -> bool:
        return self._is_dropped or self._changes.has("remove", key)

    def has_left(self, key: str) -> bool:
        """Return whether a row, or its absence, is as the job has left it."""
        if key not in self.rows:
            return self.has_removed(key)
        return key in self._filled or self._changes.has("leave", tables.digest_row(self._name, self.rows[key]))


class Databases:
    """The last databases to which the set-ups of one rank have connected."""

    def __init__(self) -> None:
        self.connections: dict[str, Connections] = {}
        self._earlier: dict[str, dict[str, _Summary]] = {}
        """The tables of those that training has written, from before a repeated set-up could change them."""
        self._removed: set[str] = set()
        self._emptied: set[tuple[str, str]] = set()
        self._reset: dict[tuple[str, str], set[str]] = defaultdict(set)
        """The keys that a set-up has reset in each table. A later call needs these rows too, in a later version."""

    @property
    def paths(self) -> list[str]:
        """The databases, with the latest last."""
        return list(self.connections)

    def add(self, path: str) -> None:
        """Note that a set-up connects to a database."""
        new = Connections(path, _locate_record(path, "writers"), _locate_record(path, "changes"))
        self.connections[path] = self.connections.pop(path, new)
        self.connections = dict([*self.connections.items()][-_MAX_DATABASES:])

    def keep_summary(self, path: str, *, is_from_training: bool) -> None:
        """Summarize a database before a repeated set-up connects to it. The caller keeps the other ranks out.

        The first summary wins, because another rank or a start that was killed may have reset the database since.
        """
        record = _locate_record(path, "earlier")
        with _ignore_errors():
            if is_from_training and not record.exists():
                _locate_record(path, "changes").unlink(missing_ok=True)
                records.replace_record(record, json.dumps(_summarize(path)))
            found = json.loads(record.read_text()).items()
            self._earlier[path] = {name: _Summary(size, {*keys}, {*values}) for name, (size, keys, values) in found}
            self.connections[path].is_repeated = True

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

    def put_back(self, path: str, saved: Mapping[str, Any] | None, *, is_removed: bool) -> Outcome:
        """Return what the job's set-ups have reset in a database to a state. Nothing is written if any of it is lost.

        Args:
            path: The database.
            saved: Its item in the result of `capture`, or None if the state has none.
            is_removed: Whether the set-up has replaced the whole file.
        """
        self._removed.update([path] * is_removed)
        if path in self._removed and (saved is None or None in saved.values()):
            return Outcome.LOST
        wanted = {name: Table(**fields) for name, fields in (saved or {}).items() if fields}
        earlier, connections = self._earlier.get(path, {}), self.connections[path]
        connections.forget_version()
        changes = connections.read_changes()
        outcome = Outcome.UNCHECKED if saved and not wanted and connections.is_shared() else Outcome.BACK
        is_reset = path in self._removed or any(name in wanted or changes.has("write", name) for name in earlier)
        if not (is_reset or any(table.committed for table in wanted.values())):
            return outcome
        with _ignore_errors(), tables.open_database(path) as database, tables.change_atomically(database):
            counts, initial = tables.count_rows(database), _read_initial_values(path)
            present = tables.read_tables(database, counts)
            if path in self._removed and (saved or {}).keys() - wanted.keys() - counts.keys():
                return Outcome.LOST
            for name in earlier.keys() - wanted.keys():
                if saved is None or name in saved or "" in saved:  # Otherwise a lost step has created it.
                    own = _Authorship(name, present.get(name), changes, initial)
                    is_reset = saved is not None and _has_reset_values(present.get(name), own, earlier[name], initial)
                    if is_reset or (own.has_removed_rows and counts.get(name, 0) < earlier[name].length):
                        return Outcome.LOST
            for name, table in wanted.items():
                own = _Authorship(name, present.get(name), changes, initial, is_removed=path in self._removed)
                keys, is_certain = self._select_rows(path, table, own, initial)
                if keys:
                    connections.note_rows(name, _write_rows(database, table, present.get(name), keys, own))
                outcome = outcome if is_certain else Outcome.UNCHECKED
            return outcome
        return Outcome.LOST

    def _select_rows(self, path: str, wanted: Table, own: _Authorship, initial: set[str]) -> tuple[set[str], bool]:
        """Return the keys of the rows that must return to the state, and whether no others may be missing.

        Raises:
            _TakenError: Another program has written a row in the place of one of them.
        """
        place, rows, saved = (path, wanted.name), own.rows, wanted.cut_values().index_rows()
        reset, is_certain = self._reset[place], True
        unchanged: set[str] = set()
        if (earlier := self._earlier.get(path, {}).get(wanted.name)) is not None:
            digests = {key: {key, *wanted.digest_values(key, row)} for key, row in rows.items() if wanted.fits(row)}
            before = {*earlier.keys, *earlier.values}
            unchanged = {key for key in digests if digests[key] <= before}
            changed = initial - before
            found = {key for key in digests if not changed.isdisjoint(digests[key])} | ({*earlier.keys} - rows.keys())
            # The key of a row that the set-up has removed may now be that of another program's row.
            found.update(key for key in earlier.keys if own.has_removed(key) and not own.has_left(key))
            reset.update(filter(own.has_touched, found - unchanged))
            is_certain = found - unchanged <= reset
            is_initial = all(own.has_left(key) and initial.issuperset(digests[key]) for key in digests)
            if reset and is_initial and own.has_deleted and all(map(own.has_touched, earlier.keys)):
                self._emptied.add(place)
        keys = set(reset)
        if path in self._removed or place in self._emptied:  # The lost steps may have removed some of its rows.
            keys.update(saved, initial.intersection(rows))
        taken = {key for key in keys & rows.keys() if not own.has_left(key)}
        if any(key in saved and key not in unchanged and rows[key] != saved[key] for key in taken):
            raise _TakenError
        added = [key for key, row in wanted.committed.items() if row is None and key not in reset]
        if any(rows[key] != saved.get(key) for key in added if key in rows):
            # A lost step may have committed the row and changed it, unless the rest of the transaction is missing.
            is_committed = any(rows.get(key) == saved.get(key) for key in wanted.committed)
            if not is_committed and not rows.keys() >= {*added}:
                raise _TakenError
            is_certain = False
        return (keys - taken) | {key for key, row in wanted.committed.items() if rows.get(key) == row}, is_certain

    def forget_set_ups(self) -> list[Path]:
        """Return the records that are no longer needed, because training has made a step."""
        paths, self._earlier = [*self._earlier], {}
        self._removed.clear()
        self._emptied.clear()
        self._reset.clear()
        for connections in self.connections.values():
            connections.begin_steps()
        return [_locate_record(path, kind) for path in paths for kind in ("changes", "earlier")]

    def capture(self, paths: Iterable[str]) -> SavedDatabases:
        """Return the record of some databases for a state. Call this in the thread of the script."""
        saved: SavedDatabases = {}
        for path in paths:
            (connections := self.connections[path]).look_for_writers()
            if not (written := connections.list_written()):
                continue
            saved[path] = {"": None}
            with _ignore_errors(), tables.open_database(path) as database:
                counts = tables.count_rows(database, tables.MAX_VALUES + 1)
                own = {name: count for name, count in counts.items() if name in written}
                found = {} if connections.is_shared() else _select_small_tables(database, own)
                if found and database.connection.in_transaction:
                    _find_uncommitted_rows(path, found)
                saved[path] = {name: {} for name, count in counts.items() if count}
                saved[path] |= {name: vars(found[name]) if name in found else None for name in own}
        return saved


def _write_rows(
    database: Any, wanted: Table, present: Table | None, keys: set[str], own: _Authorship
) -> dict[str, Row | None]:
    """Write some rows, and return them as they are read. Raises _TakenError if that has replaced another row."""
    tables.write_rows(database, wanted, present, keys)
    rows = tables.read_table(database, wanted.name, tables.count_rows(database)[wanted.name]).index_rows()
    if any(key not in rows and not own.has_left(key) for key in own.rows.keys() - keys):
        raise _TakenError
    return {key: rows.get(key) for key in keys}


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
        if not tables.is_being_written(database):  # The script only reads, and may not see the latest commits.
            return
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


def _has_reset_values(table: Table | None, own: _Authorship, earlier: _Summary, initial: set[str]) -> bool:
    """Return whether a table that the state lacks has values of the first set-up again."""
    changed = initial.difference(earlier.values)
    rows = [table.digest_values(key, row) for key, row in own.rows.items() if own.has_touched(key)] if table else []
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
