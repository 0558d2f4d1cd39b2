"""Reads SQLite tables, compares them and applies the differences, for `databases`. Queries raise `sqlite3.Error`."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import xxhash

_MAX_VALUES = 50_000
_MAX_BYTES = 1024 * 1024
"""The limits for the rows that are read from a database, because each snapshot reads them."""
_OUTLINE_ROWS = 1000

Values = tuple[Any, ...]
Row = dict[str, Any]


class Table(NamedTuple):
    """A table at one moment.

    Attributes:
        schema: The statements that create it, its indexes and its triggers.
        keys: The columns of its primary key, or `rowid`.
        columns: The other columns.
        length: The number of its rows, which may stop at a limit.
        outline: A digest of that number and of its first rows. Of a text or a blob, only the length counts.
        rows: The values of `columns` by those of `keys`, or None if the table is too large.
    """

    schema: list[str]
    keys: list[str]
    columns: list[str]
    length: int
    outline: str
    rows: dict[Values, Values] | None

    def get_row(self, key: Values) -> Row | None:
        """Return the values of a row by their columns."""
        values = (self.rows or {}).get(key)
        return None if values is None else dict(zip(self.columns, values, strict=True))


MISSING = Table([], [], [], 0, "", {})


class RowChange(NamedTuple):
    """How a row has changed. `old` is None for an insertion and `new` for a deletion. An update has what differs.

    `digest` identifies the whole old row.
    """

    key: Values
    old: Row | None
    new: Row | None
    digest: str = ""

    def is_in(self, table: Table) -> bool:
        """Return whether a table has the result of this change."""
        row = table.get_row(self.key)
        return row is self.new if row is None or self.new is None else self.new.items() <= row.items()


def list_changes(before: Table, after: Table) -> list[RowChange]:
    """Return the changes that turn one version of a table into another."""
    earlier, later = before.rows or {}, after.rows or {}
    changes = [RowChange(key, {}, None, _digest(values)) for key, values in earlier.items() if key not in later]
    for key in (key for key, values in later.items() if values != earlier.get(key)):
        old, new = before.get_row(key), after.get_row(key) or {}
        if old is None:
            changes.append(RowChange(key, None, new))
        elif new := {column: value for column, value in new.items() if value != old.get(column)}:
            changes.append(RowChange(key, {column: old.get(column) for column in new}, new, _digest(earlier[key])))
    return changes


def find_last_number(table: Table) -> int:
    """Return the highest key of a table whose rows are numbered."""
    return max((key[0] for key in table.rows or () if len(key) == 1 and type(key[0]) is int), default=0)


def follow_moved_rows(changes: list[RowChange], table: Table, last_number: int, is_refilled: bool) -> list[RowChange]:
    """Return the changes with the present keys, because `replace` gives a row a number above `last_number`.

    So does an insertion after a removal. `is_refilled` says whether the set-up has done that in a table of its own.
    """
    rows = table.rows or {}
    if not (is_refilled or table.keys == ["rowid"] or "unique" in "".join(table.schema).lower()):
        return changes  # Only its key identifies a row.
    moved = {_digest(row): key for key, row in rows.items() if type(key[0]) is int and key[0] > last_number}
    return [c._replace(key=moved.get(c.digest, c.key)) if c.new and c.key not in rows else c for c in changes]


def select_undone(changes: list[RowChange], table: Table, *, may_insert: bool, is_private: bool) -> list[RowChange]:
    """Return the changes whose old values a table has again, with the values that the rows must still have as `old`.

    Args:
        changes: What training has changed. Of several for one row, the last that applies is taken.
        table: The present version.
        may_insert: Whether the job itself may have removed the rows that are missing.
        is_private: Whether nobody else writes the table, so that one old value shows that the whole row was reset.
    """
    found: dict[Values, RowChange] = {}
    displaced: dict[Values, RowChange] = {}
    for change in changes:
        key, old, new, digest = change
        row = table.get_row(key)
        if old is None and may_insert and row != new:
            if row is None:
                found[key] = change
            elif table.keys == ["rowid"]:  # Another row may have got the number that a removal has freed.
                displaced[key] = change._replace(key=(None,))
        elif old is not None and row is not None:
            reset = [column for column, value in old.items() if row.get(column) == value]
            if new is None and digest == _digest(tuple(row.values())):
                found[key] = RowChange(key, row, None)
            elif new is not None and reset:
                columns = new if is_private else reset
                found[key] = RowChange(key, {c: row.get(c) for c in columns}, {c: new[c] for c in columns})
    is_missing_rows = any(change.old is None for change in found.values())
    return [*found.values(), *(each for key, each in displaced.items() if is_missing_rows and key not in found)]


def apply_changes(cursor: Any, name: str, keys: list[str], changes: Iterable[RowChange]) -> None:
    """Make each change whose row still has its `old` values. Another program may be writing too."""
    for key, old, new, _ in changes:
        known = dict(zip(keys, key, strict=True)) | ((new if old is None else old) or {})
        where = " and ".join(f"{_quote(column)} is ?" for column in known)
        if old is None:
            columns, marks = ", ".join(map(_quote, known)), ", ".join("?" * len(known))
            cursor.execute(f"insert or ignore into {_quote(name)} ({columns}) values ({marks})", [*known.values()])
        elif new is None:
            cursor.execute(f"delete from {_quote(name)} where {where}", [*known.values()])
        else:
            update = f"update or ignore {_quote(name)} set {', '.join(f'{_quote(column)} = ?' for column in new)}"
            cursor.execute(f"{update} where {where}", [*new.values(), *known.values()])


def read_tables(cursor: Any, names: Collection[str] | None = None, counted: Collection[str] = ()) -> dict[str, Table]:
    """Read some tables or all, in the order of their creation. The smallest have their rows.

    Only the tables in `counted` get their exact length at any size.
    """
    query = "select name from sqlite_master where type = 'table' and rootpage and name not glob 'sqlite_*'"
    found = {}
    for name in [name for (name,) in cursor.execute(query).fetchall() if names is None or name in names]:
        try:
            found[name] = _read_outline(cursor, name, is_counted=name in counted)
        except sys.modules["sqlite3"].OperationalError as error:
            if "no such" not in str(error):  # It needs a function or a collation of the script.
                raise
    values, size = _MAX_VALUES, _MAX_BYTES
    for name, table in sorted(found.items(), key=lambda item: item[1].length):
        columns, split = [*map(_quote, table.keys + table.columns)], len(table.keys)
        if table.length * len(columns) > values:
            continue
        lengths = ", ".join(f"total(length({column}))" for column in columns)
        if (own_size := sum(cursor.execute(f"select {lengths} from {_quote(name)}").fetchall()[0])) <= size:
            with suppress(sys.modules["sqlite3"].OperationalError):  # A text may be no valid UTF-8.
                # An expression keeps the script's converters from applying.
                rows = cursor.execute(f"select +{', +'.join(columns)} from {_quote(name)}").fetchall()
                found[name] = table._replace(rows={row[:split]: row[split:] for row in rows})
                values, size = values - table.length * len(columns), size - own_size
    return found


def _read_outline(cursor: Any, name: str, *, is_counted: bool) -> Table:
    info = cursor.execute("select name, pk from pragma_table_info(?)", (name,)).fetchall()
    keys = [column for column, is_key in info if is_key] or ["rowid"]
    others = [column for column, is_key in info if not is_key]
    count = f"select count(*) from (select 1 from {_quote(name)} limit {-1 if is_counted else _MAX_VALUES + 1})"
    length = cursor.execute(count).fetchall()[0][0]
    value = "case when typeof({0}) in ('text', 'blob') then length({0}) else {0} end"
    values, order = ", ".join(value.format(_quote(column)) for column, _ in info), ", ".join(map(_quote, keys))
    first = cursor.execute(f"select {values} from {_quote(name)} order by {order} limit {_OUTLINE_ROWS}").fetchall()
    schema = cursor.execute("select sql from sqlite_master where tbl_name = ? and sql not null", (name,)).fetchall()
    return Table([sql for (sql,) in schema], keys, others, length, _digest((min(length, _MAX_VALUES), first)), None)


def _digest(values: Values) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(values).encode())


def _quote(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'
