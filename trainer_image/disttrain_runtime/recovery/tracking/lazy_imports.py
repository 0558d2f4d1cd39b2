"""Completes the lazy imports of Python 3.15 that a script's code uses, so that the objects behind them can be tracked.

    lazy from stats import meter  # Until its first use, `meter` is a placeholder that leads nowhere.

A process that restores a state has not yet made the step that would complete such an import.
"""

from __future__ import annotations

import dis
import importlib
import sys
import types
from collections.abc import Callable, Collection, Iterable, MutableMapping
from functools import partial
from typing import Any

from disttrain_runtime.recovery.rank_state import preserve_rng

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_LOADS = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_failed: set[object] = set()


def resolve(variables: MutableMapping[str, Any], names: Iterable[str]) -> None:
    """Replace the lazy imports among some variables with their objects. One that fails stays as it is."""
    for name in names:
        value: Any = variables.get(name)
        if type(value) is _LAZY_IMPORT:
            variables[name] = _try_import(value, value.resolve)


def resolve_attributes(module: types.ModuleType, names: Collection[str]) -> None:
    """Do as `resolve` for the attributes of a module, and for its submodules after `lazy import package.module`."""
    resolve(vars(module), names)
    for name in names:
        if (submodule := f"{module.__name__}.{name}") in getattr(sys, "lazy_modules", ()) and name not in vars(module):
            _try_import(submodule, partial(importlib.import_module, submodule))


def _try_import(placeholder: object, load: Callable[[], object]) -> object:
    """The script may never reach the use of an import, so neither its errors nor its random draws may show."""
    if placeholder in _failed:
        return placeholder
    try:
        with preserve_rng():
            return load()
    except (Exception, SystemExit):
        _failed.add(placeholder)
        return placeholder


def resolve_globals(code: types.CodeType, variables: MutableMapping[str, Any]) -> None:
    """Do as `resolve` for the global variables that some code reads, apart from those of its inner functions."""
    if any(type(variables.get(name)) is _LAZY_IMPORT for name in code.co_names):
        resolve(variables, [each.argval for each in dis.get_instructions(code) if each.opname in _LOADS])
