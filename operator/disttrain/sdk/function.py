"""Turns a Python function into a script that workers can run, for `Client.train`.

As in Kubeflow, the script is the function's own text and a call with `func_args`. A function that uses any name from
outside itself is refused. It is never pickled, because bytecode works only in the version of Python that compiled it.
"""

from __future__ import annotations

import ast
import builtins
import inspect
import math
import symtable
import textwrap
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from tokenize import TokenError
from types import FunctionType
from typing import Any

from disttrain.sdk.errors import BadInput

SCRIPT_NAME = "disttrain_function.py"
_IMPLICIT_NAMES = frozenset({"__name__", "__file__", "__class__"})
"""The names that need no definition. The compiler adds `__class__` to each function that mentions `super`."""
_SCALARS = (type(None), bool, int, float, str, bytes)
_VALUE_HINT = (
    "pass only None, booleans, numbers, strings and bytes, and lists, tuples and dicts of these. "
    "Create other objects inside the function"
)


def build_script(func: Callable[..., object], func_args: Mapping[str, Any] | None = None) -> str:
    """Return a script that runs `func(**func_args)`.

    Raises:
        BadInput: The function has no source code or uses a name from outside itself, or the arguments do not fit it or
            cannot be sent.
    """
    function = _unwrap_function(func)
    name = function.__code__.co_name
    source = _read_source(function)
    if outside := _list_outside_names(function, source):
        raise BadInput(
            f"{name} uses {', '.join(map(repr, outside))} from outside the function, but the workers get only the "
            "function's own text",
            hint=f"import or define each name inside {name}, or pass its value in func_args. Decorators, defaults and "
            f"annotations of {name} itself can use only built-in names",
        )
    if function is not func:
        raise BadInput(
            f"func is a wrapper around {name}, but the workers would get only the text of {name}",
            hint="pass a function that creates the wrapper and calls it",
        )
    arguments = _format_arguments(function, func_args or {})
    # Annotations are evaluated lazily here, but not in the older Python that an image may have.
    header = "from __future__ import annotations\n\n"
    # Processes that a DataLoader spawns import this script.
    return f'{header}{source}\n\nif __name__ == "__main__":\n    {name}(**{arguments})\n'


def _unwrap_function(func: Callable[..., object]) -> FunctionType:
    """Return the function without its decorators. Raises BadInput unless calling it runs the body of a `def`."""
    function = inspect.unwrap(func)
    if not isinstance(function, FunctionType) or function.__code__.co_name == "<lambda>":
        kind = "a lambda" if isinstance(function, FunctionType) else f"an object of type {_get_type_name(func)}"
        raise BadInput(
            f"func must be a function that is defined with def, not {kind}",
            hint="pass the function itself, without calling it, and its arguments in func_args",
        )
    if function.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        raise BadInput(
            f"{function.__name__} is async or a generator, so calling it would run none of its code",
            hint="pass a plain function that runs it",
        )
    return function


def _read_source(function: FunctionType) -> str:
    """Return the function's definition as a statement for the top level of a script."""
    name = function.__code__.co_name
    with suppress(OSError, SyntaxError, TokenError):
        source = inspect.getsource(function)
        if source[:1].isspace():  # Removing the indentation would change multi-line strings.
            source = f"if True:\n{source}"
        # If the file was edited after its import, the same lines may hold something else.
        if any(isinstance(node, ast.FunctionDef) and node.name == name for node in ast.walk(ast.parse(source))):
            return source
    raise BadInput(
        f"the source code of {name} is not available",
        hint="define it in a file or a notebook cell. If its file has changed, import it again",
    )


def _list_outside_names(function: FunctionType, source: str) -> list[str]:
    """Return the names that the function takes from enclosing functions and from its module, or that are undefined."""
    code = function.__code__
    # A `nonlocal` statement compiles only inside a function that has the variable.
    enclosed = f"def {code.co_name}({', '.join(code.co_freevars)}):\n{textwrap.indent(source, ' ')}"
    names = set(_find_global_names(symtable.symtable(enclosed, SCRIPT_NAME, "exec"))) - _IMPLICIT_NAMES
    outside = {name for name in names if not _is_builtin(name, function.__globals__)}
    return sorted(outside.union(code.co_freevars, _find_shadowed_defaults(function, source)) - {code.co_name})


def _find_shadowed_defaults(function: FunctionType, source: str) -> Iterator[str]:
    """Yield the built-in names that are defaults, but stood for a variable of an enclosing function."""
    arguments = next(node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.FunctionDef)).args
    expressions = [*arguments.defaults, *filter(None, arguments.kw_defaults)]
    values = [*(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()]
    for expression, value in zip(expressions, values, strict=False):
        if isinstance(expression, ast.Name) and not _is_builtin(expression.id, {expression.id: value}):
            yield expression.id


def _find_global_names(table: symtable.SymbolTable) -> Iterator[str]:
    """Yield the global names that a scope and the scopes within it use."""
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global() and not symbol.is_local())
    for child in table.get_children():
        yield from _find_global_names(child)


def _is_builtin(name: str, variables: Mapping[str, Any]) -> bool:
    """Return whether a name means the same built-in object with these global variables as in a worker."""
    # IPython adds `display` to the built-in names, and puts a wrapper around `open` into the global variables.
    if name == "display" or name not in vars(builtins):
        return False
    return name not in variables or getattr(variables[name], "__wrapped__", variables[name]) is vars(builtins)[name]


def _format_arguments(function: FunctionType, arguments: Mapping[str, Any]) -> str:
    """Return an expression for the dict of the function's keyword arguments."""
    signature = inspect.signature(function)
    try:
        signature.bind(**arguments)
    except TypeError as error:
        raise BadInput(
            f"func_args does not fit {function.__name__}{signature}: {error}",
            hint="func_args is passed as keyword arguments",
        ) from None
    try:
        return _format_value(dict(arguments), "func_args")
    except RecursionError:
        raise BadInput("func_args has a value that contains itself", hint=_VALUE_HINT) from None


def _format_value(value: Any, path: str) -> str:
    """Return an expression that gives an equal value of the same type. `path` names the value in an error."""
    kind = type(value)  # A subclass, such as an enumeration or a NumPy float, would lose its type.
    if kind is float and not math.isfinite(value):
        return f"float('{value}')"
    if kind in _SCALARS:
        return repr(value)
    if kind is dict:
        entries = (
            f"{_format_value(key, f'a key of {path}')}: {_format_value(item, f'{path}[{key!r}]')}"
            for key, item in value.items()
        )
        return f"{{{', '.join(entries)}}}"
    if kind in (list, tuple):
        items = ", ".join(_format_value(item, f"{path}[{index}]") for index, item in enumerate(value))
        return f"[{items}]" if kind is list else f"tuple([{items}])"
    raise BadInput(
        f"{path} has the type {_get_type_name(value)}, which cannot be sent to the workers", hint=_VALUE_HINT
    )


def _get_type_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("builtins.").removeprefix("__main__.")
