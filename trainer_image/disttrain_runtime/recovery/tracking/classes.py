"""Tells from a class the purpose of its instances, and whether their attributes are all that they consist of.

`kinds` uses these facts for the classes of libraries. They rest on Python's standard library and on common names, so
they hold for any library. `plain` may still enter an object that is named like a service, but only after all others,
because the paths in stored states depend on that order.
"""

from __future__ import annotations

import functools
import gc
import re
import sys
import threading
import types
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import compress
from typing import Any, TypeVar

from torch.optim import Optimizer

T = TypeVar("T")
_REMOTE_MODULES = frozenset({"socket", "_socket", "ssl", "http", "xmlrpc", "subprocess", "asyncio"})
_LOCAL_MODULES = frozenset({"_io", "_thread", "threading", "queue", "_queue", "concurrent", "sqlite3", "tempfile"})
_BUFFER_MODULES = frozenset({"array", "queue", "_queue", "_ctypes"})
_REMOTE_NAME = re.compile(r"(Client|Connection|Socket|Session|^BaseProcess)$")
_SERVICE_NAME = re.compile(r"(Logger|Writer|Reporter|Progress|Bar|Timer|Stopwatch|Profiler|Lock|Cache|Tokenizer)$")


def cache_by_class(function: Callable[[type], T]) -> Callable[[type], T]:
    """Apply `functools.cache` and keep the signature, because mypy does not take every class for hashable."""
    return functools.cache(function)


def get_package(cls: type) -> str:
    """Return the top-level package that defines a class."""
    return str(cls.__module__).partition(".")[0]


def name_class(cls: type) -> str:
    """Return the name by which an encoding refers to a class."""
    return f"{cls.__module__}:{cls.__qualname__}"


def is_image(cls: type) -> bool:
    """Return whether a class is Pillow's. The `__setstate__` of just any Python class could run what the data says."""
    return get_package(cls) == "PIL" and issubclass(cls, getattr(sys.modules.get("PIL.Image"), "Image", ()))


@cache_by_class
def is_remote(cls: type) -> bool:
    """Return whether instances stand for another process, as a socket or a client does."""
    return any(get_package(base) in _REMOTE_MODULES or _REMOTE_NAME.search(base.__name__) for base in cls.__mro__)


@cache_by_class
def is_service(cls: type) -> bool:
    """Return whether instances report, synchronize or communicate, so that each process needs its own."""
    if get_package(cls) == "logging":  # Any kind of object may keep a logger.
        return False
    return is_remote(cls) or any(
        get_package(base) in _LOCAL_MODULES or _SERVICE_NAME.search(base.__name__) for base in cls.__mro__
    )


def is_buffer(cls: type) -> bool:
    """Return whether a class is one of the standard library's that hold data which is not copied, such as a queue."""
    return any(get_package(b) in _BUFFER_MODULES or b.__name__ in ("bytearray", "Queue") for b in cls.__mro__)


@cache_by_class
def is_native(cls: type) -> bool:
    """Return whether instances may have mutable state in an extension module, where attributes do not show it."""
    hash_method: object = cls.__hash__
    is_value = hash_method not in (object.__hash__, None) or get_package(cls) == "numpy"
    constructors = (vars(base).get("__new__") for base in cls.__mro__[:-1])
    return not is_value and any(isinstance(constructor, types.BuiltinFunctionType) for constructor in constructors)


def has_pickle_state(cls: type) -> bool:
    """Return whether a class defines both `__getstate__` and `__setstate__`."""
    inherited = getattr(object, "__getstate__", None)
    return hasattr(cls, "__setstate__") and getattr(cls, "__getstate__", inherited) is not inherited


@cache_by_class
def has_native_state(cls: type) -> bool:
    """Return whether an extension module itself gives the class both of these methods."""
    methods = (getattr(cls, name, None) for name in ("__getstate__", "__setstate__"))
    return is_native(cls) and has_pickle_state(cls) and types.FunctionType not in map(type, methods)


def find_instances(base: type) -> list[Any]:
    """Return all objects of the process that are instances of a class. No method of any other object runs."""
    classes = [base]
    for cls in classes:
        classes += cls.__subclasses__()
    objects = gc.get_objects()
    return list(compress(objects, map(set(map(id, classes)).__contains__, map(id, map(type, objects)))))


def has_finalizer(cls: type) -> bool:
    """Return whether instances release something when they are freed. An optimizer's finalizer is the runtime's own."""
    return getattr(cls, "__del__", None) not in (None, getattr(Optimizer, "__del__", None))


@cache_by_class
def list_slots(cls: type) -> list[str]:
    """Return the attributes that instances keep outside their `__dict__`."""
    members = (item for base in cls.__mro__ if "__slots__" in vars(base) for item in vars(base).items())
    return [name for name, member in members if isinstance(member, types.MemberDescriptorType)]


def get_table(value: object) -> dict[str, Any] | None:
    """Return the `__dict__` of an object. A lazy module or a proxy would load its target if it were asked for that."""
    if issubclass(type(value), threading.local):
        return vars(value)
    return object.__getattribute__(value, "__dict__") if type(value).__dictoffset__ else None


def read_attributes(value: object) -> dict[str, Any]:
    """Return the attributes of an object, including its slots, without running its code."""
    cls: type = type(value)
    attributes = dict(get_table(value) or {})
    for name in list_slots(cls):
        with suppress(AttributeError):  # It has not been assigned.
            attributes[name] = object.__getattribute__(value, name)
    return attributes


def read_closure(function: Any) -> dict[str, Any]:
    """Return the variables in the closure of a Python function that have been assigned."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    return {name: value for name, cell in cells for value in gc.get_referents(cell)}


def write_attributes(value: object, attributes: Mapping[str, Any]) -> None:
    """Load the result of `read_attributes`, without running the object's own code."""
    slots = list_slots(type(value))
    if hasattr(value, "__dict__"):
        table = vars(value)  # It is never empty in between, because a thread may be using the object.
        table.update({name: item for name, item in attributes.items() if name not in slots})
        for name in table.keys() - attributes.keys():
            del table[name]
    for name in attributes.keys() & slots:
        object.__setattr__(value, name, attributes[name])


@cache_by_class
def _list_cached_properties(cls: type) -> frozenset[str]:
    members = (item for base in cls.__mro__[:-1] for item in vars(base).items())
    # Many libraries have their own version of the one in `functools`.
    return frozenset(name for name, member in members if type(member).__name__ == "cached_property")


def list_caches(value: object) -> set[str]:
    """Return the attributes in which an object keeps results that it can compute again."""
    tables = (name for name, item in read_attributes(value).items() if issubclass(type(item), dict))
    caches = {name for name in tables if re.search(r"cache|memo($|_|i[sz])", str(name))}
    return caches | _list_cached_properties(type(value))
