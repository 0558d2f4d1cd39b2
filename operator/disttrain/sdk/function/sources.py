"""Finds the source code of functions and classes, and the statements around them, in files and notebook cells."""

from __future__ import annotations

import ast
import inspect
import linecache
import re
import symtable
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from types import FunctionType
from typing import Any

Namespace = Mapping[str, Any]
DefinitionNode = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef

FUTURE_IMPORT = "from __future__ import annotations\n"
_DEVICE_STATE = re.compile(r"\b(is_available|device_count|is_bf16_supported|get_rank|get_world_size)\b")
_MACHINE_STATE = re.compile(rf"\b(environ|getenv)\b|{_DEVICE_STATE.pattern}")
"""Matches an expression whose value in a worker differs from that on the user's machine."""


@dataclass(frozen=True)
class Definition:
    """A `def` or `class` statement, and the text of the file or cell that contains it."""

    node: DefinitionNode
    source: str

    @cached_property
    def text(self) -> str:
        """The statement with its decorators, valid at the top level of a script."""
        first = min(node.lineno for node in (self.node, *self.node.decorator_list))
        lines = self.source.split("\n")[first - 1 : self.node.end_lineno]
        # Removing the indentation of a nested definition would change its multi-line strings.
        return "\n".join(["if True:", *lines] if self.node.col_offset else lines)

    @property
    def has_lazy_annotations(self) -> bool:
        """Whether its annotations are not evaluated when it is defined."""
        return FUTURE_IMPORT.strip() in self.source or sys.version_info >= (3, 14)

    def list_required_names(self) -> set[str]:
        """Return the names that it reads from enclosing scopes, other than in annotations."""
        tables = _walk_tables(symtable.symtable(FUTURE_IMPORT + self.text, "<function>", "exec"))
        symbols = [(table, symbol) for table in tables for symbol in table.get_symbols()]
        declared = {s.get_name() for _, s in symbols if s.is_declared_global()}
        read = {s.get_name() for t, s in symbols if s.is_referenced() and s.is_global() and not s.is_local()}
        return (read | declared) - {self.node.name}

    def list_optional_names(self) -> set[str]:
        """Return the names that it may read from enclosing scopes: in annotations, and as in `size = size`."""
        found: set[str] = set()
        for node in ast.walk(self.node):
            for annotation in filter(None, (getattr(node, "annotation", None), getattr(node, "returns", None))):
                found |= _list_read_names(annotation)
            for statement in node.body if isinstance(node, ast.ClassDef) else ():
                found |= _list_read_names(statement) & _list_assigned_names(statement)
        return found - {self.node.name}

    def list_assigned_globals(self) -> set[str]:
        """Return the names in its `global` statements, which need not exist before it runs."""
        return {name for node in ast.walk(self.node) if isinstance(node, ast.Global) for name in node.names}

    def list_immediate_names(self) -> set[str]:
        """Return the names that the statement itself reads, as opposed to the bodies of its functions."""
        found: set[str] = set()
        pending: list[ast.AST] = [self.node]
        while pending:
            node = pending.pop()
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
                pending += [*node.decorator_list, node.args, *filter(None, [node.returns])]
            elif isinstance(node, ast.Name):
                found.add(node.id)
            elif not isinstance(node, ast.Lambda):
                pending += ast.iter_child_nodes(node)
        return found - {self.node.name}


def find_function(function: FunctionType) -> Definition | None:
    """Return the definition of a function, or None if its source is not available."""
    code = function.__code__
    source = _read_source(code.co_filename)
    for node in ast.walk(_parse(source)):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            first = min(part.lineno for part in (node, *node.decorator_list))
            if first <= code.co_firstlineno <= node.lineno:
                return Definition(node, source)
    return None


def find_class(cls: type, namespace: Namespace) -> Definition | None:
    """Return the definition of a class, or None if its source is not available or is ambiguous.

    `inspect.getsource` cannot do this in a notebook. A method tells the file or cell and the line. For a class without
    methods, the newest cell that defines a class of this name counts.
    """
    for method in list_methods(cls):
        source = _read_source(method.__code__.co_filename)
        for node in _list_classes(source, cls.__name__):
            if node.lineno <= method.__code__.co_firstlineno <= (node.end_lineno or 0):
                return Definition(node, source)
    for source in reversed(list_sources(namespace)):
        if nodes := _list_classes(source, cls.__name__):
            return Definition(nodes[0], source) if len(nodes) == 1 else None
    return None


def list_methods(cls: type) -> list[FunctionType]:
    """Return the functions that are written in the body of a class."""
    members = (getattr(member, "__func__", member) for member in vars(cls).values())
    unwrapped = (inspect.unwrap(member) for member in members if isinstance(member, FunctionType))
    prefix = f"{cls.__qualname__}."
    return [f for f in unwrapped if isinstance(f, FunctionType) and f.__code__.co_qualname.startswith(prefix)]


def list_sources(namespace: Namespace) -> list[str]:
    """Return the text of a module's file, or of the cells that a notebook has run, oldest first."""
    if isinstance(cells := namespace.get("_ih"), list):  # IPython's input history.
        return [cell for cell in cells if isinstance(cell, str)]
    return [_read_source(namespace.get("__file__") or "")]


class ModuleSource:
    """The statements of a script, a module or a notebook."""

    def __init__(self, namespace: Namespace) -> None:
        self.trees = [_parse(source) for source in list_sources(namespace)]

    @cached_property
    def imports(self) -> list[ast.Import | ast.ImportFrom]:
        """Its import statements, in the order in which they are written."""
        return [
            node
            for tree in self.trees
            for node in sorted(
                (n for n in ast.walk(tree) if isinstance(n, ast.Import | ast.ImportFrom)), key=lambda n: n.lineno
            )
        ]

    @cached_property
    def machine_variables(self) -> dict[str, str]:
        """The global variables that are computed from the environment or the devices, each with its statement."""
        return self._find_machine_variables([tree.body for tree in self.trees], set())

    def find_enclosing_machine_variables(self, definition: Definition) -> dict[str, str]:
        """Return the same as `machine_variables` for the functions around a definition."""
        line = definition.node.lineno
        functions = (n for n in ast.walk(_parse(definition.source)) if isinstance(n, ast.FunctionDef))
        bodies = [function.body for function in functions if function.lineno < line <= (function.end_lineno or 0)]
        return self._find_machine_variables(bodies, set(self.machine_variables))

    def _find_machine_variables(self, bodies: list[list[ast.stmt]], outer: set[str]) -> dict[str, str]:
        functions = (node for tree in self.trees for node in tree.body if isinstance(node, ast.FunctionDef))
        inputs = outer | {function.name for function in functions if _DEVICE_STATE.search(ast.unparse(function))}
        found: dict[str, str] = {}
        for body in bodies:
            for statement, condition in _list_assignments(body, ast.Constant(None)):
                value = ast.Tuple([statement.value or condition, condition])
                is_dependent = _MACHINE_STATE.search(ast.unparse(value)) or _list_read_names(value) & {*inputs, *found}
                for name in _list_assigned_names(statement):
                    if is_dependent:
                        found[name] = ast.unparse(statement)
                    elif statement in body:  # It is unconditional.
                        found.pop(name, None)
        return found


def _list_assignments(
    body: list[ast.stmt], condition: ast.expr
) -> Iterator[tuple[ast.Assign | ast.AnnAssign, ast.expr]]:
    """Yield the assignments outside functions and classes, each with the conditions under which it runs."""
    for statement in body:
        if isinstance(statement, ast.Assign | ast.AnnAssign):
            yield statement, condition
        elif isinstance(statement, ast.If):
            yield from _list_assignments([*statement.body, *statement.orelse], ast.Tuple([condition, statement.test]))
        elif isinstance(statement, ast.Try | ast.With):
            yield from _list_assignments(statement.body, condition)


def _read_source(filename: str) -> str:
    linecache.checkcache(filename)  # The module may have been edited and reloaded.
    return "".join(linecache.getlines(filename))


def _parse(source: str) -> ast.Module:
    """Parse a file or a cell. One that has a syntax error has never run, so it counts as empty."""
    with suppress(SyntaxError, ValueError):
        return ast.parse(source)
    return ast.Module([], [])


def _list_classes(source: str, name: str) -> list[ast.ClassDef]:
    return [node for node in ast.walk(_parse(source)) if isinstance(node, ast.ClassDef) and node.name == name]


def _list_read_names(node: ast.AST) -> set[str]:
    return {n.id for n in ast.walk(node) if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Load)}


def _list_assigned_names(statement: ast.stmt) -> set[str]:
    if not isinstance(statement, ast.Assign | ast.AnnAssign):
        return set()
    targets = statement.targets if isinstance(statement, ast.Assign) else [statement.target]
    return {n.id for t in targets for n in ast.walk(t) if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}


def _walk_tables(table: symtable.SymbolTable) -> Iterator[symtable.SymbolTable]:
    yield table
    for child in table.get_children():
        yield from _walk_tables(child)
