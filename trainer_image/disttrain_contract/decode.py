"""Decode JSON into dataclasses, following the type annotations of their fields.

An agent runs inside the user's container, so the operator cannot trust its messages. By default, a decoded value is
safe to compare, store and write to Kubernetes: integers fit in 64 bits, floats are finite and strings are valid UTF-8.
Every kind of malformed input raises `ValueError`. The ranks' own messages and saved state are trusted, so an infinite
number and a file name that is not valid UTF-8 arrive as they were written.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from enum import Enum
from functools import cache, partial
from pathlib import Path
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


def build(kind: type[T], raw: object, *, is_trusted: bool = False) -> T:
    """Build an instance of the dataclass `kind` from a parsed JSON object.

    Unknown keys are ignored, and missing keys take the field's default. With `is_trusted`, scalars and containers of
    scalars are neither checked nor changed, and may have any type, such as bytes.

    Raises:
        ValueError: If a value has the wrong type or a field without a default is missing.
    """
    if not isinstance(raw, dict):
        raise ValueError(f"{kind.__name__}: not an object")
    values = {}
    for name, decode in _field_decoders(cast(Any, kind), is_trusted).items():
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
def _field_decoders(kind: Any, is_trusted: bool) -> dict[str, Decoder]:
    hints = get_type_hints(kind)
    return {f.name: _make_decoder(hints[f.name], is_trusted) for f in fields(kind)}


def _make_decoder(hint: Any, is_trusted: bool) -> Decoder:
    if get_origin(hint) is not None:
        return _make_generic_decoder(hint, is_trusted)
    if isinstance(hint, type) and is_dataclass(hint):
        return partial(build, hint, is_trusted=is_trusted)
    if isinstance(hint, type) and issubclass(hint, Enum):
        return hint
    if not is_trusted:
        return _SCALAR_DECODERS[hint]
    return Path if hint is Path else _keep


def _make_generic_decoder(hint: Any, is_trusted: bool) -> Decoder:
    origin = get_origin(hint)
    args = [arg for arg in get_args(hint) if arg not in (type(None), ...)]
    decoders = [_make_decoder(arg, is_trusted) for arg in args]
    if origin is tuple and ... not in get_args(hint):
        return lambda raw: tuple(decode(item) for decode, item in zip(decoders, _check_list(raw), strict=True))
    if origin is tuple:
        return lambda raw: tuple(map(decoders[0], _check_list(raw)))
    if all(decode is _keep for decode in decoders):
        return _keep
    if origin in (Union, UnionType):
        (decode,) = set(decoders) - {_keep}
        return _decode_optional_float if decode is _decode_float else lambda raw: None if raw is None else decode(raw)
    if origin in (list, Sequence):
        return lambda raw: list(map(decoders[0], _check_list(raw)))
    if origin in (dict, Mapping):
        return _decode_float_map if decoders[1] is _decode_float else partial(_decode_map, *decoders)
    return _keep if is_trusted else _SCALAR_DECODERS[hint]


def _keep(raw: Any) -> Any:
    return raw


def _check_list(raw: Any) -> list[Any]:
    if not isinstance(raw, list):
        raise ValueError("not a list")
    return raw


def _decode_map(decode_key: Decoder, decode_value: Decoder, raw: Any) -> dict[Any, Any]:
    if not isinstance(raw, dict):
        raise ValueError("not an object")
    return {decode_key(key): decode_value(value) for key, value in raw.items()}


def _decode_float_map(raw: Any) -> dict[str, float]:
    """Decode a mapping from names to numbers, dropping non-finite values because JSON cannot represent them."""
    values = _decode_map(_decode_str, _decode_optional_float, raw)
    return {name: value for name, value in values.items() if value is not None}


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
