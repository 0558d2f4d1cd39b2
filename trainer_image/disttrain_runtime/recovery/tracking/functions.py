"""Describes a function that training has created by its parts, so that `encoding` can carry it without storing code.

```python
if epoch == 10:  # A process that resumes in epoch 12 never runs this.
    scheduler = LambdaLR(optimizer, lambda step: rate**step)
```

The next process has the same source, so the code of that lambda is a name and a digest. Only its defaults, attributes
and closure are copied. A copied variable no longer follows the original, so a function is refused if anything else may
still assign to that variable. Of the functions of libraries, only those that compute on their arguments can be named,
and inside a library's object also those of the modules that define its class.
"""

from __future__ import annotations

import ast
import functools
import linecache
import re
import sys
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import xxhash
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.recovery.state.exempt import find_exemption_of_name
from disttrain_runtime.recovery.tracking.classes import cache_by_class, get_package, read_closure
from disttrain_runtime.recovery.tracking.graph import ObjectGraph, is_script_function, list_globals
from disttrain_runtime.recovery.tracking.kinds import Kind, classify, get_first_item, is_script_module

_LIBRARIES = ("torch", "torch.nn.functional", "torch.Tensor", "transformers.optimization")
_FILE_OPERATORS = ("from_file", "save", "load")
_LOOPS = (ast.For, ast.AsyncFor, ast.While, ast.comprehension)
_DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)


class MissingFunctionError(LookupError):
    """A function or a hook cannot be put in place. Training must not continue without it, even after an edit."""


# Code


@functools.cache
def _parse(path: str) -> ast.Module:
    try:
        return ast.parse("".join(linecache.getlines(path)))
    except (SyntaxError, ValueError):  # The file has been edited since it was imported.
        return ast.parse("")


@functools.cache
def _index_code(module: str) -> dict[str, types.CodeType]:
    """Return the code of each function in a module, by its name. Nothing is run."""
    path = str(getattr(sys.modules[module], "__file__", ""))
    codes = [compile(_parse(path), path, "exec", dont_inherit=True)]
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
    return {_name_code(code): code for code in codes[1:]}


@functools.cache
def _name_code(code: types.CodeType) -> str:
    """Return a name that changes with what the code does, and not with its place in the file."""
    arguments = code.co_argcount, code.co_posonlyargcount, code.co_kwonlyargcount, code.co_flags
    names = code.co_names, code.co_varnames, code.co_freevars, code.co_cellvars
    parts = code.co_code, getattr(code, "co_exceptiontable", b""), arguments, names, _describe(code.co_consts)
    return f"{getattr(code, 'co_qualname', code.co_name)} {xxhash.xxh3_64_hexdigest(repr(parts).encode())}"


def _describe(constant: object) -> object:
    if isinstance(constant, frozenset):  # Its order differs between processes.
        return {"set": sorted(map(repr, constant))}
    if isinstance(constant, tuple):
        return list(map(_describe, constant))
    return _name_code(constant) if isinstance(constant, types.CodeType) else constant


def create_function(module: str, name: str, cells: list[Any], homes: Collection[str]) -> types.FunctionType:
    """Return a function with the code of that name in the script or in `homes`. Raises MissingFunctionError."""
    if (
        module not in sys.modules
        or not (is_script_module(module) or module in homes)
        or name not in _index_code(module)
    ):
        raise MissingFunctionError(name)
    return types.FunctionType(_index_code(module)[name], vars(sys.modules[module]), closure=tuple(cells))


def read_members(function: types.FunctionType) -> list[Any]:
    """Return all of a function but its code and its closure. The defaults have names, which may show a credential."""
    code, defaults = function.__code__, function.__defaults__ or ()
    named = dict(zip(code.co_varnames[code.co_argcount - len(defaults) :], defaults, strict=False))
    return [function.__name__, function.__qualname__, named, dict(function.__kwdefaults__ or {}), dict(vars(function))]


def write_members(function: types.FunctionType, variables: Mapping[str, Any], *members: Any) -> None:
    """Assign some variables of the closure, and load the result of `read_members`."""
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    for name, value in variables.items():
        cells[name].cell_contents = value
    function.__name__, function.__qualname__, defaults, keywords, attributes = members
    function.__defaults__, function.__kwdefaults__ = tuple(defaults.values()) or None, keywords or None
    vars(function).update(attributes)


# The functions of libraries


def find_harmless(library: str, name: str) -> Any:
    """Return a library's function that only computes on its arguments, or None if that name is not known to be one."""
    if library not in _LIBRARIES:
        return None
    if library == "torch.Tensor":
        found = getattr(Tensor, name, None)
    else:
        found = getattr(sys.modules.get(library), "__dict__", {}).get(name)
    if library == "transformers.optimization":
        return found if re.fullmatch(r"_get_\w+_lambda", name) else None
    if name.startswith("_") or name in _FILE_OPERATORS or isinstance(found, type) or not callable(found):
        return None
    is_layer = getattr(found, "__module__", None) == "torch.nn.functional"
    return found if is_layer or hasattr(torch.ops.aten, name) else None


def name_harmless(function: Any) -> list[str] | None:
    """Return the arguments with which `find_harmless` finds a function, or None."""
    name = str(getattr(function, "__name__", ""))
    return next(([each, name] for each in _LIBRARIES if function is find_harmless(each, name) is not None), None)


def name_library_method(method: Any) -> str | None:
    """Return the name with which `bind_library_method` finds a bound method, or None."""
    name = str(getattr(method, "__name__", ""))
    found = bind_library_method(getattr(method, "__self__", None), name)
    return name if found is not None and found == method else None


def bind_library_method(owner: Any, name: str) -> Any:
    """Return a harmless method of a tensor, or the `forward` of a module's class, or None."""
    if issubclass(type(owner), nn.Module) and name == "forward":
        return types.MethodType(type(owner).forward, owner)
    function = find_harmless("torch.Tensor", name) if issubclass(type(owner), Tensor) else None
    return function and function.__get__(owner)


@cache_by_class
def list_homes(cls: type) -> tuple[str, ...]:
    """Return the modules of libraries that define a class or its bases. Its instances may hold their functions."""
    modules = dict.fromkeys(base.__module__ for base in cls.__mro__ if get_package(base) not in sys.stdlib_module_names)
    return tuple(each for each in modules if not (is_script_module(each) or find_exemption_of_name(each)))


def find_at_home(module: str, name: str, homes: Collection[str]) -> Any:
    """Return the Python function of its own package that one of `homes` has under a qualified name, or None."""
    found: Any = sys.modules.get(module) if module in homes else None
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, types.ModuleType):
            return None
    is_function = type(found) is types.FunctionType
    return found if is_function and _get_module(found).partition(".")[0] == module.partition(".")[0] else None


def name_at_home(function: Any, homes: Collection[str]) -> list[str] | None:
    """Return the module and the name with which `find_at_home` finds a function, or None."""
    name = function.__qualname__ if type(function) is types.FunctionType else ""
    return next(([each, name] for each in homes if find_at_home(each, name, homes) is function), None)


def _get_module(function: types.FunctionType) -> str:
    """`functools.wraps` replaces `__module__`, but not the global variables."""
    return str(function.__globals__.get("__name__"))


def is_at_home(function: Any, homes: Collection[str]) -> bool:
    """Return whether a callable is allowed only because it is inside an object with these `homes`."""
    if type(function) is functools.partial:
        return is_at_home(function.func, homes)
    if isinstance(function, types.MethodType):
        return is_at_home(function.__func__, homes) and not name_library_method(function)
    if type(function) is not types.FunctionType:
        return False
    return bool(_get_module(function) in homes or name_at_home(function, homes)) and not name_harmless(function)


def is_allowed(function: Any, homes: Collection[str] = ()) -> bool:
    """Return whether a state may make a callable a hook, or give it arguments, inside an object with these `homes`."""
    if is_at_home(function, homes):
        return True
    if type(function) is functools.partial:
        return is_allowed(function.func)
    if isinstance(function, types.MethodType):
        return is_allowed(function.__func__) or bool(name_library_method(function))
    # The data chooses the attributes of a new object, so its own `__module__` proves nothing.
    named = function if isinstance(function, type | types.FunctionType) else type(function)
    return is_script_function(named) or bool(name_harmless(function) or name_library_method(function))


# Hook tables and handles


def is_hook_table(container: object) -> bool:
    """Return whether a container has hooks by the IDs of their handles."""
    items = container.items() if type(container) is OrderedDict else ()
    return bool(items) and all(type(key) is int and callable(hook) for key, hook in items)


def has_handles(table: object) -> bool:
    """Return whether a handle to any hook of a table may still exist."""
    return weakref.getweakrefcount(table) > 0


def holds_handles(value: object) -> bool:
    """Return whether a value is the handle of a hook, or a container that starts with one."""
    return type(get_first_item(value)) is RemovableHandle


def is_removed(handle: RemovableHandle) -> bool:
    """Return whether the hook of a handle is gone."""
    return handle.id not in (handle.hooks_dict_ref() or ())


def reserve_hook_ids(table: Mapping[int, object]) -> None:
    """Keep later hooks from replacing the ones in a table that another process has filled."""
    RemovableHandle.next_id = max(RemovableHandle.next_id, max(table) + 1)


# Variables


@functools.cache
def _is_settled(path: str, name: str, line: int | None) -> bool:
    """Return whether no assignment to a variable can follow the function at a line, or any loop for a global one."""
    tree = _parse(path)
    scopes = [tree] if line is None else list(_find_definitions(tree, line))
    declaration: Any = ast.Global if line is None else ast.Nonlocal
    nodes = [node for scope in scopes for node in ast.walk(scope)]
    if not nodes or any(isinstance(node, declaration) and name in node.names for node in nodes):
        return False
    found = (each for scope in scopes for each in _list_assignments(scope, name, is_nested=line is not None))
    return not any(is_repeated or (line is not None and at >= line) for at, is_repeated in found)


def _find_definitions(node: Any, line: int) -> Iterator[ast.AST]:
    """Yield the outermost functions, classes and comprehensions around a line."""
    is_comprehension = hasattr(node, "generators")
    if (is_comprehension or isinstance(node, _DEFINITIONS)) and node.lineno <= line <= node.end_lineno:
        yield node
    else:
        for child in ast.iter_child_nodes(node):
            yield from _find_definitions(child, line)


def _list_assignments(node: Any, name: str, *, is_nested: bool, in_loop: bool = False) -> Iterator[tuple[int, bool]]:
    """Yield the line of each assignment, and whether it is in a loop. `is_nested` includes inner functions."""
    for child in ast.iter_child_nodes(node):
        is_stored = isinstance(child, ast.Name) and child.id == name and not isinstance(child.ctx, ast.Load)
        if is_stored or name in (getattr(child, "name", None), getattr(child, "asname", None)):
            yield getattr(child, "lineno", 0), in_loop
        if is_nested or not isinstance(child, _DEFINITIONS):
            yield from _list_assignments(child, name, is_nested=is_nested, in_loop=in_loop or isinstance(child, _LOOPS))


class _User(NamedTuple):
    """A function, the position of a cell in its closure, and the name of the value that has the function."""

    function: Any
    position: int
    owner: str


class Closures:
    """Decides for one `Encoder` whether the variables of new functions will be right in another process.

    Args:
        graph: The objects of the set-up.
        is_carried: Returns whether the client carries a global variable, given as `MODULE.NAME`.
    """

    def __init__(self, graph: ObjectGraph, is_carried: Callable[[str], bool]) -> None:
        self._graph = graph
        self._is_carried = is_carried
        self._users: dict[int, list[_User]] = {}
        """The copied functions that have each cell which nothing else may use, by its ID."""

    @functools.cached_property
    def _scopes(self) -> dict[int, str]:
        """The keys of the scopes of the set-up's cells, by the IDs of the cells."""
        return {
            id(scope.owner): key for key, scope in self._graph.scopes.items() if type(scope.owner) is types.CellType
        }

    def name_code(self, function: types.FunctionType, homes: Collection[str]) -> list[str] | None:
        """Return the module and the name for `create_function`, or None if another process cannot run the code."""
        module = _get_module(function)
        if (
            not (is_script_module(module) or module in homes)
            or getattr(sys.modules.get(module), "__dict__", None) is not function.__globals__
        ):
            return None
        name = _name_code(function.__code__)
        # A library's function depends on the global variables of its module no more than the methods of its class do.
        is_runnable = name in _index_code(module) and (module in homes or self._has_globals(function, set()))
        return [module, name] if is_runnable else None

    def _has_globals(self, function: types.FunctionType, seen: set[int]) -> bool:
        """Return whether each global variable that a function uses is tracked, or is the same in every process."""
        seen.add(id(function))
        variables = function.__globals__
        for name in set(list_globals(function.__code__, variables)):
            path, value = f"{variables['__name__']}.{name}", variables.get(name)
            if f"{path}:variables" in self._graph.scopes or self._is_carried(path):
                continue
            if not _is_settled(function.__code__.co_filename, name, None):
                return False
            if self._is_shared(value) or id(value) in seen:
                continue
            if type(value) is types.FunctionType and is_script_function(value):
                if value.__closure__ or vars(value) or not self._has_globals(value, seen):
                    return False
            elif classify(value) not in (Kind.FUNCTION, Kind.RESOURCE) or is_script_function(value):
                return False
        return True

    def _is_shared(self, value: object) -> bool:
        return classify(value) is Kind.VALUE or self._graph.is_known(value)

    def add(self, function: types.FunctionType, owner: str, labels: Mapping[int, tuple[str, object]]) -> list[Any]:
        """Record that the value named `owner` has a copy of a function, given the encoder's labels by their IDs.

        Returns:
            For each cell the key of the set-up's scope, or the label of an earlier function with the index in its
            closure, each as a list, or else None.
        """
        code, values = function.__code__, read_closure(function)
        places: list[Any] = []
        for index, (name, cell) in enumerate(zip(code.co_freevars, function.__closure__ or (), strict=True)):
            is_constant = name in values and self._is_shared(values[name])
            if id(cell) in self._scopes:
                places.append([self._scopes[id(cell)]])
            elif is_constant and _is_settled(code.co_filename, name, code.co_firstlineno):
                places.append(None)
            else:
                users = self._users.setdefault(id(cell), [])
                users[:] = [user for user in users if id(user.function) in labels and user.function is not function]
                places.append([labels[id(users[0].function)][0], users[0].position] if users else None)
                users.append(_User(function, index, owner))
        return places

    def list_detached(self) -> set[str]:
        """Return the values with a copy of a variable that a frame, or a function that is not copied, still uses.

        The cell of a running frame cannot be reached from Python, but it shows in the count of references.
        """
        shared = (users for users in self._users.values() if _count_closures(users[0]) > len(users))
        return {user.owner for users in shared for user in users}


def _count_closures(user: _User) -> int:
    """Return how many functions and frames have a cell."""
    single = (types.CellType(),)
    return sys.getrefcount(user.function.__closure__[user.position]) - sys.getrefcount(single[0]) + 1
