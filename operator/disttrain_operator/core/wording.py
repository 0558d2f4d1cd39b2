"""Helpers for the text of conditions and events."""

from __future__ import annotations


def format_count(count: int, singular: str, plural: str | None = None) -> str:
    """Return a count with its noun, such as "1 worker" or "3 workers"."""
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"
