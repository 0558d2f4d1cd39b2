"""Reads and writes the tables of a script's SQLite database, for `databases`. Functions raise `sqlite3.Error`."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import xxhash

MAX_VALUES = 50_000
"""How many values of a table are read. Further rows are only counted."""
_MAX_LENGTH = 256
CUT_VALUE = f"case when length({{0}}) > {_MAX_LENGTH} then substr({{0}}, 1, {_MAX_LENGTH}) else {{0}} end"
"""The expression for as much of a value as is compared."""
_LOCK_SECONDS = 1.0

Row = list[Any]
"""The values of a row, with its key first. A blob is a list with its hexadecimal digits, so that a row is JSON."""


@dataclass(frozen=True, kw_only=True)
class Table:
    """The first rows of a table.

    Attributes:
        schema: The statements that create it, its indexes and its triggers.
        keys: The columns of its primary key, or `rowid`.
        columns: The other columns.
        count: The number of all its rows.
        committed: For each key of `index_rows` that an open transaction has changed, the row before that, if any.
    """

    name: str
    schema: list[str]
    keys: list[str]
    columns: list[str]
    count: int
    rows: list[Row]
    committed: dict[str, Row | None] = field(default_factory=dict)

    def index_rows(self) -> dict[str, Row]:
        """Return the rows by a digest of their key and of the table's name."""
        return {digest_key(self.name, row[: len(self.keys)]): row for row in self.rows}

    def cut_values(self) -> Table:
        """Return the table as `read_table` reads it without `is_whole`."""
        size = len(self.keys)
        return replace(self, rows=[[*row[:size], *map(_cut_value, row[size:])] for row in self.rows])

    def fits(self, row: Row) -> bool:
        """Return whether a row has as many values as those of this table."""
        return len(row) == len(self.keys) + len(self.columns)

    def digest_values(self, key: str, row: Row) -> dict[str, Any]:
        """Return the values of an item of `index_rows` by a digest of their place and contents."""
        pairs = zip(self.columns, row[len(self.keys) :], strict=True)
        return {_digest(key, column, value): value for column, value in pairs}


def _cut_value(value: Any) -> Any:
    if isinstance(value, list):
        return [value[0][: 2 * _MAX_LENGTH]]
    return value[:_MAX_LENGTH] if isinstance(value, str) else value


def digest_key(name: str, key: Row) -> str:
    """Return the key of a row in `Table.index_rows`."""
    return _digest(name, key)


def digest_row(name: str, row: Row) -> str:
    """Return a digest of a whole row. A trigger may see a whole number in a column of reals as an integer."""
    return _digest(name, [int(value) if type(value) is float and value.is_integer() else value for value in row])


def encode_row(values: Iterable[Any]) -> Row:
    """Return the values from a query as a `Row`."""
    return [[value.hex()] if type(value) is bytes else value for value in values]


def _digest(*parts: object) -> str:
    return xxhash.xxh3_64_hexdigest(ascii(parts).encode())


@contextmanager
def open_database(path: str) -> Iterator[Any]:
    """Yield a cursor. It belongs to the script's connection if that has a transaction, which no other one can see."""
    sqlite = sys.modules["sqlite3"]
    classes = [sqlite.Connection]
    for cls in classes:
        classes += cls.__subclasses__()
    for connection in gc.get_referrers(*classes):
        with suppress(sqlite.Error):  # It is closed, or belongs to another thread.
            if issubclass(type(connection), sqlite.Connection) and connection.in_transaction:
                cursor = sqlite.Cursor(connection)
                cursor.row_factory = None
                (file,) = cursor.execute("select cast(file as blob) from pragma_database_list").fetchall()[0]
                if os.path.realpath(os.fsdecode(file)) == path:
                    break
    else:
        with open_committed(path) as own:
            yield own
        return
    text_factory, connection.text_factory = connection.text_factory, str
    try:
        with closing(cursor):
            yield cursor
    finally:
        connection.text_factory = text_factory


@contextmanager
def open_committed(path: str) -> Iterator[Any]:
    """Yield a cursor of a new connection, and commit its changes."""
    # `connect` would count as an access of the script. The mode lets SQLite undo the transaction of a killed rank.
    connection = sys.modules["sqlite3"].Connection(f"{Path(path).as_uri()}?mode=rw", timeout=_LOCK_SECONDS, uri=True)
    with closing(connection), connection:
        yield connection.cursor()


@contextmanager
def change_atomically(database: Any) -> Iterator[None]:
    """Undo the block if it raises. A write in it fails if another connection has changed what it has read."""
    database.execute("savepoint disttrain")
    try:
        yield
    except BaseException:
        database.execute("rollback to disttrain")
        raise
    finally:
        database.execute("release disttrain")


def is_being_written(database: Any) -> bool:
    """Return whether another connection holds the lock for writing, given a cursor of `open_committed`."""
    database.execute("pragma busy_timeout = 0")
    try:
        database.execute("begin immediate")
        database.execute("rollback")
    except sys.modules["sqlite3"].OperationalError:
        return True
    finally:
        database.execute(f"pragma busy_timeout = {_LOCK_SECONDS * 1000:.0f}")
    return False


def count_rows(database: Any, limit: int = -1) -> dict[str, int]:
    """Return the length of each table, or `limit` for a longer one."""
    query = "select name from sqlite_master where type = 'table' and rootpage and name not glob 'sqlite_*'"
    names = [name for (name,) in database.execute(query).fetchall()]
    count = "select count(*) from (select 1 from {} limit ?)"
    return {name: database.execute(count.format(quote(name)), (limit,)).fetchone()[0] for name in names}


def list_columns(database: Any, name: str) -> tuple[list[str], list[str]]:
    """Return the `keys` and the `columns` of a `Table`."""
    columns = database.execute("select name, pk from pragma_table_info(?)", (name,)).fetchall()
    keys = [column for column, is_key in columns if is_key] or ["rowid"]
    return keys, [column for column, is_key in columns if not is_key]


def measure_table(database: Any, name: str, count: int, max_values: int) -> int | None:
    """Return about how many bytes a table with `count` rows has, or None if it has more than `max_values` values."""
    keys, others = list_columns(database, name)
    if count * len(keys + others) > max_values:
        return None
    lengths = ", ".join(f"total(length({quote(column)}))" for column in keys + others)
    return int(sum(database.execute(f"select {lengths} from {quote(name)}").fetchone()))


def read_table(database: Any, name: str, count: int, *, is_whole: bool = False) -> Table:
    """Read the first `MAX_VALUES` values of a table with `count` rows. Long ones are cut unless `is_whole`."""
    keys, others = list_columns(database, name)
    limit = MAX_VALUES // len(keys + others)
    # An expression also keeps the script's converters from applying.
    values = [f"+{column}" for column in map(quote, keys)]
    value = "+{0}" if is_whole else CUT_VALUE
    values += [value.format(quote(column)) for column in others]
    query = f"select {', '.join(values)} from {quote(name)}"
    if count > limit:  # A later reading must get the same rows.
        query += f" order by {', '.join(map(quote, keys))} limit {limit}"
    rows = list(map(encode_row, database.execute(query)))
    schema = database.execute("select sql from sqlite_master where tbl_name = ? and sql not null", (name,)).fetchall()
    return Table(name=name, schema=[sql for (sql,) in schema], keys=keys, columns=others, count=count, rows=rows)


def read_tables(database: Any, counts: Mapping[str, int], *, is_whole: bool = False) -> dict[str, Table]:
    """Read the tables in a result of `count_rows`, except for those that need a function of the script."""
    found = {}
    for name, count in counts.items():
        with suppress(sys.modules["sqlite3"].OperationalError):
            found[name] = read_table(database, name, count, is_whole=is_whole)
    return found


def write_rows(database: Any, wanted: Table, present: Table | None, keys: Collection[str]) -> None:
    """Give the rows with some keys of `index_rows` the values that they have in `wanted`, or delete them."""
    for statement in wanted.schema if present is None else ():
        database.execute(statement)
    size, name, columns = len(wanted.keys), quote(wanted.name), [*map(quote, wanted.keys + wanted.columns)]
    where = " and ".join(f"{key} is ?" for key in columns[:size])
    update = f"update {name} set {', '.join(f'{column} = ?' for column in columns)} where {where}"
    insert = f"insert or replace into {name} ({', '.join(columns)}) values ({', '.join('?' * len(columns))})"
    old, new = present.index_rows() if present else {}, wanted.index_rows()
    for key in (old.keys() & keys) - new.keys():
        database.execute(f"delete from {name} where {where}", _decode(old[key][:size]))
    for key, row in new.items():
        # An update, unlike a replacement, leaves the rows that refer to this one alone.
        if key in keys and row != old.get(key) and not database.execute(update, _decode(row + row[:size])).rowcount:
            database.execute(insert, _decode(row))


def _decode(row: Row) -> list[Any]:
    return [bytes.fromhex(value[0]) if isinstance(value, list) else value for value in row]


def quote(name: str) -> str:
    """Return a name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'
