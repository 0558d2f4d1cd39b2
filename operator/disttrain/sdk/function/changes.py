"""Finds the values of a class or a function that running its source in a worker would not reproduce.

The expression of each plain attribute and default is evaluated again. If it still gives the current value, the worker
evaluates it too, and so can ask for its own devices. Otherwise the program has changed something since.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from disttrain.sdk.function.sources import DefinitionNode, Namespace, list_methods

SCALARS = (type(None), bool, int, float, str, bytes, range)


def list_changed_attributes(cls: type, node: DefinitionNode, scope: Namespace, assigned: Collection[str]) -> list[str]:
    """Return the attributes of a class that its source does not give, as after `Config.lr = 0.1`.

    Args:
        cls: The class.
        node: Its source.
        scope: The variables around it.
        assigned: The attributes that the program is known to assign. Objects that are not plain cannot be compared.
    """
    written = _evaluate_attributes(cls, node, scope)
    changed = []
    for name, value in vars(cls).items():
        if name in written:
            is_changed = not _is_same(written[name], value)
        else:
            is_changed = name in assigned or (_is_plain(value) and not name.startswith("_"))
        # An enumeration, a named tuple and a class with slots replace what the source assigns.
        if is_changed and type(value) is not cls and not inspect.isdatadescriptor(value):
            changed.append(name)
    return changed


def find_changed_default(value: Any, node: DefinitionNode, scope: Namespace) -> str:
    """Return the source of a parameter's or dataclass field's default that now gives another value, if there is one."""
    defaults = list_defaults(node, inspect.unwrap(value))
    if isinstance(value, type):
        written = _evaluate_attributes(value, node, scope)
        for field in dataclasses.fields(value) if dataclasses.is_dataclass(value) else ():
            fresh = written.get(field.name, field.default)
            if _is_plain(field.default) and not _is_same(getattr(fresh, "default", fresh), field.default):
                return field.name
        scope = {**scope, **written}
        methods = {child.name: child for child in node.body if isinstance(child, ast.FunctionDef)}
        for method in list_methods(value):
            defaults += list_defaults(methods[method.__name__], method) if method.__name__ in methods else []
    for expression, default in defaults:
        if _is_plain(default) and not _is_same(_evaluate(expression, scope, default), default):
            return ast.unparse(expression)
    return ""


def list_defaults(node: DefinitionNode, function: Any) -> list[tuple[ast.expr, object]]:
    """Return the source and the value of each default of a function. A class has none."""
    if isinstance(node, ast.ClassDef):
        return []
    keywords = zip(node.args.kwonlyargs, node.args.kw_defaults, strict=True)
    return [
        *zip(node.args.defaults, function.__defaults__ or (), strict=False),
        *((source, (function.__kwdefaults__ or {}).get(name.arg)) for name, source in keywords if source is not None),
    ]


def _evaluate_attributes(cls: type, node: DefinitionNode, scope: Namespace) -> dict[str, object]:
    """Return what the class body assigns to its plain attributes. Other objects may be expensive to create."""
    written: dict[str, object] = {}
    variables = dict(scope)
    for name, expression in _list_assignments(node):
        current = vars(cls).get(name, dataclasses.MISSING)
        if _is_plain(current) or not any(isinstance(child, ast.Call) for child in ast.walk(expression)):
            fresh = _evaluate(expression, variables, dataclasses.MISSING)
            if _is_plain(current) or _is_plain(fresh):
                written[name] = fresh
        variables[name] = written.get(name, current)
    return written


def _list_assignments(node: DefinitionNode) -> Iterator[tuple[str, ast.expr]]:
    for statement in node.body:
        if isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value is not None:
            targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
            yield from ((target.id, statement.value) for target in targets if isinstance(target, ast.Name))


def _evaluate(expression: ast.expr, scope: Namespace, fallback: object) -> object:
    try:
        return eval(ast.unparse(expression), dict(scope))
    except Exception:  # It needs a name that only the class body has, or it will fail in the worker too.
        return fallback


def _is_same(first: object, second: object) -> bool:
    return _is_plain(first) and _is_plain(second) and (first == second or repr(first) == repr(second))  # NaN != NaN.


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        return all(map(_is_plain, value.items()))
    if type(value) in (list, tuple, set, frozenset):
        return all(map(_is_plain, value))
    return type(value) in SCALARS or isinstance(value, Path)
