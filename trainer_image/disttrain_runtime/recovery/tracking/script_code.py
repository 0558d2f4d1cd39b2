"""Reads from the source of a script how it uses the attributes of its own objects."""

from __future__ import annotations

import ast
import functools
import linecache
import sys
from collections.abc import Collection, Iterable, Iterator

from disttrain_runtime.recovery.tracking.kinds import is_script_module

_PRINTING = frozenset({"print", "write", "writerow", "format", "debug", "info", "warning", "log", "add_scalar"})


def _list_modules(cls: type) -> frozenset[str]:
    return frozenset({"__main__", *(base.__module__ for base in cls.__mro__ if is_script_module(base.__module__))})


@functools.cache
def _parse(modules: frozenset[str]) -> list[ast.AST]:
    paths = sorted({path for name in modules if (path := getattr(sys.modules.get(name), "__file__", None))})
    return [ast.parse("".join(linecache.getlines(path))) for path in paths if path.endswith(".py")]


def find_guards(cls: type, attribute: str) -> dict[str, set[str]] | None:
    """Return the flags that record whether an attribute has been created, or None if no code is seen to create it.

    In `if not self.is_open: self.file = open(path); self.is_open = True`, the guard of `file` is `is_open`. A process
    that was given that flag would never open its file. Each guard comes with all attributes that are assigned under it.
    """
    return _find_guards(_list_modules(cls), attribute)


@functools.cache
def _find_guards(modules: frozenset[str], attribute: str) -> dict[str, set[str]] | None:
    nodes = [node for tree in _parse(modules) for node in ast.walk(tree)]
    if attribute not in _list_stored(nodes):
        return None
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
    blocks = [block for node in nodes for _, block in ast.iter_fields(node) if isinstance(block, list)]
    guards: dict[str, set[str]] = {}
    for block, index, statement in ((part, *each) for part in blocks for each in enumerate(part)):
        if not isinstance(statement, ast.If):
            continue
        guarded = [*statement.body, *statement.orelse]
        if isinstance(statement.body[-1], ast.Return | ast.Continue):
            guarded += block[index + 1 :]
        inner = _walk_with_callees(guarded, functions)
        if attribute in (stored := _list_stored(inner)):
            for name in _list_tested(statement.test) & _list_set_flags(inner):
                guards.setdefault(name, set()).update(stored)
    return guards


def _walk_with_callees(statements: Iterable[ast.AST], functions: Collection[ast.FunctionDef]) -> list[ast.AST]:
    nodes = [node for statement in statements for node in ast.walk(statement)]
    called = {"", "__init__"}
    for node in nodes:
        if (name := _name_callee(node)) not in called:
            called.add(name)
            nodes += [inner for function in functions if function.name == name for inner in ast.walk(function)]
    return nodes


def _name_callee(node: ast.AST) -> str:
    return str(getattr(node.func, "attr", getattr(node.func, "id", ""))) if isinstance(node, ast.Call) else ""


def _list_tested(test: ast.AST) -> set[str]:
    """Return the attributes in a condition, including the ones that it passes to `getattr` or `hasattr`."""
    nodes = list(ast.walk(test))
    texts = {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
    return texts | {node.attr for node in nodes if isinstance(node, ast.Attribute)}


def _list_stored(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}


def _list_set_flags(nodes: Iterable[ast.AST]) -> set[str]:
    assignments = (node for node in nodes if isinstance(node, ast.Assign) and isinstance(node.value, ast.Constant))
    return _list_stored(target for node in assignments for target in node.targets)


def are_attributes_used(cls: type, names: Collection[str]) -> bool:
    """Return whether the values of some attributes may leave an object other than as text.

    They do if other code reads them, or if a method returns a result or changes another object.
    """
    trees = _parse(_list_modules(cls))
    bases = {base.__name__ for base in cls.__mro__}
    classes = [n for tree in trees for n in ast.walk(tree) if isinstance(n, ast.ClassDef) and n.name in bases]
    if not classes or any(_has_effect(node) for each in classes for node in ast.walk(each)):
        return True
    outside = (node for tree in trees for node in _walk_computations(tree, classes))
    reads = (node for node in outside if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load))
    return any(node.attr in names and ast.unparse(node.value) != "self" for node in reads)


def _has_effect(node: ast.AST) -> bool:
    if isinstance(node, ast.Return | ast.Yield):
        is_self = isinstance(node.value, ast.Name) and node.value.id == "self"
        return not (node.value is None or is_self or isinstance(node.value, ast.JoinedStr))
    if isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store):
        return not ast.unparse(node).startswith("self.")
    name = _name_callee(node)  # The name of a method that changes a tensor ends with an underscore.
    return isinstance(node, ast.Raise) or name == "step" or (name.endswith("_") and not name.endswith("__"))


def _walk_computations(node: ast.AST, skipped: Collection[ast.AST]) -> Iterator[ast.AST]:
    if node not in skipped and not isinstance(node, ast.JoinedStr) and _name_callee(node) not in _PRINTING:
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _walk_computations(child, skipped)
