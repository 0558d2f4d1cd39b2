"""Shortens the lists and strings of a status to the limits of the CRD, just before the reconciler writes it.

The API server rejects a whole status for one value that is too long, and the job could then neither restart nor finish.
The planner bounds the lists that grow. This module also covers values that depend on a job's size or on its reports.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache
from typing import Any

from disttrain_api.crd import structural
from disttrain_api.status import DistTrainJobStatus


def shorten_status(wire: dict[str, Any]) -> dict[str, Any]:
    """Shorten the JSON of a status in place, and return it."""
    _build_limits().apply(wire)
    return wire


@cache
def _build_limits() -> _SchemaLimits:
    return _SchemaLimits(structural(DistTrainJobStatus))


class _SchemaLimits:
    """The `maxItems` and `maxLength` of a structural schema and of its children."""

    def __init__(self, schema: Mapping[str, Any]) -> None:
        self._limit: int | None = schema.get("maxItems", schema.get("maxLength"))
        items = _SchemaLimits(schema["items"]) if "items" in schema else None
        self._items = items if items is not None and items._has_limits else None
        children = ((name, _SchemaLimits(child)) for name, child in schema.get("properties", {}).items())
        self._properties = {name: child for name, child in children if child._has_limits}

    @property
    def _has_limits(self) -> bool:
        return self._limit is not None or self._items is not None or bool(self._properties)

    def apply(self, value: Any) -> Any:
        """Return the start of a string, the newest entries of a list, or an object that is shortened in place."""
        if isinstance(value, str):
            return value[: self._limit]
        if isinstance(value, list):
            newest = value if self._limit is None else value[-self._limit :]
            return newest if self._items is None else [self._items.apply(item) for item in newest]
        if isinstance(value, dict):
            for name in value.keys() & self._properties.keys():
                value[name] = self._properties[name].apply(value[name])
        return value
