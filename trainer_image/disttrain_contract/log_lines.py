"""How a line in a pod's log names the rank that has written it. The agent adds the rank, and the clients split it off.

A line starts with `[rank N] `. Log collectors parse a line that is a JSON object, so that gets a first field instead.
"""

from __future__ import annotations

import re

RANK_FIELD = "disttrain_rank"
_JSON_OBJECT = re.compile(rb'\{\s*"')
_PREFIX = re.compile(r"\[rank (\d{1,9})\] ?")
_FIELD = re.compile(rf'\{{"{RANK_FIELD}": (\d{{1,9}}), ')


def add_rank(line: bytes, rank: int) -> bytes:
    """Return the line with its rank. Only the ends of the line are examined, because a rank may print a great many."""
    if _JSON_OBJECT.match(line) and line.rstrip().endswith(b"}"):
        return f'{{"{RANK_FIELD}": {rank}, '.encode() + line[1:]
    return b"[rank %d] " % rank + line


def split_rank(text: str) -> tuple[int | None, str]:
    """Return the rank of a line, or None if it names none, and the line as its rank has written it."""
    if match := _PREFIX.match(text):
        return int(match[1]), text[match.end() :]
    if match := _FIELD.match(text):
        return int(match[1]), "{" + text[match.end() :]
    return None, text
