"""Recognizes an attribute that only records what another process has been sent, so that the tracker leaves it out.

    if step != self.sent_step:
        self.engine.send_weights()
        self.sent_step = step

The other process may have restarted too. With a restored `sent_step`, it would go on with its initial weights, whereas
sending them again is harmless. The decision rests on code and names instead of open connections, because often only
rank zero has one, while all ranks must take part in sending.
"""

from __future__ import annotations

import ast
import functools
import inspect
import re
import types
from collections.abc import Iterator

from torch import nn

from disttrain_runtime.recovery.tracking.classes import cache_by_class, get_package, is_remote, read_attributes
from disttrain_runtime.recovery.tracking.kinds import FRAMEWORKS, Kind, classify_type

_REMOTE_NAME = re.compile(
    r"(client|(?<!ob)server|socket|^connection|^requests|^urlopen|^subprocess|^pipe)$", re.IGNORECASE
)


def is_remote_marker(owner: object, name: str) -> bool:
    """Return whether an object's methods read an attribute only to decide whether to call another process."""
    cls: type = type(owner)
    methods = _list_methods(cls)
    users = [method for method in methods if name in method.__code__.co_names]
    attributes = read_attributes(owner) if users else {}
    remote = {key for key, value in attributes.items() if key != name and _is_connected(key, type(value))}
    if not remote:
        return False
    try:
        senders = [method for method in methods if not remote.isdisjoint(method.__code__.co_names)]
        remote |= {method.__name__ for method in senders if _is_only_sending([_parse(method)], name, remote)}
        nodes = [node for method in users for node in ast.walk(_parse(method))]
    except (OSError, SyntaxError):  # The source is missing or has changed.
        return False
    guarded: set[ast.AST] = set()
    for test, block in (guard for node in nodes for guard in _list_guards(node)):
        if _list_uses(block, name, ast.Store) and _is_only_sending(block, name, remote):
            guarded.update(_list_uses([test], name, ast.Load))
    return bool(guarded) and guarded.issuperset(_list_uses(list(map(_parse, users)), name, ast.Load))


@cache_by_class
def _list_methods(cls: type) -> list[types.FunctionType]:
    members = (member for base in cls.__mro__ if get_package(base) not in FRAMEWORKS for member in vars(base).values())
    functions = (member.fget if type(member) is property else member for member in members)
    unwrapped = (inspect.unwrap(function) for function in functions if type(function) is types.FunctionType)
    return [function for function in unwrapped if type(function) is types.FunctionType]


def _is_connected(name: str, cls: type) -> bool:
    """Return whether an attribute is a client, or an object whose methods use one."""
    if is_remote(cls):
        return True
    kind = classify_type(cls)
    if kind not in (Kind.OBJECT, Kind.FOREIGN) or issubclass(cls, nn.Module):
        return (cls is type(None) or kind is Kind.RESOURCE) and bool(_REMOTE_NAME.search(name))
    return _uses_client(cls)


@cache_by_class
def _uses_client(cls: type) -> bool:
    return any(_REMOTE_NAME.search(word) for method in _list_methods(cls) for word in method.__code__.co_names)


@functools.cache
def _parse(method: types.FunctionType) -> ast.AST:
    source = inspect.getsource(method)
    return ast.parse(f"if True:\n{source}" if source[0].isspace() else source)


def _list_guards(node: ast.AST) -> Iterator[tuple[ast.AST, list[ast.AST]]]:
    """Yield the condition of each `if` in a node's body, with the statements that depend on it."""
    for body in (getattr(node, field, None) for field in ("body", "orelse")):
        statements = body if isinstance(body, list) else []
        for index, statement in enumerate(statements):
            if isinstance(statement, ast.If) and not statement.orelse:
                is_exit = isinstance(statement.body[0], ast.Return)
                yield statement.test, list(statements[index + 1 :] if is_exit else statement.body)


def _list_uses(block: list[ast.AST], name: str, context: type) -> list[ast.AST]:
    nodes = (node for statement in block for node in ast.walk(statement) if isinstance(node, ast.Attribute))
    return [node for node in nodes if node.attr == name and isinstance(node.ctx, context)]


def _is_only_sending(block: list[ast.AST], name: str, remote: set[str]) -> bool:
    """Return whether statements only call the `remote` attributes of `self` and assign to the attribute `name`."""
    receivers = set()
    for node in (node for statement in block for node in ast.walk(statement)):
        is_store = isinstance(node, ast.Attribute | ast.Subscript) and isinstance(node.ctx, ast.Store)
        if isinstance(node, ast.AugAssign) or (is_store and getattr(node, "attr", None) != name):
            return False
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
            receivers.add(ast.unparse(node.value.func).removeprefix("self.").partition(".")[0])
    receivers -= {"print", "logger", "logging"}
    return bool(receivers) and receivers <= remote
