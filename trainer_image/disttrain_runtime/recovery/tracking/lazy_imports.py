"""Completes the lazy imports of Python 3.15 that a script's code uses, so that the objects behind them can be tracked.

    lazy from stats import meter  # Until its first use, `meter` is a placeholder that leads nowhere.

A process that restores a state has not yet made the step that would complete such an import.
"""

from __future__ import annotations

import dis
import types
from collections.abc import Iterable, MutableMapping
from typing import Any

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_LOADS = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_failed: set[object] = set()


def resolve(variables: MutableMapping[str, Any], names: Iterable[str]) -> None:
    """Replace the lazy imports among some variables with their objects. One that fails stays as it is."""
    for name in names:
        if type(value := variables.get(name)) is _LAZY_IMPORT and value not in _failed:
            try:
                variables[name] = value.resolve()  # type: ignore[union-attr]
            except Exception:  # The script may never reach the use of an optional package, or may handle the error.
                _failed.add(value)


def resolve_globals(code: types.CodeType, variables: MutableMapping[str, Any]) -> None:
    """Do as `resolve` for the global variables that some code reads, apart from those of its inner functions."""
    if any(type(variables.get(name)) is _LAZY_IMPORT for name in code.co_names):
        resolve(variables, [each.argval for each in dis.get_instructions(code) if each.opname in _LOADS])
