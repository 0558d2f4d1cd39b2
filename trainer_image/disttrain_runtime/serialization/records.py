"""Converts dataclasses to dicts and back, for the messages between ranks and for saved state.

`Report(step=3, files=(File(path=Path("a")),))` becomes `{"step": 3, "files": [{"path": "a"}]}`, and the annotations of
the fields lead back. Unlike `disttrain_contract.decode`, which reads untrusted input, this module checks and changes no
value. An infinite number and a file name that is not valid UTF-8 therefore arrive as they were sent.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, partial
from pathlib import Path
from types import UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

from disttrain_runtime.errors import StateVersionError

RecordT = TypeVar("RecordT")
_Converter = Callable[[Any], Any]


def encode_record(record: object) -> bytes:
    """Return a dataclass as a JSON object.

    A field may be a JSON value, a path, an enum, a dataclass, or a sequence or a mapping of such values, or None.
    """
    return json.dumps(record, default=_convert_to_json).encode()


def decode_record(kind: type[RecordT], data: bytes) -> RecordT:
    """Invert `encode_record` for an instance of `kind`."""
    return _build(kind, json.loads(data))


def check_version(name: str, saved: object, version: int) -> None:
    """Refuse saved state unless it is a mapping whose key "version" has the expected value.

    Args:
        name: A noun phrase for the message, such as "the position of the data loader".
        saved: The state as it was read.
        version: The only version that this runtime reads.

    Raises:
        StateVersionError: The state has another version or none.
    """
    found = saved.get("version") if isinstance(saved, Mapping) else None
    if found != version:
        raise StateVersionError(name, found, version)


def _convert_to_json(value: Any) -> Any:
    if is_dataclass(value):
        return {item.name: getattr(value, item.name) for item in fields(value)}
    if isinstance(value, Path):
        return str(value)
    if isinstance(value, Enum):
        return value.value
    raise TypeError(f"a record cannot hold a {type(value).__name__}")


def _build(kind: type[RecordT], values: dict[str, Any]) -> RecordT:
    for name, convert in _list_converters(cast(Any, kind)):
        values[name] = convert(values[name])
    return kind(**values)


@cache
def _list_converters(kind: Any) -> list[tuple[str, _Converter]]:
    hints = get_type_hints(kind)
    converters = ((item.name, _make_converter(hints[item.name])) for item in fields(kind))
    return [(name, convert) for name, convert in converters if convert is not _keep]


def _keep(value: Any) -> Any:
    return value


def _make_converter(hint: Any) -> _Converter:
    origin, args = get_origin(hint), get_args(hint)
    if origin in (Union, UnionType):
        (convert,) = {_make_converter(arg) for arg in args} - {_keep} or {_keep}
        return _keep if convert is _keep else lambda value: None if value is None else convert(value)
    if origin is tuple and args[-1] is not ...:
        converters = list(map(_make_converter, args))
        return lambda values: tuple(convert(value) for convert, value in zip(converters, values, strict=True))
    if origin in (tuple, list, Sequence):
        convert, container = _make_converter(args[0]), tuple if origin is tuple else list
        return lambda values: container(map(convert, values))
    if origin in (dict, Mapping):
        convert = _make_converter(args[1])
        return _keep if convert is _keep else lambda values: {key: convert(value) for key, value in values.items()}
    if not isinstance(hint, type) or origin is not None:
        return _keep
    if is_dataclass(hint):
        return partial(_build, hint)
    return hint if issubclass(hint, Path | Enum) else _keep
