"""The one way in which the runtime replaces a function of another package.

    _GET = Patch("queue:Queue.get", count_get, feature=Feature.LOOPS, scope=Scope.PROCESS)
    _GET.install()

    _LOAD = Patch("torch.nn:Module.load_state_dict", feature=Feature.TRAINER, scope=Scope.BLOCK)
    with _LOAD.apply(load_and_record, owner=model):
        ...

A handler gets the original as its first argument. Of several handlers for one function, the latest runs first, and they
can be undone in any order. Declare each patch at the top level of a module and with literal arguments, because
docs/reference/replaced-functions.md is generated from the source. This module loads in every Python process of a job.
"""

from __future__ import annotations

import _thread
import functools
import importlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from enum import Enum
from types import MethodType, ModuleType
from typing import Any

from disttrain_contract.features import DISABLE_VARIABLE, Feature, Switch, parse_disabled

__all__ = [
    "DISABLED",
    "Feature",
    "Handler",
    "Patch",
    "Replacement",
    "Scope",
    "expand_target",
    "override_value",
    "replace_copies",
]

Handler = Callable[..., Any]
"""Gets the original function, and then the arguments of the call."""

DISABLED = parse_disabled(os.environ.get(DISABLE_VARIABLE, ""))
"""The features that the user has switched off. A later change of the variable could leave one half attached."""

_MISSING: Any = object()


class Scope(Enum):
    """How long a patch lasts, unless it is undone earlier."""

    PROCESS = "process"
    """For the rest of the process, and in its forked children."""
    PARENT = "parent"
    """For the rest of the process. A forked child, such as a loader's worker, gets the original."""
    BLOCK = "block"
    """For a `with` block."""


class Patch:
    """Declares that a feature replaces a function. Nothing changes before `install`, `apply` or `replace`.

    Args:
        target: The module and the attribute, as in "queue:Queue.get". Braces list alternatives, as in
            "os:{remove,unlink}", and a name that ends with `*` is a prefix.
        handler: The default for `install` and `apply`.
        feature: The feature that needs the patch. Its switch decides whether the patch is installed.
        scope: How long the patch lasts.
        is_optional: Whether some versions of the package lack the function, which is then left out.
    """

    def __init__(
        self, target: str, handler: Handler | None = None, *, feature: Feature, scope: Scope, is_optional: bool = False
    ) -> None:
        self.target = target
        self.feature = feature
        self.scope = scope
        self.is_optional = is_optional
        self._handler = handler
        places = [each.replace(":", ":.", 1).rpartition(".") for each in expand_target(target)]
        self._owners = list(dict.fromkeys(owner for owner, _, _ in places))
        self._names = list(dict.fromkeys(name for _, _, name in places))

    def install(self, handler: Handler | None = None, *, owner: Any = None, name: str = "") -> Replacement:
        """Pass the calls of the target to a handler. Each call of this method adds one.

        Args:
            handler: Takes the place of the declared handler, as one with local state must.
            owner: The module, class or instance to change. It is needed if the target has alternatives for it, or only
                documents an object that is known at run time.
            name: The attribute, if the target has alternatives for it.

        Raises:
            AttributeError: The owner lacks the function, and the patch is not optional.
            ValueError: The target does not declare `name`, or an alternative was not chosen.
        """
        if (handler := handler or self._handler) is None:
            raise ValueError(f"the patch of {self.target} has no handler. Declare one, or pass it")
        replacement = self._prepare(owner, name)
        if self._applies_to(replacement):
            replacement.wrap(handler)
        return replacement

    @contextmanager
    def apply(self, handler: Handler | None = None, *, owner: Any = None, name: str = "") -> Iterator[None]:
        """Do as `install` inside a block."""
        with self.install(handler, owner=owner, name=name):
            yield

    @contextmanager
    def apply_each(self, handlers: Mapping[str, Handler], *, owner: Any = None) -> Iterator[None]:
        """Do as `apply` for several functions of one owner, given the handlers by name."""
        with ExitStack() as stack:
            for name, handler in handlers.items():
                stack.enter_context(self.install(handler, owner=owner, name=name))
            yield

    def replace(self, build: Callable[[Any], Any], *, owner: Any = None, name: str = "") -> Replacement:
        """Put `build(original)` itself in place of the target, with None for an original that is missing.

        This is for a value that is no function, and for a call that must not get a second frame, because it is part of
        every step or because torch.compile, pybind11 or a traceback would see that frame. The value cannot be bypassed,
        so it stays until the later patches of the same target are undone as well. The owner may also be a dict.
        """
        replacement = self._prepare(owner, name)
        if self._applies_to(replacement):
            owner, name = replacement.owner, replacement.name
            replacement.original = owner.get(name) if type(owner) is dict else getattr(owner, name, None)
            replacement.put(build(replacement.original))
        return replacement

    def declares(self, name: str) -> bool:
        """Return whether the target includes an attribute of this name."""
        return any(name == each or (each[-1] == "*" and name.startswith(each[:-1])) for each in self._names)

    def list_functions(self) -> list[tuple[str, str]]:
        """Return the module and the attribute of each alternative in the target."""
        return [(module, path) for module, _, path in (each.partition(":") for each in expand_target(self.target))]

    def _prepare(self, owner: Any, name: str) -> Replacement:
        if (owner is None and len(self._owners) > 1) or (not name and len(self._names) > 1):
            raise ValueError(f"the patch of {self.target} has alternatives. Pass `owner` and `name`")
        name = name or self._names[0]
        if not self.declares(name):
            raise ValueError(f"the patch of {self.target} does not declare {name}. Add it to the target")
        if owner is None:
            module, _, path = self._owners[0].partition(":")
            owner = sys.modules.get(module) or importlib.import_module(module)
            owner = functools.reduce(getattr, path.split(".")[1:], owner)
        return Replacement(owner, name, self.scope)

    def _applies_to(self, replacement: Replacement) -> bool:
        if self.feature in DISABLED and self.feature.switch is Switch.PATCHES:
            return False
        return not self.is_optional or hasattr(replacement.owner, replacement.name)


class Replacement:
    """One installed patch, or one that was left out. As a context manager, it is undone at the end of the block."""

    def __init__(self, owner: Any, name: str, scope: Scope) -> None:
        self.owner = owner
        self.name = name
        self.scope = scope
        self.handler: Handler | None = None
        """None once the patch is undone, so that the references that a program has taken call only the original."""
        self.original: Any = None
        self._is_active = False
        self._previous = self._value = _MISSING

    def __enter__(self) -> None:
        return None

    def __exit__(self, *_: object) -> None:
        self.undo()

    def wrap(self, handler: Handler) -> None:
        """Put a wrapper that calls the handler in place. Only `Patch` calls this."""
        self.handler, self.original = handler, getattr(self.owner, self.name)
        if isinstance(self.owner, type):
            stored = next(vars(cls)[self.name] for cls in self.owner.__mro__ if self.name in vars(cls))
            if isinstance(stored, staticmethod | classmethod):
                self.original = stored.__func__
                self.put(type(stored)(self._create_function()))
            else:
                self.put(_OriginalLikeMethod(self) if self.scope is Scope.PARENT else self._create_function())
        elif self.scope is Scope.PARENT:
            self.put(_OriginalLike(self))
        else:
            self.put(self._create_function() if isinstance(self.owner, ModuleType) else functools.partial(self._call))

    def put(self, value: Any) -> None:
        """Put a value in place. Only `Patch` calls this."""
        with _lock:
            self._previous, self._value = _read(self.owner, self.name), value
            _write(self.owner, self.name, value)
            self._is_active = True
            _stacks.setdefault((id(self.owner), self.name), []).append(self)

    def undo(self) -> None:
        """Stop calling the handler, and put the original back. A value that other code has set since then stays."""
        with _lock:
            if not self._is_active:
                return
            self._is_active, self.handler = False, None
            key = id(self.owner), self.name
            stack = _stacks[key]
            while stack and not stack[-1]._is_active:
                last = stack.pop()
                if _read(last.owner, last.name) is last._value:
                    _write(last.owner, last.name, last._previous)
                last._value = _MISSING  # A reference cycle would keep a trainer and its model in memory.
            if not stack:
                del _stacks[key]

    def _call(self, /, *args: Any, **kwargs: Any) -> Any:
        handler = self.handler
        return self.original(*args, **kwargs) if handler is None else handler(self.original, *args, **kwargs)

    def _create_function(self) -> Any:
        original = self.original

        @functools.wraps(original, updated=() if isinstance(original, type) else functools.WRAPPER_UPDATES)
        def call(*args: Any, **kwargs: Any) -> Any:
            handler = self.handler
            return original(*args, **kwargs) if handler is None else handler(original, *args, **kwargs)

        call.__code__ = call.__code__.replace()  # type: ignore[attr-defined]  # torch.compile has a cache for each code.
        return call


class _OriginalLike:
    """Compares and pickles as the original, which `os.supports_fd` and a loader's `worker_init_fn` need."""

    def __init__(self, replacement: Replacement) -> None:
        self.__wrapped__ = replacement.original
        self.__doc__ = replacement.original.__doc__
        self._replacement = replacement

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if (handler := self._replacement.handler) is not None:
                return handler(self.__wrapped__, *args, **kwargs)
            return self.__wrapped__(*args, **kwargs)
        except OSError as error:  # The traceback of a missing file should end in the script.
            while (first := error.__traceback__) and "/disttrain_runtime/" in first.tb_frame.f_code.co_filename:
                error.with_traceback(first.tb_next)
            raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:  # type: ignore[explicit-override]
        return other is self or bool(self.__wrapped__ == other)

    def __hash__(self) -> int:  # type: ignore[explicit-override]
        return hash(self.__wrapped__)

    def __reduce__(self) -> Any:  # type: ignore[explicit-override]
        import pkgutil

        owner, name = self._replacement.owner, self._replacement.name
        if isinstance(owner, type):
            return getattr, (owner, name)
        return pkgutil.resolve_name, (f"{getattr(owner, '__name__', 'os')}:{name}",)  # pathlib's accessor has no name.


class _OriginalLikeMethod(_OriginalLike):
    def __get__(self, instance: object, _: object = None) -> Any:
        return self if instance is None else MethodType(self, instance)


def replace_copies(*replacements: Replacement, is_copy: Callable[[str, object], bool] | None = None) -> None:
    """Also replace functions in each module that has them under the same name, as after `from torch import save`.

    Args:
        replacements: Patches of different names. Pass them together, because each call visits thousands of modules.
        is_copy: Gets the name of a module and its value. By default, a copy is the original itself.
    """
    active = {each.name: each for each in replacements if each._is_active}
    for module_name, module in list(sys.modules.items()):
        if type(module) is not ModuleType or module_name == "posix":  # pickle looks for the originals of `os` there.
            continue
        members = vars(module)
        for name in active.keys() & members.keys():
            value = members.get(name)
            if value is active[name].original if is_copy is None else is_copy(module_name, value):
                members[name] = active[name]._value


def expand_target(target: str) -> list[str]:
    """Return each combination of the alternatives in a target."""
    start, brace, rest = target.partition("{")
    if not brace:
        return [target]
    choices, _, end = rest.partition("}")
    return [each for choice in choices.split(",") for each in expand_target(start + choice.strip() + end)]


@contextmanager
def override_value(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Change a flag or a setting of one object inside the block. A function of another package needs a `Patch`."""
    previous = _read(owner, name)
    _write(owner, name, value)
    try:
        yield
    finally:
        _write(owner, name, previous)


def _read(owner: Any, name: str) -> Any:
    return type(owner) if name == "__class__" else _get_namespace(owner).get(name, _MISSING)


def _write(owner: Any, name: str, value: Any) -> None:
    """Set or remove an owner's own attribute, without the `__setattr__` of a model or of frozen arguments."""
    if isinstance(owner, type) or name == "__class__":
        delattr(owner, name) if value is _MISSING else setattr(owner, name, value)
    elif value is _MISSING:
        _get_namespace(owner).pop(name, None)
    else:
        _get_namespace(owner)[name] = value


def _get_namespace(owner: Any) -> Any:
    return owner if type(owner) is dict else vars(owner)


def _undo_in_child() -> None:
    global _lock
    _lock = _thread.RLock()
    for replacement in [each for stack in _stacks.values() for each in stack if each.scope is Scope.PARENT]:
        replacement.undo()


_lock = _thread.RLock()  # `threading` is slow to import.
_stacks: dict[tuple[int, str], list[Replacement]] = {}
"""The patches of each owner's attribute, with the latest last."""
os.register_at_fork(after_in_child=_undo_in_child)
