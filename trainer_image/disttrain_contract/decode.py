"""Decode untrusted JSON into dataclasses, checking every value against the field's type annotation.

An agent runs inside the user's container, so the operator cannot trust its messages. A decoded value is safe to
compare, store and write to Kubernetes: integers fit in 64 bits, floats are finite and strings are valid UTF-8. Every
kind of malformed input raises `ValueError`.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, partial
from types import UnionType
from typing import Any, TypeVar, Union, cast, get_args, get_origin, get_type_hints

T = TypeVar("T")
Decoder = Callable[[Any], Any]

INT64 = 2**63
"""Bound on the magnitude of integers. Kubernetes stores 64 bits, while Python integers are unbounded."""


def parse_object(text: str | bytes) -> dict[str, Any]:
    """Parse a JSON object.

    Raises:
        ValueError: If the text is not valid JSON, is not an object, or is nested too deeply for the parser.
    """
    try:
        raw = json.loads(text)
    except RecursionError as error:
        raise ValueError("nested too deeply") from error
    if not isinstance(raw, dict):
        raise ValueError("not a JSON object")
    return raw


def build(kind: type[T], raw: object) -> T:
    """Build an instance of the dataclass `kind` from a parsed JSON object.

    Unknown keys are ignored, and missing keys take the field's default.

    Raises:
        ValueError: If a value has the wrong type or a field without a default is missing.
    """
    if not isinstance(raw, dict):
        raise ValueError(f"{kind.__name__}: not an object")
    values = {}
    for name, decode in _field_decoders(cast(Any, kind)).items():
        if name in raw:
            try:
                values[name] = decode(raw[name])
            except ValueError as error:
                raise ValueError(f"{kind.__name__}.{name}: {error}") from error
    try:
        return kind(**values)
    except TypeError as error:  # A field without a default is missing.
        raise ValueError(f"{kind.__name__}: {error}") from error


@cache
def _field_decoders(kind: Any) -> dict[str, Decoder]:
    hints = get_type_hints(kind)
    return {f.name: _make_decoder(hints[f.name]) for f in fields(kind)}


def _make_decoder(hint: Any) -> Decoder:
    origin = get_origin(hint)
    args = get_args(hint)
    if origin in (Union, UnionType):
        (inner,) = (a for a in args if a is not type(None))
        return _decode_optional_float if inner is float else _make_optional_decoder(_make_decoder(inner))
    if origin is tuple:
        return _make_tuple_decoder(_make_decoder(args[0]))
    if origin is not None and issubclass(origin, Mapping):
        return _decode_float_map if args[1] is float else _decode_str_map
    if isinstance(hint, type) and is_dataclass(hint):
        return partial(build, hint)
    if issubclass(hint, Enum):
        return partial(hint)
    return _SCALAR_DECODERS[hint]


def _make_optional_decoder(decode: Decoder) -> Decoder:
    return lambda raw: None if raw is None else decode(raw)


def _make_tuple_decoder(decode: Decoder) -> Decoder:
    def items(raw: Any) -> tuple[Any, ...]:
        if not isinstance(raw, list):
            raise ValueError("not a list")
        return tuple(decode(item) for item in raw)

    return items


def _decode_float_map(raw: Any) -> dict[str, float]:
    """Decode a mapping from names to numbers, dropping non-finite values because JSON cannot represent them."""
    if not isinstance(raw, dict):
        raise ValueError("not an object")
    values = {_decode_str(name): _decode_optional_float(value) for name, value in raw.items()}
    return {name: value for name, value in values.items() if value is not None}


def _decode_str_map(raw: Any) -> dict[str, str]:
    if not isinstance(raw, dict):
        raise ValueError("not an object")
    return {_decode_str(name): _decode_str(value) for name, value in raw.items()}


def _decode_optional_float(raw: Any) -> float | None:
    """Decode a float. NaN and infinity become None, because Kubernetes rejects a status that contains them."""
    return None if raw is None or not math.isfinite(_decode_number(raw)) else float(raw)


def _decode_float(raw: Any) -> float:
    if not math.isfinite(_decode_number(raw)):
        raise ValueError("not finite")
    return float(raw)


def _decode_number(raw: Any) -> float:
    if isinstance(raw, bool) or not isinstance(raw, int | float):
        raise ValueError("not a number")
    if isinstance(raw, int):
        _decode_int(raw)
    return raw


def _decode_int(raw: Any) -> int:
    if isinstance(raw, bool) or not isinstance(raw, int):
        raise ValueError("not an integer")
    if not -INT64 <= raw < INT64:
        raise ValueError("does not fit in 64 bits")
    return raw


def _decode_bool(raw: Any) -> bool:
    if not isinstance(raw, bool):
        raise ValueError("not a boolean")
    return raw


def _decode_str(raw: Any) -> str:
    if not isinstance(raw, str):
        raise ValueError("not a string")
    return raw if raw.isascii() else raw.encode("utf-8", "replace").decode()


_SCALAR_DECODERS: dict[Any, Decoder] = {int: _decode_int, float: _decode_float, bool: _decode_bool, str: _decode_str}
