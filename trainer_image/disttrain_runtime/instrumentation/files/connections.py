"""Follows the script's connections to an SQLite database for `databases`, without changing what they can do."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

_LOCK_SECONDS, _WRITE_LOCK_SECONDS = 1.0, 20.0
_FACTORY_POSITION = 5
# These are SQLite's codes for an authorizer, which may still run when the interpreter has unloaded `sqlite3`.
_OK, _DELETE, _DROP, _INSERT, _UPDATE, _ALTER = 0, 9, 11, 18, 23, 26


class Connections:
    """The connections of one rank. `on_write` gets each table that they write, and whether they may remove its rows."""

    def __init__(self, path: str, on_write: Callable[[str, bool], None]) -> None:
        self._path, self._on_write = path, on_write
        self._open: weakref.WeakSet[Any] = weakref.WeakSet()
        self._versions: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    def connect(self, original: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        """Call `sqlite3.connect`, and follow the connection unless a function of the script builds it."""
        sqlite = sys.modules["sqlite3"]
        factory = kwargs.get("factory", sqlite.Connection)
        if len(args) > _FACTORY_POSITION or not (isinstance(factory, type) and issubclass(factory, sqlite.Connection)):
            return original(*args, **kwargs)
        connection = original(*args, **kwargs | {"factory": _derive_class(factory)})
        self._open.add(connection)
        connection.disttrain_observer = self._observe
        connection.set_authorizer(getattr(connection, "disttrain_script_authorizer", None))  # `__init__` may set one.
        return connection

    def _observe(self, action: int, name: str | None, detail: str | None, schema: str | None, _: object) -> None:
        name, schema = (detail, name) if action == _ALTER else (name, schema)
        is_write = action in (_DELETE, _DROP, _INSERT, _UPDATE, _ALTER)
        if is_write and schema == "main" and name and not name.startswith("sqlite_"):
            self._on_write(name, action not in (_INSERT, _UPDATE))

    def begin_counting_writers(self, *, is_private: bool = True) -> None:
        """Let `has_one_writer` count from now on, or let it return False from now on."""
        self._versions = weakref.WeakKeyDictionary(self._read_versions() if is_private else {})

    def has_one_writer(self) -> bool:
        """Return whether SQLite confirms that only one connection of this rank has committed anything."""
        return any(self._versions.get(each) == version for each, version in self._read_versions().items())

    def _read_versions(self) -> dict[Any, int]:
        found = {}
        for connection in self._list_usable():
            # In a transaction that has done nothing yet, the query would take a lock and keep it.
            with suppress(sys.modules["sqlite3"].Error), _borrow(connection) as cursor:
                if not connection.in_transaction or self.has_pending_writes():
                    found[connection] = cursor.execute("pragma data_version").fetchall()[0][0]
        return found

    def has_pending_writes(self) -> bool:
        """Return whether the script has a transaction, and the database is locked for writing."""
        if any(each.in_transaction for each in self._list_usable()):
            try:
                with self.open_own(0) as cursor:
                    cursor.execute("begin immediate")
            except sys.modules["sqlite3"].OperationalError:
                return True
        return False

    @contextmanager
    def open_cursor(self, *, is_for_writing: bool = False) -> Iterator[Any]:
        """Yield a cursor. It belongs to the script's transaction if no other could see its rows or pass its lock."""
        busy = [each for each in self._list_usable() if each.in_transaction]
        if busy and (is_for_writing or self.has_pending_writes()):
            manager = _borrow(max(busy, key=lambda each: each.total_changes))
        else:
            manager = self.open_own(_WRITE_LOCK_SECONDS if is_for_writing else _LOCK_SECONDS)
        with manager as cursor:
            yield cursor

    def _list_usable(self) -> Iterator[Any]:
        for connection in list(self._open):
            with suppress(sys.modules["sqlite3"].Error):  # It is closed, or belongs to another thread.
                sys.modules["sqlite3"].Cursor(connection).close()
                yield connection

    @contextmanager
    def open_own(self, timeout: float) -> Iterator[Any]:
        """Yield a cursor of a new connection, which sees only what has been committed."""
        # `connect` would count as an access of the script. The mode lets SQLite undo the transaction of a killed rank.
        uri = f"{Path(self._path).as_uri()}?mode=rw"
        connection = sys.modules["sqlite3"].Connection(uri, timeout=timeout, uri=True)
        with closing(connection), closing(connection.cursor()) as cursor:
            yield cursor


@contextmanager
def _borrow(connection: Any) -> Iterator[Any]:
    """Yield a cursor of the script's connection that returns plain values."""
    text_factory, connection.text_factory = connection.text_factory, str
    try:
        with closing(sys.modules["sqlite3"].Cursor(connection)) as cursor:
            cursor.row_factory = None
            yield cursor
    finally:
        connection.text_factory = text_factory


@cache
def _derive_class(base: Any) -> type:
    """Return a class of connection that has weak references, and that calls our observer with any authorizer."""

    def set_authorizer(self: Any, authorizer_callback: Callable[..., int] | None) -> None:
        self.disttrain_script_authorizer = authorizer_callback
        own = getattr(self, "disttrain_observer", None)
        base.set_authorizer(self, partial(_authorize, own, authorizer_callback) if own else authorizer_callback)

    return type(base.__name__, (base,), {"set_authorizer": set_authorizer, "__module__": base.__module__})


def _authorize(observe: Callable[..., None], authorizer: Callable[..., int] | None, *args: Any) -> int:
    observe(*args)
    return _OK if authorizer is None else authorizer(*args)
