"""Helpers for the text of conditions and events."""

from __future__ import annotations


def format_count(count: int, singular: str, plural: str | None = None) -> str:
    """Return a count with its noun, such as "1 worker" or "3 workers"."""
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"


def keep_last_lines(text: str, limit: int) -> str:
    """Return the last whole lines that fit in `limit` characters.

    If those lines use no more than half of the limit, the end of the long line before them is included as well.
    """
    if len(text) <= limit:
        return text
    lines = text[-limit - 1 :].partition("\n")[2]
    return lines if len(lines) > limit // 2 else text[-limit:]
