"""Turns what a program has written for a terminal into plain text. This module does no I/O."""

from __future__ import annotations

import re
from typing import Any

_CONTROL = re.compile(
    r"\x1b(?:\[[0-?]*[ -/]*[@-~]|\][^\x07\x1b]*(?:\x07|\x1b\\)?|[ -/]*[0-~])|[\x00-\x07\x0b-\x1f\x7f]"
)


def clean_line(line: str) -> str:
    """Return a line as a terminal would leave it, without colors and without the earlier frames of a progress bar."""
    line = _CONTROL.sub("", line.rstrip("\r").rpartition("\r")[2])
    if "\b" not in line:
        return line
    shown: list[str] = []
    cursor = 0
    for index, part in enumerate(line.split("\b")):
        if index:
            cursor = max(0, cursor - 1)
        shown[cursor : cursor + len(part)] = part
        cursor += len(part)
    return "".join(shown)


def clean_json(value: Any) -> Any:
    """Return a JSON value in which each line of each string is cleaned, also in the keys."""
    if isinstance(value, str):
        return "\n".join(map(clean_line, value.split("\n")))
    if isinstance(value, dict):
        return {clean_json(key): clean_json(item) for key, item in value.items()}
    if isinstance(value, list):
        return [clean_json(item) for item in value]
    return value
