"""Reads and writes the records with which one agent tells all others that a part of the preparation is complete."""

from __future__ import annotations

from dataclasses import asdict
from pathlib import Path
from typing import Any, TypeVar

from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_runtime.system.durable import replace_file

T = TypeVar("T")


def read_record(path: Path, kind: type[T]) -> T | None:
    """Return the dataclass in a file, or None if the file is missing or damaged. Raises OSError."""
    try:
        raw = parse_versioned(path.read_bytes())
        # `decode.build` is not used, because it would change file names that are not valid UTF-8.
        return kind(**raw)
    except (FileNotFoundError, ValueError, TypeError):
        return None


def write_record(path: Path, record: Any) -> None:
    """Replace a file atomically with a dataclass. Raises OSError."""
    replace_file(path, encode_versioned(asdict(record), indent=1))
