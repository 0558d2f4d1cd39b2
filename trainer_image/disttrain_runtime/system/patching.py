"""Changes to the objects of a framework."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import MethodType
from typing import Any

_MISSING = object()


@contextmanager
def patch_attribute(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Give an instance or a module its own attribute inside the block, which also hides a method of its class."""
    previous = vars(owner).get(name, _MISSING)
    vars(owner)[name] = value
    try:
        yield
    finally:
        if previous is _MISSING:
            vars(owner).pop(name, None)
        else:
            vars(owner)[name] = previous


def replace_in_modules(name: str, original: object, replacement: object) -> None:
    """Replace a function in every module that has it under this name, as after `from torch import save`."""
    for module in list(sys.modules.values()):
        if type(module) is type(sys) and module.__dict__.get(name) is original:
            setattr(module, name, replacement)


class Patches:
    """Some wrapped functions. A forked child, such as a loader's worker, gets the originals."""

    def __init__(self) -> None:
        self.is_active = True
        self._wrapped: list[tuple[Any, str, _Wrapper]] = []
        os.register_at_fork(after_in_child=self.close)

    def wrap(self, owner: Any, name: str, handler: Callable[..., Any]) -> None:
        """Pass the calls of a function to `handler`, with the original as the first argument."""
        if self.is_active:
            wrapper = (_MethodWrapper if isinstance(owner, type) else _Wrapper)(self, getattr(owner, name), handler)
            wrapper.location = f"{getattr(owner, '__name__', 'os')}:{name}"
            self._wrapped.append((owner, name, wrapper))
            setattr(owner, name, wrapper)

    def close(self) -> None:
        """Put the originals back. The references that the script has taken then only call those."""
        self.is_active = False
        while self._wrapped:
            owner, name, wrapper = self._wrapped.pop()
            if vars(owner).get(name) is wrapper:
                setattr(owner, name, wrapper.__wrapped__)


class _Wrapper:
    """Compares and pickles as the original, which `os.supports_fd` and a loader's `worker_init_fn` need."""

    def __init__(self, patches: Patches, original: Any, handler: Callable[..., Any]) -> None:
        self.__wrapped__ = original
        self.__doc__ = original.__doc__
        self.location = ""
        self._patches = patches
        self._handler = handler

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if self._patches.is_active:
                return self._handler(self.__wrapped__, *args, **kwargs)
            return self.__wrapped__(*args, **kwargs)
        except OSError as error:  # The traceback of a missing file should end in the script.
            while (first := error.__traceback__) and "/disttrain_runtime/" in first.tb_frame.f_code.co_filename:
                error.__traceback__ = first.tb_next
            raise

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:  # type: ignore[explicit-override]
        return other is self or bool(self.__wrapped__ == other)

    def __hash__(self) -> int:  # type: ignore[explicit-override]
        return hash(self.__wrapped__)

    def __reduce__(self) -> Any:  # type: ignore[explicit-override]
        import pkgutil

        return pkgutil.resolve_name, (self.location,)


class _MethodWrapper(_Wrapper):
    def __get__(self, instance: object, _: object = None) -> Any:
        return self if instance is None else MethodType(self, instance)
