"""Compiles the bundle's modules on another core while the fork server imports torch.

The bundle has bytecode only for the Python version of the operator's image. With any other, each new pod must compile
the modules that it imports, and the whole group waits for that. A job needs only a part of the bundle, so the import
statements are followed. Whatever this misses is compiled by the process that imports it.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path

from disttrain_runtime.bundle import packages

_IMPORT = re.compile(r"^( *)(?:import ([\w.]+)|from (\w[\w.]*) import (\([^)]*\)|.*))", re.MULTILINE)


def compile_in_background(modules: Iterable[str]) -> None:
    """Compile the imports of these modules, in an orphan that the agent reaps. The caller must have only one thread."""
    if not packages.IS_BUNDLED:
        return
    with suppress(OSError):  # The imports work without it.
        if child := os.fork():
            os.waitpid(child, 0)
            return
        try:
            if not os.fork():
                sys.dont_write_bytecode = False
                compile_imports(Path(packages.ROOT), modules)
        finally:
            os._exit(0)


def compile_imports(bundle: Path, modules: Iterable[str]) -> None:
    """Write the missing bytecode of the modules and of all that they import from the bundle, without running any."""
    # The last import comes first, so that a process that imports them meanwhile does not compile the same files.
    pending = list(modules)
    seen = set(sys.modules)
    while pending:
        if (name := pending.pop()) in seen:
            continue
        seen.add(name)
        pending += name.rpartition(".")[:1] if "." in name else []
        for file in _find_sources(bundle, name):
            with suppress(SyntaxError):  # A package may have files for other versions of Python.
                SourceFileLoader(name, str(file)).get_code(name)
            pending += _list_imports(file.read_text("utf-8"), is_ours=file.is_relative_to(bundle / "lib"))


def _find_sources(bundle: Path, name: str) -> list[Path]:
    """Return the file of one of our modules, or all files of a bundled package that the image lacks."""
    path = bundle.joinpath("lib", *name.split("."))
    files = [file for file in (path / "__init__.py", path.with_suffix(".py")) if file.is_file()]
    if files or "." in name or PathFinder.find_spec(name) is not None:
        return files
    return [*bundle.glob(f"packages/{name}.py"), *bundle.glob(f"packages/{name}/**/*.py")]


def _list_imports(source: str, *, is_ours: bool) -> Iterator[str]:
    """Yield the names that may be imported modules. Our own indented imports are deliberately late, so they are not."""
    for indentation, module, parent, names in _IMPORT.findall(source):
        if not (indentation and is_ours):
            yield module or parent
            yield from (f"{parent}.{name}" for name in re.findall(r"\w+", names))
