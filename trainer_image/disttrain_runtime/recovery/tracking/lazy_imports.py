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

from disttrain_runtime.recovery.tracking import import_seeds

_LAZY_IMPORT = getattr(types, "LazyImportType", None)
_LOADS = frozenset({"LOAD_GLOBAL", "LOAD_NAME"})
_failed: set[object] = set()


def resolve(variables: MutableMapping[str, Any], names: Iterable[str]) -> None:
    """Replace the lazy imports among some variables with their objects. One that fails stays as it is."""
    for name in names:
        value: Any = variables.get(name)
        if type(value) is _LAZY_IMPORT:
            resolved = _try_import(value, _read_target(value), value.resolve)
            if import_seeds.has_effects():  # The script may first use another name from the same module.
                for other, placeholder in list(variables.items()):
                    if type(placeholder) is _LAZY_IMPORT:
                        import_seeds.add_use(variables, other, _read_target(placeholder))
            variables[name] = resolved


def _read_target(placeholder: object) -> str:
    """Return the dotted name of a lazy import, for which it has no attribute."""
    return repr(placeholder).partition("'")[2].rpartition("'")[0]


def resolve_attributes(module: types.ModuleType, names: Collection[str]) -> None:
    """Do as `resolve` for the attributes of a module, and for its submodules after `lazy import package.module`."""
    resolve(vars(module), names)
    for name in names:
        if (submodule := f"{module.__name__}.{name}") in getattr(sys, "lazy_modules", ()) and name not in vars(module):
            _try_import(submodule, submodule, partial(importlib.import_module, submodule))
            import_seeds.add_use(vars(module), name, submodule)


def _try_import(placeholder: object, target: str, load: Callable[[], object]) -> object:
    """The script may never reach the use of an import, so neither its errors nor its random draws may show before."""
    if placeholder in _failed:
        return placeholder
    try:
        with import_seeds.postpone_effect(target):
            return load()
    except (Exception, SystemExit):
        _failed.add(placeholder)
        return placeholder


def resolve_globals(code: types.CodeType, variables: MutableMapping[str, Any]) -> None:
    """Do as `resolve` for the global variables that some code reads, apart from those of its inner functions."""
    if any(type(variables.get(name)) is _LAZY_IMPORT for name in code.co_names):
        resolve(variables, [each.argval for each in dis.get_instructions(code) if each.opname in _LOADS])
