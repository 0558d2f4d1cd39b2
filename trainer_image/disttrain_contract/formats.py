"""The version of the JSON records in a job's storage, such as `run.json`, `call.json` and `privacy.json`.

Each record has the key "format". Releases up to 0.6.0 wrote none, which counts as format 0. A reader must open every
earlier format, and never takes a later one for its own. Manifests, snapshots and the state in them have their own
versions, and the lines of the logs have the format of the `run.json` beside them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

from disttrain_contract.decode import parse_object

RECORD_FORMAT = 2
"""Increase it when the last release would misread a record, and convert the earlier formats in that record's reader."""
_KEY = "format"


class LaterFormatError(ValueError):
    """A later release has written the record."""


def encode_versioned(fields: Mapping[str, Any], indent: int | None = None) -> bytes:
    """Return the fields of a record as JSON, with the current format."""
    return json.dumps({_KEY: RECORD_FORMAT, **fields}, indent=indent).encode()


def parse_versioned(data: str | bytes) -> dict[str, Any]:
    """Return the fields of a record of this or an earlier format.

    Raises:
        LaterFormatError: The record has a later format.
        ValueError: The record is damaged.
    """
    fields = parse_object(data)
    found = fields.pop(_KEY, 0)
    if type(found) is not int:
        raise ValueError("its format is not a number")
    if found > RECORD_FORMAT:
        raise LaterFormatError(
            f"a later release of disttrain wrote it in format {found}, and this one reads up to {RECORD_FORMAT}"
        )
    return fields
