"""Reads and writes the variables of the calling thread's frames, and tells where in its script a training call is."""

from __future__ import annotations

import ast
import ctypes
import functools
import inspect
import itertools
import linecache
import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from contextlib import suppress
from datetime import datetime, timezone
from enum import Enum
from pathlib import PurePath
from types import FrameType, FunctionType
from typing import Any, NamedTuple

from disttrain_contract import env
from disttrain_runtime.checkpoint.framework import hash_description
from disttrain_runtime.rank.identity import remove_recent_times
from disttrain_runtime.recovery.tracking import lazy_imports
from disttrain_runtime.recovery.tracking.kinds import is_script_module

_MAX_ITEMS = 256


def read_frame(
    frame: FrameType, names: Collection[str], is_added: Callable[[Any], bool] | None = None
) -> dict[str, Any]:
    """Return the named variables of the frame itself, as far as they are assigned, and any that `is_added` accepts."""
    variables = frame.f_locals
    if variables is frame.f_globals:
        lazy_imports.resolve(variables, sorted(names))
    values = {name: variables[name] for name in sorted(names) if name in variables}
    if is_added is not None:
        values |= {name: value for name, value in dict(variables).items() if is_added(value)}
    _clear_copied_locals(frame, variables)
    return values


def write_frame(frame: FrameType, values: Mapping[str, Any]) -> None:
    """Assign to a frame's own variables."""
    variables = frame.f_locals
    for name, value in values.items():
        variables[name] = value
    if _has_copied_locals(frame):
        ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))
    _clear_copied_locals(frame, variables)


def _clear_copied_locals(frame: FrameType, variables: MutableMapping[str, Any]) -> None:
    """Keep the copy from holding each value until the next step, unless it is also the script's `locals()`."""
    if _has_copied_locals(frame) and frame.f_trace is None and {"locals", "vars"}.isdisjoint(frame.f_code.co_names):
        variables.clear()


def _has_copied_locals(frame: FrameType) -> bool:
    """Return whether `f_locals` is a copy, as it is for a function before PEP 667."""
    return sys.version_info < (3, 13) and bool(frame.f_code.co_flags & inspect.CO_OPTIMIZED)


def list_script_frames(frame: FrameType | None) -> list[FrameType]:
    """Return the frames of the user's own code, from `frame` up to the main module."""
    frames = []
    while frame is not None:
        if is_script_module(module := frame.f_globals.get("__name__")):
            frames.append(frame)
        frame = None if (module, frame.f_code.co_name) == ("__main__", "<module>") else frame.f_back
    return frames


def convert_to_scalar(value: Any) -> int | float | str | None:
    """Return a number or a text that stands for a value in any process, or None if the value is not that simple."""
    kind = type(value)
    if kind is str or issubclass(kind, Enum | PurePath):
        text = str(value).replace(os.environ.get(env.JOB_DIR, ""), "")  # In a local run, each pod may have its own.
        return remove_recent_times(text, datetime.now(timezone.utc).date())  # noqa: TID251 - the script's clock
    if issubclass(kind, type | FunctionType):
        return str(value.__qualname__)
    if (numpy := sys.modules.get("numpy")) is not None and issubclass(kind, numpy.generic):
        value = value.item()
    return value if type(value) in (bool, int, float, str) else None


def list_items(value: Any) -> list[tuple[str, Any]]:
    """Return the first items of a dict, a list or a tuple with their keys, and nothing for any other value."""
    if not issubclass(type(value), dict | list | tuple):
        return []
    items = itertools.islice(dict.items(value) if isinstance(value, dict) else enumerate(value), _MAX_ITEMS)
    return [(str(key), item) for key, item in items if type(key) in (int, str)]


class Iteration(NamedTuple):
    """The current iteration of the loops around a training call, such as one over folds.

    Attributes:
        key: A hash of the loops' variables, or an empty string if there is no such loop.
        is_named: Whether each loop is a `for` whose body uses a simple variable of it, as it would use a fold's number.
    """

    key: str
    is_named: bool


def find_iteration() -> Iteration:
    """Return the iteration of the script's loops that the caller is in."""
    values = []
    is_named = True
    for frame in list_script_frames(sys._getframe(1)):
        for targets, used in _find_enclosing_loops(frame.f_code.co_filename, frame.f_lineno):
            own = {name: list(_list_scalars(value)) for name, value in read_frame(frame, targets).items()}
            if own or not targets:  # A comprehension may have its variables in a frame of its own.
                values.append(own)
                is_named &= any(map(own.get, used))
    return Iteration(hash_description(values) if values else "", is_named)


def _list_scalars(value: Any, depth: int = 2) -> Iterator[object]:
    if (scalar := convert_to_scalar(value)) is not None:
        yield scalar
    if depth:
        for _, item in list_items(value):
            yield from _list_scalars(item, depth - 1)


@functools.cache
def _find_enclosing_loops(path: str, line: int) -> list[tuple[set[str], set[str]]]:
    """Return the variables of each loop around a line in its function, and the ones among them that the loop reads."""
    loops: list[tuple[set[str], set[str]]] = []
    with suppress(SyntaxError, ValueError):  # The file may have changed since it was loaded.
        for node in ast.walk(ast.parse("".join(linecache.getlines(path)))):
            if not isinstance(node, ast.stmt | ast.expr) or not node.lineno <= line <= (node.end_lineno or 0):
                continue
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                loops = []
            elif isinstance(node, ast.ListComp | ast.SetComp | ast.DictComp | ast.GeneratorExp):
                targets = _list_names(node, ast.Store)
                loops.append((targets, targets & _list_names(node, ast.Load)))
            elif isinstance(node, ast.For) and line >= node.body[0].lineno:
                targets = _list_names(node.target, ast.Store)
                loops.append((targets, targets & _list_names(node, ast.Load)))
            elif isinstance(node, ast.While) and line >= node.body[0].lineno:
                loops.append((_list_names(node.test, ast.Load) & _list_names(node, ast.Store), set()))
    return loops


def _list_names(tree: ast.AST, context: type) -> set[str]:
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, context)}
