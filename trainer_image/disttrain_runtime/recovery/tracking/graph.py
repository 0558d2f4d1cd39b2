"""Walks the objects that are reachable from some roots, and names each by a path such as `trainer.teacher.weight`.

Every process runs the same script, so a path names the same object in all of them. The walk follows attributes,
items and hooks and, in the script's own code, also closures, class attributes and the global variables that it uses.
"""

from __future__ import annotations

import dis
import enum
import functools
import gc
import threading
import types
from collections import defaultdict, deque
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset, Subset

from disttrain_runtime.recovery.state.samples import is_constant_while_loading
from disttrain_runtime.recovery.tracking import lazy_imports, plain, positions, tables
from disttrain_runtime.recovery.tracking.adapters import ModuleExtraState
from disttrain_runtime.recovery.tracking.classes import get_table, list_caches, list_slots, read_closure
from disttrain_runtime.recovery.tracking.kinds import (
    DICTS,
    FROZEN_DICTS,
    SCALAR_TYPES,
    Kind,
    classify,
    classify_type,
    get_first_item,
    get_proxied,
    is_script_module,
)
from disttrain_runtime.torch_compat import fsdp, zero
from disttrain_runtime.torch_compat.modules import (
    BUFFER_TABLE,
    COMPILED_CALL,
    HOOK_TABLES,
    MODULE_TABLE,
    NON_PERSISTENT_NAMES,
    PARAMETER_TABLE,
)
from disttrain_runtime.torch_compat.tensors import list_gradient_hooks

MISSING: Any = object()
"""The value of a variable that does not exist."""
IGNORED = "ignored["
"""Begins the path of an object that the script has passed to `ignore_state`."""
TABLES = ":tables"
"""Ends the path of a scope with the tables in an object that is not entered."""
_MEMBER_TABLES = (PARAMETER_TABLE, BUFFER_TABLE, MODULE_TABLE)
BASE_ATTRIBUTES = frozenset(vars(nn.Module()))
"""The attributes that every module has: its mode, and its tables of members and hooks."""
_MODULE_INTERNALS = frozenset({*BASE_ATTRIBUTES, "forward", "_original_forward", COMPILED_CALL})
_MAX_ITEMS = 256
_MAX_TENSOR_ITEMS = 16_384
_MAX_TOTAL_ITEMS = 50_000
"""A container beyond these limits holds data. Its items get no paths, and `NestedItems` watches them instead."""
_MAX_FOREIGN_OBJECTS = 4096
_MIN_ADDRESS = 1 << 32


@dataclass(frozen=True, slots=True, eq=False)
class Scope:
    """Named variables: the attributes of an object, a module's table of buffers, a closure or a global variable.

    Attributes:
        path: The prefix of the variables' paths.
        owner: A dict of the variables, or an object that has them as attributes.
        names: The variables, unless they are all items of the dict.
        ignored: The variables that are restored by other means.
        is_script: Whether the user's own code defines the owner.
    """

    path: str
    owner: Any
    names: Collection[str] | None = None
    ignored: Container[str] = ()
    is_script: bool = True

    def get(self, name: str) -> Any:
        if isinstance(self.owner, dict):
            return self.owner.get(name, MISSING)
        with suppress(AttributeError, ValueError):  # An empty cell raises ValueError.
            return getattr(self.owner, name)
        return MISSING

    def set(self, name: str, value: Any) -> None:
        if self.get(name) is value:
            return
        if isinstance(self.owner, dict) and value is MISSING:
            del self.owner[name]
        elif isinstance(self.owner, dict):
            self.owner[name] = value
        elif value is MISSING:
            delattr(self.owner, name)
        elif hasattr(type(value), "__get__") and _is_static(self.owner, name):
            setattr(self.owner, name, staticmethod(value))  # `get` has unwrapped it, and it would become a method.
        else:
            setattr(self.owner, name, value)

    def read(self) -> dict[str, Any]:
        """Return all variables, including the ignored ones."""
        return dict(self.owner) if self.names is None else {name: self.get(name) for name in self.names}

    def format_path(self, name: str) -> str:
        """Return the path of a variable."""
        is_single = isinstance(self.owner, types.CellType) or (isinstance(self.owner, dict) and self.names is not None)
        return self.path if is_single else f"{self.path.partition(':')[0]}.{name}"


class _FrameworkAttributes:
    """The attributes in which frameworks keep a tensor's gradients and their own records. Each step sets them anew."""

    def __contains__(self, name: object) -> bool:
        return str(name).startswith("_") or "grad" in str(name)


class ObjectGraph:
    """The objects that were reachable when `add` was called.

    Attributes:
        objects: Each object by its path.
        paths: The path of each object by its ID.
        scopes: The variables of the objects that were entered.
        by_kind: The objects of each kind by their path, without the excluded ones.
        data: The paths of the containers that are too large to be entered.
        unentered: The objects of libraries that have a path, but are too many to be entered.
        library_paths: The paths of the objects that are attributes of a library's object.
        excluded_ids: The IDs of the objects that are restored by other means, or are ignored.
        late: The paths that `add_plain` has added.
        plain: The paths of the objects that it has entered although `classify` takes them for resources.
        object_arrays: The NumPy arrays of objects that it has found, which are watched as large containers are.
        tables: Copies the tables that training derives from those that it has found.
    """

    def __init__(self, excluded: Mapping[str, object], ignored: Mapping[str, Collection[str]]) -> None:
        """Name the `excluded` objects without entering them. `ignored` has attributes by the path of their owner."""
        self.objects: dict[str, Any] = {}
        self.paths: dict[int, str] = {}
        self.scopes: dict[str, Scope] = {}
        self.by_kind: dict[Kind, dict[str, Any]] = {kind: {} for kind in Kind}
        self.data: set[str] = set()
        self.unentered: list[Any] = []
        self.library_paths: set[str] = set()
        self.late: set[str] = set()
        self.plain: set[str] = set()
        self.object_arrays: dict[str, Any] = {}
        self.tables = tables.Sources({})
        self._ignored = ignored
        self._visited: set[object] = set()
        self._classes: deque[type] = deque()
        self._mappings: deque[tuple[str, Any]] = deque()
        self._class_dicts: set[int] = set()
        self._num_items = 0
        for path, value in excluded.items():
            if type(value) not in SCALAR_TYPES and id(value) not in self.paths:
                self._name(path, value)
        self.excluded_ids = set(self.paths)
        self._holders = {path for path, value in self.objects.items() if is_script_module(type(value).__module__)}
        """The excluded objects of the script's own classes, such as a data module."""

    def add(self, roots: Mapping[str, object]) -> None:
        """Walk from each root in turn. A root is entered whichever library it belongs to."""
        named = []
        for path, root in roots.items():
            if (kind := classify(root)) is not Kind.VALUE and id(root) not in self.paths:
                is_forced = kind in (Kind.RESOURCE, Kind.FOREIGN) and isinstance(getattr(root, "__dict__", 0), dict)
                named.append((self._name(path, root), root, Kind.OBJECT if is_forced else kind))
        # The objects of libraries come last, so that they use up no limit and give no other object its name.
        foreign: deque[tuple[str, Any, Kind]] = deque()
        for first in named:
            foreign += self._walk(first)
        self._walk_foreign(foreign)

    def add_rest(self) -> None:
        """Walk from the classes without instances and the read-only mappings that `add` has reached. Call this last.

        States of 0.6.0 and earlier lack their contents. An earlier walk would change the paths and the order of the
        objects that such a state has.
        """
        while self._classes or self._mappings:
            if self._mappings:
                members = self._enter_mapping(*self._mappings.popleft())
            else:
                cls = self._classes.popleft()
                members = iter(()) if cls in self._visited else self._enter_class_variables(cls)
            self._walk_foreign(deque(self._walk_members(list(members))))

    def add_plain(self) -> None:
        """Enter all other objects that have attributes, and name the datasets inside others. Call this after the rest.

        States of 0.7.0 and earlier lack their contents, so the reason for this order is that of `add_rest`.
        """
        early, num_unentered = set(self.objects), len(self.unentered)
        done: set[str] = set()
        while paths := [path for path in self.objects if path not in done]:
            done.update(paths)
            for path in paths:
                self._walk_foreign(deque(self._walk_members(list(self._enter_plain(path, self.objects[path])))))
                self._enter_tables(path, self.objects[path])
            self.add_rest()
        del self.unentered[num_unentered:]  # Stored states number the objects in this list.
        for path in self.by_kind[Kind.ITERATOR].keys() - early:
            if positions.read_progress(self.objects[path]) is None:  # The comparison tells whether it advances.
                self.remove(path)
        self.late = self.objects.keys() - early
        self.tables = tables.Sources(self.objects)

    def _enter_tables(self, path: str, value: Any) -> None:
        """Watch the tables that no other scope has, as those of a dataset, a data module or a trainer."""
        cls: Any = type(value)
        if path.startswith(IGNORED):
            return
        if tables.is_splits(value):
            scope = Scope(path + TABLES, value)
        elif path in self._ignored or path in self._holders or issubclass(cls, Dataset):
            ignored = self._ignored.get(path)
            members = (get_table(value) or {}).items()
            names = [name for name, each in members if tables.is_table(each) and (ignored is None or name in ignored)]
            # A dataset that replaces its own table holds the shard that it reads, which is a part of the position.
            if not names or (issubclass(cls, Dataset) and not (cls is Subset or is_constant_while_loading(cls))):
                return
            scope = Scope(path + TABLES, value, names)
        else:
            return
        for name, table in list(self._add_scope(scope)):
            if id(table) not in self.paths:
                self._name(name, table)

    def _enter_plain(self, path: str, value: Any) -> Iterable[tuple[str, Any]]:
        if issubclass(type(value), DataLoader) or plain.is_data(value):
            for end, inner in plain.list_inner_data(value):
                if id(inner) not in self.paths:
                    self._name(path + end, inner)
        elif path in self.by_kind[Kind.ARRAY] and value.dtype.kind == "O":
            self.object_arrays[path] = value
        elif path in self.by_kind[Kind.RESOURCE] and plain.is_plain(value):
            self.by_kind[Kind.FOREIGN][path] = self.by_kind[Kind.RESOURCE].pop(path)
            self.plain.add(path)
            return self._enter_object(path, value, list_caches(value))
        elif (scope := self._find_attributes(path, value)) is not None and scope.path not in self.scopes:
            return self._add_scope(scope)
        return ()

    def _find_attributes(self, path: str, value: Any) -> Scope | None:
        """Return the attributes of a function, a tensor, a container or a `threading.local`, if they may be state."""
        cls, name = type(value), f"{path}:attributes"
        if path in self.by_kind[Kind.TENSOR]:
            is_ordinary = cls in (Tensor, nn.Parameter) and zero.get_partition(value) is None
            return Scope(name, vars(value), ignored=_FrameworkAttributes(), is_script=False) if is_ordinary else None
        if path in self.by_kind[Kind.FUNCTION]:
            is_own = cls is types.FunctionType and is_script_module(value.__globals__.get("__name__"))
            return Scope(name, vars(value)) if is_own else None
        if path in self.by_kind[Kind.CONTAINER]:  # A dict may serve as its own `__dict__`.
            is_own = is_script_module(cls.__module__) and cls.__dictoffset__ != 0 and vars(value) is not value
            return Scope(name, vars(value)) if is_own else None
        if issubclass(cls, threading.local) and id(value) not in self.excluded_ids:  # This thread runs the training.
            return Scope(name, vars(value), is_script=path not in self.library_paths)
        return None

    def _walk_foreign(self, foreign: deque[tuple[str, Any, Kind]]) -> None:
        while foreign and len(self.by_kind[Kind.FOREIGN]) < _MAX_FOREIGN_OBJECTS:
            foreign += self._walk(foreign.popleft())
        self.unentered += [value for _, value, _ in foreign]

    def _walk(self, first: tuple[str, Any, Kind]) -> list[tuple[str, Any, Kind]]:
        """Enter the objects that are reachable from an object, and return the library objects at which this stops."""
        queue = deque([first])
        foreign: list[tuple[str, Any, Kind]] = []
        while queue:
            path, value, kind = queue.popleft()
            if id(value) not in self._class_dicts:
                self.by_kind[kind][path] = value
            if type(value) in (types.MappingProxyType, *FROZEN_DICTS):
                self._mappings.append((path, value))
                continue
            for child_path, child in self._enter(path, value, kind):
                if _is_script_class(child) and self._visit(("variables", child)):
                    self._classes.append(child)
                is_new = id(child) not in self.paths and child is not MISSING
                if is_new and (child_kind := classify(child)) is not Kind.VALUE:
                    found = self._name(child_path, child), child, child_kind
                    (foreign if child_kind is Kind.FOREIGN else queue).append(found)
        return foreign

    def _walk_members(self, members: Iterable[tuple[str, Any]]) -> list[tuple[str, Any, Kind]]:
        """Do as `_walk` for each of some objects that has no path yet."""
        foreign: list[tuple[str, Any, Kind]] = []
        for path, value in members:
            if _is_script_class(value) and self._visit(("variables", value)):
                self._classes.append(value)
            if id(value) not in self.paths and (kind := classify(value)) is not Kind.VALUE:
                found = self._name(path, value), value, kind
                foreign += [found] if kind is Kind.FOREIGN else self._walk(found)
        return foreign

    def remove(self, path: str) -> None:
        """Forget an object, so that its memory can be freed."""
        value = self.objects.pop(path)
        del self.paths[id(value)]
        self.by_kind[classify(value)].pop(path, None)

    def is_known(self, value: object) -> bool:
        """Return whether an object has a path, by which another process finds its own."""
        return id(value) in self.paths

    def find_variable(self, key: str) -> tuple[Scope, str]:
        """Return the scope and the name of the variable with the key `SCOPE=NAME`."""
        path, _, name = key.rpartition("=")
        return self.scopes[path], name

    def find_owner(self, scope: Scope) -> Any:
        """Return the object or the class that has some variables."""
        return self.objects.get(scope.path.partition(":")[0], scope.owner)

    def list_modules(self) -> dict[str, nn.Module]:
        """Return the modules that were entered."""
        return {path: value for path, value in self.by_kind[Kind.OBJECT].items() if isinstance(value, nn.Module)}

    def _name(self, path: str, value: object) -> str:
        while path in self.objects:
            path += "'"
        self.objects[path] = value
        self.paths[id(value)] = path
        return path

    def _enter(self, path: str, value: Any, kind: Kind) -> Iterable[tuple[str, Any]]:
        if kind in (Kind.OBJECT, Kind.FOREIGN):
            ignored = list_caches(value) if kind is Kind.FOREIGN else self._ignored.get(path, ())
            ignored = [*ignored, tables.FRAME_ROWS] if tables.is_frame(value) else ignored
            return self._enter_object(path, value, ignored)
        if kind is Kind.TENSOR:
            return self._enter_tensor(path, value)
        if kind is Kind.FUNCTION:
            return self._enter_function(path, value)
        return self._enter_container(path, value) if kind in (Kind.CONTAINER, Kind.TUPLE) else ()

    def _enter_container(self, path: str, container: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(container, defaultdict):  # Its successor is likely to have the same factory.
            yield f"{path}.default_factory", container.default_factory
        first = next(iter(container.values() if isinstance(container, DICTS) else container), None)
        limit = _MAX_TENSOR_ITEMS if _holds_tensors(first, is_named=isinstance(container, DICTS)) else _MAX_ITEMS
        if len(container) > limit or (limit == _MAX_ITEMS and self._num_items > _MAX_TOTAL_ITEMS):
            self.data.add(path)
        elif not isinstance(container, set | frozenset):  # The order of a set differs between processes.
            self._num_items += len(container)
            items = list(container.items() if isinstance(container, DICTS) else enumerate(container))
            for position, (key, item) in enumerate(items):
                is_stable = type(key) is str or (type(key) is int and key < _MIN_ADDRESS)
                if type(item) not in SCALAR_TYPES:
                    yield f"{path}[{key!r}]" if is_stable else f"{path}[#{position}]", item

    def _enter_mapping(self, path: str, mapping: Any) -> Iterator[tuple[str, Any]]:
        if type(mapping) in FROZEN_DICTS:
            yield from self._enter_container(path, mapping)
        elif (target := get_proxied(mapping)) is not None:
            yield f"{path}.mapping", target

    def _enter_tensor(self, path: str, tensor: Tensor) -> Iterator[tuple[str, Any]]:
        hooks = list_hooks(tensor)
        yield from ((f"{path}.hooks[{index}]", hook) for index, hook in enumerate(hooks))
        if (partition := zero.get_partition(tensor)) is not None:
            yield f"{path}.ds_tensor", partition
        elif type(tensor) is nn.Parameter and any(map(is_script_function, hooks)):  # They may keep their state in it.
            yield from self._add_scope(Scope(f"{path}:attributes", vars(tensor), is_script=False))

    def _enter_object(self, path: str, value: Any, ignored: Collection[str]) -> Iterator[tuple[str, Any]]:
        is_script = is_script_module(fsdp.get_original_class(value).__module__)
        if isinstance(value, nn.Module):
            ignored = [*ignored, *fsdp.list_internal_attributes(value), *zero.list_internal_attributes(value)]
            ignored = {*ignored, *_MODULE_INTERNALS} if ignored else _MODULE_INTERNALS
            yield from self._enter_module(path, value)
        if type(value).__dictoffset__:
            yield from self._add_scope(Scope(path, vars(value), ignored=ignored, is_script=is_script))
        if slots := list_slots(type(value)):
            yield from self._add_scope(Scope(f"{path}:slots", value, slots, ignored, is_script))
        if is_script:
            for cls in type(value).__mro__:
                if is_script_module(cls.__module__) and self._visit(cls):
                    yield from self._enter_class(cls)

    def _enter_module(self, path: str, module: nn.Module) -> Iterator[tuple[str, Any]]:
        if fsdp.is_fsdp_module(module) and self._visit(id(module)):
            self._visited.update(map(id, module.modules()))
            yield from fsdp.list_sharded_parameters(module, path).items()
        for name in _MEMBER_TABLES:
            is_swapped = name == PARAMETER_TABLE and fsdp.is_managed(module)
            if not is_swapped and isinstance(table := vars(module).get(name), dict):
                yield from self._add_scope(Scope(f"{path}:{name}", table))
        yield f"{path}.{NON_PERSISTENT_NAMES}", vars(module).get(NON_PERSISTENT_NAMES)
        for index, hook in enumerate(list_hooks(module)):
            yield f"{path}.hooks[{index}]", hook
        if type(module).set_extra_state is not nn.Module.set_extra_state:
            yield f"{path}.get_extra_state()", ModuleExtraState(module)

    def _enter_class(self, cls: type) -> Iterator[tuple[str, Any]]:
        for name, member in list(vars(cls).items()):
            # `__init__` has already run, and often refers to the data.
            if isinstance(member, types.FunctionType | staticmethod | classmethod) and name != "__init__":
                yield f"{cls.__qualname__}.{name}", getattr(member, "__func__", member)
        # Since Python 3.14, the function that computes the annotations leads to the dict of its class. Stored states
        # have the paths and the order that result from entering it, but refilling it would corrupt the class.
        self._class_dicts.update(map(id, gc.get_referents(vars(cls))))
        yield from self._enter_class_variables(cls)

    def _enter_class_variables(self, cls: type) -> Iterator[tuple[str, Any]]:
        members = [(name, member) for name, member in vars(cls).items() if not name.startswith(("__", "_abc_"))]
        variables = [name for name, member in members if _is_class_variable(cls, name, member)]
        if variables:
            yield from self._add_scope(Scope(f"{cls.__qualname__}:{cls.__module__}", cls, variables))

    def _enter_function(self, path: str, function: Any) -> Iterator[tuple[str, Any]]:
        if isinstance(function, functools.partial):
            yield from ((f"{path}.{name}", getattr(function, name)) for name in ("func", "args", "keywords"))
        elif isinstance(function, types.MethodType):
            yield from ((f"{path}.{name}", getattr(function, name)) for name in ("__self__", "__func__"))
        elif isinstance(function, types.FunctionType):
            yield f"{path}.__wrapped__", vars(function).get("__wrapped__")
            if not is_script_module(module := function.__globals__.get("__name__")):
                return
            yield f"{path}.__defaults__", function.__defaults__
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                if self._visit(id(cell)):
                    yield from self._add_scope(Scope(f"{path}.{name}", cell, ("cell_contents",)))
            yield from self._enter_globals(module, function)

    def _enter_globals(self, module: str | None, function: types.FunctionType) -> Iterator[tuple[str, Any]]:
        code, variables = function.__code__, function.__globals__
        used = [(module, variables, name) for name in list_globals(code, variables)]
        used += [(owner.__name__, vars(owner), name) for owner, name in list_module_variables(code, variables)]
        for owner_name, table, name in used:
            if self._visit((owner_name, name)):
                yield from self._add_scope(Scope(f"{owner_name}.{name}", table, (name,)))

    def _add_scope(self, scope: Scope) -> Iterator[tuple[str, Any]]:
        self.scopes[scope.path if scope.names is None else f"{scope.path}:variables"] = scope
        for name, value in scope.read().items():
            if name not in scope.ignored and type(value) not in SCALAR_TYPES:
                if not scope.is_script:
                    self.library_paths.add(scope.format_path(name))
                yield scope.format_path(name), value

    def _visit(self, key: object) -> bool:
        """Return whether this is the first visit."""
        is_first = key not in self._visited
        self._visited.add(key)
        return is_first


def _is_static(owner: object, name: str) -> bool:
    return isinstance(owner, type) and isinstance(vars(owner).get(name), staticmethod)


def _is_script_class(value: Any) -> bool:
    return issubclass(type(value), type) and not issubclass(value, enum.Enum) and is_script_module(value.__module__)


def _is_class_variable(cls: type, name: str, member: object) -> bool:
    """Return whether a member is a value. A function that the script has assigned may keep state in its closure."""
    function = member.__func__ if isinstance(member, staticmethod) else member
    if not isinstance(function, types.FunctionType):
        return not hasattr(type(member), "__get__")
    if not is_script_function(function) or function.__qualname__.rpartition(".")[0] == cls.__qualname__:
        return False
    # The decorator of a dataset's method may cache the data.
    return not (hasattr(cls, "__getitem__") and _is_decorated(function, f"{cls.__qualname__}.{name}"))


def _is_decorated(function: types.FunctionType, qualname: str, max_decorators: int = 4) -> bool:
    """Return whether a function is the one with this name, or wraps it as a decorator without `wraps` does."""
    if function.__qualname__ == qualname:
        return True
    inner = [each for each in read_closure(function).values() if isinstance(each, types.FunctionType)]
    return max_decorators > 0 and any(_is_decorated(each, qualname, max_decorators - 1) for each in inner)


def _holds_tensors(item: Any, *, is_named: bool) -> bool:
    """Return whether an item looks like the state of one parameter. A list of dicts of tensors is a dataset."""
    parts = item.values() if is_named and isinstance(item, DICTS) else [get_first_item(item) if is_named else item]
    return any(isinstance(part, Tensor | nn.Module) for part in parts)


def is_inside(key: str, paths: Iterable[str]) -> bool:
    """Return whether a path or the key of a variable leads through one of the objects at `paths`."""
    return any(key.startswith((f"{path}.", f"{path}[", f"{path}=", f"{path}:slots")) for path in paths)


def count_hooks(modules: Iterable[nn.Module]) -> int:
    """Return the number of forward and backward hooks, without FSDP's hooks."""
    hooks = (hook for module in modules for name in HOOK_TABLES for hook in vars(module).get(name, {}).values())
    return sum(not fsdp.is_fsdp_hook(hook) for hook in hooks)


def list_hooks(owner: nn.Module | Tensor) -> list[Any]:
    """Return the hooks of a module or a tensor that the script defines, or that are objects of a library."""
    if isinstance(owner, Tensor):
        hooks = list_gradient_hooks(owner)
    else:
        hooks = [hook for name in HOOK_TABLES for hook in vars(owner).get(name, {}).values()]
    return [hook for hook in hooks if is_script_function(hook) or _is_library_object(hook)]


def _is_library_object(hook: Any) -> bool:
    return classify_type(type(hook.__self__ if isinstance(hook, types.MethodType) else hook)) is Kind.FOREIGN


def is_script_function(function: Any) -> bool:
    """Return whether the user's own code defines a callable."""
    if isinstance(function, functools.partial):
        return is_script_function(function.func)
    return is_script_module(getattr(function, "__module__", None))


def list_assigned_attributes(cls: type) -> set[str]:
    """Return the attributes that the methods of a framework's class and of its bases assign to."""
    names = set()
    for member in (member for base in cls.__mro__ for member in vars(base).values()):
        function = member.fset if isinstance(member, property) else member
        while isinstance(function, types.FunctionType):
            code = function.__code__
            extension = 0
            # `dis.get_instructions` would take a tenth of a second for the Trainer, in the middle of a recovery.
            for operation, argument in zip(code.co_code[::2], code.co_code[1::2], strict=True):
                if operation == dis.opmap["STORE_ATTR"]:
                    names.add(code.co_names[extension | argument])
                extension = (extension | argument) << 8 if operation == dis.EXTENDED_ARG else 0
            function = vars(function).get("__wrapped__")
    return names


def list_module_variables(code: types.CodeType, variables: dict[str, Any]) -> Iterator[tuple[types.ModuleType, str]]:
    """Yield the variables of the user's other modules that code may use as attributes, as in `config.step`."""
    lazy_imports.resolve_globals(code, variables)
    modules = [value for name in code.co_names if isinstance(value := variables.get(name), types.ModuleType)]
    for module in modules:
        if is_script_module(module.__name__):
            lazy_imports.resolve_attributes(module, code.co_names)
            for name in code.co_names:
                if name.startswith("__") or name not in vars(module):
                    continue
                if not isinstance(value := vars(module)[name], types.ModuleType):
                    yield module, name
                elif value not in modules:
                    modules.append(value)


def list_globals(code: types.CodeType, variables: dict[str, Any]) -> Iterator[str]:
    """Yield the global variables that code and its inner functions use, apart from modules."""
    lazy_imports.resolve_globals(code, variables)
    for instruction in dis.get_instructions(code):
        name = instruction.argval
        is_read = instruction.opname == "LOAD_GLOBAL" and name in variables
        if instruction.opname == "STORE_GLOBAL" or (is_read and not isinstance(variables[name], types.ModuleType)):
            yield name
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from list_globals(constant, variables)
