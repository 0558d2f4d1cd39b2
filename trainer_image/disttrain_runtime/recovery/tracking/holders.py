"""Reads and writes the standard library's objects that hold data in the memory of their process.

A byte array, a `multiprocessing.Value`, a file or a database in memory and a queue look like resources, but no new
process can get their contents by opening them again. A queue counts only while no other thread may use it, because a
thread that loads or logs has its counterpart in the next process.
"""

from __future__ import annotations

import array
import ctypes
import io
import queue
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import suppress
from types import FrameType
from typing import Any

import xxhash

from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.system.user_code import is_user_frame

_BUFFERS = (bytearray, array.array, io.BytesIO, io.StringIO)
_QUEUES = (queue.Queue, queue.LifoQueue, queue.PriorityQueue)
_CREATED: dict[str, type] = {cls.__name__: cls for cls in (*_BUFFERS, *_QUEUES)}
_POINTER_CODES = "zZPO"
"""The type codes of `ctypes` whose values are addresses in this process."""
_LARGE_BYTES = 4 * 1024 * 1024
"""Larger contents are read only for a save."""


def is_queue(value: object) -> bool:
    """Return whether an object is one of the standard library's queues."""
    return type(value) in _QUEUES


def is_consumed(value: object) -> bool:
    """Return whether reading a holder changes it."""
    return is_queue(value) or isinstance(value, io.IOBase)


def is_copyable(value: object) -> bool:
    """Return whether `create` can build a copy of an object."""
    if is_queue(value):
        return not is_shared(value)
    if _is_plain_c_type(type(value)):  # Shared memory has an attribute, and other processes would not see a copy.
        return not vars(value) and _name_c_type(type(value)) is not None
    return type(value) in _BUFFERS and not getattr(value, "closed", False)


def holds_data(value: Any) -> bool:
    """Return whether an object has contents that another process would lack."""
    return is_copyable(value) or _is_database_in_memory(value) or _view_c_data(value) is not None


def _view_c_data(value: Any) -> memoryview | None:
    """Return the bytes of a `ctypes` object without addresses, or of one that `multiprocessing` guards with a lock."""
    shared = sys.modules.get("multiprocessing.sharedctypes")
    if shared is not None and issubclass(type(value), shared.SynchronizedBase):
        value = value.get_obj()
    if not _is_plain_c_type(type(value)):
        return None
    return memoryview((ctypes.c_char * ctypes.sizeof(value)).from_buffer(value)).cast("B")


def _is_plain_c_type(cls: Any) -> bool:
    if issubclass(cls, ctypes.Structure):
        fields = [field for base in cls.__mro__ for field in vars(base).get("_fields_", ())]
        return bool(fields) and all(_is_plain_c_type(field[1]) for field in fields)
    if issubclass(cls, ctypes.Array):  # Native code uses a buffer of characters for anything, including addresses.
        return cls._type_ is not ctypes.c_char and _is_plain_c_type(cls._type_)
    return issubclass(cls, ctypes._SimpleCData) and cls._type_ not in _POINTER_CODES


def _name_c_type(cls: Any) -> tuple[str, int | None] | None:
    """Return the name of a number's class in `ctypes`, and the length if `cls` is an array of such numbers."""
    length = None
    if issubclass(cls, ctypes.Array):
        cls, length = cls._type_, cls._length_
    name = cls.__name__
    if vars(ctypes).get(name) is not cls:
        return None
    return name, length


def _is_database_in_memory(value: Any) -> bool:
    sqlite = sys.modules.get("sqlite3")
    if sqlite is None or not issubclass(type(value), sqlite.Connection):
        return False
    with suppress(sqlite.Error):  # It is closed, or belongs to another thread.
        return not _query(value, "pragma database_list")[2]
    return False


def _query(connection: Any, statement: str) -> Any:
    cursor = connection.cursor()
    cursor.row_factory = None
    return cursor.execute(statement).fetchall()[0]


def is_shared(value: object) -> bool:
    """Return whether another thread may put items into a queue or take them."""
    if any(thread.name.startswith("ThreadPoolExecutor") for thread in threading.enumerate()):
        return True  # An idle worker does not show what it will be given.
    for frame in _list_frames_of_other_threads():
        module = frame.f_globals.get("__name__")
        if is_user_frame(frame) or module == "logging.handlers":
            return True
        if module == "queue" and frame.f_locals.get("self") is value:
            return True
    return False


def _list_frames_of_other_threads() -> Iterator[FrameType]:
    for ident, innermost in sys._current_frames().items():
        if ident != threading.get_ident():
            yield from (frame for frame, _ in traceback.walk_stack(innermost))


def is_large(value: Any) -> bool:
    """Return whether the contents may take too long to read between two saves."""
    if isinstance(value, io.StringIO | io.BytesIO):  # Their sizes as objects leave out the initial value.
        return not value.closed and (value.tell() > _LARGE_BYTES or len(value.getvalue()) > _LARGE_BYTES)
    if type(value) in _BUFFERS:
        return sys.getsizeof(value) > _LARGE_BYTES
    if (view := _view_c_data(value)) is not None:
        return view.nbytes > _LARGE_BYTES
    return type(value) not in _QUEUES


def read(value: Any) -> Any:
    """Return a copy of the contents as plain values and uint8 tensors. The items of a queue are not copied.

    Raises:
        ValueError: They cannot be read.
    """
    if type(value) in _QUEUES:
        return list(value.queue), (value.unfinished_tasks, value.maxsize)
    if (view := _view_c_data(value)) is not None:
        return from_bytes(bytes(view)), _name_c_type(type(value))
    if _is_closed(value):
        return None
    if isinstance(value, io.StringIO):
        return value.getvalue(), value.tell()
    if isinstance(value, io.BytesIO):
        return value.getvalue(), value.tell()
    if isinstance(value, bytearray):  # The encoder finds a credential in bytes, and not in a tensor.
        return bytes(value), None
    if isinstance(value, array.array):
        return from_bytes(bytes(value)), value.typecode
    try:
        return from_bytes(value.serialize()), None
    except (AttributeError, sys.modules["sqlite3"].Error) as error:  # Python 3.10 lacks the method.
        raise ValueError("the database cannot be read") from error


def _is_closed(value: Any) -> bool:
    if type(value) in _BUFFERS:
        return bool(getattr(value, "closed", False))
    try:
        _ = value.total_changes  # A connection has no attribute that says whether it is closed.
    except sys.modules["sqlite3"].ProgrammingError:
        return True
    return False


def write(value: Any, contents: Any) -> None:
    """Give an object a result of `read`, in place.

    Raises:
        ValueError: It cannot take them.
    """
    if contents is None:
        value.close()
        return
    data, detail = contents
    if type(value) in _QUEUES:
        if is_shared(value):
            raise ValueError("another thread uses the queue")
        value.queue.clear()
        value.queue.extend(data)
        value.unfinished_tasks, value.maxsize = detail
    elif isinstance(value, io.StringIO | io.BytesIO):
        _write_file(value, data, detail)
    elif isinstance(value, bytearray):
        _write_sequence(value, _read_bytes(data))
    elif isinstance(value, array.array):
        _write_sequence(value, array.array(detail, to_bytes(data)))
    elif (view := _view_c_data(value)) is not None:
        view[:] = to_bytes(data)
    else:
        try:
            value.rollback()
            value.deserialize(to_bytes(data))
        except sys.modules["sqlite3"].Error as error:
            raise ValueError("the database is in use") from error


def _read_bytes(data: Any) -> bytes:
    return data if type(data) is bytes else to_bytes(data)  # Earlier releases have stored a tensor.


def _write_file(file: Any, data: Any, position: int) -> None:
    if isinstance(file, io.BytesIO):
        data = _read_bytes(data)
    try:
        file.seek(0)
        file.truncate()
        file.write(data)
    except BufferError as error:
        raise ValueError("the file has a view") from error
    if file.getvalue() != data:
        raise ValueError("the file has translated its line ends again")
    file.seek(position)


def _write_sequence(sequence: Any, items: Any) -> None:
    try:
        sequence[:] = items
    except BufferError as error:
        raise ValueError("an array with a view cannot be resized") from error


def create(name: str, contents: Any) -> Any:
    """Return an instance of the class with this name that has a result of `read`."""
    cls = _CREATED.get(name) or _find_c_type(*contents[1])
    created = cls(contents[1]) if cls is array.array else cls()
    write(created, contents)
    return created


def _find_c_type(name: str, length: int | None) -> Any:
    cls = getattr(ctypes, name)
    if not name.startswith("c_") or not _is_plain_c_type(cls):
        raise ValueError(f"{name} is not a number of ctypes")
    if length is None:
        return cls
    return cls * length


def summarize(value: Any) -> object:
    """Return something that changes with the contents."""
    if type(value) in _QUEUES:
        return list(map(id, value.queue)), value.unfinished_tasks
    if isinstance(value, bytearray | array.array):
        return xxhash.xxh3_64_intdigest(value)
    if (view := _view_c_data(value)) is not None:
        return xxhash.xxh3_64_intdigest(view)
    if isinstance(value, io.StringIO | io.BytesIO):
        if value.closed:
            return None
        return hash(value.getvalue()), value.tell()
    with suppress(sys.modules["sqlite3"].Error):
        return value.total_changes, _query(value, "pragma schema_version")
    return None
