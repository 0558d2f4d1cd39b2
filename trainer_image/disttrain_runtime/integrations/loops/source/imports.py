"""Finds the functions that step an optimizer in the program's files that a module imports, directly or not.

A module is compiled before its imports run, so they are looked up as files near it. Only the few files that mention a
step or such a function are parsed.
"""

from __future__ import annotations

import ast
import functools
import os
import re
from collections.abc import Iterator
from pathlib import Path

from disttrain_runtime.integrations.loops.source.rewrite import STEP, list_callees

_MAX_FILES = 300
_IMPORT = re.compile(r"^[ \t]*(?:from (\.*)([\w.]*) )?import (\([^)]*|.*)", re.MULTILINE)


def find_imported_steps(path: str) -> set[str]:
    """Return the names of the functions and methods through which a module may step an optimizer."""
    files = [Path(path).absolute()]
    seen = set(files)
    for file in files:
        if len(files) < _MAX_FILES:
            new = _list_imports(file) - seen
            files += sorted(new)
            seen |= new
    names: set[str] = set()
    words = {STEP}
    while words:
        words = {name for file in files for word in words for name in _list_callers(file, word)} - names
        names |= words
    return names


@functools.cache
def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


@functools.cache
def _list_callers(file: Path, callee: str) -> list[str]:
    if callee not in _read(file) or (callee == STEP and "backward" not in _read(file)):
        return []
    return [name for name, callees in _list_functions(file) if callee in callees]


@functools.cache
def _list_functions(file: Path) -> list[tuple[str, set[str]]]:
    try:
        return list(list_callees(ast.parse(_read(file))))
    except (SyntaxError, ValueError):
        return []


@functools.cache
def _list_imports(file: Path) -> set[Path]:
    # A registry imports the modules of its package by their names.
    found = set(file.parent.glob("*.py")) if file.name == "__init__.py" else set()
    root = next((folder for folder in file.parents if not _exists(folder, "__init__.py")), file.parent)
    for dots, package, names in _IMPORT.findall(_read(file)):
        for folder in file.parents[len(dots) - 1 : len(dots)] if dots else (root, root.parent):
            for name in re.findall(r"[\w.*]+", names):
                found.update(_resolve(folder, f"{package}.{name}"))
    return found


@functools.cache
def _exists(folder: Path, name: str) -> bool:
    return os.access(folder / name, os.R_OK)


def _resolve(folder: Path, name: str) -> Iterator[Path]:
    for part in filter(None, name.split(".")):
        if _exists(folder, f"{part}.py"):
            yield folder / f"{part}.py"
        if not _exists(folder, part):
            return
        folder /= part
        if _exists(folder, "__init__.py"):
            yield folder / "__init__.py"
