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
"""The latest format of any record.

If the last release would misread a record, increase this, write that record in the new format, and convert the earlier
ones in its reader. All other records keep their format, because a pod of that release may still share the storage. It
would take a fence that it cannot read for an unclaimed one.
"""
_KEY = "format"


class LaterFormatError(ValueError):
    """A later release has written the record."""


def encode_versioned(fields: Mapping[str, Any], indent: int | None = None, *, version: int = 1) -> bytes:
    """Return the fields of a record as JSON, given the format in which that kind of record has last changed."""
    return json.dumps({_KEY: version, **fields}, indent=indent).encode()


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
