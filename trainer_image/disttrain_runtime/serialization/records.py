"""Converts dataclasses to dicts and back, for the messages between ranks and for saved state.

`Report(step=3, files=(File(path=Path("a")),))` becomes `{"step": 3, "files": [{"path": "a"}]}`, and the annotations of
the fields lead back. The input is trusted, so no value is checked or changed.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import fields, is_dataclass
from enum import Enum
from pathlib import Path
from typing import Any, TypeVar

from disttrain_contract.decode import build
from disttrain_runtime.errors import StateVersionError

RecordT = TypeVar("RecordT")


def encode_record(record: object) -> bytes:
    """Return a dataclass as a JSON object.

    A field may be a JSON value, a path, an enum, a dataclass, or a sequence or a mapping of such values, or None.
    """
    return json.dumps(record, default=_convert_to_json).encode()


def decode_record(kind: type[RecordT], data: bytes) -> RecordT:
    """Invert `encode_record` for an instance of `kind`."""
    return build(kind, json.loads(data), is_trusted=True)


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
