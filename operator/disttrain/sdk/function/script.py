"""Writes a function, and every name that it uses, into a script that calls it.

Each name is an import, a plain value, or another function or class whose source is added in turn. Anything else is
refused. No other statement of the user's program is sent, so the script never repeats the call that submitted it.
"""

from __future__ import annotations

import argparse
import ast
import builtins
import dataclasses
import graphlib
import inspect
import logging
import math
import pathlib
import sys
import types
from collections import ChainMap
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from types import FunctionType, ModuleType
from typing import Any

from disttrain.sdk.errors import BadInput
from disttrain.sdk.function import changes, modules, settings, sources
from disttrain.sdk.function.sources import Definition, ModuleSource, Namespace

SCRIPT_NAME = "disttrain_function.py"
_MODULE_VARIABLES = frozenset({"__name__", "__file__", "__doc__", "__spec__", "__package__", "__class__"})
_MOVE_HINT = "create it inside the function, or pass the plain values from which it is built in func_args"


def pack_function(
    func: Callable[..., object], func_args: Mapping[str, Any] | None = None, variables: Collection[str] = ()
) -> dict[str, bytes]:
    """Return the files that run `func(**func_args)`: `SCRIPT_NAME`, and the user's own modules that it imports.

    `variables` names the job's environment variables.

    Raises:
        BadInput: The function, an argument, a name that it uses or a setting such as the seed cannot be sent, or the
            arguments do not fit.
    """
    arguments = dict(func_args or {})
    _check_call(func, arguments)
    try:
        script = ScriptBuilder().build(func, arguments)
    except (RecursionError, graphlib.CycleError):
        raise BadInput(f"{func.__name__} uses a value or a class that refers to itself", hint=_MOVE_HINT) from None
    files = modules.collect_modules(script)
    settings.check_settings(inspect.unwrap(func), script, files, variables)
    return {**files, SCRIPT_NAME: script.encode()}


def _check_call(func: Callable[..., object], arguments: Mapping[str, Any]) -> None:
    function = inspect.unwrap(func)
    if not isinstance(function, FunctionType) or inspect.ismethod(func) or function.__name__ == "<lambda>":
        kind = "a lambda" if isinstance(function, FunctionType) else f"an object of type {_name_type(func)}"
        raise BadInput(
            f"func must be a function that is defined with def, not {'a method' if inspect.ismethod(func) else kind}",
            hint="pass the function itself, without calling it, and its arguments in func_args",
        )
    if function.__code__.co_flags & (inspect.CO_COROUTINE | inspect.CO_GENERATOR | inspect.CO_ASYNC_GENERATOR):
        raise BadInput(
            f"{function.__name__} is async or a generator, so calling it would run none of its code",
            hint="pass a plain function that runs it",
        )
    try:
        signature = inspect.signature(func, follow_wrapped=False)  # A decorator may supply arguments.
        signature.bind(**arguments)
    except TypeError as error:
        raise BadInput(
            f"func_args does not fit {function.__name__}{signature}: {error}",
            hint="func_args is passed as keyword arguments",
        ) from None
    except ValueError:  # The wrapper is written in C and has no signature.
        pass


@dataclass(frozen=True, slots=True)
class Use:
    """Where a value is used.

    Attributes:
        subject: The start of an error message, such as `train uses 'model'`.
        namespace: The global variables there.
    """

    subject: str
    namespace: Namespace

    def refuse(self, problem: str, hint: str = _MOVE_HINT) -> BadInput:
        """Return the error for a value that cannot be sent."""
        return BadInput(f"{self.subject}, which cannot be sent to the workers: {problem}", hint=hint)


@dataclass(slots=True)
class Block:
    """Statements that bind one name, and the names that must be bound before they run."""

    text: str = ""
    needs: set[str] = field(default_factory=set)


class ScriptBuilder:
    """Collects the statements of one script."""

    def __init__(self) -> None:
        self._values: dict[str, object] = {}
        self._imports: dict[str, int] = {}
        """The import statements, each with its position in the user's source, because their order can matter."""
        self._blocks: dict[str, Block] = {}
        self._sources: dict[int, ModuleSource] = {}
        self._assigned: set[str] = set()
        self._missing: dict[str, str] = {}
        self._has_lazy_annotations = False

    def build(self, func: Callable[..., object], arguments: Mapping[str, Any]) -> str:
        """Return the script. It depends only on the code and the values, so its digest identifies the run."""
        namespace = inspect.unwrap(func).__globals__
        needs = set[str]()
        name = self._format(func, Use(f"func is {func.__name__}", namespace), needs)
        formatted = {
            key: self._format(value, Use(f"func_args has {key!r}", namespace), needs)
            for key, value in arguments.items()
        }
        if undefined := sorted(self._missing.keys() - self._assigned):
            raise BadInput(
                f"{self._missing[undefined[0]]} uses {undefined[0]!r}, which is not defined",
                hint="define or import it before you call train, or inside the function",
            )
        keywords = ", ".join(f"{key!r}: {text}" for key, text in formatted.items())
        graph = {key: sorted(block.needs & self._blocks.keys()) for key, block in sorted(self._blocks.items())}
        parts = [
            sources.FUTURE_IMPORT.strip() if self._has_lazy_annotations else "",
            "\n".join(sorted(self._imports, key=lambda statement: (self._imports[statement], statement))),
            *(self._blocks[key].text for key in graphlib.TopologicalSorter(graph).static_order()),
            # Processes that a DataLoader spawns import this script.
            f'if __name__ == "__main__":\n    {name}({f"**{{{keywords}}}" if keywords else ""})',
        ]
        return "\n\n".join(filter(None, parts)) + "\n"

    # Names

    def _bind(self, name: str, value: object, use: Use) -> None:
        """Add the statements that give a global variable of the script this value."""
        if name in self._values:
            known = self._values[name]
            if known is not value and not (type(value) in changes.SCALARS and repr(known) == repr(value)):
                raise use.refuse(
                    f"the name {name!r} has another value elsewhere in the code that is sent",
                    "rename one of them, or run the cells that use it again",
                )
            return
        self._values[name] = value
        if getattr(builtins, name, self) is value or self._add_import(name, value, use):
            return
        block = self._blocks[name] = Block()
        definition = self._find_definition(value, use) if _is_definition(value) else None
        if definition is not None and definition.node.name == name:
            self._add_definition(block, definition, value, use)
        elif definition is not None:
            self._bind(definition.node.name, value, use)
            block.text = f"{name} = {definition.node.name}"
            block.needs = {definition.node.name}
        else:
            block.text = f"{name} = {self._format(value, use, block.needs)}"

    def _add_import(self, name: str, value: object, use: Use) -> bool:
        """Bind a name with an import statement, and return whether that is possible."""
        module = value.__name__ if isinstance(value, ModuleType) else getattr(value, "__module__", None)
        if isinstance(module, str) and module.partition(".")[0] == modules.SDK_PACKAGE:
            raise use.refuse("the SDK is not installed there", "call the SDK only outside the function")
        # The user's own statement is preferred: it names the public module, and it may import submodules.
        statements = self._get_source(use.namespace).imports
        written = {text: i for i, node in enumerate(statements) for text in _match_import(node, name, value)}
        if not written and (derived := _derive_import(name, value)):
            written = {derived: len(statements)}
        self._imports = written | self._imports
        return bool(written)

    def _get_source(self, namespace: Namespace) -> ModuleSource:
        if id(namespace) not in self._sources:
            self._sources[id(namespace)] = ModuleSource(namespace)
        return self._sources[id(namespace)]

    # Functions and classes

    def _find_definition(self, value: Any, use: Use) -> Definition:
        function = None if isinstance(value, type) else inspect.unwrap(value)
        if function is not None and function.__code__.co_name == "<lambda>":
            raise use.refuse("it is a lambda", "define it with def")
        found = sources.find_function(function) if function else sources.find_class(value, _get_globals(value, use))
        if found is None:
            raise use.refuse(
                "its source code is not available",
                "define it with def or class in a file or a notebook cell. If its file has changed, import it again",
            )
        if function is not None and function is not value and not found.node.decorator_list:
            raise use.refuse(f"it is a wrapper around {found.node.name}", "create the wrapper inside the function")
        if (
            function is not None
            and function is value
            and found.node.decorator_list
            and value.__globals__.get(value.__name__, value) is not value
        ):
            raise use.refuse("a decorator has replaced it", "use functools.wraps in the decorator")
        return found

    def _add_definition(self, block: Block, definition: Definition, value: Any, use: Use) -> None:
        owner = definition.node.name
        namespace = _get_globals(value, use)
        functions = sources.list_methods(value) if isinstance(value, type) else [inspect.unwrap(value)]
        enclosed = {name: content for function in functions for name, content in _read_closure(function)}
        try:
            required = definition.list_required_names()
        except SyntaxError:
            raise use.refuse("it assigns to a variable of an enclosing function (nonlocal)") from None
        block.text = definition.text
        block.needs = definition.list_immediate_names()
        self._has_lazy_annotations |= definition.has_lazy_annotations
        if self._has_lazy_annotations:
            block.needs &= required
        self._assigned |= definition.list_assigned_globals()
        # A default has the value that its variable had when the function was defined.
        pairs = changes.list_defaults(definition.node, inspect.unwrap(value))
        defaults = {node.id: default for node, default in pairs if isinstance(node, ast.Name)}
        source = self._get_source(namespace)
        machine_locals = source.find_enclosing_machine_variables(definition) if enclosed else {}
        scope = ChainMap(enclosed, defaults, dict(namespace), vars(builtins))
        for name in sorted((required | definition.list_optional_names()) - _MODULE_VARIABLES):
            inner = Use(f"{owner} uses {name!r}", namespace)
            if name not in scope:
                self._missing |= {name: owner} if name in required else {}
                continue
            if statement := (machine_locals if name in enclosed else source.machine_variables).get(name):
                raise inner.refuse(
                    f"`{statement}` describes this machine, not a worker",
                    "move that line into the function. To send the value that it has here, pass it in func_args",
                )
            self._bind(name, scope[name], inner)
            if name in defaults and name in _list_body_names(definition.node) and name in namespace:
                self._bind(name, enclosed.get(name, namespace[name]), inner)
        if stale := changes.find_changed_default(value, definition.node, scope):
            raise use.refuse(
                f"the default `{stale}` had another value when {owner} was defined",
                "define it after the variables in that expression have their final values, or write the value itself",
            )
        if isinstance(value, type):
            assigned = settings.list_assigned_attributes(source, owner)
            for attribute in changes.list_changed_attributes(value, definition.node, scope, assigned):
                inner = Use(f"the program has changed {owner}.{attribute}", namespace)
                block.text += f"\n{owner}.{attribute} = {self._format(vars(value)[attribute], inner, block.needs)}"

    # Values

    def _format(self, value: Any, use: Use, needs: set[str]) -> str:
        """Return an expression for a value, and add the names in it to `needs`."""
        kind = type(value)
        if kind is float and not math.isfinite(value):
            return f"float('{value}')"
        if kind in changes.SCALARS:
            return repr(value)
        if kind is dict:
            items = (f"{self._format(k, use, needs)}: {self._format(v, use, needs)}" for k, v in value.items())
            return f"{{{', '.join(items)}}}"
        if kind in (list, tuple, set, frozenset):
            parts = [self._format(item, use, needs) for item in value]
            text = f"[{', '.join(parts if kind in (list, tuple) else sorted(parts))}]"
            return text if kind is list else f"{kind.__name__}({text})"
        if _is_definition(value) or (isinstance(value, types.BuiltinFunctionType) and _derive_import("_", value)):
            name = value.__name__ if value.__name__.isidentifier() else "_function"
            self._bind(name, value, use)
            needs.add(name)
            return str(name)
        return self._format_object(value, use, needs)

    def _format_object(self, value: Any, use: Use, needs: set[str]) -> str:
        """Return an expression for one of the objects that commonly hold settings."""
        if isinstance(value, pathlib.Path):
            return f"__import__('pathlib').Path({value.as_posix()!r})"
        if isinstance(value, logging.Logger):
            return f"__import__('logging').getLogger({'' if value is logging.root else repr(value.name)})"
        if type(value) in (argparse.Namespace, types.SimpleNamespace):
            constructor = f"__import__({type(value).__module__!r}).{type(value).__name__}"
            return f"{constructor}(**{self._format(vars(value), use, needs)})"
        if (fields := _read_dataclass(value)) is not None:
            return f"{self._format(type(value), use, needs)}(**{self._format(fields, use, needs)})"
        raise use.refuse(f"it is or contains an object of type {_name_type(value)}")


def _name_type(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("builtins.").removeprefix("__main__.")


def _is_definition(value: Any) -> bool:
    """Return whether a value is a class or a function, possibly with decorators."""
    if isinstance(value, type | FunctionType):
        return isinstance(value, type) or isinstance(inspect.unwrap(value), FunctionType)
    is_wrapper = callable(value) and not inspect.ismethod(value) and "__wrapped__" in getattr(value, "__dict__", ())
    return is_wrapper and isinstance(inspect.unwrap(value), FunctionType)


def _get_globals(value: Any, use: Use) -> Namespace:
    """Return the global variables of the module or notebook that defines a function or a class."""
    functions = sources.list_methods(value) if isinstance(value, type) else [inspect.unwrap(value)]
    if functions:
        return functions[0].__globals__
    is_elsewhere = value.__module__ != use.namespace.get("__name__") and value.__module__ in sys.modules
    return vars(sys.modules[value.__module__]) if is_elsewhere else use.namespace


def _match_import(node: ast.Import | ast.ImportFrom, name: str, value: object) -> Iterator[str]:
    """Yield the parts of an import statement that bind `name` to `value`."""
    for alias in node.names:
        if isinstance(node, ast.Import):
            target = alias.name if alias.asname else alias.name.partition(".")[0]
            is_match = (alias.asname or target) == name and sys.modules.get(target) is value
            if is_match and alias.name in sys.modules:
                yield ast.unparse(ast.Import([alias]))
        elif not node.level and node.module and name in (alias.asname or alias.name, name if alias.name == "*" else ""):
            attribute = name if alias.name == "*" else alias.name
            if modules.can_import(node.module) and getattr(sys.modules[node.module], attribute, node) is value:
                yield ast.unparse(ast.ImportFrom(node.module, [ast.alias(attribute, alias.asname)], 0))


def _derive_import(name: str, value: Any) -> str:
    """Return a statement that imports a module, a class or a function from where it is defined, or an empty string."""
    if isinstance(value, ModuleType):
        return f"import {value.__name__} as {name}" if modules.can_import(value.__name__) else ""
    if not _is_definition(value) and not isinstance(value, types.BuiltinFunctionType):
        return ""
    module = getattr(value, "__module__", None) or ""
    attribute = getattr(value, "__name__", "")
    if not modules.can_import(module) or getattr(sys.modules[module], attribute, None) is not value:
        return ""
    return f"from {module} import {attribute}" + (f" as {name}" if name != attribute else "")


def _read_closure(function: FunctionType) -> Iterator[tuple[str, object]]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable has not been assigned yet.
            yield name, cell.cell_contents


def _list_body_names(node: sources.DefinitionNode) -> set[str]:
    """Return the names in a function's body that are not its parameters."""
    names = {n.id for statement in node.body for n in ast.walk(statement) if isinstance(n, ast.Name)}
    return names - {n.arg for n in ast.walk(node) if isinstance(n, ast.arg)}


def _read_dataclass(value: Any) -> dict[str, object] | None:
    """Return the fields of a dataclass instance if passing them to its class gives an equal one, or else None."""
    if not dataclasses.is_dataclass(value) or hasattr(value, "__post_init__"):
        return None
    fields = {f.name: getattr(value, f.name) for f in dataclasses.fields(value) if f.init}
    is_complete = len(fields) == len(dataclasses.fields(value)) and set(getattr(value, "__dict__", ())) <= set(fields)
    return fields if is_complete else None
