"""Calls functions right after a module has been imported, without importing it.

A finder at the front of `sys.meta_path` lets the other finders locate a watched module, and wraps only the step that
executes it. The module keeps its real loader, so `inspect` and `importlib.resources` work as usual.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from disttrain_runtime.rank.features import guard
from disttrain_runtime.system.patching import Feature

Callback = Callable[[ModuleType], object]

_callbacks: dict[str, list[Callback]] = {}


def when_imported(module_name: str, callback: Callback) -> None:
    """Call `callback(module)` once, after the module has been executed, or at once if it is already imported.

    The module's parent packages may still be loading at that time. An error in the callback is logged and reported, and
    does not reach the program.
    """
    if (module := sys.modules.get(module_name)) is not None:
        spec: Any = getattr(module, "__spec__", None)
        is_executing = type(spec) in (ModuleSpec, _NotifyingSpec) and getattr(spec, "_initializing", False)
        if not is_executing or spec.name != module_name:
            _run_callback(module_name, callback, module)
            return
        spec.__class__ = _NotifyingSpec
    _callbacks.setdefault(module_name, []).append(callback)
    if _FINDER not in sys.meta_path:
        sys.meta_path.insert(0, _FINDER)


def _run_callback(module_name: str, callback: Callback, module: ModuleType) -> None:
    with guard(Feature.IMPORT_HOOKS, f"to {module_name}"):
        callback(module)


class _NotifyingSpec(ModuleSpec):
    """The spec of a module that was already executing, as a library is while it imports torch.

    It is too late to wrap its loader, but the import system clears a flag of the spec when the module is complete.
    """

    def __setattr__(self, name: str, value: Any) -> None:  # type: ignore[explicit-override]
        super().__setattr__(name, value)
        if name == "_initializing" and not value:
            self.__class__ = ModuleSpec  # type: ignore[assignment]
            if (module := sys.modules.get(self.name)) is not None:  # Otherwise the import has failed.
                for callback in _callbacks.pop(self.name, ()):
                    _run_callback(self.name, callback, module)


class _NotifyingLoader:
    """Stands in for a module's loader until the module is executed."""

    def __init__(self, spec: ModuleSpec) -> None:
        self._spec = spec
        self._loader: Any = spec.loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def exec_module(self, module: ModuleType) -> None:
        name = self._spec.name
        self._spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        for callback in _callbacks.pop(name, ()):
            _run_callback(name, callback, sys.modules.get(name, module))  # A lazy module replaces itself.


class _WatchingFinder:
    """Finds watched modules through the other finders."""

    def __init__(self) -> None:
        self._searching: set[str] = set()

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _callbacks or name in self._searching:  # Another tool's finder may delegate in the same way.
            return None
        self._searching.add(name)
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next((spec for spec in specs if spec is not None), None)
        finally:
            self._searching.discard(name)
        if spec is not None and hasattr(spec.loader, "exec_module"):
            spec.loader = _NotifyingLoader(spec)  # type: ignore[assignment]
        return spec


_FINDER = _WatchingFinder()
