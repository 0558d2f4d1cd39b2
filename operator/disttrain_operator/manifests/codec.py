"""Derives the conversion of a dataclass to and from JSON from its fields, for `status`.

A field has its name in camelCase, and is omitted while it has its default. A malformed value counts as absent, and an
object that lacks a required field is itself malformed. Neither direction raises an error.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import MISSING, dataclass, fields
from datetime import datetime
from enum import StrEnum
from types import UnionType
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints

from disttrain_operator.manifests.meta import parse_time, rfc3339

MAX_TEXT = 32768
"""The CRD's limit on strings."""
MAX_SAFE_INTEGER = 2**53
"""JSON parsers disagree about integers from this value on, so they are not written."""
DIGITS = 6
"""The significant digits of measurements. `kubectl get` prints them as stored."""

Convert = Callable[[Any], Any]


class Codec(NamedTuple):
    """The conversions of one type from and to JSON. Both return None for a value that they cannot convert."""

    read: Convert
    write: Convert


@dataclass(frozen=True, slots=True)
class Field:
    """How a field departs from the encoding that its name and type imply."""

    key: str = ""
    parent: str = ""
    """The key of the nested object that holds the field."""
    always: bool = False
    """Whether the default is written too."""
    fallback: object = None
    """The value that is read if a field without a default is absent."""
    read: Convert | None = None
    write: Convert | None = None


Layouts = Mapping[type, Mapping[str, Field | None]]
"""The exceptional fields of each dataclass, by name. A field that maps to None is not converted."""


def round_measurement(value: object) -> float | None:
    """Round a number to `DIGITS` significant digits. Return None for NaN, infinity and other types."""
    if not isinstance(value, int | float) or isinstance(value, bool) or not math.isfinite(value):
        return None
    return float(f"{value:.{DIGITS}g}")


def _write_integer(value: object) -> int | None:
    return value if type(value) is int and abs(value) < MAX_SAFE_INTEGER else None


_BASIC_CODECS: dict[Any, Codec] = {
    bool: Codec(lambda v: v if type(v) is bool else None, bool),
    int: Codec(lambda v: v if type(v) is int else None, lambda v: _write_integer(v) or 0),
    int | None: Codec(lambda v: v if type(v) is int else None, _write_integer),
    float: Codec(lambda v: v if type(v) in (int, float) else None, round_measurement),
    str: Codec(lambda v: v if isinstance(v, str) and v else None, lambda v: str(v)[:MAX_TEXT]),
    tuple[str, ...]: Codec(lambda v: tuple(s for s in v if isinstance(s, str)) if isinstance(v, list) else None, list),
    datetime: Codec(parse_time, lambda v: rfc3339(v, fraction=True)),
}


def derive_codec(hint: Any, layouts: Layouts) -> Codec:
    """Return the codec of a scalar, a `StrEnum`, a dataclass, `T | None` or `tuple[T, ...]`."""
    if hint in _BASIC_CODECS:
        return _BASIC_CODECS[hint]
    if isinstance(hint, UnionType):
        return derive_codec(get_args(hint)[0], layouts)
    if get_origin(hint) is tuple:
        read, write = derive_codec(get_args(hint)[0], layouts)
        return Codec(
            lambda v: tuple(item for item in map(read, v) if item is not None) if isinstance(v, list) else None,
            lambda v: [item for item in map(write, v) if item is not None],
        )
    if issubclass(hint, StrEnum):
        members = {member.value: member for member in hint}
        return Codec(lambda v: members.get(v) if isinstance(v, str) else None, str)
    codec = _DataclassCodec(hint, layouts)
    return Codec(codec.read, codec.write)


class _DataclassCodec:
    """Inspects the fields once, because every reconcile converts a status several times."""

    def __init__(self, kind: Any, layouts: Layouts) -> None:
        self._kind = kind
        self._fields: list[tuple[str, str, Any, Field, Convert, Convert]] = []
        hints = get_type_hints(kind)
        for field in fields(kind):
            if (options := layouts.get(kind, {}).get(field.name, Field())) is None:
                continue
            first, *others = field.name.split("_")
            key = options.key or first + "".join(map(str.title, others))
            default = field.default if field.default_factory is MISSING else field.default_factory()
            read = options.read or derive_codec(hints[field.name], layouts).read
            write = options.write or derive_codec(hints[field.name], layouts).write
            self._fields.append((field.name, key, default, options, read, write))

    def read(self, wire: object) -> Any:
        if not isinstance(wire, dict):
            return None
        values = {}
        for name, key, default, options, read, _ in self._fields:
            source = wire.get(options.parent) if options.parent else wire
            if isinstance(source, dict) and key in source and (value := read(source[key])) is not None:
                values[name] = value
            elif default is MISSING:
                if options.fallback is None:
                    return None
                values[name] = options.fallback
        return self._kind(**values)

    def write(self, instance: object) -> dict[str, Any] | None:
        wire: dict[str, Any] = {}
        for name, key, default, options, _, write in self._fields:
            value = getattr(instance, name)
            if value is None or (value == default and not options.always):
                continue
            if (value := write(value)) is not None or options.always:
                target = wire.setdefault(options.parent, {}) if options.parent else wire
                target[key] = default if value is None else value
            elif default is MISSING:
                return None
        return wire or None
