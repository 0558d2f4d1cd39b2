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

from disttrain_runtime.instrumentation.loops.rewrite import find_stepping_functions

_MAX_FILES = 300
_IMPORT = re.compile(r"^[ \t]*(?:from (\.*)([\w.]*) )?import (\([^)]*|.*)", re.MULTILINE)


def find_imported_steps(path: str) -> set[str]:
    """Return the names of the functions and methods through which a module may step an optimizer."""
    files = [Path(path).absolute()]
    seen = set(files)
    for file in files:
        files += [each for each in _list_imports(file) if each not in seen][: _MAX_FILES - len(files)]
        seen.update(_list_imports(file))
    names: set[str] = set()
    words = {".step("}
    while words:
        trees = [_parse(file) for file in files if any(word in _read(file) for word in words)]
        words = {name for tree in trees for name in find_stepping_functions(tree, names)} - names
        names |= words
    return names


@functools.cache
def _read(file: Path) -> str:
    try:
        return file.read_text(errors="replace")
    except OSError:
        return ""


@functools.lru_cache(maxsize=32)
def _parse(file: Path) -> ast.Module:
    try:
        return ast.parse(_read(file))
    except (SyntaxError, ValueError):
        return ast.Module([], [])


@functools.cache
def _list_imports(file: Path) -> list[Path]:
    # A registry imports the modules of its package by their names.
    found = set(file.parent.glob("*.py")) if file.name == "__init__.py" else set()
    root = next((folder for folder in file.parents if not _exists(folder, "__init__.py")), file.parent)
    for dots, package, names in _IMPORT.findall(_read(file)):
        for folder in file.parents[len(dots) - 1 : len(dots)] if dots else (root, root.parent):
            for name in re.findall(r"[\w.*]+", names):
                found.update(_resolve(folder, f"{package}.{name}"))
    return sorted(found)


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
