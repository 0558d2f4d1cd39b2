"""Reads the text that Python prints for an exception with causes, contexts and group members. Pure.

`outages` and the agent's diagnosis use this. The text is all that remains of a script's exception, and all that a
DataLoader or a process pool preserves of the causes of an exception in a worker.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from itertools import pairwise

HEADER = "Traceback (most recent call last):"
_LINK = re.compile(
    r"The above exception was the direct cause of the following exception:"
    r"|During handling of the above exception, another exception occurred:"
    r"|(\+-)?\+-{16} \d+ -{16}"
)
_KEPT_START = 1000
_KEPT_END = 300
_GROUP_HEADER = f"Exception Group {HEADER}"
_GROUP_MARGIN = re.compile(r" +(\| ?|\+ |(?=\+-))")


def is_link(line: str) -> bool:
    """Return whether a line joins two exceptions of one chain or group."""
    return _LINK.fullmatch(line.strip()) is not None


def flatten_groups(lines: Iterable[str]) -> Iterator[str]:
    """Remove the margins of exception groups, so that a group and its members read like other tracebacks."""
    is_in_group = False  # Elsewhere, a source line that starts with an operator looks like a margin.
    for line in lines:
        margin = _GROUP_MARGIN.match(line)
        is_in_group = line.endswith(_GROUP_HEADER) or (margin is not None and (is_in_group or is_link(line)))
        yield (line[margin.end() :] if margin and is_in_group else line).replace(_GROUP_HEADER, HEADER)


def list_exceptions(chain: str) -> list[str]:
    """Return the line `Type: message` of each exception in the text of a chain, starting with the root cause."""
    lines = [line for line in flatten_groups(chain.splitlines()) if line and not line.startswith(" ")]
    exceptions = []
    for previous, line in pairwise(lines):
        if is_link(line):  # A cause that was never raised has no header, and a message may have several lines.
            exceptions.append(previous)
        elif (previous.endswith(HEADER) or is_link(previous)) and line != HEADER:
            exceptions.append(line)
    return list(dict.fromkeys(exceptions))


def shorten_message(text: str) -> str:
    """Return the start and the end of a long message, so that it does not push the frames out of a traceback."""
    if len(text) <= _KEPT_START + _KEPT_END:
        return text
    return f"{text[:_KEPT_START]} ... {text[-_KEPT_END:]}"
