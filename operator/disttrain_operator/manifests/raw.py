"""Typed getters for untyped API objects.

An older or newer API version may have stored a value of another type. The getters treat such a value as absent.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from disttrain_operator.manifests.errors import SpecError


def obj(raw: Mapping[str, Any], key: str) -> Mapping[str, Any]:
    """Return a nested object, or an empty one."""
    value = raw.get(key)
    return value if isinstance(value, Mapping) else {}


def objects(raw: Mapping[str, Any], key: str) -> Iterator[Mapping[str, Any]]:
    """Return the objects in a list, skipping other values."""
    return (o for o in items(raw, key) if isinstance(o, Mapping))


def items(raw: Mapping[str, Any], key: str) -> list[Any]:
    """Return a list, or an empty one."""
    value = raw.get(key)
    return value if isinstance(value, list) else []


def text(raw: Mapping[str, Any], key: str) -> str | None:
    """Return a non-empty string, or None."""
    value = raw.get(key)
    return value if isinstance(value, str) and value else None


def strings(raw: Mapping[str, Any], key: str) -> dict[str, str]:
    """Return a map of strings, such as labels."""
    return {str(k): str(v) for k, v in obj(raw, key).items()}


def integer(raw: Mapping[str, Any], key: str) -> int | None:
    """Return an integer that is not a boolean, or None."""
    value = raw.get(key)
    return value if isinstance(value, int) and not isinstance(value, bool) else None


def number(raw: Mapping[str, Any], key: str) -> float | None:
    """Return an integer or float that is not a boolean, or None."""
    value = raw.get(key)
    return value if isinstance(value, int | float) and not isinstance(value, bool) else None


def required(raw: Mapping[str, Any], key: str, path: str) -> str:
    """Return a non-empty string, or raise `SpecError` for the field `path.key`."""
    value = text(raw, key)
    if value is None:
        raise SpecError(f"{path}.{key}", "is missing")
    return value


def is_deeper_than(value: object, depth: int) -> bool:
    """Return whether JSON is nested more than `depth` levels deep, without recursing further than that."""
    children = value.values() if isinstance(value, Mapping) else value if isinstance(value, list) else ()
    return depth < 0 or any(is_deeper_than(child, depth - 1) for child in children)
