"""Changes to the objects of a framework."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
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
