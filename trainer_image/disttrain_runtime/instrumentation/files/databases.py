"""`Database`: makes the changes of training again that a restart has undone in an SQLite database.

    database.execute("insert or replace into progress values ('run', 0)")
    for batch in loader:
        database.execute("update progress set steps = steps + 1")

A state holds how the job's tables differ from what the set-up has left, such as "`steps` went from 0 to 40". A recovery
repeats each change whose old value is there again, in the tables that a set-up writes and in those that had uncommitted
rows. Any other value stays, because a lost step or another program has written it.

The differences may include the rows of other programs. They are therefore encrypted, unless SQLite confirms that one
connection of this rank has made all of them.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from enum import Enum, auto
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, NamedTuple

from disttrain_contract.credentials import find_credential
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import tables
from disttrain_runtime.instrumentation.files.connections import Connections
from disttrain_runtime.instrumentation.files.tables import MISSING, RowChange, Table
from disttrain_runtime.system import cipher
from disttrain_runtime.system.volume_state import run_or_defer

_MAX_NAMES = 256
_BLOB = "\0"
"""The key of a blob in JSON. No column can have this name."""
_OWN, _SET, _CLEARED = "own", "set", "cleared"
"""The kinds of write to a table: one outside a repeated set-up, any of a set-up, and one of those that removes rows."""
_RESTORED = "restored"
"""A write of an earlier start, which the restored state shows."""

SavedDatabases = dict[str, dict[str, Any]]
"""For each database, the fields of a `_SavedTable` for each table that the rank writes."""


class Outcome(Enum):
    """Whether the job's rows are as in the restored state. Without evidence, the caller goes by the file's time."""

    BACK = auto()
    NO_EVIDENCE = auto()
    UNCHECKED = auto()
    LOST = auto()


class _SavedTable(NamedTuple):
    """What a state holds of a table.

    Attributes:
        length: See `Table`.
        outline: See `Table`.
        initial_outlines: Those with which a set-up had left the table, if they differ.
        changes: The result of `_encode` for the schema, the keys, the last number and the changes, if they are known.
        is_pending: Whether some of them may not have been committed.
        is_volatile: Whether another writer may undo changes, because some were undone during training.
    """

    length: int
    outline: str = ""
    initial_outlines: Sequence[str] = ()
    changes: str = ""
    is_pending: bool = False
    is_volatile: bool = False


class Database:
    """A database to which a set-up of this rank has connected. `is_in_set_up` returns whether one is running."""

    def __init__(self, path: str, is_in_set_up: Callable[[], bool]) -> None:
        self._path, self._is_in_set_up = path, is_in_set_up
        self.connections = Connections(path, self._note_write)
        self._writes: set[tuple[str, str]] = set()
        self._initial: list[dict[str, Table]] = []
        """The tables at the beginning of this training call, and of the first one. A restart may find either again."""
        self._changed: dict[str, set[tables.Values]] = {}
        self._volatile: set[str] = set()
        self._is_repeated = self._is_removed = False

    def _note_write(self, name: str, is_removal: bool) -> None:
        kinds = {_OWN: not self._is_repeated, _SET: self._is_in_set_up(), _CLEARED: self._is_in_set_up() and is_removal}
        for write in {(kind, name) for kind, applies in kinds.items() if applies} - self._writes:
            self._writes.add(write)  # One rank may reset the rows that another has written.
            run_or_defer(partial(_append, self._locate("writes"), json.dumps(write)))

    def _read_writes(self) -> set[tuple[str, str]]:
        """Return the kind and the table of each write of any rank or start."""
        writes = set(self._writes)
        with suppress(OSError):
            for line in self._locate("writes").read_text().splitlines():
                with suppress(ValueError):  # A kill may have cut the line.
                    writes.add(tuple(json.loads(line)))
        return writes

    def keep_earlier_tables(self, *, is_from_training: bool) -> None:
        """Record the tables before a repeated set-up connects. The first rank or start to do so wins."""
        self._is_repeated = True
        with _ignore_errors():
            if is_from_training and not self._locate("before").exists():
                found = self._read_tables()
                fields = {name: [*each[:-1], each.rows and [*each.rows.items()]] for name, each in found.items()}
                records.replace_record(self._locate("before"), _encode(fields, is_secret=True))

    def _read_earlier_tables(self) -> dict[str, Table]:
        found = {}
        with suppress(OSError):
            for name, (*fields, rows) in (_decode(self._locate("before").read_text()) or {}).items():
                indexed = None if rows is None else {tuple(key): tuple(values) for key, values in rows}
                found[name] = Table._make([*fields, indexed])
        return found

    def discard_earlier_tables(self) -> None:
        """Delete the record of `keep_earlier_tables`, because training has made a step."""
        if self._is_repeated:
            run_or_defer(self._locate("before").unlink)
        self._is_repeated = self._is_removed = False

    def record_initial_tables(self) -> None:
        """Read the database as the set-up of a training call has left it."""
        self._initial, self._changed = self._initial[-1:], {}
        with _ignore_errors():
            if not self._initial:
                self.connections.begin_counting_writers()
            self._initial.insert(0, self._read_tables())

    def capture(self) -> dict[str, Any] | None:
        """Return the record for a state, or None if the tables cannot be read. Call this in the script's thread."""
        if not self._writes:
            return {}
        with _ignore_errors():
            found = self._read_tables({name for _, name in list(self._writes)})
            is_private, is_pending = self.connections.has_one_writer(), self.connections.has_pending_writes()
            committed: dict[str, Table] = {}
            if is_private and is_pending:  # A failure takes the tables back to this version.
                with _ignore_errors(), self.connections.open_own(0) as cursor:
                    committed = tables.read_tables(cursor, found)
            return {
                name: self._save_table(name, each, committed.get(name), is_private, is_pending)._asdict()
                for name, each in found.items()
            }
        return None

    def _read_tables(self, names: Collection[str] | None = None) -> dict[str, Table]:
        with self.connections.open_cursor() as cursor:
            return tables.read_tables(cursor, names, {name for kind, name in list(self._writes) if kind == _CLEARED})

    def _save_table(
        self, name: str, table: Table, committed: Table | None, is_private: bool, is_pending: bool
    ) -> _SavedTable:
        initial, text = [each.get(name, MISSING) for each in self._initial], ""
        if initial and all(each.rows is not None for each in (table, *initial)):
            versions = [committed, *initial] if committed and committed.rows is not None else initial
            changes = [change for each in versions for change in tables.list_changes(each, table)]
            before, self._changed[name] = self._changed.get(name, set()), {change.key for change in changes}
            self._volatile.update([name] * (not is_private and not before <= self._changed[name]))
            is_secret = not is_private or _has_credential([table, *versions], changes)
            text = _encode([table.schema, table.keys, tables.find_last_number(table), changes], is_secret=is_secret)
        outlines = [each.outline for each in initial if each.outline != table.outline]
        return _SavedTable(table.length, table.outline, outlines, text, is_pending, name in self._volatile)

    def put_back(self, saved: Mapping[str, Any] | None, *, is_removed: bool) -> Outcome:
        """Repeat the changes in a result of `capture`. `is_removed` says whether the set-up has replaced the file."""
        self._is_removed |= is_removed
        writes, earlier = self._read_writes(), self._read_earlier_tables()
        own = {name for kind, name in writes if kind == _OWN}  # The state of some rank has these tables.
        outcomes = [Outcome.BACK]
        if saved is None or "" in saved:
            saved, own, outcomes = {}, set(), [Outcome.NO_EVIDENCE]
        if self._is_removed and not (own or saved):
            return Outcome.LOST
        # The next states need these tables too, even if this start has not written them yet.
        self._writes.update((_RESTORED, name) for name, fields in saved.items() if fields)
        is_private = self.connections.has_one_writer()
        for name, fields in (dict.fromkeys(earlier.keys() - own - saved.keys()) | dict(saved)).items():
            is_pending = bool(fields and (fields.get("is_pending") or fields.get("committed")))
            if fields is None and self._is_removed:
                return Outcome.LOST
            if fields == {} or not ((_SET, name) in writes or is_pending or self._is_removed):
                continue
            outcome, before = Outcome.LOST if self._is_removed else Outcome.NO_EVIDENCE, earlier.get(name, MISSING)
            with _ignore_errors():
                table = self._read_tables([name]).get(name, MISSING)
                state = _SavedTable(**fields) if fields and "length" in fields else _convert(fields, table, before)
                is_private &= not _is_encrypted(state.changes)
                outcome = Outcome.LOST  # That is the result if the rows cannot be written.
                is_cleared = (_CLEARED, name) in writes or self._is_removed
                outcome = self._put_back_table(name, state, table, before, is_cleared)
            outcomes.append(outcome)
        self.connections.begin_counting_writers(is_private=is_private)  # Our own commits are no other writer.
        return max(outcomes, key=lambda each: each.value)

    def _put_back_table(self, name: str, saved: _SavedTable, table: Table, before: Table, is_cleared: bool) -> Outcome:
        is_reset, is_exact = table.outline in saved.initial_outlines, True
        is_private = not _is_encrypted(saved.changes)
        if table.rows is not None and (decoded := _decode(saved.changes)):
            schema, keys, last_number, items = decoded
            changes = [RowChange(tuple(key), *others) for key, *others in items]
            changes = tables.follow_moved_rows(changes, table, last_number, is_cleared and is_private)
        elif is_reset and before.length == saved.length and None not in (before.rows, table.rows):
            # A later job cannot decrypt the changes. It takes the last version if no lost step has added a row.
            schema, keys, changes = before.schema, before.keys, tables.list_changes(table, before)
            is_exact = before.outline == saved.outline
        elif is_reset or (is_cleared and table.length < saved.length):
            return Outcome.LOST
        else:
            return Outcome.UNCHECKED if saved.is_pending else Outcome.NO_EVIDENCE
        may_insert = is_cleared or saved.is_pending
        undone = tables.select_undone(changes, table, may_insert=may_insert, is_private=is_private)
        if undone and saved.is_volatile and not (is_cleared and is_reset):
            return Outcome.UNCHECKED
        if undone or (table is MISSING and may_insert):
            with self.connections.open_cursor(is_for_writing=True) as cursor:
                cursor.execute("savepoint disttrain")
                for statement in schema if table is MISSING else ():
                    cursor.execute(statement)
                tables.apply_changes(cursor, name, keys, undone)
                table = tables.read_tables(cursor, [name]).get(name, MISSING)
                cursor.execute("release disttrain")
        if is_exact and all(change.is_in(table) for change in changes):
            return Outcome.BACK
        return Outcome.UNCHECKED if undone or saved.is_pending else Outcome.NO_EVIDENCE

    def _locate(self, kind: str) -> Path:
        name = hashlib.sha256(os.fsencode(self._path)).hexdigest()
        return records.get_records_directory() / "databases" / f"{name}-{kind}"


def _convert(fields: Mapping[str, Any] | None, table: Table, before: Table) -> _SavedTable:
    """Read an older state, which has all rows of a table or none. The rows that the set-up has changed return."""
    if fields is None:
        return _SavedTable(before.length)
    size = len(fields["keys"])
    rows = [tuple(bytes.fromhex(each[0]) if type(each) is list else each for each in row) for row in fields["rows"]]
    wanted = MISSING._replace(columns=fields["columns"], rows={row[:size]: row[size:] for row in rows})
    changed = {change.key for change in tables.list_changes(before, table)}
    changes = [c for c in tables.list_changes(table, wanted) if c.old is None or (c.new and c.key in changed)]
    text = _encode([fields["schema"], fields["keys"], 0, changes], is_secret=True)
    return _SavedTable(len(rows), changes=text, is_pending=bool(fields["committed"]))


def _has_credential(versions: list[Table], changes: list[RowChange]) -> bool:
    """The name of a value may be its column, or another text, as in a table of settings.

    The values that have not changed count too, because a weak password could be guessed from the digest of its row.
    """
    rows = ((*each.key, *(table.rows or {}).get(each.key, ())) for each in changes for table in versions)
    values = dict.fromkeys(chain.from_iterable(rows))
    texts = [each.decode("latin-1") if type(each) is bytes else each for each in values if type(each) in (str, bytes)]
    names = chain(*(table.columns for table in versions), islice(texts, _MAX_NAMES))
    return bool(texts and (find_credential("\n".join(texts)) or any(find_credential("x", name) for name in names)))


def _encode(value: object, *, is_secret: bool) -> str:
    text = json.dumps(value, default=lambda blob: {_BLOB: blob.hex()})
    return base64.b64encode(cipher.encrypt(text.encode())).decode() if is_secret else text


def _is_encrypted(text: str) -> bool:
    return bool(text) and not text.startswith("[")


def _decode(text: str) -> Any:
    """Invert `_encode`. The result is None for an empty text, and for one that another job has encrypted."""
    data = cipher.decrypt(base64.b64decode(text)) if _is_encrypted(text) else text
    return json.loads(data or "null", object_hook=lambda item: bytes.fromhex(item[_BLOB]) if _BLOB in item else item)


def _ignore_errors() -> AbstractContextManager[None]:
    """The file may be locked or be no database, and the volume may be full."""
    return suppress(OSError, ValueError, sys.modules["sqlite3"].Error)


def _append(record: Path, line: str) -> None:
    if not record.exists():
        record.parent.mkdir(parents=True, exist_ok=True)
    with record.open("a") as file:
        file.write(f"\n{line}")
