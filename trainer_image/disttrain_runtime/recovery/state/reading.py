"""Reads any object as named attributes and a *body*, which is all that it has besides, and computes digests from them.

This knows Python and tensors, but no library. The body of an extension module's object is its buffer, or else the
result of `__reduce_ex__`. That result is only hashed, and nothing that it names is called.
"""

from __future__ import annotations

import contextvars
import copyreg
import enum
import functools
import gc
import marshal
import sys
import threading
import types
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from pathlib import PurePath
from typing import Any

import xxhash
from torch import Tensor, nn

from disttrain_runtime.recovery.state.exempt import SUMMARIES, find_exemption_of_name, is_exempt
from disttrain_runtime.recovery.tracking import classes
from disttrain_runtime.recovery.tracking.classes import get_package, get_table
from disttrain_runtime.recovery.tracking.kinds import CONTAINERS, list_items, read_children
from disttrain_runtime.serialization.digests import digest_tensor
from disttrain_runtime.torch_compat.tensors import get_version

BODY = ""
"""The name of an object's body among its attributes."""
REDUCTION = "__reduce__()"
"""The same for a Python object, whose body is a part that only its reduction shows."""
SCALARS = frozenset({bool, int, float, complex, str, bytes, type(None)})
MAX_ITEMS = 256
"""The items of a longer container are read in bulk if they are plain data, and otherwise only the first ones are."""
_MAX_BYTES = 256 * 1024 * 1024
_MAX_READ_ONLY_BYTES = 1024 * 1024
"""A larger buffer that cannot be written to is data, and may be a file."""
_MAX_OBJECTS = 20_000
_MAX_DEPTH = 32
_CONSTANTS = (type, types.ModuleType, types.CodeType, types.FrameType, enum.Enum, range, PurePath)
_IMMUTABLE_TYPE, _HEAP_TYPE, _HAS_REFERENTS = 1 << 8, 1 << 9, 1 << 14
"""CPython's flags of a class, the last of which is `Py_TPFLAGS_HAVE_GC`."""


class UnreadableError(Exception):
    """An object has a body that Python cannot see."""


def is_constant(value: object) -> bool:
    """Return whether an object is known by its value or its name, so that it need not be entered."""
    return type(value) in SCALARS or issubclass(type(value), _CONSTANTS)


def may_differ(value: Any) -> bool:
    """Return whether the table of exemptions has an object's class or, for a function, its module."""
    if type(value) is types.FunctionType:
        return find_exemption_of_name(str(value.__globals__.get("__name__"))) is not None
    return is_exempt(type(value))


@functools.cache
def find_native_base(cls: Any) -> type | None:
    """Return the base from an extension module in whose memory the instances of a class have a body."""
    for base in cls.__mro__[:-1]:
        is_compiled = base.__flags__ & (_HEAP_TYPE | _IMMUTABLE_TYPE) != _HEAP_TYPE
        is_compiled |= isinstance(vars(base).get("__new__"), types.BuiltinFunctionType)
        if is_compiled and base.__basicsize__ > object.__basicsize__:
            return None if base in (types.SimpleNamespace, types.CellType, types.FunctionType) else base
    return None


def find_summary(cls: type) -> str:
    """Return the method whose result stands for the body of an instance, or an empty string."""
    base = find_native_base(cls) or object
    return SUMMARIES.get(f"{base.__module__}.{base.__name__}", "hexdigest" * hasattr(base, "hexdigest"))


def read_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object. A function also has the cells of its closure and its defaults."""
    if type(value) is types.CellType:
        return dict(zip(["cell_contents"], gc.get_referents(value), strict=False))
    attributes = classes.read_attributes(value)
    if type(value) is types.FunctionType:
        attributes |= zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
        attributes |= {name: getattr(value, name) for name in ("__code__", "__defaults__", "__kwdefaults__")}
        attributes.pop("__classdict__", None)
    return attributes


def list_children(value: Any) -> list[tuple[str, Any]]:
    """Return the objects in the body of an object, each with the end of its path. No key is part of a path."""
    cls: Any = type(value)
    if issubclass(cls, set | frozenset | Tensor) or not find_native_base(cls):
        return []
    items = read_children(value, MAX_ITEMS).values() if issubclass(type(value), CONTAINERS) else _list_referents(value)
    return [(f"[#{index}]", item) for index, item in enumerate(islice(items, MAX_ITEMS))]


def _list_referents(value: object) -> list[Any]:
    if issubclass(type(value), threading.local):  # The other threads have attributes of their own.
        return []
    table = get_table(value) or {}
    own = {id(get_table(value)), *map(id, table.values())}
    holders = [value]
    if sys.version_info < (3, 11) and type(value) is types.GeneratorType and (frame := value.gi_frame):
        holders.append(frame)  # It has the variables, which later versions keep in the generator itself.
        own |= {id(frame.f_globals), id(frame.f_builtins)}
    return [each for each in gc.get_referents(*holders) if id(each) not in own or each is None]


def read_body(value: Any) -> Any:
    """Return plain values and further objects that are equal for two objects if their bodies are.

    Raises:
        UnreadableError: The object is from an extension module that offers no way to read it.
    """
    cls: type = type(value)
    if (base := find_native_base(cls)) is None:
        return None
    if issubclass(cls, CONTAINERS):
        return _read_items(value)
    if method := find_summary(cls):
        return getattr(value, method)()
    if cls is contextvars.ContextVar:
        return [value.get(None)]
    with suppress(TypeError, ValueError, BufferError), memoryview(value) as view:
        if view.format.endswith("c"):  # Characters may be a secret.
            return str(_hash_buffer(view))
        return _read_items(value.ravel().tolist()) if view.format == "O" else _hash_buffer(view)
    with suppress(Exception):  # An object may refuse in any way.
        if cls is not types.MethodType and cls is not types.BuiltinFunctionType:  # They would be looked up by name.
            return reduce_object(value)
    is_standard = get_package(base) in sys.stdlib_module_names and base.__flags__ & _HAS_REFERENTS
    hash_method: object = base.__hash__
    if is_standard or get_package(base) == "torch" or hash_method not in (object.__hash__, None):
        frame = value.gi_frame if cls is types.GeneratorType else None
        name = value.__name__ if cls is types.BuiltinFunctionType else None
        return [name, frame and frame.f_lasti, *_list_referents(value)]
    raise UnreadableError(cls.__name__)


def reduce_object(value: Any) -> list[Any]:
    """Return what pickle would store of an object, apart from its attributes."""
    reduce = copyreg.dispatch_table.get(type(value))
    reduced = reduce(value) if reduce else value.__reduce_ex__(2)  # With an older protocol, pybind11 aborts.
    names = (get_table(value) or {}).keys()
    parts = [reduced] if isinstance(reduced, str) else reduced[1:3]
    return [part for part in parts if part is not None and not (type(part) is dict and part.keys() == names)]


def _read_items(container: Any) -> Any:
    items = list_items(container)
    first = list(islice(items, MAX_ITEMS))
    digest, size = xxhash.xxh3_64(), 0
    with suppress(ValueError):  # The items are not plain data.
        while size < _MAX_BYTES and (block := list(islice(items, MAX_ITEMS))):
            digest.update(data := marshal.dumps(block, 2))  # That version ignores which items are shared.
            size += len(data)
    return first, len(container) if len(first) == MAX_ITEMS else 0, digest.digest() if size else None


def _hash_buffer(view: memoryview) -> int:
    if not view.nbytes or (view.readonly and view.nbytes > _MAX_READ_ONLY_BYTES):
        return view.nbytes
    if view.c_contiguous:
        return xxhash.xxh3_64_intdigest(view)
    return xxhash.xxh3_64_intdigest(view[:: view.nbytes // _MAX_BYTES + 1].tobytes())  # A copy needs memory.


class Digester:
    """Computes one digest, in which an object of the set-up counts by its path, and any other by its contents.

    Args:
        paths: The paths of the objects of the set-up, by their IDs.
        is_portable: Whether another process must get the same digest. Otherwise a tensor is not read, because it counts
            its own changes.
        omits_text: Whether to leave out the contents of strings, which may be secrets.
    """

    def __init__(self, paths: Mapping[int, str], *, is_portable: bool = False, omits_text: bool = False) -> None:
        self._paths = paths
        self._is_portable = is_portable
        self._known: dict[int, tuple[str, object]] = {}
        self._omits_text = omits_text

    def digest(self, value: Any, depth: int = 0) -> str:
        """Return the digest of a value."""
        cls = type(value)
        if cls in SCALARS:
            if self._omits_text and cls in (str, bytes):
                return cls.__name__
            return xxhash.xxh3_64_hexdigest(marshal.dumps(value if value == value else "nan", 2))
        if issubclass(cls, PurePath | range):
            return self.digest(str(value))
        if is_constant(value):
            names = (getattr(value, name, None) for name in ("__qualname__", "co_name", "name", "__name__"))
            return str(next(filter(None, names), cls.__name__))
        if may_differ(value):
            return ""
        if id(value) in self._paths:
            return self._paths[id(value)]
        if id(value) not in self._known:
            self._known[id(value)] = cls.__name__, value  # The reference keeps the ID from being used again.
            if depth < _MAX_DEPTH and len(self._known) < _MAX_OBJECTS:
                parts = [f"{name}={self.digest(each, depth + 1)}" for name, each in read_attributes(value).items()]
                with suppress(UnreadableError):
                    parts.append(self.digest_body(value, depth + 1))
                self._known[id(value)] = _hash_texts([cls.__name__, *sorted(parts)]), value
        return self._known[id(value)][0]

    def digest_body(self, value: Any, depth: int = 0) -> str:
        """Return the digest of an object's body. Raises `UnreadableError`."""
        if issubclass(type(value), Tensor):
            if self._is_portable:
                return digest_tensor(value)
            return f"{id(value)} {value.is_inference() or get_version(value)}"
        body = read_body(value)
        if not issubclass(type(value), CONTAINERS):
            return self.digest(body, depth)
        is_dict = issubclass(type(value), dict)
        digests = [self.digest(item, depth) for item in body[0] if not may_differ(item[1] if is_dict else item)]
        if type(value) in (dict, set, frozenset):  # Their order may follow from the hashes of strings.
            digests.sort()
        return _hash_texts([*digests, *map(self.digest, body[1:])])


def _hash_texts(texts: list[str]) -> str:
    return xxhash.xxh3_64_hexdigest(" ".join(texts).encode(errors="replace"))


def has_own_reduction(value: object) -> bool:
    """Return whether a library's Python code gives pickle the state of an object, as it does for an image."""
    methods = (getattr(type(value), name, None) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    return not issubclass(type(value), nn.Module) and any(type(each) is types.FunctionType for each in methods)


def read_with_reduction(value: Any) -> dict[str, Any]:
    """Do the same as `read_attributes` for an object whose reduction shows a part that cannot be read by itself."""
    return {REDUCTION: reduce_object(value)} | read_attributes(value)
