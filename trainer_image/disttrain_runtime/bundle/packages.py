"""Makes the bundle's copies of the runtime's dependencies importable without putting them on `sys.path`.

In a rank, the image's own version of a package always wins, and the user's code cannot import the bundled one. A
library that probes for an optional package, and pip, therefore see the image as it is. Outside a bundle, for example in
a checkout, these functions do nothing.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import ModuleSpec, PathFinder

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.dirname(__file__))))  # Importing pathlib takes 5 ms.
"""The bundle's directory, if this module is part of one."""
IS_BUNDLED = os.path.exists(os.path.join(ROOT, "bin", "check_python.py"))


class _BundleFinder:
    """A meta path finder that resolves top-level imports made by the bundle's own code."""

    def __init__(self, name: str | None = None) -> None:
        self._name = name

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if path is not None or self._name not in (None, name):
            return None
        frame = sys._getframe(1)
        is_dynamic = False
        while frame.f_back is not None and "importlib" in (module := frame.f_globals.get("__name__", "")):
            frame = frame.f_back
            is_dynamic = is_dynamic or module in ("importlib", "importlib.util")
        # When the runtime imports a module by name, it does so for the user's program, as in the fork server.
        is_ours = frame.f_code.co_filename.startswith(os.path.join(ROOT, "packages" if is_dynamic else "", ""))
        return PathFinder.find_spec(name, [os.path.join(ROOT, "packages")]) if is_ours else None


def add_fallback_packages() -> None:
    """Let the runtime import the bundled copy of each package that the image lacks."""
    if IS_BUNDLED:
        sys.meta_path.append(_BundleFinder())


def prefer_bundled_package(name: str) -> None:
    """Use the bundled copy of a package even if the image has one. Call it only in processes without user code."""
    if IS_BUNDLED:
        sys.meta_path.insert(0, _BundleFinder(name))


def prefer_bundled_remote() -> None:
    """Use the bundled obstore even if the image has one. Call it only in processes without user code."""
    _prefer_directory("remote")


def prefer_bundled_git() -> None:
    """Use the bundled Dulwich and its dependencies. Only the process that fetches a repository calls this."""
    _prefer_directory("git")


def prefer_bundled_hub() -> None:
    """Use the bundled huggingface_hub and its dependencies. Only the process that fetches an input calls this."""
    _prefer_directory("hub")


def _prefer_directory(name: str) -> None:
    if IS_BUNDLED and (directory := os.path.join(ROOT, name)) not in sys.path:
        sys.path.insert(0, directory)
