"""Escape control characters in untrusted text before it is printed to a terminal.

A traceback or a pod's message can contain escape sequences that move the cursor, overwrite output or set the window
title. Like `kubectl describe`, this module shows them in caret or hexadecimal notation.
"""

from __future__ import annotations

from typing import Any

_ESCAPES = {code: f"^{chr(code + 64)}" for code in range(32) if chr(code) not in "\n\t"}
_ESCAPES |= {127: "^?"} | {code: f"\\x{code:02x}" for code in range(128, 160)}


def escape_control_chars(text: str) -> str:
    """Escape all control characters except newlines and tabs."""
    return text.translate(_ESCAPES)


def escape_strings(value: Any) -> Any:
    """Escape every string in a JSON value, including the keys."""
    if isinstance(value, str):
        return escape_control_chars(value)
    if isinstance(value, dict):
        return {escape_control_chars(key): escape_strings(inner) for key, inner in value.items()}
    if isinstance(value, list):
        return [escape_strings(inner) for inner in value]
    return value
