"""`Hooks` carries the hooks that training adds or removes, and a `forward` that it assigns to a module.

```python
if step == 1000:  # A process that resumes at step 1500 never runs this.
    model.head.register_forward_hook(add_noise)
```

Only the script's own hooks are carried. A framework adds its hooks in each process, and those of any other library
make the state incomplete, because that library may keep records of them. A handle travels with the variable that has
it, and is bound to the new hook after the load.
"""

from __future__ import annotations

import functools
import types
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import compress, repeat
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle
from typing_extensions import override

from disttrain_runtime.recovery.state.carriers.base import Carrier, Decode
from disttrain_runtime.recovery.tracking import functions
from disttrain_runtime.recovery.tracking.classes import find_instances
from disttrain_runtime.recovery.tracking.encoding import Encoded, Encoder, EncodingError
from disttrain_runtime.recovery.tracking.functions import MissingFunctionError
from disttrain_runtime.recovery.tracking.graph import ObjectGraph, is_script_function
from disttrain_runtime.recovery.tracking.kinds import FRAMEWORKS, SERVICES, is_script_module
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.system.user_code import OWN_PACKAGES
from disttrain_runtime.torch_compat import modules, optimizers
from disttrain_runtime.torch_compat.hooks import get_hook_tables, list_hook_options, register_hook
from disttrain_runtime.torch_compat.tensors import TENSOR_METHOD_MODULES, list_gradient_hooks, select_hooked

_TORCH_FUNCTIONS = (*TENSOR_METHOD_MODULES, "torch.nn.functional.", "torch.nn.utils.", "torch.ao.")
"""The modules of torch, besides `torch` itself, whose hooks change a result."""
_AUTOMATIC = FRAMEWORKS | OWN_PACKAGES | SERVICES | {"builtins"}
"""The packages that add their hooks in each process, whenever they first need them."""
_FORWARD = "forward"
Slot = tuple[str, int]
"""The method that has registered a hook, and its ID. An assigned `forward` has that name, and the function's ID."""


class Hooks(Carrier):
    """An owner has an entry if its hooks have changed.

    One without a copy is lost only if their names have changed too, so a script may register one anew in each step.

    Args:
        graph: The objects of the set-up.
        owners: The modules by their paths.
        parameters: The parameters by their paths.
        list_optimizers: Returns the optimizers by their paths.
    """

    suffix = ".hooks()"
    part = "hooks"

    def __init__(
        self,
        graph: ObjectGraph,
        owners: Mapping[str, nn.Module],
        parameters: Mapping[str, Tensor],
        list_optimizers: Callable[[], Mapping[str, Optimizer]],
    ) -> None:
        super().__init__(graph)
        self._modules = owners
        self._parameters = parameters
        self._list_optimizers = list_optimizers
        self._script_hooks = self._read_names()[0]
        self._library_hooks: dict[str, list[str]] | None = None
        hooked = {path: self._find_owner(path) for path, _ in self._list_hooks()}
        self._initial = {path: _read_slots(owner) for path, owner in hooked.items() if owner is not None}
        self._handles: dict[int, Callable[[], object]] = {}
        """A weak reference to the handle of each added hook that has been looked for, by its ID."""
        self._loaded: dict[str, list[str]] = {}
        """The names of the hooks that a load has left, until the first step has ended."""
        self._registered: dict[str, RemovableHandle] = {}
        """The handles that `write` has got, by the names from `_name_added`."""

    def _find_owner(self, path: str) -> Any:
        tables: list[Mapping[str, object]] = [self._modules, self._parameters, self._list_optimizers()]
        return next((table[path] for table in tables if path in table), None)

    @override
    def get_value(self, key: str) -> Any:
        return self  # The entry stands for no other part of the owner.

    @override
    def begin_review(self, num_reviews: int) -> None:
        if self._library_hooks is None:  # A library may add its hooks in the first step.
            self._library_hooks = self._read_names()[1]

    @override
    def list_keys(self, *, abridge: bool) -> Iterable[str]:
        for path in {**self._script_hooks, **self._read_names()[0]}:
            # The others are the global hooks, or those of a new optimizer.
            if self._graph.is_known(owner := self._find_owner(path)) and (
                _select_own(_read_slots(owner)).keys() != _select_own(self._initial.get(path, {})).keys()
            ):
                yield path + self.suffix

    def _list_added(self, key: str) -> dict[Slot, Any]:
        path = key.removesuffix(self.suffix)
        initial, slots = self._initial.get(path, {}), _select_own(_read_slots(self._find_owner(path)))
        return {slot: hook for slot, hook in slots.items() if slot not in initial}

    def _name_added(self, key: str) -> Iterator[tuple[str, object, int]]:
        """Yield a name that any process agrees on, the table and the ID of each hook that training has added."""
        tables = get_hook_tables(self._find_owner(key.removesuffix(self.suffix)))
        for index, (method, number) in enumerate(self._list_added(key)):
            if method != _FORWARD:
                yield f"{key}#{index}", tables[method], number

    def create_namer(self, keys: Iterable[str]) -> Callable[[RemovableHandle], str | None]:
        """Return the `name_hook` of an `Encoder` that reads the entries with these keys, of any carrier."""
        added = (each for key in filter(self.takes, keys) for each in self._name_added(key))
        names = {(id(table), number): name for name, table, number in added}
        return lambda handle: names.get((id(handle.hooks_dict_ref()), handle.id))

    def list_refused(self, keys: Iterable[str], encoded: Mapping[str, Encoded], detached: Collection[str]) -> set[str]:
        """Return the keys whose hooks must be left out, given all entries and `Closures.list_detached`."""
        # A load may leave out a value that has an output, and the script could then not remove the copy of the hook.
        copied = {name for entry in encoded.values() if not entry.has_outputs for name in entry.handles}
        refused = set()
        for key in filter(self.takes, keys):
            path = key.removesuffix(self.suffix)
            is_renewed = self._script_hooks.get(path) == self._read_names()[0].get(path)
            others = ((table, number) for name, table, number in self._name_added(key) if name not in copied)
            # The search for a handle would be too slow for a hook that each step renews.
            has_handle = any(is_renewed or self._has_handle(*each) for each in others)
            if key not in encoded or has_handle or (is_renewed and key in detached):
                refused.add(key)
        return refused

    def list_lost(self, carried: Collection[str]) -> list[str]:
        """Return the paths of the objects whose hooks a new process would not have, given the keys of the entries."""
        script, library = self._read_names()
        paths = [path for path in _list_changed(self._script_hooks, script) if path + self.suffix not in carried]
        return [*dict.fromkeys(paths + _list_changed(self._library_hooks, library))]

    @override
    def read(self, key: str, encoder: Encoder) -> Encoded | None:
        path = key.removesuffix(self.suffix)
        owner, initial = self._find_owner(path), self._initial.get(path, {})
        slots = _read_slots(owner)
        added = []
        for index, ((method, number), hook) in enumerate(slots.items()):
            if (method, number) not in initial and _is_own(hook):
                is_first = any(slot in initial and slot[0] == method for slot in list(slots)[index:])
                added.append([method, hook, list_hook_options(owner, method, number) + ["prepend"] * is_first])
        kept = [[_name(hook), slot in slots] for slot, hook in initial.items() if _is_own(hook)]
        with suppress(EncodingError):
            return encoder.encode(key, [kept, added])
        return None

    def _has_handle(self, table: object, number: int) -> bool:
        if not functions.has_handles(table):
            return False
        if number not in self._handles:  # The search takes long, so it is made once.
            self._handles[number] = lambda: None
            self._handles |= {each.id: weakref.ref(each) for each in find_instances(RemovableHandle)}
        return self._handles[number]() is not None

    @override
    def write(self, key: str, encoded: Encoded, decode: Decode) -> None:
        path = key.removesuffix(self.suffix)
        try:
            owner, (kept, added) = self._find_owner(path), decode(key, encoded)
        except LookupError as error:
            raise MissingFunctionError(key) from error
        initial = _select_own(self._initial.get(path, {}))
        is_same = owner is not None and [name for name, _ in kept] == list(map(_name, initial.values()))
        remaining = set(compress(initial, (is_kept for _, is_kept in kept)))
        is_allowed = all(functions.is_allowed(hook) for _, hook, _ in added)
        if not (is_same and is_allowed and remaining <= _read_slots(owner).keys()):
            raise MissingFunctionError(key)
        # This includes the hooks that the script has registered again on its way to the position.
        _remove(owner, _select_own(_read_slots(owner)).keys() - remaining)
        for index in sorted(range(len(added)), key=lambda index: ~index if "prepend" in added[index][2] else index):
            method, hook, options = added[index]
            if method == _FORWARD:
                vars(owner)[method] = hook
            else:
                self._registered[f"{key}#{index}"] = register_hook(owner, method, hook, options)
        self._loaded[path] = [_name(hook) for hook in _read_slots(owner).values() if _is_own(hook)]

    def bind(self, handles: Mapping[str, RemovableHandle]) -> None:
        """Make `Decoder.handles` remove the hooks that have been written since the last call."""
        registered, self._registered = self._registered, {}
        for name in registered.keys() & handles.keys():
            vars(handles[name]).update(vars(registered[name]))

    def remove_added(self, loaded: Collection[str]) -> None:
        """Remove the hooks that the script has added on its way to the position, but had removed before the save."""
        for key in set(self.list_keys(abridge=False)).difference(loaded):
            path = key.removesuffix(self.suffix)
            if self._initial.get(path, {}).keys() <= _read_slots(owner := self._find_owner(path)).keys():
                _remove(owner, self._list_added(key))

    def list_repeated(self) -> list[str]:
        """Return the owners that have got a loaded hook once more. Call this after each step. Only one call acts."""
        loaded, self._loaded = self._loaded, {}
        now = self._read_names()[0] if loaded else {}
        return [path for path, names in loaded.items() if set(names) & set(Counter(now.get(path)) - Counter(names))]

    @reusable
    def _read_names(self) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
        """Return the names of the script's hooks and of the libraries' hooks, by the path of their owner."""
        script: dict[str, list[str]] = {}
        library: dict[str, list[str]] = {}
        for path, hooks in self._list_hooks():
            for hook in hooks:
                if _is_own(hook):
                    script.setdefault(path, []).append(_name(hook))
                elif not _is_automatic(_unwrap(hook)):
                    library.setdefault(path, []).append(_name(hook))
        return {path: sorted(names) for path, names in script.items()}, {p: sorted(n) for p, n in library.items()}

    def _list_hooks(self) -> Iterator[tuple[str, Sequence[Any]]]:
        yield "all modules", modules.list_global_hooks()
        yield "all optimizers", optimizers.list_global_hooks()
        yield from _read_tables(self._modules, (*modules.HOOK_TABLES, _FORWARD))
        for path in select_hooked(self._parameters):
            yield path, list_gradient_hooks(self._parameters[path])
        yield from _read_tables(self._list_optimizers(), optimizers.STEP_HOOK_TABLES)


def _list_changed(old: Mapping[str, list[str]] | None, new: Mapping[str, list[str]]) -> list[str]:
    return [] if old is None else [path for path in {**old, **new} if old.get(path) != new.get(path)]


def _read_tables(owners: Mapping[str, Any], names: Sequence[str]) -> Iterator[tuple[str, list[Any]]]:
    """Yield the hooks in each of the named tables that has any, after the path of its owner."""
    attributes: list[Any] = list(map(vars, owners.values()))
    for name in names:
        for path in compress(owners, map(dict.get, attributes, repeat(name))):
            yield path, _list_forward(owners[path]) if name == _FORWARD else list(vars(owners[path])[name].values())


def _read_slots(owner: Any) -> dict[Slot, Any]:
    tables = get_hook_tables(owner).items()
    slots = {(method, number): hook for method, table in tables for number, hook in (table or {}).items()}
    return slots | {(_FORWARD, id(each)): each for each in _list_forward(owner)}


def _select_own(slots: Mapping[Slot, Any]) -> dict[Slot, Any]:
    return {slot: hook for slot, hook in slots.items() if _is_own(hook)}


def _remove(owner: Any, slots: Iterable[Slot]) -> None:
    for method, number in slots:
        table, name = (vars(owner), method) if method == _FORWARD else (get_hook_tables(owner)[method], number)
        del table[name]


def _list_forward(owner: Any) -> list[Any]:
    """Return the script's function if it has been assigned to `forward`.

    Frameworks assign wrappers that have taken over the name of the script's method, and later that method itself.
    """
    forward = vars(owner).get(_FORWARD) if isinstance(owner, nn.Module) else None
    function = _unwrap(forward)
    if isinstance(function, types.MethodType):
        if forward == functions.bind_library_method(owner, _FORWARD):
            return []
        function = function.__func__
    is_function = isinstance(function, types.FunctionType)
    is_script = is_script_module(function.__globals__.get("__name__") if is_function else type(function).__module__)
    return [forward] if is_script and _is_own(forward) else []


def _unwrap(hook: Any) -> Any:
    return _unwrap(hook.func) if isinstance(hook, functools.partial) else hook


def _name(hook: Any) -> str:
    function = _unwrap(hook)
    return str(getattr(function, "__qualname__", type(function).__qualname__))


def _is_own(hook: Any) -> bool:
    """Return whether the script must have registered a hook, because it is its own code or a function such as `mul`."""
    return is_script_function(hook) or (not _is_automatic(_unwrap(hook)) and functions.is_allowed(hook))


def _is_automatic(function: Any) -> bool:
    # A built-in method has no module of its own.
    owner = getattr(function, "__objclass__", None) or type(getattr(function, "__self__", None))
    module = str(getattr(function, "__module__", None) or owner.__module__)
    if module == "torch" or f"{module}.".startswith(_TORCH_FUNCTIONS):
        return False
    return module.partition(".")[0] in _AUTOMATIC
