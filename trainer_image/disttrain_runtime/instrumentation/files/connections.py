"""Tells the changes of the job's own SQLite connections from those of other programs, for `databases`.

An authorizer sees which tables a connection writes. In a repeated set-up, temporary triggers also report each row. They
belong to one connection and run under SQLite's lock, so they never see another program's work. Both write to records
that all ranks share, because another rank or a start that was killed may have made a change.
"""

from __future__ import annotations

import json
import sys
import weakref
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import tables
from disttrain_runtime.system.volume_state import run_or_defer

_MAX_ENTRIES = 8 * tables.MAX_VALUES
_MAX_ARGUMENTS = 127
"""The limit for a function's arguments before SQLite 3.48."""
_FACTORY_POSITION = 5
_FUNCTION = "disttrain_note_row"
_SHARED = "shared"
# These are SQLite's codes for an authorizer, which may still run when the interpreter has unloaded `sqlite3`.
_OK, _IGNORE, _PRAGMA = 0, 2, 19
_ACTIONS = {9: "delete", 11: "drop", 18: "insert", 23: "write"}

Authorizer = Callable[..., int]


class Changes:
    """What the job's repeated set-ups have done to a database."""

    def __init__(self, entries: Iterable[str]) -> None:
        self._entries = set(entries)

    def has(self, action: str, subject: str) -> bool:
        """Return whether they have done something.

        Args:
            action: For a table, "write", "insert", "delete" or "drop". For a key of `Table.index_rows`, "touch" or
                "remove". For a result of `digest_row`, "leave". For a table's name, "remove" means any of its rows.
            subject: The name or the digest.
        """
        return json.dumps([action, subject]) in self._entries


class Connections:
    """The script's connections to one database.

    Attributes:
        is_repeated: Whether a repeated set-up is running, so that the changes of rows are recorded.
    """

    def __init__(self, path: str, writers_record: Path, changes_record: Path) -> None:
        self._path, self._writers_record, self._changes_record = path, writers_record, changes_record
        self.is_repeated = False
        self._open: weakref.WeakSet[Any] = weakref.WeakSet()
        self._written: set[str] = set()
        self._noted: set[tuple[str, str]] = set()
        self._data_version: int | None = None
        self._is_shared = False

    def connect(self, original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call `sqlite3.connect`, and follow the connection unless a function of the script builds it."""
        sqlite = sys.modules["sqlite3"]
        factory = kwargs.get("factory", sqlite.Connection)
        if len(args) > _FACTORY_POSITION or not (isinstance(factory, type) and issubclass(factory, sqlite.Connection)):
            return original(*args, **kwargs)
        connection = original(*args, **kwargs | {"factory": _derive_class(factory)})
        self._open.add(connection)
        self.forget_version()
        if self.is_repeated:
            with suppress(sqlite.Error):  # Its changes then count as those of another program.
                self._add_triggers(connection)
        connection.disttrain_authorizer = self._authorize
        connection.set_authorizer(getattr(connection, "disttrain_script_authorizer", None))  # `__init__` may set one.
        return connection

    def _authorize(self, action: int, name: str | None, value: str | None, schema: str | None, _: object) -> bool:
        """Note what a statement is about to write, and return whether it may run."""
        if action in _ACTIONS and schema == "main" and name and not name.startswith("sqlite_"):
            if name not in self._written:
                self._written.add(name)
                run_or_defer(partial(_append, self._writers_record, [(records.get_rank(), name)]))
            self._note([("write", name), (_ACTIONS[action], name)])
        # This would delete the triggers, and only selects where SQLite keeps temporary data.
        is_moving = action == _PRAGMA and value is not None and str(name).lower() == "temp_store"
        return not (self.is_repeated and is_moving)

    # The tables

    def list_written(self) -> set[str]:
        """Return the tables that any rank of the job has written."""
        return self._written | {name for rank, name in self._read_writers() if rank != _SHARED}

    def _read_writers(self) -> list[tuple[int | str, str]]:
        found = []
        for line in _read_lines(self._writers_record):
            with suppress(ValueError):  # A kill may have cut the line.
                found.append(tuple(json.loads(line)))
        return found

    def is_shared(self) -> bool:
        """Return whether `look_for_writers` has found another program, in any rank or start."""
        return self._is_shared or any(rank == _SHARED for rank, _ in self._read_writers())

    def look_for_writers(self) -> None:
        """Note whether another program has committed since the last call, if no connection of the job can have."""
        before, self._data_version = self._data_version, self._read_version()
        has_changed = None not in (before, self._data_version) and before != self._data_version
        if has_changed and all(rank == records.get_rank() for rank, _ in self._read_writers()):
            self._is_shared = True
            run_or_defer(partial(_append, self._writers_record, [(_SHARED, "")]))

    def begin_steps(self) -> None:
        """Stop recording rows, and begin to look for other writers."""
        self.is_repeated = False
        self._noted.clear()
        if self._data_version is None:
            self._data_version = self._read_version()

    def forget_version(self) -> None:
        """Note that the job may have committed through another connection."""
        self._data_version = None

    def _read_version(self) -> int | None:
        """Return a number that the commits of other connections change, if this rank has exactly one connection."""
        sqlite = sys.modules["sqlite3"]
        found = []
        for connection in list(self._open):
            with suppress(sqlite.ProgrammingError):  # It is closed.
                found.append((connection, connection.in_transaction))
        # In a transaction that has done nothing yet, the query would take a lock and keep it.
        if len(found) == 1 and (not found[0][1] or self._written):
            with suppress(sqlite.Error), closing(sqlite.Cursor(found[0][0])) as cursor:
                return next((int(version) for (version,) in cursor.execute("pragma data_version").fetchall()), None)
        return None

    # The rows

    def read_changes(self) -> Changes:
        """Return what the repeated set-ups of all ranks have done since the last step."""
        return Changes(_read_lines(self._changes_record))

    def note_rows(self, name: str, rows: dict[str, tables.Row | None]) -> None:
        """Record that the job has given some keys of `Table.index_rows` these rows, or has removed them."""
        entries = [("touch", key) for key in rows]
        for key, row in rows.items():
            entries += [("remove", key), ("remove", name)] if row is None else [("leave", tables.digest_row(name, row))]
        self._note(entries)

    def _note(self, entries: list[tuple[str, str]]) -> None:
        is_recording = self.is_repeated and len(self._noted) < _MAX_ENTRIES
        if is_recording and (new := [entry for entry in entries if entry not in self._noted]):
            self._noted.update(new)
            with suppress(OSError):
                _append(self._changes_record, new)

    def _note_row(self, name: str, num_keys: int, is_written: int, *values: Any) -> None:
        """Take the keys of a removed row, or all values of a written one."""
        if self.is_repeated:
            row = tables.encode_row(values)
            self.note_rows(name, {tables.digest_key(name, row[:num_keys]): row if is_written else None})

    def _add_triggers(self, connection: Any) -> None:
        """They stay idle after the set-up, because dropping them would abort the script's running queries."""
        with tables.open_committed(self._path) as database:
            layouts = {name: tables.list_columns(database, name) for name in tables.count_rows(database, 0)}
            has_triggers = database.execute("select 1 from sqlite_master where type = 'trigger'").fetchall()
        connection.create_function(_FUNCTION, -1, self._note_row)
        with closing(sys.modules["sqlite3"].Cursor(connection)) as cursor:
            if not has_triggers:  # Otherwise no trigger sees the rows that `replace` deletes.
                cursor.execute("pragma recursive_triggers = on")
            for name, (keys, others) in layouts.items():
                for statement in _define_triggers(name, keys, others):
                    cursor.execute(statement)
        connection.commit()


def _define_triggers(name: str, keys: list[str], others: list[str]) -> list[str]:
    if len(keys + others) + 3 > _MAX_ARGUMENTS:
        return []
    old, new = ([f"{row}.{tables.quote(key)}" for key in keys] for row in ("old", "new"))
    values = [tables.CUT_VALUE.format(f"new.{tables.quote(column)}") for column in others]
    call = "select {}('{}', {}".format(_FUNCTION, name.replace("'", "''"), len(keys))
    removed, written = f"{call}, 0, {', '.join(old)})", f"{call}, 1, {', '.join(new + values)})"
    has_moved = " or ".join(f"{before} is not {after}" for before, after in zip(old, new, strict=True))
    bodies = {"insert": written, "delete": removed, "update": f"{removed} where {has_moved}; {written}"}
    return [
        f"create temp trigger {tables.quote(f'disttrain {event} {name}')} after {event} on main.{tables.quote(name)} "
        f"begin {body}; end"
        for event, body in bodies.items()
    ]


@cache
def _derive_class(base: Any) -> type:
    """Return a class of connection that has weak references, and that adds the script's authorizer to ours."""

    def set_authorizer(self: Any, authorizer_callback: Authorizer | None) -> None:
        self.disttrain_script_authorizer = authorizer_callback
        own = getattr(self, "disttrain_authorizer", None)
        base.set_authorizer(self, partial(_combine, own, authorizer_callback) if own else authorizer_callback)

    return type(base.__name__, (base,), {"set_authorizer": set_authorizer, "__module__": base.__module__})


def _combine(own: Callable[..., bool], other: Authorizer | None, *args: Any) -> int:
    result: int = _OK if other is None else other(*args)
    return _IGNORE if result == _OK and not own(*args) else result


def _append(record: Path, entries: Iterable[tuple[object, str]]) -> None:
    if not record.exists():
        record.parent.mkdir(parents=True, exist_ok=True)
    with record.open("a") as file:
        file.write("".join(f"\n{json.dumps(entry)}" for entry in entries))


def _read_lines(record: Path) -> list[str]:
    with suppress(OSError):
        return record.read_text().splitlines()
    return []
